"""An event that signal handlers can set."""

import threading

from redlock._core.registry import MAX_WAIT


class Latch:
    """An event that happens once. Unlike a :class:`threading.Event`, a signal handler may set it at any time."""

    __slots__ = ("_closed",)

    def __init__(self) -> None:
        self._closed = threading.Lock()
        self._closed.acquire()

    def open(self) -> None:
        """End all waits."""
        try:  # noqa: SIM105 - each release does this, and `suppress` takes ten times as long
            self._closed.release()
        except RuntimeError:  # the latch is already open
            pass

    def wait(self, timeout: float = MAX_WAIT) -> None:
        """Wait at most this many seconds. The wait may end too early."""
        # Each wait is short, because a signal that comes just before the wait does not interrupt it.
        if self._closed.acquire(timeout=min(timeout, MAX_WAIT)):
            self.open()  # for the next thread that waits
