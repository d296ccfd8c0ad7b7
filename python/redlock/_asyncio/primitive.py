"""What the mutexes and semaphores of asyncio have in common: the wait for a lease, the block and the decorator."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from redlock._asyncio.decorator import AsyncDecorator
from redlock._asyncio.lease import AsyncBlockExit, AsyncLease
from redlock._asyncio.route import AsyncRoute
from redlock._core.exceptions import LockContended
from redlock._core.primitive import POLL_INTERVAL, BasePrimitive, may_return_false
from redlock._core.route import Manager
from redlock._core.types import Seconds
from redlock._redlock import ExitMethod, Hold, entering, now

if TYPE_CHECKING:
    from types import CoroutineType  # pyright accepts no other result of `__aenter__` in an `AsyncExitStack`
else:
    CoroutineType = Coroutine  # older Pythons cannot subscript the real one

P = ParamSpec("P")
R = TypeVar("R")


class AsyncPrimitive(BasePrimitive[AsyncLease]):
    """A mutex or a semaphore for asyncio."""

    _blocks = False
    _manager: Manager[AsyncRoute]
    _lease_class = AsyncLease

    def __aenter__(self) -> CoroutineType[Any, Any, AsyncLease]:
        """:meth:`Mutex.__enter__` for asyncio. If the lease is lost, the block is cancelled and raises ``LockLost``."""
        return self._take(entering(self), self._options.timeout)  # type: ignore[return-value]

    if TYPE_CHECKING:

        async def __aexit__(self, *error: object) -> None: ...

    else:
        __aexit__ = ExitMethod(AsyncBlockExit)

    def __call__(
        self, function: Callable[P, Coroutine[Any, Any, R]] | None = None
    ) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate an async function, so that each call runs in an ``async with`` block of this lock.

        Raises:
            TypeError: the function is not async, or its result would run after the release, as a task does.
            ValueError: braces in the name hold a parameter of the function. Use ``per`` for a lock for each argument.
        """
        if function is None:
            raise TypeError(
                f"{self!r} was called without a function to decorate; omit the parentheses, as in `async with rw.read:`"
            )
        return AsyncDecorator(lambda _: self, self.name)(function)

    async def _acquire(self, blocking: bool, timeout: Seconds | None) -> AsyncLease | None:  # noqa: FBT001
        try:
            return await self._take(Hold(is_block=False), self._timeout(blocking, timeout))
        except LockContended:
            if may_return_false(blocking, timeout):
                return None
            raise

    async def _await_own_release(self, timeout: float) -> None:
        """Wait for a release through this object that no caller awaits."""

    async def _take(self, hold: Hold, timeout: float) -> AsyncLease:
        """Get a lease for ``hold``. Whatever is raised, and whenever, no lock is left behind."""
        deadline, route = now() + timeout, self._manager._route()
        lease: AsyncLease | None = None
        operation = None
        try:
            lease = self._slot.reenter(hold)
            await self._await_own_release(timeout)
            while not lease:
                # This polls, since the holder may be in another loop.
                while (occupant := self._slot.occupant) and self._must_wait(occupant, deadline, hold):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL)
                operation = self._acquisition(route, timeout, deadline)
                outcome = await route.run(operation, before_wait=self._before_wait)
                if self._claim(lease := self._lease_of(route, operation, outcome, hold), hold):
                    lease._activate()
                else:
                    await lease._send(hold.undo())
                    lease = None
            lease._begin(hold)
            if hold.is_block:
                lease._begin_scope()
        except GeneratorExit:
            hold.undo()  # the coroutine is closed, so it leaves the release to the driver
            raise
        except BaseException:
            release = hold.undo()
            if lease and release:
                await lease._send(release)
            else:
                await route.perform(release or (operation and operation.cleanup()))
            raise
        return lease
