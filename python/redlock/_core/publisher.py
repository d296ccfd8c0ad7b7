"""The thread that updates a process's Prometheus metrics.

prometheus-client's locks are not reentrant, and in multiprocess mode, one of them guards the application's metrics too.
A lock call may be a signal handler or a finalizer that has interrupted their holder, so it only queues its update. The
locks have no fork handlers either, so a fork waits until no update is in progress.
"""

import contextlib
import logging
import os
import sys
import threading
import time
from collections import deque
from collections.abc import Callable, Iterator

from redlock._core.process import start_thread
from redlock._redlock import MAX_SECONDS, Latch, is_collecting

logger = logging.getLogger("redlock")

_INTERVAL = 1.0  # seconds between updates, unless a call asks for one
# Seconds that a fork, a scrape or a call waits for an update, which may be blocked by the code that it has interrupted.
_TIMEOUT = 1.0
# How many of a process's first calls wait for their update. RQ forks for each job, and exits right after it with
# `os._exit`, before a new thread is likely to have caught up. Later calls only wake the thread, which is much faster.
_WAITING_CALLS = 100
# After an update, the thread rests for this multiple of the CPU time that it took, because it visits every lease.
_REST_FACTOR = 30
_MAX_REST = 5.0  # seconds
_MAX_BACKLOG = 1000  # updates; a process that is scraped more often needs no thread


class Publisher:
    """Runs one process's queued updates, followed by ``refresh``, on request and once a second.

    Attributes:
        is_finished: Set at exit, from when callers run their own updates.
    """

    def __init__(self, refresh: Callable[[], None]) -> None:
        self.is_finished = False
        self._refresh = refresh
        self._pid = os.getpid()
        self._updating = threading.RLock()
        self._running = threading.Lock()  # held by the thread
        self._updates: deque[Callable[[], None]] = deque()
        self._waiters: deque[Latch] = deque()
        self._waiting_calls_left = _WAITING_CALLS
        self._wakeup = Latch()

    def start(self) -> bool:
        """Start the thread if necessary, and return whether there is one."""
        if self.is_finished:
            return False
        try:
            if not self._running.locked():
                start_thread(self._run, "redlock-metrics")
        except RuntimeError:
            return False
        return True

    def queue(self, update: Callable[[], None]) -> None:
        """Leave an update to the next scrape, or to the thread if many have accumulated."""
        self._updates.append(update)
        if len(self._updates) >= _MAX_BACKLOG:
            self.start()

    def submit(self, update: Callable[[], None]) -> None:
        """Have an update run as soon as possible, because the process may exit without notice."""
        self._updates.append(update)
        if is_collecting() or sys.is_finalizing():
            return
        if not self.start():
            self._publish()
        elif self._waiting_calls_left > 0:
            self._wait_for_thread()
        else:
            self._wakeup.open()

    def pause(self) -> bool:
        """Keep other threads from updating until :meth:`resume`. Return ``False`` after a timeout."""
        return self._updating.acquire(timeout=_TIMEOUT)

    def resume(self) -> None:
        """Undo :meth:`pause`, unless that timed out."""
        with contextlib.suppress(RuntimeError):
            self._updating.release()

    @contextlib.contextmanager
    def updated(self) -> Iterator[bool]:
        """Run the queued updates, and pause others for the ``with`` body. Yields ``False`` after a timeout."""
        try:
            is_paused = self.pause()
            while is_paused and self._updates:
                self._updates.popleft()()
            yield is_paused
        finally:
            self.resume()

    def finish(self) -> None:
        """Stop the thread, and run the last updates."""
        self.is_finished = True
        if self._running.locked() or self._updates:  # otherwise this process has made no call
            self._publish()

    def _wait_for_thread(self) -> None:
        self._waiting_calls_left -= 1
        published = Latch()
        self._waiters.append(published)
        self._wakeup.open()
        published.wait(_TIMEOUT)
        if published in self._waiters.copy():
            self._waiting_calls_left = 0

    def _publish(self) -> None:
        try:
            with self.updated() as is_paused:
                if is_paused:
                    self._refresh()
        except Exception:  # a full disk must not fail a lock call, or end the thread
            logger.exception("cannot update the Prometheus metrics")

    def _run(self) -> None:
        if not self._running.acquire(blocking=False):  # two callers have started a thread
            return
        while not self.is_finished:
            if os.getpid() != self._pid:  # a greenlet survives a fork, and would print a traceback if it ended there
                Latch().wait(MAX_SECONDS)
            self._wakeup = Latch()
            waiter_count, started = len(self._waiters), time.thread_time()
            self._publish()
            for _ in range(waiter_count):
                self._waiters.popleft().open()
            if self._waiting_calls_left <= 0 and not self._waiters:
                Latch().wait(min(_REST_FACTOR * (time.thread_time() - started), _MAX_REST))
            self._wakeup.wait(_INTERVAL)
