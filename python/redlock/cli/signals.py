"""The signals that the CLI itself receives: queuing them, being interrupted by them, and exiting by one."""

import contextlib
import os
import select
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from types import FrameType
from typing import TypeVar

from redlock._core.types import Self
from redlock._redlock import finish

T = TypeVar("T")


def available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that exist on this platform."""
    return tuple(number for number in signal.Signals if number.name in names)


# Signals that terminate a process by default. They are forwarded to the child, or interrupt the wait for the lock.
TERMINATING = available_signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
# SIGCHLD wakes up this process when the child exits or stops. SIGWINCH, for a resized terminal, is forwarded.
_INFORMATIONAL = available_signals("SIGCHLD", "SIGWINCH")


class Signals:
    """Context manager that queues incoming signals for :meth:`wait`. Ignored signals stay ignored, except SIGCHLD.

    Args:
        reloads: signals that only concern a running program. They are ignored until :meth:`call_interruptibly` returns.
    """

    def __init__(self, reloads: Iterable[int]) -> None:
        self._reloads = [number for number in reloads if signal.getsignal(number) != signal.SIG_IGN]
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        self._is_interruptible = False

    def __enter__(self) -> Self:
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in self._reloads:
            signal.signal(number, signal.SIG_IGN)
        for number in (*TERMINATING, *_INFORMATIONAL):
            self._install_handler(number)
        return self

    def __exit__(self, *error: object) -> None:
        # Leave the handlers installed: a signal that arrives from now on must not change the exit code.
        signal.set_wakeup_fd(-1)

    def _install_handler(self, number: int) -> None:
        # nohup and shells without job control start children with some signals ignored. Keep those ignored.
        if number == signal.SIGCHLD or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, self._handle_signal)

    def _handle_signal(self, number: int, _frame: FrameType | None) -> None:
        if self._is_interruptible and number in TERMINATING:
            raise KeyboardInterrupt(number)
        if self._is_interruptible and number == signal.SIGCHLD:
            _reap_orphans()

    def call_interruptibly(self, work: Callable[[], T]) -> T:
        """Call ``work``, letting terminating signals other than reloads interrupt the call.

        There is no child process yet, so SIGTSTP suspends this process as usual during the call. Orphans are reaped,
        which is the duty of a container's PID 1.

        Raises:
            KeyboardInterrupt: a terminating signal arrived. The argument is the signal number.
        """
        self._is_interruptible = True
        try:
            _reap_orphans()
            return work()
        finally:
            self._is_interruptible = False
            self._install_handler(signal.SIGTSTP)
            for number in self._reloads:  # before the child starts, which would otherwise ignore them too
                signal.signal(number, self._handle_signal)

    def wake(self) -> None:
        """Make :meth:`wait` return early. Safe to call from any thread."""
        with contextlib.suppress(BlockingIOError):  # the pipe is full, so `wait` returns anyway
            os.write(self._writer, b"\0")

    def wait(self, timeout: float | None) -> list[int]:
        """Wait for signals for at most ``timeout`` seconds (``None``: indefinitely) and return their numbers."""
        wait_until_readable(self._reader, timeout)
        try:
            numbers = os.read(self._reader, 512)  # Python writes one byte per signal
        except BlockingIOError:
            return []
        return [number for number in numbers if number != 0]  # 0 comes from `wake`


def wait_until_readable(fd: int, timeout: float | None) -> bool:
    """Wait at most ``timeout`` seconds for ``fd`` to be readable. Uses `poll`: `select` rejects descriptors >= 1024."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(None if timeout is None else min(timeout, 3600) * 1000))


def _reap_orphans() -> None:
    with contextlib.suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass


@contextlib.contextmanager
def interrupt_on_signal() -> Iterator[None]:
    """Turn the first terminating signal into an exception, and ignore later ones until the ``with`` block exits.

    Raises:
        KeyboardInterrupt: a terminating signal arrived. The argument is the signal number.
    """
    is_ignoring = False

    def interrupt(number: int, _frame: FrameType | None) -> None:
        nonlocal is_ignoring
        if not is_ignoring:
            is_ignoring = True
            raise KeyboardInterrupt(number)

    # Python only lets the main thread install signal handlers, and only runs them there.
    is_main_thread = threading.current_thread() is threading.main_thread()
    candidates = TERMINATING if is_main_thread else ()
    handled = [number for number in candidates if signal.getsignal(number) == signal.SIG_DFL]
    for number in handled:
        signal.signal(number, interrupt)
    try:
        yield
    finally:
        is_ignoring = True
        for number in handled:
            signal.signal(number, signal.SIG_DFL)


def exit_by_signal(number: int) -> None:
    """Terminate this process with a signal, so that the parent sees the signal instead of an exit code.

    Returns if the signal cannot terminate the process, which is the case for PID 1 in a container and on Windows.
    """
    if os.name != "posix":
        return
    import resource  # noqa: PLC0415 - Windows has no such module

    finish(1.0)  # lets the driver finish pending releases, as at interpreter shutdown
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump of this process would be useless
    with contextlib.suppress(OSError):  # the handler for SIGKILL cannot be set
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
