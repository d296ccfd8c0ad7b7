"""The leases of a process, the thread that handles their events, and what happens at a fork and at the exit."""

import _thread
import codecs
import contextlib
import functools
import itertools
import logging
import os
import sys
import threading
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol
from weakref import ref

from redlock._redlock import (
    Counters,
    Events,
    ExitGuard,
    LeaseState,
    Operation,
    close_unused,
    forget_parents,
    now,
    prepare_fork,
    resume_driver,
    sync_debug_log,
)

logger = logging.getLogger("redlock")

# Seconds after which deadlines are checked again, since a wait stops while the machine is suspended.
MAX_WAIT = 1.0
# Seconds that a call may wait for one lease of its own process before a warning is logged.
DEADLOCK_WARNING_DELAY = 5.0

_Place = tuple[object, bytes]  # the servers, and a name in Redis


class Registered(Protocol):
    """What the registry needs of a lease, whose own module imports this one."""

    name: Any
    _state: LeaseState

    @property
    def remaining(self) -> float:
        """The seconds for which it is valid."""

    def _on_event(self, event: str) -> None: ...


class _Entry(ref[Registered]):
    """A weak reference to a lease, and what is needed when it is garbage."""

    __slots__ = ("counters", "name", "number", "places", "since", "state")

    counters: Counters
    name: Any
    number: int
    places: tuple[_Place, ...]
    since: float
    state: ref[LeaseState]


class _Wait(NamedTuple):
    """When a call began to wait, and for which names."""

    since: float
    places: tuple[_Place, ...]


class Registry:
    """The leases of one process that have not ended, and the one thread that delivers their events.

    A signal handler may raise at any moment of a calling thread, and may itself call a method here. So callers take no
    lock, and change things in one step of the interpreter.
    """

    def __init__(self) -> None:
        self.events = Events()
        self._entries: dict[int, _Entry] = {}
        self._by_place: dict[_Place, list[_Entry]] = {}  # only for warnings, so a race may lose an entry
        self._waits: dict[ref[Operation], _Wait] = {}  # an entry is removed when its operation is freed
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

    def add(self, lease: Registered, counters: Counters, scope: object) -> int:
        """Add a lease of the manager with these ``counters``, and return its number. ``scope`` names its servers."""
        entry = _Entry(lease, self._on_garbage)
        entry.number, entry.name, entry.counters = next(self._numbers), lease.name, counters
        entry.since, entry.state = now(), ref(lease._state)
        entry.places = tuple(itertools.product([scope], lease._state.names))
        self._entries[entry.number] = entry
        for place in entry.places:
            self._by_place.setdefault(place, []).append(entry)
        return entry.number

    def remove(self, number: int) -> None:
        """Remove a lease that has ended."""
        self._renewed.discard(number)
        if entry := self._entries.pop(number, None):
            for place in entry.places:
                entries = self._by_place.get(place, [])
                # This also drops the entries that an interrupted call has left.
                entries[:] = [each for each in entries if each.number in self._entries]
                if not entries:
                    self._by_place.pop(place, None)

    def leases_on(self, scope: object, name: bytes) -> list[LeaseState]:
        """Return the leases of this process on one name in Redis."""
        return [state for entry in self._entries_at((scope, name)) if (state := entry.state())]

    def watch_for_deadlock(self, scope: object, operation: Operation) -> None:
        """Log a warning if this operation waits a long time for a lease that this process holds and renews.

        The library cannot see whether that holder is waiting for the caller. A lease that is not renewed expires, so
        it cannot cause a deadlock.
        """
        places = tuple(itertools.product([scope], operation.permit_names or operation.names))
        self._waits.setdefault(ref(operation, self._waits.pop), _Wait(now(), places))

    def _entries_at(self, place: _Place) -> list[_Entry]:
        """Return the leases on one name, the oldest first."""
        return list(self._by_place.get(place, ()))

    def _take_deadlock_events(self) -> list[tuple[int, str]]:
        """Return an event for each renewed lease that has kept a call waiting too long. Each call is reported once."""
        events, limit = [], now() - DEADLOCK_WARNING_DELAY
        for key, wait in self._waits.copy().items():
            if wait.since <= limit and (operation := key()) and operation.is_running:
                leases = (entry for place in wait.places for entry in self._entries_at(place))
                if held := next(
                    (each for each in leases if each.since <= limit and each.number in self._renewed), None
                ):
                    del self._waits[key]
                    events.append((held.number, "deadlock"))
        return events

    def held(self, counters: Counters) -> list[Registered]:
        """Return the leases of one manager that are held. Losses that no thread has seen yet are reported."""
        leases = [entry() for entry in self._entries.copy().values() if entry.counters is counters]
        return [lease for lease in leases if lease and lease.remaining]

    def _drop(self, is_finalizing: Callable[[], bool], entry: _Entry) -> None:
        if is_finalizing() or entry.number not in self._entries:
            return
        self.remove(entry.number)
        # The lease lets go of its state after this call. An exception may have kept it from removing its entry.
        if (state := entry.state()) and state.end_reason not in {"released", "forked"}:
            state.abandon()  # without the GIL, the state is freed only when the thread that has made it runs again
            text = "lock %.80r was garbage-collected without being released and will expire; use a with statement"
            logger.warning(text, entry.name, extra={"redlock_event": "dropped"})

    def listen(self, number: int) -> None:
        """Deliver the events of a lease until it is removed.

        Raises:
            RuntimeError: no thread can be started.
        """
        self._renewed.add(number)
        if not self._running.locked():
            start_thread(self._run, "redlock-events")

    def _run(self) -> None:
        checked_at = now()
        while self._running.acquire(blocking=False):  # otherwise there is a thread already
            try:
                events: list[tuple[int, str]] = [*self.events.wait(MAX_WAIT)]
                if now() >= checked_at + MAX_WAIT:
                    checked_at = now()
                    events += [(number, "check") for number in self._renewed.copy()]
                    events += self._take_deadlock_events()
                for event in events:
                    self._deliver(*event)
                with contextlib.suppress(BaseException):  # a log handler may raise anything
                    sync_debug_log()
            finally:
                self._running.release()
            if not self._renewed:  # after the release: a lease that was added before it has started no thread
                return

    def _deliver(self, number: int, event: str) -> None:
        if (entry := self._entries.get(number)) and (lease := entry()):
            call_logged("Error renewing %r", lease, lease._on_event, event)


_REGISTRIES: dict[int, Registry] = {}


def call_logged(text: str, lease: object, function: Callable[..., object], *args: object) -> None:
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
    if not getattr(uwsgi := sys.modules.get("uwsgi"), "has_threads", True):
        raise RuntimeError("can't start the thread that reports lost leases; start uWSGI with --enable-threads")
    starting = _thread.allocate_lock()
    starting.acquire()
    _thread.start_new_thread(_begin, (target, name, starting.release))
    # uWSGI's master may fork next, without Python's hooks. Other callers do not wait: they may be an event loop.
    if uwsgi and hasattr(uwsgi, "worker_id") and uwsgi.worker_id() == 0:
        starting.acquire(timeout=MAX_WAIT)


def _begin(target: Callable[[], object], name: str, on_started: Callable[[], None]) -> None:
    """Run ``target`` in another thread, which has a name. Signal handlers never interrupt this thread."""
    try:
        threading.Thread(target=target, name=name, daemon=True).start()
    except RuntimeError:  # no other thread can be started
        on_started()
        target()
    else:
        on_started()


def _before_fork() -> None:
    """Close unused connections. Stop the driver if it is the only other thread, since Python would warn of it."""
    close_unused()  # first, since it may start the driver
    prepare_fork(pause=threading.active_count() == 1)


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=_before_fork, after_in_parent=resume_driver, after_in_child=forget_parents)

# At exit, renewed leases are released when no Python code can rely on them any more. `atexit` is too early: other
# handlers, daemon threads and destructors run later. The interpreter frees the registry of codecs after all of them.
# The name is unique, so that a second import does not free the guard of the first.
codecs.register_error(f"redlock-exit-{now()}", ExitGuard())
