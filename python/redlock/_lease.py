"""Leases: :class:`Lease`, and the common part of it and :class:`redlock.AsyncLease`.

All deadlines are on the engine's clock, :func:`redlock._redlock.now`. Like the masters' clocks, it goes on while the
machine is suspended.
"""

import contextlib
import logging
import math
import os
import sys
import threading
import warnings
from collections.abc import Callable, Sequence
from types import TracebackType
from typing import Any, Generic, TypeVar

from redlock._backend import Backend, BaseBackend, Grant
from redlock._exceptions import LockContended
from redlock._options import Request, names_of
from redlock._outcomes import digest, loss, refusal
from redlock._redlock import Held, LeaseState, Vote, now
from redlock._renewer import MAX_WAIT, start_thread
from redlock._types import Encodable, Reason, Self, SupportsUnlock

logger = logging.getLogger("redlock")

T = TypeVar("T")


class Unreleased:
    """A part of a lease that is renewed. It warns if the lease is collected without having been released."""

    __slots__ = ("_pid", "_resource")

    def __init__(self, resource: Any) -> None:
        self._resource = resource
        self._pid = os.getpid()

    def __del__(self) -> None:
        # Without `_pid`, `__init__` was interrupted.
        if getattr(self, "_pid", None) == os.getpid() and not sys.is_finalizing():
            message = f"a lease on {self._resource!r:.80} was dropped without having been released"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)


class Released:
    """The class that an :class:`Unreleased` gets when its lease is released.

    It has no ``__del__``: Python would lose the exception of a signal handler that runs in there.
    """

    __slots__ = Unreleased.__slots__  # required for a change of class


class Latch:
    """An event that happens once. Unlike :class:`threading.Event`, a signal handler may set it while its thread waits.

    A wait may end too early.
    """

    def __init__(self) -> None:
        self._closed = threading.Lock()
        self._closed.acquire()

    def open(self) -> None:
        """End all waits."""
        with contextlib.suppress(RuntimeError):  # it is open
            self._closed.release()

    def wait(self, timeout: float) -> None:
        """Wait at most this many seconds."""
        # Not for long: a signal that comes just before the wait does not interrupt it.
        if self._closed.acquire(timeout=min(max(0.0, timeout), MAX_WAIT)):
            self.open()  # for the next thread that waits


class LeaseBase:
    """The common part of leases for threads and for asyncio.

    Attributes:
        resource: the resource, the very object that was passed.
        key: the proof of ownership, bytes: the value of the resource's key in Redis.
        token: the fencing token, greater than all before it; ``None`` if none was asked for.
    """

    resource: Any
    key: Encodable
    token: int | None

    # There may be thousands of leases, so rare attributes are made late.

    def __init__(self, backend: BaseBackend[Any], request: Request, names: Sequence[Encodable], grant: Grant) -> None:
        self.resource, self.key = request.resource, grant.key
        self.token = getattr(grant, "token", None)
        self._on_lost = request.renewal.on_lost
        self._names, self._votes = backend.names, tuple(map(str, grant.votes))
        self._holding = backend.hold(names, grant, request.ttl)
        self._state: LeaseState = self._holding.state
        self._unreleased: Unreleased | None = None
        self._number: int | None = None  # the renewer's
        self._activity = backend.activity
        self._activity.hold(self)

    def __repr__(self) -> str:
        """Show the resource and the remaining time, but not the key."""
        state = self._state.why_not or f"{self.remaining} ms left"
        return f"<{type(self).__name__} on {self.resource!r:.80}, {state}>"

    @property
    def masters(self) -> Sequence[tuple[str, str]]:
        """Each master and its vote when the quorum was reached; ``"granted"`` as soon as it has the lock."""
        votes = zip(self._names, self._votes, strict=False)
        return [(name, "granted" if self._state.is_at(index) else vote) for index, (name, vote) in enumerate(votes)]

    @property
    def ttl(self) -> int:
        """How long the masters keep it from each extension on, in milliseconds."""
        return self._state.ttl_ms

    @property
    def validity(self) -> int:
        """Milliseconds for which it could be relied on when it was granted or last extended; see :attr:`remaining`."""
        return self._state.validity_ms

    @property
    def remaining(self) -> int:
        """Milliseconds for which it can still be relied on; 0 after it has expired, was lost or released."""
        return self._state.remaining_ms

    @property
    def released_in_time(self) -> bool | None:
        """Whether it could still be relied on when it was released; ``None`` before."""
        return self._state.released_in_time

    @property
    def holder(self) -> str:
        """A digest of the key, as `inspect` shows it."""
        return digest(self.key if isinstance(self.key, bytes) else str(self.key).encode())

    def ensure(self, min_ms: float = 1) -> None:
        """Check that enough time is left. Call this before an important write.

        It uses the local clock and asks no master.

        Args:
            min_ms: the milliseconds that must be left.

        Raises:
            LockLost: there are fewer, or the lease is lost or released.
        """
        reason = self._state.why_not
        if reason is None and self.remaining < min_ms:
            reason = "expired"
        if reason is not None:
            raise loss(self.resource, reason)

    def _why_not(self) -> Reason | None:
        """Why it cannot be relied on; ``None`` while it can."""
        return self._state.why_not

    def _is_inherited(self) -> bool:
        """Whether this process was forked from the process that holds the lease, which must stay as it is then."""
        return self._state.why_not == "forked"

    def _is_first(self, event: str) -> bool:
        """Whether the event happens for the first time.

        This is one step of the interpreter, so no other thread and no signal handler can come in between.
        """
        mine = object()
        return vars(self).setdefault(f"_first_{event}", mine) is mine

    def _end(self) -> None:
        """Clean up after the lease was lost or released."""
        if self._unreleased:
            self._unreleased.__class__ = Released  # type: ignore[assignment]
        self._activity.hold_no_more(self)
        if self._number is not None:
            self._activity.renewer.forget(self._number)

    def _note_release(self) -> None:
        """Count the release, and log it if it came too late."""
        if not self._is_first("released"):
            return
        in_time = self.released_in_time is not False
        if not self._state.is_notified:
            self._activity.end(lost=not in_time)
        if not in_time:
            logger.warning("%r was released too late: its validity was over, or the masters no longer had it", self)

    def _tell_loss(self) -> None:
        """If the lease is lost, count that, tell the holder and log it, once."""
        if not self._state.is_notified or not self._is_first("told"):
            return
        self._end()
        self._activity.end(lost=True)
        self._tell_holder()
        logger.warning("%r is lost", self)  # last: a log handler may raise

    def _tell_holder(self) -> None:
        """Wake the threads or tasks that wait for the loss, and have ``on_lost`` called."""
        raise NotImplementedError


class LossBase(Generic[T]):
    """Whether a lease is lost.

    Args:
        resource: the lease's.
        why_not: returns why the lease cannot be relied on, or ``None`` while it can.
        wait_over: waits until the lease may have ended.
    """

    def __init__(self, resource: Any, why_not: Callable[[], Reason | None], wait_over: T) -> None:
        self._resource, self._why_not, self._wait_over = resource, why_not, wait_over

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._resource!r:.80}: {self.reason or 'not lost'}>"

    @property
    def reason(self) -> Reason | None:
        """Why the lease is lost, as :attr:`LockLost.reason`; ``None`` if it is not."""
        reason = self._why_not()
        return None if reason == "released" else reason

    def is_set(self) -> bool:
        """Whether the lease is lost. A lease that was released in time is not."""
        return self.reason is not None


def granted(
    backend: BaseBackend[Any],
    request: Request,
    outcome: Grant | list[Vote],
    waited: float,
) -> Grant:
    """Return the grant of a call of ``acquire``, and count how the call ended.

    Args:
        backend: the backend that was used.
        request: the caller's arguments.
        outcome: what the backend returned.
        waited: how many seconds the call took.

    Raises:
        CannotObtainLock: nothing was granted.
    """
    activity = backend.activity
    if not isinstance(outcome, list):
        activity.acquired += 1
        activity.wait.add(waited)
        if request.fencing and isinstance(outcome, Held):
            activity.fenced += 1
            activity.fenced_at_once += outcome.token_at_once
        return outcome
    masters = list(zip(backend.names, outcome, strict=False))
    error = refusal(request.resource, masters, backend.quorum, is_timeout=request.retry.is_timeout(waited))
    activity.refuse(contended=isinstance(error, LockContended))
    try:
        raise error
    finally:
        del error  # its traceback names this frame: only the garbage collector would close the connections


def check_no_lease(lock: SupportsUnlock) -> None:
    """Refuse a lease, whose own methods know whether it is still held.

    Raises:
        TypeError: it is a lease.
    """
    if isinstance(lock, LeaseBase):
        raise TypeError(f"expected a lock, not {lock!r}: call its own release() and extend()")


# -- threads -----------------------------------------------------------------------------------------------------------


class Loss(LossBase[Callable[[float], object]]):
    """The loss of a lease as an event, with the methods of a :class:`threading.Event` that wait.

    It is set when the lease is found to be lost, and at the latest when it has expired by the local clock.
    """

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            timeout: seconds to wait at most; ``None``: no bound.

        Returns:
            Whether the lease is lost. ``False`` if it was released, or the timeout is over.
        """
        end = math.inf if timeout is None else now() + timeout
        while self._why_not() is None and (left := end - now()) > 0:
            # If the lease was extended meanwhile, this waits again.
            self._wait_over(left)
        return self.is_set()


class Lease(LeaseBase):
    """A lock that is held until its block is left, :meth:`release` is called, or its validity is over.

    :meth:`Redlock.acquire` returns it, already held. Threads can share it. A lease with ``auto_extend`` is also
    released when nothing refers to it any more, with a :class:`ResourceWarning`. In a forked child it is lost: only the
    parent holds it.
    """

    _over: Latch | None = None

    def __init__(
        self,
        choose: Callable[[], Backend[Any]],
        backend: Backend[Any],
        request: Request,
        names: Sequence[Encodable],
        grant: Grant,
    ) -> None:
        self._choose = choose  # called each time: callers may have changed the manager's servers
        super().__init__(backend, request, names, grant)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lease. An exception of the body is never replaced.

        Raises:
            LockLost: the lease was lost meanwhile, and the body raised nothing.
        """
        reason: Reason | None = None
        try:
            reason = self._loss_in_body()
            self.release()
        except BaseException as failure:
            self._release_later()
            if error is None or not isinstance(failure, Exception):
                raise
            logger.exception("Error releasing %r", self.resource)
        if error is None and reason is not None:
            raise loss(self.resource, reason)

    @property
    def lost(self) -> Loss:
        """The loss of the lease as an event: check it, or wait for it."""
        return Loss(self.resource, self._why_not, self._wait_over)

    def extend(self, ttl: int | None = None) -> None:
        """Extend the lease on a quorum of masters, by a new ttl from now on. A lease that was lost stays lost.

        Args:
            ttl: milliseconds; by default the same as before. Later extensions use it, too.

        Raises:
            LockLost: no quorum extended it. If the reason is ``"unavailable"``, another try may succeed. Until then the
                lease ends at its old deadline, or at the one that ``ttl`` would have set if that is earlier: some
                masters may have extended it although their answers did not arrive.
            ValueError: a ttl that leaves no validity.
            TypeError: a ttl that is not a number.
            NotImplementedError: ``lock_instance`` is overridden.
        """
        backend = self._choose()
        ttl = self.ttl if ttl is None else backend.usable_ttl(ttl)
        if self._is_inherited():
            raise loss(self.resource, "forked")
        reason = backend.extend_lease(self._holding, ttl)
        if reason is not None:
            self._tell_loss()
            raise loss(self.resource, reason)

    def release(self) -> None:
        """Release the lease on every master. A second call does nothing.

        It waits for an extension in progress. Failures of masters are logged, as is a lease that had already expired.
        If a signal handler raises meanwhile, the lease is released all the same.
        """
        try:
            if self._is_inherited():
                return
            self._choose().release_lease(self._holding)
            self._end_release()
        except BaseException:
            self._release_later()
            raise

    def _wait_over(self, timeout: float) -> None:
        """Wait until the lease has ended, or has expired by the local clock, or ``timeout`` seconds are over."""
        latch: Latch = vars(self).setdefault("_over", Latch())
        if self._why_not() is None:  # checked again: an end before this line did not open the latch
            latch.wait(min(timeout, self._state.expires_at - now(), MAX_WAIT))

    def _end_release(self) -> None:
        self._open_latch()
        self._end()
        self._note_release()

    def _open_latch(self) -> None:
        if self._over:
            self._over.open()

    def _release_later(self) -> None:
        """Have the driver finish a release that an exception has interrupted."""
        if self._is_inherited():
            return
        self._state.release_later()
        self._end_release()

    def _loss_in_body(self) -> Reason | None:
        """Return why the end of the block must raise :class:`LockLost`, or ``None``.

        A lease without ``auto_extend`` whose validity is over raises nothing: the end of the block only logs it.
        """
        if self._state.is_notified or self._state.is_kept or self._is_inherited():
            return self.lost.reason
        return None

    def _renew(self, max_hold: float | None) -> None:
        """Have the engine renew the lease.

        Raises:
            RuntimeError: no thread can be started.
        """
        self._unreleased = Unreleased(self.resource)
        release = None if self._holding.is_native else self._releaser()
        try:
            self._number = self._activity.renewer.renew(self, self._state, Lease._on_event, max_hold, release)
        except RuntimeError:
            if threading.main_thread().is_alive():
                raise
            # This is an exit handler, which most likely ends within one TTL.
            self._unreleased.__class__ = Released  # type: ignore[assignment]
            logger.warning("%r is not extended: no thread can be started while the interpreter ends", self)

    def _releaser(self) -> Callable[[], None]:
        """Return a function that releases the lease through clients' own methods when nothing refers to it any more."""
        # So the function must not refer to the lease either.
        choose, resources, key, activity = self._choose, self._holding.resources, self.key, self._activity

        def release() -> None:
            choose().release(resources, key)
            activity.end(lost=False)

        return release

    def _on_event(self, event: str, ttl: int) -> None:
        """Handle an event of the engine, in the thread of the renewer."""
        if event == "renew":
            self._choose().extend_lease(self._holding, ttl)
        elif event == "give back":
            self.release()
        elif event == "news" and (engine := self._choose().engine):
            engine.write_log()
        self._tell_loss()

    def _tell_holder(self) -> None:
        self._open_latch()
        if self._on_lost:
            try:
                # In a thread of its own, since the renewer has other leases.
                start_thread(self._call_on_lost, "redlock-on-lost")
            except RuntimeError:  # no thread can be started, so the other leases have to wait
                try:
                    self._call_on_lost()
                except BaseException:  # as in a thread of its own
                    logger.exception("Error in what is called when %r is lost", self)

    def _call_on_lost(self) -> None:
        if self._on_lost:
            self._on_lost(self)


def acquire(choose: Callable[[], Backend[Any]], request: Request) -> Lease:
    """:meth:`Redlock.acquire`.

    Args:
        choose: returns the manager's backend; the lease calls it again for each later call.
        request: the caller's arguments.
    """
    names = names_of(request.resource)
    backend = choose()
    backend.taken = []
    renewal = request.renewal
    if renewal.auto_extend:
        backend.check_extends()
    backend.usable_ttl(request.ttl)
    start = now()
    leases: list[Lease] = []
    try:
        outcome = backend.acquire(names, request.ttl, request.retry, fencing=request.fencing, owner=request.owner)
        grant = granted(backend, request, outcome, now() - start)
        leases.append(Lease(choose, backend, request, names, grant))
        if renewal.auto_extend:
            leases[0]._renew(renewal.max_hold)  # noqa: SLF001 - of this module
        return leases[0]
    except BaseException:
        # Whatever was raised, and whenever, no lock may be left behind.
        for lease in leases:
            lease.release()
        if not leases:
            backend.undo(names)
        raise
