"""One face for both managers: an `AsyncRedlock` gets the blocking methods of `Redlock`, and so do its leases."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Coroutine, Iterable
from typing import TYPE_CHECKING, Any, TypeAlias
from unittest import mock

from redlock import AsyncLease, AsyncMutex, AsyncRedlock, AsyncRWLock, AsyncSemaphore, Redlock
from redlock._asyncio.loss import AsyncLoss

from .drivers import own_client
from .locks import Place, amanager
from .loop import LoopThread
from .loops import LONGEST, new_loop

if TYPE_CHECKING:
    from collections.abc import Iterator

Face: TypeAlias = Callable[[Iterable[Place]], Any]  # makes a manager of these masters

BLOCKED = AsyncLease, AsyncLoss, AsyncMutex, AsyncRWLock, AsyncSemaphore


class Blocking:
    """A manager, lock or lease of asyncio whose methods block: the loop runs each coroutine to its end.

    Args:
        own: the manager, the lock, the lease, or its `lost`.
        run: runs a coroutine on the loop, and waits for its result.
    """

    def __init__(self, own: Any, run: Callable[[Coroutine[Any, Any, Any]], Any]) -> None:
        self._own, self._run = own, run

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
    """Makes blocking managers of any masters, and clients for them, either for threads or for asyncio."""

    def __init__(self, *, is_async: bool) -> None:
        self.is_async, self.mock = is_async, mock.AsyncMock if is_async else mock.Mock
        self._loop = LoopThread()
        self._loop._started()  # now: threads that call at once would each start a loop
        self._made: list[Any] = []

    def clients(self, places: Iterable[Place], **options: Any) -> list[Any]:
        """Clients whose own methods are called."""
        clients = [own_client(place, is_async=self.is_async, **options) for place in places]
        self._made += clients
        return clients

    def manager(self, items: list[Any]) -> Any:
        """A manager with the default pauses."""
        self._made.append((AsyncRedlock if self.is_async else Redlock)(items))
        return Blocking(self._made[-1], functools.partial(self._loop.run, timeout=LONGEST))

    def close(self) -> None:
        """Close all that was made."""
        for each in reversed(self._made):
            self._loop.run(each.aclose()) if self.is_async else each.close()
        self._loop.stop()


@contextlib.contextmanager
def asyncio_face(kind: str) -> Iterator[Face]:
    """Run a loop in a thread, and make managers that use it.

    Errors that reach only the loop's exception handler fail the test, too.
    """
    loop, thread = new_loop(kind), LoopThread()
    errors: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    thread.new_loop = lambda: loop
    run = functools.partial(thread.run, timeout=LONGEST)
    yield lambda places, **options: Blocking(amanager(places, **options), run)
    thread.stop()
    loop.close()  # a thread that the test has never used does not close it
    assert errors == []
