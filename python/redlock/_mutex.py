"""What the mutexes and semaphores of threads and of asyncio have in common. They take a lease for each hold.

They have no local lock. Threads and tasks that share one exclude each other at the masters, and wait in the engine.
"""

import functools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypedDict, TypeVar, cast
from weakref import ref

from redlock._exceptions import loss
from redlock._lease import LeaseBase
from redlock._redlock import encode, now
from redlock._types import Encodable, Milliseconds, Resource, Seconds

L = TypeVar("L", bound=LeaseBase)
F = TypeVar("F", bound=Callable[..., Any])

# Each try reads all permits, and the first waiters watch all of them.
MAX_PERMITS = 1000
# The engine's longest timeout, in seconds. `threading` allows more.
MAX_TIMEOUT = 1e9


class CommonOptions(TypedDict, total=False):
    """The options of ``acquire`` that have the same type for threads and for asyncio."""

    timeout: Seconds | None
    retry_count: float | None
    retry_delay: Seconds | None
    auto_extend: bool
    min_hold: Seconds | None
    max_hold: Seconds | None
    fencing: bool
    owner: str | None


_OPTIONS = (*CommonOptions.__annotations__, "on_lost")


def permit_names(name: Encodable, permits: int) -> Sequence[Encodable]:
    """Return the locks of a semaphore. The first is ``name`` itself, so a mutex is a semaphore with one permit.

    Raises:
        TypeError: ``permits`` is not an int, or ``name`` cannot be sent.
        ValueError: ``permits`` is out of range.
    """
    if isinstance(permits, bool) or not isinstance(permits, int):
        raise TypeError(f"permits must be an int, not {type(permits).__name__}: {permits!r:.80}")
    if not 1 <= permits <= MAX_PERMITS:
        raise ValueError(f"permits must be from 1 to {MAX_PERMITS}, not {permits}")
    stem = encode("name", name)
    others = (b"%s::rlpermit:%d" % (stem, number) for number in range(2, permits + 1))
    return (name, *(each.decode() if isinstance(name, str) else each for each in others))


class Hold(Generic[L]):
    """One acquisition that is not released yet. Those of a reentrant mutex share their lease."""

    lease: L  # missing until it is granted
    is_block = False
    has_scope = False  # whether this is the block that a loss cancels, in asyncio
    block: "ref[Block] | None" = None

    def __init__(self) -> None:
        self.caller = current_caller()


class Block(functools.partial[Any]):
    """The ``__exit__`` of one ``with`` statement. The statement looks it up before it calls ``__enter__``.

    So a block ends its own hold, even in another thread, as in FastAPI's dependencies. And a signal handler may raise
    before the first line of ``__exit__``. Then the end of this object ends the hold, which would be renewed forever.
    """


class _ThreadState(threading.local):
    def __init__(self) -> None:
        self.identity = object()  # the numbers of threads are used again
        self.next_block: ref[Block] | None = None


_THREAD = _ThreadState()


class _ExitDescriptor:
    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, mutex: object, kind: object = None) -> Callable[..., Any]:
        if mutex is None:  # as `ExitStack` looks it up
            _THREAD.next_block = None
            return self._method
        block = Block(self._method, mutex)
        _THREAD.next_block = ref(block)
        return block


def per_block(method: F) -> F:
    """Have an exit method bound as a :class:`Block`, which passes it the ``hold`` of its statement."""
    return cast("F", _ExitDescriptor(method))


def current_caller() -> tuple[int, object]:
    """Return the process, and the task, greenlet or thread that is running."""
    running_loop = getattr(sys.modules.get("asyncio"), "_get_running_loop", None)
    if running_loop and running_loop() and (task := sys.modules["asyncio"].current_task()):
        return os.getpid(), task
    if (current := getattr(sys.modules.get("greenlet"), "getcurrent", None)) and current().parent is not None:
        return os.getpid(), current()
    return os.getpid(), _THREAD.identity


class MutexBase(Generic[L]):
    """The holds of a mutex or a semaphore. They change in single steps of the interpreter, so this takes no lock.

    Attributes:
        name: the resource, the very object that was passed.
    """

    name: Any

    def __init__(
        self,
        manager: Any,
        name: Resource,
        ttl: Milliseconds,
        options: dict[str, Any],
        *,
        reentrant: bool = False,
        permits: Sequence[Encodable] = (),
    ) -> None:
        if unknown := options.keys() - _OPTIONS:
            raise TypeError(f"{type(self).__name__} has no option {min(unknown)!r}: expected {', '.join(_OPTIONS)}")
        self.name, self._manager, self._ttl, self._is_reentrant = name, manager, ttl, reentrant
        self._permits = permits if len(permits) > 1 else ()
        self._timeout = options.pop("timeout", None)
        self._retry = options.pop("retry_count", None), options.pop("retry_delay", None)
        self._options = {"auto_extend": True, "max_hold": None, "on_lost": None, **options}
        self._holds: dict[Hold[L], bool] = {}  # the oldest first
        self._operation(self._timeout)  # checks the options

    def __repr__(self) -> str:
        """Show whether it is held through this object. This asks no master."""
        state = "locked" if self._is_locked_here() else "unlocked"
        return f"<{state} redlock.{type(self).__name__} object {self.name!r:.80} at {id(self):#x}>"

    @property
    def lease(self) -> L | None:
        """The latest lease that this thread, greenlet or task has acquired and not released; otherwise ``None``."""
        caller = current_caller()
        return next((hold.lease for hold in reversed(self._holds.copy()) if hold.caller == caller), None)

    def _is_locked_here(self) -> bool:
        return sum(hold.lease.remaining > 0 for hold in self._holds.copy()) >= max(1, len(self._permits))

    def _wait_limit(self, blocking: bool, timeout: Seconds | None) -> Any:  # noqa: FBT001
        """Convert the arguments of ``threading.Lock.acquire`` to the timeout of a lease."""
        if timeout is None or timeout == -1:
            return self._timeout if blocking else 0
        if not blocking:
            raise ValueError(f"can't specify a timeout for a non-blocking call: {timeout!r:.80}")
        if not isinstance(timeout, (int, float)):
            return timeout
        if timeout > threading.TIMEOUT_MAX:
            raise OverflowError(f"timeout must be at most {threading.TIMEOUT_MAX} seconds, not {timeout}")
        return min(timeout, MAX_TIMEOUT)

    def _operation(self, timeout: Seconds | None) -> Any:
        return self._manager._acquisition(self.name, self._ttl, (timeout, *self._retry), self._permits, **self._options)

    def _new_lease(self, timeout: Seconds | None, hold: Hold[L]) -> Any:
        """Acquire a lease, or return the coroutine that does."""
        options = self._options
        return self._manager._acquire_lease(
            self.name, self._operation(timeout), options["auto_extend"], options["max_hold"], options["on_lost"], hold
        )

    def _reentered(self) -> L | None:
        """Return the lease that the caller holds already, if it may enter again."""
        if lease := self.lease if self._is_reentrant else None:
            lease.ensure(0)
        return lease

    def _next_block(self) -> Block | None:
        block, _THREAD.next_block = _THREAD.next_block and _THREAD.next_block(), None
        return block if block and block.args[0] is self else None

    def _begin_block(self, hold: Hold[L], block: Block | None) -> None:
        hold.is_block = True
        if block:
            hold.block = ref(block, lambda _: self._abandon(hold))
            block.keywords["hold"] = hold
        if reason := hold.lease._check():
            raise hold.lease._error(reason)
        vars(hold.lease).setdefault("_block_start", now())

    def _find(self, *, is_block: bool, own_only: bool) -> Hold[L] | None:
        """Return the hold that a release ends, or an exit that does not know its own.

        The caller's come first. If its lease was lost, another caller may hold this object by now.
        """
        caller, holds = current_caller(), [*self._holds]
        if is_block:
            holds = [hold for hold in reversed(holds) if not hold.block]
        found = [hold for hold in holds if hold.caller == caller]
        if not found and not own_only:
            found = [hold for hold in holds if hold.is_block == is_block and hold.caller[0] == caller[0]]
        return min(found, key=lambda hold: hold.is_block != is_block, default=None)

    def _not_held(self) -> RuntimeError:
        return RuntimeError(f"cannot release {self!r}: the caller does not hold it")

    def _check_block(self, hold: Hold[L] | None) -> None:
        """Raise :class:`LockLost` unless a block that does not end its lease still has it."""
        if not hold:
            raise loss(self.name, "released", "before the end of its block")
        hold.lease.ensure(0)

    def _remove(self, hold: Hold[L]) -> bool:
        """Remove a hold. Return whether its lease has to be released."""
        self._holds.pop(hold, None)
        hold.block = None
        return not self._is_shared(hold.lease)

    def _is_shared(self, lease: L) -> bool:
        """Whether an outer hold still needs this lease."""
        return self._is_reentrant and any(hold.lease is lease for hold in self._holds.copy())

    def _abandon(self, hold: Hold[L] | None) -> None:
        """End a hold without waiting, wherever an exception has left it. A second call does no harm."""
        if hold and self._remove(hold):
            hold.lease._release_later()

    def _undo(self, hold: Hold[L]) -> None:
        """End a hold that its caller did not get."""
        if hasattr(hold, "lease") and self._remove(hold):
            hold.lease._waive_min_hold()
            hold.lease._release_later()


def check_not_lost(lease: LeaseBase) -> None:
    """Raise :class:`LockLost` unless a lease is held, or was released in time."""
    if (reason := lease._check()) not in {None, "released"}:
        raise lease._error(reason)
