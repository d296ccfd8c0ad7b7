"""Child process management for ``redlock run``: signals, process groups, and cleanup if this process is killed."""

from __future__ import annotations

import contextlib
import enum
import errno
import os
import select
import signal
import subprocess
import threading
import time
from math import inf

from redlock._redlock import finish, now
from redlock.cli.terminal import InterruptListener, Terminal

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import NoReturn, TypeVar

    from typing_extensions import Self

    T = TypeVar("T")


def _available_signals(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that exist on this platform."""
    return tuple(number for number in signal.Signals if number.name in names)


# Signals that terminate a process by default. They are forwarded to the child, or interrupt the wait for the lock.
_TERMINATING = _available_signals("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
# SIGCHLD wakes up this process when the child exits or stops. SIGWINCH, for a resized terminal, is forwarded.
_INFORMATIONAL = _available_signals("SIGCHLD", "SIGWINCH")
# Signals that Python or this module ignores. Their default handling is restored in the child.
_RESTORED = _available_signals("SIGPIPE", "SIGXFSZ", "SIGTTOU")
_INTERRUPTS = {signal.SIGINT, signal.SIGQUIT}
_BACKGROUND_IO_STOPS = _available_signals("SIGTTIN", "SIGTTOU")  # stop a background process that uses the terminal
_JOB_CONTROL_STOPS = (*_available_signals("SIGTSTP"), *_BACKGROUND_IO_STOPS)

_PR_SET_CHILD_SUBREAPER = 36  # from <linux/prctl.h>
_DISMISSED = "."  # tells the watchdog to exit

POLL_INTERVAL = 0.05  # seconds between checks on a process group whose exit does not raise SIGCHLD


class Signals:
    """Context manager that queues incoming signals for :meth:`wait`. Ignored signals stay ignored, except SIGCHLD."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        self._is_interruptible = False

    def __enter__(self) -> Self:
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (*_TERMINATING, *_INFORMATIONAL):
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
        if self._is_interruptible and number in _TERMINATING:
            raise KeyboardInterrupt(number)
        if self._is_interruptible and number == signal.SIGCHLD:
            _reap_orphans()

    def call_interruptibly(self, work: Callable[[], T]) -> T:
        """Call ``work``, letting terminating signals interrupt the call.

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

    def wake(self) -> None:
        """Make :meth:`wait` return early. Safe to call from any thread."""
        with contextlib.suppress(BlockingIOError):  # the pipe is full, so `wait` returns anyway
            os.write(self._writer, b"\0")

    def wait(self, timeout: float | None) -> list[int]:
        """Wait for signals for at most ``timeout`` seconds (``None``: indefinitely) and return their numbers."""
        _wait_until_readable(self._reader, timeout)
        try:
            numbers = os.read(self._reader, 512)  # Python writes one byte per signal
        except BlockingIOError:
            return []
        return [number for number in numbers if number != 0]  # 0 comes from `wake`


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
    candidates = _TERMINATING if is_main_thread else ()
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


class Ending(enum.Enum):
    """How the child process exited, which decides what happens to the rest of its group."""

    FINISHED = enum.auto()
    """By its own choice. Any other processes were meant to outlive the child."""
    STOPPED = enum.auto()
    """After someone asked the whole group to stop. That person or supervisor can escalate."""
    CRASHED = enum.auto()
    """Through any other signal. Nothing has told the other processes, or will."""


class Child:
    """The child process, running in its own process group.

    Attributes:
        group: the process group ID, which is also the child's PID.
        is_stopped: set when the child is suspended, and cleared by :meth:`resume`. This process must then suspend
            itself too, by calling :meth:`suspend_parent` before :meth:`resume`.
        exit_code: the exit code, or -n if signal n terminated the child. ``None`` until :meth:`reap` sees the exit.
        ending: how the child exited. Set together with ``exit_code``.

    Args:
        argv: the program and its arguments.
        environment: the child's environment variables.
        terminal: the terminal that the child may use.

    Raises:
        OSError: the program cannot be started.
    """

    def __init__(self, argv: list[str], environment: dict[str, str], terminal: Terminal) -> None:
        self._terminal = terminal
        self.is_stopped: bool = False
        self.exit_code: int | None = None
        self.ending: Ending | None = None
        self._group_signals: set[int] = set()  # the signals that others sent to the whole group
        self._listener: InterruptListener | None = None
        # On Linux, adopt the child's orphans. If init did not reap them, the group would never be empty.
        with contextlib.suppress(ImportError, OSError, AttributeError):
            import ctypes  # noqa: PLC0415 - only `redlock run` needs it

            ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            self.group: int = _spawn(argv, environment, terminal)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
            # The file may be a script without a `#!` line, which only a shell can run.
            self.group = _spawn(["/bin/sh", "-c", 'exec "$0" "$@"', *argv], environment, terminal)
        terminal.lend(self.group)  # first, because a program may check only once whether it is in the foreground
        if terminal.can_lend:
            with contextlib.suppress(OSError):  # the child has left its group, or no process can be started
                self._listener = InterruptListener(self.group)

    def send_signal(self, number: int) -> None:
        """Send a signal to the child's whole process group."""
        signal_group(self.group, number)

    def stop_listening(self) -> None:
        """Record whether the terminal has interrupted the group, and remove the listener from the group."""
        listener, self._listener = self._listener, None
        if listener and listener.finish():
            self._group_signals.add(signal.SIGINT)

    def belongs_to_another_user(self) -> bool:
        """Return whether the whole group runs as another user, as under sudo, and so cannot be signaled."""
        for _ in range(2):  # macOS also denies signals to a group of zombies, so retry after reaping
            try:
                os.killpg(self.group, 0)
            except PermissionError:
                time.sleep(POLL_INTERVAL)  # gives init time to reap orphans
                self.reap()
            except ProcessLookupError:
                return False
            else:
                return False
        return True

    def forward_signal(self, number: int) -> None:
        """Forward a signal received by this process to the child's process group."""
        if number == signal.SIGTSTP:
            self.send_signal(signal.SIGSTOP)  # SIGTSTP has no effect in a session without a terminal
            self.is_stopped = True
        elif number == signal.SIGINT and self.exit_code is not None:
            terminate(self.group, inf)  # a second Ctrl-C: a script's background processes ignore SIGINT
        elif number != signal.SIGCHLD:
            self._group_signals.add(number)
            self.send_signal(number)

    def reap(self) -> None:
        """Collect the status of exited and stopped children, including adopted orphans."""
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if pid == 0:
                    return
                if os.WIFSTOPPED(status) and (pid == self.group or self.exit_code is not None):
                    self._handle_stop(os.WSTOPSIG(status))  # the child's survivors may need the terminal too
                elif pid == self.group:
                    self.exit_code = os.waitstatus_to_exitcode(status)
                    self._terminal.reclaim(self.group)
                    self.stop_listening()
                    self.ending = _classify_exit(self.exit_code, self._group_signals)

    def _handle_stop(self, number: int) -> None:
        # `fg` gives the terminal to this process without sending a signal if the job is already running, so hand the
        # terminal over lazily, when the child is stopped for trying to use it.
        if number in _BACKGROUND_IO_STOPS:
            has_terminal = self._terminal.lend(self.group)
            if has_terminal:
                self.send_signal(signal.SIGCONT)
                return
        if number in _JOB_CONTROL_STOPS:
            self.is_stopped = True

    def suspend_parent(self) -> None:
        """Suspend this process until the shell resumes the job. The child is still stopped on return.

        If there is no shell to resume the job, the kernel ignores the signal and this method returns immediately.
        """
        self._terminal.reclaim(self.group)
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)

    def resume(self) -> None:
        """Resume the stopped child."""
        self.is_stopped = False
        if self.exit_code is None:  # after that, Ctrl-C must reach this process
            self._terminal.lend(self.group)
        self.send_signal(signal.SIGCONT)


def _classify_exit(code: int, group_signals: set[int]) -> Ending:
    """Return how a child exited. If it succeeds or dies of another signal, it has survived SIGINT or SIGQUIT."""
    has_obeyed_interrupt = group_signals & _INTERRUPTS and (code > 0 or -code in _INTERRUPTS)
    if signal.SIGTERM in group_signals or has_obeyed_interrupt:
        return Ending.STOPPED
    if code < 0 or (code != 0 and signal.SIGHUP in group_signals):
        return Ending.CRASHED
    return Ending.FINISHED


def _spawn(argv: list[str], environment: dict[str, str], terminal: Terminal) -> int:
    """Start a program in its own process group and return the group ID."""
    # Avoid `fork`: Python cannot safely continue after a fork if other threads were running.
    if terminal.can_lend:
        return os.posix_spawnp(argv[0], argv, environment, setsigdef=_RESTORED, setpgroup=0)
    # `posix_spawn` cannot create a session if Python was built against an old glibc, as conda's is.
    stdin = subprocess.DEVNULL if terminal.is_used_by_shell else None
    child = subprocess.Popen(argv, env=environment, stdin=stdin, close_fds=False, start_new_session=True)  # noqa: S603
    child.returncode = 0  # `Child.reap` waits for the child, so `Popen` must not
    return child.pid


def signal_group(group: int, number: int) -> bool:
    """Send a signal to a process group.

    Returns:
        Whether the group exists.
    """
    try:
        os.killpg(group, number)
    except ProcessLookupError:
        return False
    except PermissionError:  # the group exists but belongs to another user
        return True
    return True


def group_exists(group: int) -> bool:
    """Return whether any process is left in a process group."""
    return signal_group(group, 0)


def terminate(group: int, grace: float) -> bool:
    """Send SIGTERM to a process group, then SIGCONT in case the group is stopped.

    Args:
        group: the process group ID.
        grace: seconds until the caller sends SIGKILL. If 0, no signal is sent.

    Returns:
        Whether ``grace`` is positive and the group exists.
    """
    if grace <= 0:
        return False
    if not signal_group(group, signal.SIGTERM):
        return False
    return signal_group(group, signal.SIGCONT)


class Watchdog:
    """Watchdog process that terminates the child if this process is killed, or is stopped while the child runs.

    Create the watchdog before starting any threads, because it is forked. The child is only covered once :meth:`watch`
    has been called: if this process is killed in the microseconds before that, the child keeps running without a lease.

    Args:
        grace: seconds between SIGTERM and SIGKILL.
    """

    def __init__(self, grace: float) -> None:
        reader, self._writer = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            os.close(self._writer)
            _run_watchdog(reader, grace)
        os.close(reader)
        os.set_blocking(self._writer, False)

    def watch(self, group: int, until: float = inf) -> None:
        """Arm the watchdog to terminate ``group`` when this process dies or at ``until``. Replaces any earlier call."""
        self._write_line(f"{group} {until!r}")

    def _write_line(self, line: str) -> None:
        with contextlib.suppress(OSError):  # the watchdog was killed, or is stopped and its pipe is full
            os.write(self._writer, f"{line}\n".encode())

    def dismiss(self) -> None:
        """Tell the watchdog to exit without terminating the child, and wait until the watchdog exits."""
        self._write_line(_DISMISSED)
        os.close(self._writer)
        with contextlib.suppress(ChildProcessError):  # `Child.reap` already reaped the watchdog
            os.waitpid(self._pid, 0)


@contextlib.contextmanager
def running_watchdog(grace: float) -> Iterator[Watchdog]:
    """Run a :class:`Watchdog` for the duration of the ``with`` block."""
    watchdog = Watchdog(grace)
    try:
        yield watchdog
    finally:
        watchdog.dismiss()


def _run_watchdog(reader: int, grace: float) -> NoReturn:
    """Run the forked watchdog process, which reads the lines that :class:`Watchdog` writes from ``reader``."""
    try:
        os.setsid()  # Ctrl-C in the terminal must not kill the watchdog
        for number in _TERMINATING:
            signal.signal(number, signal.SIG_IGN)
        if group := _wait_for_trigger(reader):
            _terminate_then_kill(group, grace)
    finally:
        os._exit(0)


def _wait_until_readable(fd: int, timeout: float | None) -> bool:
    """Wait at most ``timeout`` seconds for ``fd`` to be readable. Uses `poll`: `select` rejects descriptors >= 1024."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(None if timeout is None else min(timeout, 3600) * 1000))


def _wait_for_trigger(reader: int) -> int | None:
    """Block until a process group must be terminated and return its ID, or ``None`` if there is none to terminate."""
    group = None
    deadline = inf
    partial_line = b""
    while True:
        # Recheck a deadline at least once a second, because poll timeouts don't advance during system suspend.
        timeout = None if deadline == inf else min(max(deadline - now(), 0.0), 1.0)
        if not _wait_until_readable(reader, timeout):
            if now() >= deadline:
                return group
            continue

        chunk = os.read(reader, 4096)
        if not chunk:  # the parent has died
            return group

        *lines, partial_line = (partial_line + chunk).split(b"\n")
        for line in lines:
            if line.decode() == _DISMISSED:
                return None
            group_text, deadline_text = line.split()
            group = int(group_text)
            deadline = float(deadline_text)


def _terminate_then_kill(group: int, grace: float) -> None:
    deadline = time.monotonic() + grace
    is_running = terminate(group, grace)
    while is_running and time.monotonic() < deadline:
        time.sleep(POLL_INTERVAL)
        is_running = group_exists(group)
    signal_group(group, signal.SIGKILL)
