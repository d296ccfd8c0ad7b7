"""Distributed locks over N independent Redis masters: redlock-py's interface, a Rust engine.

>>> from redlock import Redlock
>>> manager = Redlock(["redis://a:6379", "redis://b:6379", "redis://c:6379"])
>>> lock = manager.lock("a resource", 10_000)  # milliseconds
>>> if lock:
...     manager.unlock(lock)

PYTEST_DONT_REWRITE: otherwise pytest warns if a program has imported this package before it starts pytest.
"""

from importlib import import_module
from typing import TYPE_CHECKING

from redlock._exceptions import (
    CannotObtainLock,
    FencingUnavailable,
    LockContended,
    LockLost,
    MultipleRedlockException,
    QuorumUnavailable,
)
from redlock._redlock import __version__
from redlock._stats import Histogram, MasterStats, Stats
from redlock._sync import Lease, Mutex, Redlock, Semaphore
from redlock._types import Attempt, Lock, MasterView

__all__ = [
    "AsyncLease",
    "AsyncMutex",
    "AsyncRedlock",
    "AsyncSemaphore",
    "Attempt",
    "CannotObtainLock",
    "FencingUnavailable",
    "Histogram",
    "Lease",
    "Lock",
    "LockContended",
    "LockLost",
    "MasterStats",
    "MasterView",
    "MultipleRedlockException",
    "Mutex",
    "QuorumUnavailable",
    "Redlock",
    "Semaphore",
    "Stats",
    "__version__",
]

if TYPE_CHECKING:
    from redlock.aio import AsyncLease, AsyncMutex, AsyncRedlock, AsyncSemaphore
else:

    def __getattr__(name: str) -> object:
        """Import what takes long: asyncio, and `redlock.redis`, which callers of redlock-py patch in their tests."""
        if name == "redis":
            return import_module("redis")
        if name in __all__:
            return getattr(import_module("redlock.aio"), name)
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
