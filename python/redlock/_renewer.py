"""The thread that does the Python part of renewals: it tells the holders of leases of a loss, and logs.

A signal handler may raise at any moment of a calling thread, and may itself call a method here. So callers never take a
lock that the thread takes.
"""

import _thread
import contextlib
import itertools
import logging
import threading
from collections.abc import Callable
from typing import Any, TypeVar
from weakref import ref

from redlock._redlock import Events, LeaseState

logger = logging.getLogger("redlock")

T = TypeVar("T")

# Seconds after which deadlines are checked again, since a wait stops while the machine is suspended.
MAX_WAIT = 1.0


class _Renewed(ref[Any]):
    """A weak reference to a lease that is renewed. There may be thousands, so it has no closure."""

    __slots__ = ("handle", "number", "release")

    number: int
    handle: Callable[[Any, str, int], object]
    release: Callable[[], object] | None


class Renewer:
    """Has the engine renew the leases of one manager, and handles the events that need Python.

    It has a thread while it has leases, and only weak references to them. A forked child makes its own renewer.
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
            state.keep(self._events, number, max_hold)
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
