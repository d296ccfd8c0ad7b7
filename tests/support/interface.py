"""Blocking wrappers for `AsyncRedlock` and its leases, so that one test can cover both threads and asyncio."""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any
from unittest import mock

from redlock import AsyncLease, AsyncMutex, AsyncRedlock, AsyncRWLock, AsyncSemaphore, Redlock
from redlock._asyncio.loss import AsyncLoss

from .background import LoopThread
from .clients import custom_client
from .loops import LOOP_TIMEOUT, new_loop

if TYPE_CHECKING:
    from .locks import HasUrl

BLOCKED = AsyncLease, AsyncLoss, AsyncMutex, AsyncRWLock, AsyncSemaphore


class Blocking:
    """Wraps an asyncio manager, lock or lease so that its methods block until the coroutine completes.

    Args:
        own: the manager, the lock, the lease, or its `lost`.
        run: runs a coroutine on the loop, and waits for its result.
    """

    def __init__(self, own: Any, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        vars(self).update(_own=own, _run=run)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._own, name, value)

    def __repr__(self) -> str:
        return repr(self._own)

    def __bool__(self) -> bool:
        return bool(self._own)

    def __getattr__(self, name: str) -> Any:
        value = getattr(self._own, name)
        is_method = callable(value) and not isinstance(value, BLOCKED)
        return functools.partial(self._call, value) if is_method else self._blocking(value)

    def __enter__(self) -> Any:
        entered = self._run(self._own.__aenter__())
        return self if entered is self._own else self._blocking(entered)

    def __exit__(self, *error: object) -> None:
        self._run(self._own.__aexit__(*error))

    def _call(self, method: Callable[..., Any], *args: Any, **terms: Any) -> Any:
        result = method(*(each._own if isinstance(each, Blocking) else each for each in args), **terms)
        return self._blocking(self._run(result) if isinstance(result, Coroutine) else result)

    def _blocking(self, value: Any) -> Any:
        return Blocking(value, self._run) if isinstance(value, BLOCKED) else value


class Interface:
    """Creates blocking managers, and clients for them.

    Args:
        kind: "threads", or the kind of an event loop, which then runs in a thread.
    """

    def __init__(self, kind: str) -> None:
        self.is_async = kind != "threads"
        self.mock = mock.AsyncMock if self.is_async else mock.Mock
        self._loop = LoopThread()
        self._loop.new_loop = functools.partial(new_loop, kind)
        self._errors: list[dict[str, Any]] = []
        self._clients: list[Any] = []
        self._managers: weakref.WeakSet[Any] = weakref.WeakSet()  # a test may drop its manager
        if self.is_async:
            self._loop._started().set_exception_handler(lambda _, context: self._errors.append(context))

    def clients(self, places: Iterable[HasUrl], **options: Any) -> list[Any]:
        """Custom clients, which the library uses as delegates."""
        clients = [custom_client(place, is_async=self.is_async, **options) for place in places]
        self._clients += clients
        return clients

    def close_later(self, client: Any) -> None:
        """Make `close` also close a client that the test has created."""
        self._clients.append(client)

    def redlock(self, *args: Any, **options: Any) -> Any:
        """A manager, from the arguments of `Redlock`."""
        made = (AsyncRedlock if self.is_async else Redlock)(*args, **options)
        self._managers.add(made)
        return Blocking(made, functools.partial(self._loop.run, timeout=LOOP_TIMEOUT)) if self.is_async else made

    def manager(
        self,
        places: Iterable[HasUrl],
        retry_count: float = 3,
        retry_delay: float = 0.02,
        *,
        delegates: bool = False,
        **options: Any,
    ) -> Any:
        """A manager for these masters, with a short retry delay. With ``delegates``, it uses custom clients."""
        items = self.clients(places) if delegates else [place.url for place in places]
        return self.redlock(items, retry_count, retry_delay, **options)

    def close(self) -> None:
        """Close all managers and clients. Errors that reached only the loop's exception handler fail the test."""
        for each in [*self._managers, *self._clients]:
            close = getattr(each, "aclose", None) or each.close  # clients have no aclose before redis-py 5.0.1
            self._loop.run(close()) if self.is_async else close()
        self._loop.stop()
        assert self._errors == [], self._errors
