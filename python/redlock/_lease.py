"""What the leases of threads and of asyncio have in common, and the thread that handles their events.

All deadlines are on the engine's clock, :func:`redlock._redlock.now`. Like the masters' clocks, it goes on while the
machine is suspended.
"""

import _thread
import contextlib
import itertools
import logging
import os
import sys
import threading
import warnings
from collections.abc import Callable, Sequence
from typing import Any, Generic, TypeVar
from weakref import ref

from redlock._backend import BaseBackend, Grant
from redlock._exceptions import loss
from redlock._options import Request
from redlock._redlock import Events, LeaseState
from redlock._types import Encodable, Reason, SupportsUnlock, digest

logger = logging.getLogger("redlock")

T = TypeVar("T")


# Seconds after which deadlines are checked again, since a wait stops while the machine is suspended.
MAX_WAIT = 1.0


class Unreleased:
    """A part of a lease that is renewed. It warns if the lease is collected without having been released."""

    __slots__ = ("_pid", "_resource")

    def __init__(self, resource: Any) -> None:
        self._resource = resource
        self._pid = os.getpid()

    def silence(self: object) -> None:
        """Remove ``__del__``: Python would lose the exception of a signal handler that runs in there."""
        self.__class__ = _Silent

    def __del__(self) -> None:
        # Without `_pid`, `__init__` was interrupted.
        if getattr(self, "_pid", None) == os.getpid() and not sys.is_finalizing():
            message = f"a lease on {self._resource!r:.80} was dropped without having been released"
            warnings.warn(message, ResourceWarning, stacklevel=2, source=self)


class _Silent:
    __slots__ = Unreleased.__slots__  # required for a change of class

    def silence(self) -> None:
        """Do nothing, since this was done before."""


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

    @property
    def _renewer(self) -> "Renewer":
        """The manager's renewer in this process: a forked child does not have the threads of its parent."""
        renewers: dict[int, Renewer] = self._activity.renewers
        return renewers.get(os.getpid()) or renewers.setdefault(os.getpid(), Renewer())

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
            self._unreleased.silence()
        self._activity.hold_no_more(self)
        if self._number is not None:
            self._renewer.forget(self._number)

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


def check_no_lease(lock: SupportsUnlock) -> None:
    """Refuse a lease, whose own methods know whether it is still held.

    Raises:
        TypeError: it is a lease.
    """
    if isinstance(lock, LeaseBase):
        raise TypeError(f"expected a lock, not {lock!r}: call its own release() and extend()")


# -- renewal -----------------------------------------------------------------------------------------------------------


class _Renewed(ref[Any]):
    """A weak reference to a lease that is renewed. There may be thousands, so it has no closure."""

    __slots__ = ("handle", "number", "release")

    number: int
    handle: Callable[[Any, str, int], object]
    release: Callable[[], object] | None


class Renewer:
    """Has the engine renew the leases of one manager, and handles the events that need Python.

    It has a thread while it has leases, and only weak references to them. A forked child makes its own renewer.

    A signal handler may raise at any moment of a calling thread, and may itself call a method here. So callers never
    take a lock that the thread takes.
    """

    def __init__(self) -> None:
        self._events = Events()
        renewed: dict[int, _Renewed] = {}
        releases: list[Callable[[], object]] = []  # of leases that nothing refers to any more

        def drop(lease: ref[Any]) -> None:
            if isinstance(lease, _Renewed) and lease.number in renewed:
                del renewed[lease.number]
                if lease.release:
                    releases.append(lease.release)

        self._renewed, self._releases, self._drop = renewed, releases, drop
        self._numbers = itertools.count()
        self._at_work = threading.Lock()  # only the thread takes it

    def renew(
        self,
        lease: T,
        state: LeaseState,
        handle: Callable[[T, str, int], object],
        max_hold: float | None,
        release: Callable[[], object] | None = None,
    ) -> int:
        """Renew a lease until it ends or nothing refers to it any more.

        Args:
            lease: a lease that was just granted.
            state: the state of the lease.
            handle: called in the thread with the lease and an event of :meth:`Events.wait`.
            max_hold: seconds after which the lease ends; ``None``: no limit.
            release: releases the lease when nothing refers to it any more; ``None``: the engine does so.

        Returns:
            The number for :meth:`forget`.

        Raises:
            RuntimeError: no thread can be started.
        """
        renewed = _Renewed(lease, self._drop)
        number = renewed.number = next(self._numbers)
        renewed.handle, renewed.release = handle, release
        self._renewed[number] = renewed
        try:
            if not self._at_work.locked():
                start_thread(self._run, "redlock-keeper")
            state.renew(self._events, number, max_hold)
        except BaseException:
            self.forget(number)
            raise
        return number

    def forget(self, number: int) -> None:
        """Stop handling a lease. No code runs then when it is freed."""
        self._renewed.pop(number, None)

    def _run(self) -> None:
        while self._at_work.acquire(blocking=False):  # otherwise there is a thread already
            try:
                while self._renewed or self._releases:
                    self._serve()
            finally:
                self._at_work.release()
            # A lease that was added before the lock was released has started no thread, so this thread handles it.
            if not self._renewed and not self._releases:
                return

    def _serve(self) -> None:
        """Handle all events. No error ends the thread, not even one of a log handler, since there are other leases."""
        while self._releases:
            try:
                self._releases.pop()()
            except BaseException:
                with contextlib.suppress(BaseException):
                    logger.exception("Error releasing a lease that nothing refers to any more")
        events = self._events.wait(MAX_WAIT)
        # Losses come first: their holders must know in time.
        for number, event, ttl in sorted(events, key=lambda each: each[1] != "lost"):
            renewed = self._renewed.get(number)
            lease = renewed() if renewed else None
            if renewed is not None and lease is not None:
                try:
                    renewed.handle(lease, event, ttl)
                except BaseException:
                    with contextlib.suppress(BaseException):
                        logger.exception("Error renewing %r", lease)
            del lease  # so that the next wait does not keep it alive


def start_thread(target: Callable[[], object], name: str) -> None:
    """Start a daemon thread, for which the interpreter does not wait at its end.

    This is one call into C: an exception in the middle of :meth:`threading.Thread.start` can leave a thread that never
    runs.

    Raises:
        RuntimeError: no thread can be started.
    """
    _thread.start_new_thread(_begin, (target, name))


def _begin(target: Callable[[], object], name: str) -> None:
    """Run ``target`` in another thread, which has a name. Signal handlers never interrupt this thread."""
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # no other thread can be started
        target()
