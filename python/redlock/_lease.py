"""What the leases of threads and of asyncio have in common, and the thread that handles their events.

All deadlines are on the engine's clock, :func:`redlock._redlock.now`. Like the masters' clocks, it goes on while the
machine is suspended.
"""

import _thread
import contextlib
import functools
import itertools
import logging
import math
import os
import sys
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Generic, TypeVar
from weakref import ref

from redlock._exceptions import LockLost, loss, refusal
from redlock._redlock import (
    Counters,
    Events,
    LeaseState,
    Operation,
    Outcome,
    milliseconds,
    now,
    seconds,
    sync_debug_log,
)
from redlock._types import Milliseconds, Reason, Seconds, SupportsUnlock, digest

logger = logging.getLogger("redlock")

T = TypeVar("T")


# Seconds after which deadlines are checked again, since a wait stops while the machine is suspended.
MAX_WAIT = 1.0


class LeaseBase:
    """The common part of leases for threads and for asyncio.

    Attributes:
        resource: the resource, the very object that was passed; for a semaphore, the name of the permit.
        key: the proof of ownership, bytes: the value of the resource's key in Redis.
        token: the fencing token, greater than all before it; ``None`` if none was asked for.
    """

    resource: Any
    key: bytes
    token: int | None

    # There may be thousands of leases, so rare attributes are made late.

    def __init__(self, manager: Any, resource: Any, operation: Operation, outcome: Outcome, on_lost: Any) -> None:
        if outcome.reason:
            raise refusal(resource, outcome)
        self._manager, self._masters, self._on_lost = manager, manager._route()[0], on_lost
        self._state: LeaseState = self._masters.engine.lease(operation, outcome)
        # Clients get the caller's own objects.
        self._resources, self._own_key, self._votes = operation.resources, operation.key, outcome.votes
        if (permit := operation.permit) is not None:
            resource, self._resources = permit, [permit]
        self.resource, self.token = resource, outcome.token
        self.key = self._own_key if type(self._own_key) is bytes else manager._encode("key", self._own_key)
        self._registry = Registry.current()
        self._number = self._registry.add(self, manager._counters)

    def __repr__(self) -> str:
        """Show the resource and the remaining time, but not the key."""
        state = self._state.end_reason or f"{self._state.remaining_ms} ms left"
        return f"<{type(self).__name__} on {self.resource!r:.80}, {state}>"

    @property
    def masters(self) -> Sequence[tuple[str, str]]:
        """Each master and its vote when the quorum was reached; ``"granted"`` as soon as it has the lock."""
        votes = zip(self._masters.names, self._votes, strict=False)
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
        remaining = self._state.remaining_ms
        if not remaining:
            self._check()
        return remaining

    @property
    def released_in_time(self) -> bool | None:
        """Whether it could still be relied on when it was released; ``None`` before."""
        return self._state.released_in_time

    @property
    def holder(self) -> str:
        """A digest of the key, as `inspect` shows it."""
        return digest(self.key)

    def ensure(self, min_ms: float | timedelta = 1) -> None:
        """Check that enough time is left. Call this before an important write.

        It uses the local clock and asks no master.

        Args:
            min_ms: the milliseconds that must be left.

        Raises:
            LockLost: there are fewer, or the lease is lost or released.
        """
        if reason := self._check():
            raise self._error(reason)
        if (remaining := self.remaining) < (
            needed := milliseconds(min_ms) if isinstance(min_ms, timedelta) else min_ms
        ):
            raise self._error("expired", f"; {remaining} ms are left, and {needed} ms are needed")

    def _error(self, reason: Any, details: str = "") -> LockLost:
        return loss(self.resource, reason, f"ttl {self.ttl} ms{details}" if self.ttl else "this is a forked child")

    def _check(self) -> Reason | None:
        """Return why the lease has ended, or ``None``. The first thread that sees a loss here reports it."""
        reason = self._state.end_reason
        if reason not in {None, "released", "forked"} and self._registry.remove(self._number):
            self._manager._counters.end_lease(lost=True)
            self._tell_holder()
            logger.warning("%r is lost (ttl %d ms)", self, self.ttl)  # last: a log handler may raise
        return reason

    def _begin_block(self) -> Reason | None:
        """Note that the lease's one block begins, or return why it must not."""
        start, reason = now(), self._check()
        if reason is None and vars(self).setdefault("_block_start", start) is not start:
            raise RuntimeError(f"{self!r} is already in a with block, whose end releases it: acquire another one")
        return reason

    def _block_error(self, reason: Reason) -> LockLost:
        ran = now() - vars(self).get("_block_start", now())
        return self._error(reason, f"; the block ran for {ran * 1000:.0f} ms")

    def _waive_min_hold(self) -> None:
        """Have the release free the name at once, since no caller has got this lease."""
        self._state.reduce_min_hold(math.inf)

    def _release_later(self) -> None:
        """Have the driver finish a release that an exception has interrupted."""
        raise NotImplementedError

    def _count_release(self) -> None:
        if self._check() == "released" and self._registry.remove(self._number):
            self._manager._counters.end_lease(lost=False)

    def _renew(self, max_hold: Seconds | None) -> None:
        """Have the engine renew the lease.

        Raises:
            RuntimeError: no thread can be started.
        """
        try:
            self._registry.listen(self._number)
        except RuntimeError:
            # The engine renews without Python, and the holder sees a loss when it asks. That is enough, unless code has
            # to be called. It has to be enough in an exit handler, where Python 3.12 starts no thread.
            if self._needs_events() and threading.main_thread().is_alive():
                raise
        self._state.renew(
            self._registry.events, self._number, None if max_hold is None else seconds("max_hold", max_hold)
        )

    def _needs_events(self) -> bool:
        return self._on_lost is not None or bool(self._masters.delegated)

    def _extension(self, ttl: Milliseconds | None = None) -> Operation:
        """Return the operation that extends the lease.

        Raises:
            LockLost: it has ended.
        """
        if reason := self._check():
            raise self._error(reason)
        return Operation.extend_lease(
            self._manager, self._state, self._resources, self._own_key, self.ttl if ttl is None else ttl
        )

    def _on_event(self, event: str) -> None:
        """Handle an event of the engine. This must not wait: the thread serves all leases."""
        if event == "log":
            self._masters.engine.write_log()
        if not self._check() and event == "renew":
            self._renew_by_delegate()

    def _renew_by_delegate(self) -> None:
        """Start an extension through the caller's own clients, which the driver cannot call."""
        raise NotImplementedError

    def _tell_holder(self) -> None:
        """Wake the threads or tasks that wait for the loss, and have ``on_lost`` called. Runs in any thread."""
        raise NotImplementedError


class LossBase(Generic[T]):
    """Whether a lease is lost.

    Args:
        resource: the lease's.
        end_reason: returns why the lease cannot be relied on, or ``None`` while it can.
        wait_over: waits until the lease may have ended.
    """

    def __init__(self, resource: Any, end_reason: Callable[[], Reason | None], wait_over: T) -> None:
        self._resource, self._end_reason, self._wait_over = resource, end_reason, wait_over

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._resource!r:.80}: {self.reason or 'not lost'}>"

    @property
    def reason(self) -> Reason | None:
        """Why the lease is lost, as :attr:`LockLost.reason`; ``None`` if it is not."""
        reason = self._end_reason()
        return None if reason == "released" else reason

    def is_set(self) -> bool:
        """Whether the lease is lost. A lease that was released in time is not."""
        return self.reason is not None

    __bool__ = is_set


def check_no_lease(lock: SupportsUnlock) -> None:
    """Refuse a lease, whose own methods know whether it is still held.

    Raises:
        TypeError: it is a lease.
    """
    if isinstance(lock, LeaseBase):
        raise TypeError(f"expected a lock, not {lock!r}: call its own release() and extend()")


# -- the leases of a process -------------------------------------------------------------------------------------------


class _Entry(ref[Any]):
    """A weak reference to a lease, and what is needed when it is garbage."""

    __slots__ = ("counters", "number", "resource")

    counters: Counters
    number: int
    resource: Any


class Registry:
    """The leases of one process that have not ended, and the one thread that delivers their events.

    A signal handler may raise at any moment of a calling thread, and may itself call a method here. So callers take no
    lock, and change things in one step of the interpreter.
    """

    def __init__(self) -> None:
        self.events = Events()
        self._entries: dict[int, _Entry] = {}
        self._renewed: set[int] = set()
        self._numbers = itertools.count()
        self._running = threading.Lock()  # only the thread takes it
        # The globals of this module may be gone when a lease is collected.
        self._on_garbage = functools.partial(self._drop, sys.is_finalizing)

    @staticmethod
    def current() -> "Registry":
        """Return the registry of this process. A forked child has neither the leases nor the thread of its parent."""
        pid = os.getpid()
        return _REGISTRIES.get(pid) or _REGISTRIES.setdefault(pid, Registry())

    def add(self, lease: LeaseBase, counters: Counters) -> int:
        """Add a lease of the manager with these ``counters``, and return its number."""
        entry = _Entry(lease, self._on_garbage)
        entry.number, entry.resource, entry.counters = next(self._numbers), lease.resource, counters
        self._entries[entry.number] = entry
        return entry.number

    def remove(self, number: int) -> bool:
        """Remove a lease that has ended. Only the first call returns ``True``."""
        self._renewed.discard(number)
        return self._entries.pop(number, None) is not None

    def held(self, counters: Counters) -> list[Any]:
        """Return the leases of one manager that are held. Losses that no thread has seen yet are reported."""
        leases = [entry() for entry in self._entries.copy().values() if entry.counters is counters]
        return [lease for lease in leases if lease and lease.remaining]

    def _drop(self, is_finalizing: Callable[[], bool], entry: Any) -> None:
        if not is_finalizing() and self is Registry.current() and self.remove(entry.number):
            entry.counters.end_lease(lost=True)
            text = "the lease on %.80r was dropped without a release, and is left to expire: use it in a with block"
            logger.warning(text, entry.resource)

    def listen(self, number: int) -> None:
        """Deliver the events of a lease until it is removed.

        Raises:
            RuntimeError: no thread can be started.
        """
        self._renewed.add(number)
        if not self._running.locked():
            start_thread(self._run, "redlock-events")

    def _run(self) -> None:
        while self._running.acquire(blocking=False):  # otherwise there is a thread already
            try:
                for event in self.events.wait(MAX_WAIT):
                    self._deliver(*event)
                with contextlib.suppress(BaseException):  # of a log handler
                    sync_debug_log()
            finally:
                self._running.release()
            if not self._renewed:  # after the release: a lease that was added before it has started no thread
                return

    def _deliver(self, number: int, event: str) -> None:
        if (entry := self._entries.get(number)) and (lease := entry()):
            call_logged("Error renewing %r", lease, lease._on_event, event)


_REGISTRIES: dict[int, Registry] = {}


def call_logged(text: str, lease: LeaseBase, function: Callable[..., object], *args: object) -> None:
    """Call a function for which no caller waits, and log its error. Not even a log handler can make this raise."""
    try:
        function(*args)
    except BaseException:
        with contextlib.suppress(BaseException):
            logger.exception(text, lease)


def start_thread(target: Callable[[], object], name: str) -> None:
    """Start a daemon thread, for which the interpreter does not wait at its end.

    This is one call into C: an exception in the middle of :meth:`threading.Thread.start` can leave a thread that never
    runs.

    Raises:
        RuntimeError: no thread can be started.
    """
    # Such a uWSGI never releases the GIL between requests, and a worker hangs if it is forked while a thread wants it.
    if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
        raise RuntimeError("can't start the thread that reports lost leases: start uWSGI with --enable-threads")
    _thread.start_new_thread(_begin, (target, name))


def _begin(target: Callable[[], object], name: str) -> None:
    """Run ``target`` in another thread, which has a name. Signal handlers never interrupt this thread."""
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # no other thread can be started
        target()
