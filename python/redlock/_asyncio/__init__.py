"""The API for asyncio. :mod:`redlock._threads` mirrors this package for threads."""

from redlock._asyncio.lease import AsyncLease
from redlock._asyncio.mutex import AsyncMutex
from redlock._asyncio.redlock import AsyncRedlock
from redlock._asyncio.rwlock import AsyncRWLock
from redlock._asyncio.semaphore import AsyncSemaphore

__all__ = ["AsyncLease", "AsyncMutex", "AsyncRWLock", "AsyncRedlock", "AsyncSemaphore"]
