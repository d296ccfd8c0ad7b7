"""Distributed locks over N independent Redis masters: redlock-py's interface, a Rust engine.

>>> from redlock import Redlock
>>> manager = Redlock(["redis://a:6379", "redis://b:6379", "redis://c:6379"])
>>> lock = manager.lock("a resource", 10_000)  # milliseconds
>>> if lock:
...     manager.unlock(lock)

PYTEST_DONT_REWRITE: otherwise pytest warns if a program has imported this package before it starts pytest.
"""

from importlib import import_module

from redlock._redlock import __version__

__all__ = [
    "AsyncLease",
    "AsyncRedlock",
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
    "QuorumUnavailable",
    "Redlock",
    "Sighting",
    "Stats",
    "__version__",
]

TYPE_CHECKING = False  # like `typing.TYPE_CHECKING`: to import `typing` takes longer than everything here
if TYPE_CHECKING:
    from redlock._exceptions import (
        CannotObtainLock,
        FencingUnavailable,
        LockContended,
        LockLost,
        MultipleRedlockException,
        QuorumUnavailable,
    )
    from redlock._stats import Histogram, MasterStats, Stats
    from redlock._sync import Lease, Redlock
    from redlock._types import Attempt, Lock, MasterView
    from redlock.aio import AsyncLease, AsyncRedlock

    Sighting = MasterView  # its old name, for one release
else:
    # Public names are imported when they are first used, so that `import redlock` takes about a millisecond.
    _HOMES = {
        "_exceptions": (
            "CannotObtainLock",
            "FencingUnavailable",
            "LockContended",
            "LockLost",
            "MultipleRedlockException",
            "QuorumUnavailable",
        ),
        "_stats": ("Histogram", "MasterStats", "Stats"),
        "_sync": ("Lease", "Redlock"),
        "_types": ("Attempt", "Lock", "MasterView"),
        "aio": ("AsyncLease", "AsyncRedlock"),
    }

    def __getattr__(name: str) -> object:
        """Import a public name, or `redlock.redis`, which callers of redlock-py patch in their tests."""
        if name == "redis":
            return import_module("redis")
        name = {"Sighting": "MasterView"}.get(name, name)
        for home, names in _HOMES.items():
            if name in names:
                return globals().setdefault(name, getattr(import_module(f"redlock.{home}"), name))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
