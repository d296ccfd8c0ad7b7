"""The mutex, for asyncio."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any

from redlock._asyncio.acquisition import Acquisition
from redlock._asyncio.lease import AsyncLease
from redlock._asyncio.primitive import AsyncPrimitive
from redlock._core.mutex import BaseMutex
from redlock._core.types import Seconds


class AsyncMutex(BaseMutex[AsyncLease], AsyncPrimitive):
    """A distributed lock with the interface of :class:`asyncio.Lock`. :meth:`AsyncRedlock.mutex` makes it.

    Tasks can share it. ``async with`` gives the lease. If that is lost, the block is cancelled and raises
    :class:`LockLost`.
    """

    __module__ = "redlock"

    _release_task: asyncio.Task[None] | None = None

    def acquire(self, blocking: bool = True, timeout: Seconds | None = -1) -> Coroutine[Any, Any, bool]:  # noqa: FBT001, FBT002
        """:meth:`Mutex.acquire` for asyncio: await it. If it is cancelled, it leaves no lock behind."""

        async def acquire() -> bool:
            return await self._acquire(blocking, timeout) is not None

        return Acquisition(acquire())

    def release(self) -> Awaitable[None]:
        """:meth:`Mutex.release` for asyncio. As with :class:`asyncio.Lock`, it needs no ``await``.

        Returns:
            An awaitable that waits for the servers, and raises :class:`LockLost` if the lock was not held until now.

        Raises:
            RuntimeError: there is no hold that :meth:`acquire` has made.
        """
        lease, release = self._slot.prepare_release()
        result: Awaitable[None] = lease._finish_release(release, reports_loss=True)
        self._release_task = lease._release_task if release else None
        return result

    def locked(self) -> bool:
        """Whether it is held through this object.

        As in :class:`asyncio.Lock`, this cannot wait. :meth:`AsyncRedlock.locked` asks the servers about other clients.
        """
        return self._slot.occupant is not None

    async def owned(self) -> bool:
        """:meth:`Mutex.owned` for asyncio."""
        return (lease := self.lease) is not None and await lease.owned()

    async def _await_own_release(self, timeout: float) -> None:
        """Otherwise a release without ``await`` would make the next try fail."""
        if (task := self._release_task) and not task.done() and task.get_loop() is asyncio.get_running_loop():
            await asyncio.wait((task,), timeout=min(timeout, 1) or 1)
