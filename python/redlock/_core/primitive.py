"""What mutexes and semaphores have in common, for threads and for asyncio. They take a lease for each holder.

Threads and tasks that share one exclude each other at the servers, and wait in the engine's queue as others do.
"""

import logging
import math
import threading
from collections.abc import Sequence
from functools import partial
from typing import Any, Generic, Literal, NoReturn, TypeAlias, TypeVar

from redlock._core.block import Block
from redlock._core.exceptions import refusal
from redlock._core.lease import BaseLease
from redlock._core.registry import Registry
from redlock._core.types import Seconds, Unpicklable
from redlock._redlock import Hold, Operation, Options, Outcome, OwnRead, Slot, now, seconds

logger = logging.getLogger("redlock")

L = TypeVar("L", bound=BaseLease)
Role: TypeAlias = tuple[Literal["reader", "writer"], Sequence[OwnRead]] | None

# The engine's longest timeout, in seconds. `threading` allows more.
MAX_TIMEOUT = 1e9
# Seconds between two looks at a mutex whose holder has lost its lease, but has not released it yet.
POLL_INTERVAL = 0.01

_SELF_HELD = "this thread or task holds it itself"


class BasePrimitive(Unpicklable, Generic[L]):
    """The steps of an acquisition that do not wait.

    Attributes:
        name: the name of the lock, the very object that was passed.
    """

    name: Any

    _blocks: bool  # whether a wait blocks the thread
    _reads = False  # whether it shares the lock with other readers
    _obstacles: Sequence[tuple[str, str]] = ()  # for `refusal`
    _reentry = "only one mutex object with reentrant=True can be entered again"  # for a caller that waits for itself
    _lease_class: type[L]
    _names: Sequence[Any]
    _permits: Sequence[Any] = ()

    def __init__(self, manager: Any, name: Any, options: Options, *, reentrant: bool = False) -> None:
        self.name, self._manager, self._options, self._slot = name, manager, options, Slot(reentrant)
        self._check_supports(manager._route())
        # This checks the names and the times.
        Operation.acquire(manager, self._names, self._permits, options, 0, records_holder=False, role=None)

    def __bool__(self) -> NoReturn:
        raise TypeError(f"{self!r} is a lock object, and not the result of taking it: use with, or call acquire")

    def _timeout(self, blocking: bool = True, timeout: Seconds | None = None) -> float:  # noqa: FBT001, FBT002
        """Convert the arguments of ``threading.Lock.acquire`` to the seconds that a call may wait."""
        if timeout is None or timeout == -1:
            own = self._options.timeout
            return 0.0 if not blocking else math.inf if own is None else own
        if not blocking:
            raise ValueError(f"can't specify a timeout for a non-blocking call: {timeout!r:.80}")
        if isinstance(timeout, (int, float)) and timeout > MAX_TIMEOUT:
            if timeout > threading.TIMEOUT_MAX:
                raise OverflowError(f"timeout must be at most {threading.TIMEOUT_MAX} seconds, not {timeout}")
            return math.inf
        return seconds("timeout", timeout)

    def _check_supports(self, route: Any) -> None:
        route.check_supports(self.name, self._options)

    @staticmethod
    def _current_caller() -> Any:
        """Return what a read-write lock has to know about the caller. A coroutine may later run in another task."""

    def _role(self, route: Any, caller: Any, timeout: float) -> Role:
        """Return the side of a read-write lock that this caller takes, and the reads that it has already."""

    def _record(self, lease: L, caller: Any, block: Block | None) -> None:
        """Record who has acquired a lease of a read-write lock."""

    def _acquisition(self, route: Any, timeout: float, deadline: float, role: Role) -> Operation:
        """Return the operation that takes the lock. Log a warning if its caller would wait for itself."""
        self._check_supports(route)
        manager = self._manager
        timeout = timeout and max(1e-6, deadline - now())  # 0 would mean one try, however long it takes
        records_holder = manager._records_holder
        operation = Operation.acquire(manager, self._names, self._permits, self._options, timeout, records_holder, role)
        if timeout and self._is_self_held(route, operation):
            logger.warning("waiting for lock %.80r, but %s (%s)", self.name, _SELF_HELD, self._reentry)
        elif timeout:
            Registry.current().watch_for_deadlock(route.servers.scope, operation)
        return operation

    def _is_self_held(self, route: Any, operation: Operation) -> bool:
        is_held = partial(
            Registry.current().is_held_by_caller, route.servers.scope, blocks=self._blocks, reads=self._reads
        )
        return all(map(is_held, operation.permit_names)) if self._permits else any(map(is_held, operation.names))

    def _lease_of(self, route: Any, operation: Operation, outcome: Outcome, hold: Hold) -> L:
        """Make the lease of a grant.

        Raises:
            CannotObtainLock: there is no grant.
        """
        if outcome.reason:
            if outcome.reason == "contended" and self._is_self_held(route, operation):
                raise refusal(self.name, outcome, f"cannot take lock {self.name!r:.80}: {_SELF_HELD} ({self._reentry})")
            raise refusal(self.name, outcome, obstacles=self._obstacles)
        state = route.servers.engine.lease(operation, hold)
        name = state.resources[0] if self._permits else self.name
        return self._lease_class(route, state, name, outcome.token, self._options)

    def _must_wait(self, deadline: float, block: Block | None) -> bool:
        """Whether the caller has to pause before it may ask the servers."""
        raise NotImplementedError

    def _claim(self, lease: L, block: Block | None) -> bool:
        """Record a new lease. Return ``False`` if it has to be given back."""
        raise NotImplementedError

    def _hand_out(self, lease: L, block: Block | None, *, is_new: bool) -> L:
        """Make a lease ready for its caller."""
        if is_new:
            lease._activate()
        if block:
            block.begin(lease)
        else:
            lease.ensure()
        return lease


def may_return_false(blocking: bool, timeout: Seconds | None) -> bool:  # noqa: FBT001
    """Whether a call of ``acquire`` has set a limit itself. Nobody checks the result of the others, so those raise."""
    return not blocking or timeout not in {None, -1}
