"""The read-write lock, for asyncio."""

from redlock._asyncio.lease import AsyncLease
from redlock._asyncio.mutex import AsyncMutex
from redlock._asyncio.semaphore import AsyncSemaphore
from redlock._core.rwlock import BaseReader, BaseRWLock, BaseWriter


class AsyncReader(BaseReader[AsyncLease], AsyncSemaphore):
    """:attr:`AsyncRWLock.read`."""


class AsyncWriter(BaseWriter[AsyncLease], AsyncMutex):
    """:attr:`AsyncRWLock.write`."""


class AsyncRWLock(BaseRWLock[AsyncSemaphore, AsyncMutex]):
    """A distributed lock for any number of readers, or for one writer. :meth:`AsyncRedlock.rwlock` makes it.

    Tasks can share it. Use ``async with lock.read:`` or ``async with lock.write:``.
    """

    __module__ = "redlock"

    _reader_class, _writer_class = AsyncReader, AsyncWriter
