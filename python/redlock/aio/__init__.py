"""The interface for asyncio. ``redlock._threads`` has the same files for threads."""

from redlock.aio.lease import AsyncLease
from redlock.aio.mutex import AsyncMutex
from redlock.aio.redlock import AsyncRedlock
from redlock.aio.rwlock import AsyncRWLock
from redlock.aio.semaphore import AsyncSemaphore

__all__ = ["AsyncLease", "AsyncMutex", "AsyncRWLock", "AsyncRedlock", "AsyncSemaphore"]
