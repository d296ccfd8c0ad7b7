"""One way to call all kinds of managers, so that one test covers them all."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock import AsyncRedlock, Redlock

from .locks import atake, take
from .loops import new_loop, run

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

    from .locks import Place

KINDS = ["engine", "clients", "async engine", "async clients"]


class _OwnSet:
    def set(self, *args: Any, **options: Any) -> Any:
        return super().set(*args, **options)  # type: ignore[misc]


class Own(_OwnSet, redis.Redis):
    """A client that overrides a method, so the engine has to call it."""


class AsyncOwn(_OwnSet, redis.asyncio.Redis):  # type: ignore[misc]
    """The same for asyncio."""


def own_client(place: Place, *, is_async: bool, **options: Any) -> Any:
    """Such a client without retries. By default, redis-py retries for many seconds."""
    if is_async:
        return AsyncOwn.from_url(place.url, retry=AsyncRetry(NoBackoff(), 0), **options)
    return Own.from_url(place.url, retry=Retry(NoBackoff(), 0), **options)


class Driver:
    """Calls one kind of manager, so that the same test can run with each kind."""

    def __init__(self, kind: str) -> None:
        self.is_async = kind.startswith("async")
        self._calls_clients = kind.endswith("clients")

    def manager(self, places: Iterable[Place], **options: Any) -> Any:
        """A manager of these masters, with short pauses."""
        kind = AsyncRedlock if self.is_async else Redlock
        return kind([self._item(place) for place in places], 3, 0.02, **options)

    def take(self, dlm: Any, name: object = "r", **options: Any) -> Any:
        """The call that acquires a new mutex, and returns its lease."""
        return (atake if self.is_async else take)(dlm, name, **options)

    def _item(self, place: Place) -> Any:
        return own_client(place, is_async=self.is_async) if self._calls_clients else place.url

    def __call__(
        self, places: Iterable[Place], calls: Callable[[Any], Generator[Any, Any, None]], **options: Any
    ) -> None:
        """Make a manager and run ``calls`` with it: a generator that yields each call and is sent its result."""
        dlm = self.manager(places, **options)
        if self.is_async:
            run(self._await_all(dlm, calls(dlm)), new_loop("asyncio"))
            return
        generator, result = calls(dlm), None
        try:
            while True:
                result = generator.send(result)
        except StopIteration:
            pass

    async def _await_all(self, dlm: Any, generator: Generator[Any, Any, None]) -> None:
        result, error = None, None
        try:
            while True:
                call = generator.throw(error) if error else generator.send(result)
                error = None
                try:
                    result = await call
                except Exception as raised:  # noqa: BLE001 - it is thrown into the generator
                    error = raised
        except StopIteration:
            pass
        finally:
            await dlm.aclose()
            for client in dlm._items if self._calls_clients else ():
                await client.aclose()
