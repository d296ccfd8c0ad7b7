"""What the mutexes and semaphores of asyncio have in common: the wait for a lease, the block and the decorator."""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar

from redlock._core.block import Block, exit_method
from redlock._core.checks import check_async_function, check_finished
from redlock._core.exceptions import LockContended
from redlock._core.primitive import POLL_INTERVAL, BasePrimitive, may_return_false
from redlock._core.types import Seconds
from redlock._redlock import Hold, now
from redlock.aio.lease import AsyncLease, end_block

if TYPE_CHECKING:
    from types import CoroutineType  # pyright accepts no other result of `__aenter__` in an `AsyncExitStack`
else:
    CoroutineType = Coroutine  # older Pythons cannot subscript the real one

P = ParamSpec("P")
R = TypeVar("R")


class AsyncPrimitive(BasePrimitive[AsyncLease]):
    """A mutex or a semaphore for asyncio."""

    _blocks = False
    _lease_class = AsyncLease

    def __aenter__(self) -> CoroutineType[Any, Any, AsyncLease]:
        """:meth:`Mutex.__enter__` for asyncio. If the lease is lost, the block is cancelled and raises ``LockLost``."""
        block = Block.entering(self)
        return self._take(block.hold, self._timeout(), self._current_caller(), block)  # type: ignore[return-value]

    if TYPE_CHECKING:

        async def __aexit__(self, *error: object) -> None: ...

    else:
        __aexit__ = exit_method(
            lambda block, self, _, error, __: end_block(block.leaving(self, self._slot.lease), error)
        )

    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate an async function, so that each call runs in an ``async with`` block of this lock.

        Raises:
            TypeError: the function is not async, or its result would run after the release, as a task does.
        """
        check_async_function(function)

        @functools.wraps(function)
        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            async with self:
                return check_finished(function, await function(*args, **kwargs))

        return wrapper

    async def _acquire(self, blocking: bool, timeout: Seconds | None, caller: Any) -> AsyncLease | None:  # noqa: FBT001
        try:
            return await self._take(Hold(is_block=False), self._timeout(blocking, timeout), caller)
        except LockContended:
            if may_return_false(blocking, timeout):
                return None
            raise

    async def _await_own_release(self, timeout: float) -> None:
        """Wait for a release through this object that no caller awaits."""

    async def _take(self, hold: Hold, timeout: float, caller: Any, block: Block | None = None) -> AsyncLease:
        """Get a lease for ``hold``. Whatever is raised, and whenever, no lock is left behind."""
        deadline, route = now() + timeout, self._manager._route()
        lease: AsyncLease | None = None
        operation = None
        try:
            is_new = not (lease := self._slot.reenter(hold))
            await self._await_own_release(timeout)
            while not lease:
                while self._must_wait(deadline, block):  # noqa: ASYNC110 - the holder may be in another loop
                    await asyncio.sleep(POLL_INTERVAL)
                operation = self._acquisition(route, timeout, deadline, self._role(route, caller, timeout))
                lease = self._lease_of(route, operation, await route.run(operation), hold)
                self._record(lease, caller, block)
                if not self._claim(lease, block):
                    await lease._send(hold.undo())
                    lease = None
            self._hand_out(lease, block, is_new=is_new)
            if block:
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
