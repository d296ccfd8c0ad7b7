"""Child process management for ``redlock run``: signals, terminal control, and cleanup if this process is killed."""

from __future__ import annotations

import contextlib
import errno
import os
import select
import signal
import subprocess
import threading
import time
from math import inf

from redlock._redlock import finish, now

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType
    from typing import NoReturn, TypeVar

    from typing_extensions import Self

    T = TypeVar("T")


def _known(*names: str) -> tuple[signal.Signals, ...]:
    """Return those of the named signals that exist on this platform."""
    return tuple(number for number in signal.Signals if number.name in names)


# Signals that terminate a process by default. They are forwarded to the child, or interrupt the wait for the lock.
_ENDING = _known("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
_OTHERS = _known("SIGCHLD", "SIGWINCH")
# Signals that Python or this module ignores. Their default handling is restored in the child.
_RESTORED = _known("SIGPIPE", "SIGXFSZ", "SIGTTOU")
_NO_TERMINAL = _known("SIGTTIN", "SIGTTOU")  # stop a background process that uses the terminal
_STOPS = (*_known("SIGTSTP"), *_NO_TERMINAL)

_DISMISSED = "."  # tells the guard to exit

POLL = 0.05  # seconds between checks on a process group whose exit does not raise SIGCHLD


class Signals:
    """Context manager that queues incoming signals for :meth:`wait`. Ignored signals stay ignored, except SIGCHLD."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._reader, False)
        os.set_blocking(self._writer, False)
        self._raising = False

    def __enter__(self) -> Self:
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        for number in (*_ENDING, *_OTHERS):
            self._notice(number)
        return self

    def __exit__(self, *error: object) -> None:
        # Leave the handlers installed: a signal that arrives from now on must not change the exit code.
        signal.set_wakeup_fd(-1)

    def _notice(self, number: int) -> None:
        # nohup and shells without job control start children with some signals ignored. Keep those ignored.
        if number == signal.SIGCHLD or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, self._noticed)

    def _noticed(self, number: int, _frame: FrameType | None) -> None:
        if self._raising and number in _ENDING:
            raise KeyboardInterrupt(number)

    def interrupting(self, work: Callable[[], T]) -> T:
        """Call ``work``, letting terminating signals interrupt the call.

        SIGTSTP suspends this process as usual during the call, because there is no child process yet.

        Raises:
            KeyboardInterrupt: a terminating signal arrived. The argument is the signal number.
        """
        self._raising = True
        try:
            return work()
        finally:
            self._raising = False
            self._notice(signal.SIGTSTP)

    def wake(self) -> None:
        """Make :meth:`wait` return early. Safe to call from any thread."""
        with contextlib.suppress(BlockingIOError):  # the pipe is full, so `wait` returns anyway
            os.write(self._writer, b"\0")

    def wait(self, timeout: float | None) -> list[int]:
        """Wait for signals for at most ``timeout`` seconds (``None``: indefinitely) and return their numbers."""
        _is_readable(self._reader, timeout)
        try:
            return [number for number in os.read(self._reader, 512) if number]
        except BlockingIOError:
            return []


@contextlib.contextmanager
def ended_late() -> Iterator[None]:
    """Turn the first terminating signal into an exception, and ignore later ones until the ``with`` block exits.

    Raises:
        KeyboardInterrupt: a terminating signal arrived. The argument is the signal number.
    """
    ignoring = False

    def end(number: int, _frame: FrameType | None) -> None:
        nonlocal ignoring
        if not ignoring:
            ignoring = True
            raise KeyboardInterrupt(number)

    # Python only lets the main thread install signal handlers, and only runs them there.
    mine = _ENDING if threading.current_thread() is threading.main_thread() else ()
    ending = [number for number in mine if signal.getsignal(number) == signal.SIG_DFL]
    for number in ending:
        signal.signal(number, end)
    try:
        yield
    finally:
        ignoring = True
        for number in ending:
            signal.signal(number, signal.SIG_DFL)


def end_by(number: int) -> None:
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


class Terminal:
    """The controlling terminal, which is handed to the child process unless other programs in the job need it.

    With the terminal, the child can prompt for passwords. In a pipeline or script, the child instead runs in its own
    session, and this process forwards Ctrl-C.

    Attributes:
        is_ours: whether the child can be given the terminal, either now or when `fg` brings the job to the foreground.
        is_in_use: whether the child must not read from the terminal, because typed input is meant for the shell. Job
            control cannot enforce that for a child in its own session.
    """

    def __init__(self) -> None:
        self.is_ours: bool = False
        self.is_in_use: bool = False
        with contextlib.suppress(OSError):  # stdin is not this session's controlling terminal
            if os.isatty(0):
                in_background = os.tcgetpgrp(0) != os.getpgrp()
                self.is_ours = os.isatty(1) and os.getpgrp() == os.getpid()
                self.is_in_use = in_background and not self.is_ours
        if self.is_ours:
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # otherwise `take_back` would stop this process

    def lend(self, group: int) -> bool:
        """Make ``group`` the foreground process group, if this process is currently in the foreground.

        Returns:
            Whether ``group`` is now in the foreground.
        """
        return self._hand(os.getpgrp(), group)

    def take_back(self, group: int) -> None:
        """Return the terminal to this process, if ``group`` is currently in the foreground."""
        self._hand(group, os.getpgrp())

    def _hand(self, giver: int, taker: int) -> bool:
        with contextlib.suppress(OSError):  # the terminal was closed
            if self.is_ours and os.tcgetpgrp(0) == giver:
                os.tcsetpgrp(0, taker)
            return self.is_ours and os.tcgetpgrp(0) == taker
        return False


class Command:
    """The child process, running in its own process group.

    Attributes:
        group: the process group ID, which is also the child's PID.
        is_stopped: set when the child is suspended, and cleared by :meth:`go_on`. This process must then suspend itself
            too, by calling :meth:`pause` before :meth:`go_on`.
        exit_code: the exit code, or -n if signal n terminated the child. ``None`` until :meth:`reap` sees the exit.

    Args:
        words: the program and its arguments.
        environment: the child's environment variables.
        terminal: the terminal that the child may use.

    Raises:
        OSError: the program cannot be started.
    """

    def __init__(self, words: list[str], environment: dict[str, str], terminal: Terminal) -> None:
        self._terminal = terminal
        self.is_stopped: bool = False
        self.exit_code: int | None = None
        try:
            self.group: int = _spawn(words, environment, terminal)
        except OSError as error:
            if error.errno != errno.ENOEXEC:
                raise
            # The file may be a script without a `#!` line, which only a shell can run.
            self.group = _spawn(["/bin/sh", "-c", 'exec "$0" "$@"', *words], environment, terminal)
        terminal.lend(self.group)

    def send(self, number: int) -> None:
        """Send a signal to the child's whole process group."""
        send(self.group, number)

    def is_foreign(self) -> bool:
        """Return whether the whole group runs as another user, as under sudo, and so cannot be signaled."""
        for _ in range(2):  # macOS also denies signals to a group of zombies, so retry after reaping
            try:
                os.killpg(self.group, 0)
            except PermissionError:
                time.sleep(POLL)  # gives init time to reap orphans
                self.reap()
                continue
            except ProcessLookupError:
                pass
            return False
        return True

    def pass_on(self, number: int) -> None:
        """Forward a signal received by this process to the child's process group."""
        if number == signal.SIGTSTP:
            self.send(signal.SIGSTOP)  # SIGTSTP has no effect in a session without a terminal
            self.is_stopped = True
        elif number != signal.SIGCHLD:
            self.send(number)

    def reap(self) -> None:
        """Collect the status of exited and stopped children, including orphans when running as a container's init."""
        with contextlib.suppress(ChildProcessError):
            while True:
                pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED)
                if pid == 0:
                    return
                if pid == self.group and os.WIFSTOPPED(status):
                    self._has_stopped(os.WSTOPSIG(status))
                elif pid == self.group:
                    self.exit_code = os.waitstatus_to_exitcode(status)
                    self._terminal.take_back(self.group)

    def _has_stopped(self, number: int) -> None:
        # `fg` gives the terminal to this process without sending a signal if the job is already running, so hand the
        # terminal over lazily, when the child is stopped for trying to use it.
        if number in _NO_TERMINAL and self._terminal.lend(self.group):
            self.send(signal.SIGCONT)
        else:
            self.is_stopped |= number in _STOPS

    def pause(self) -> None:
        """Suspend this process until the shell resumes the job. The child is still stopped on return.

        If there is no shell to resume the job, the kernel ignores the signal and this method returns immediately.
        """
        self._terminal.take_back(self.group)
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)

    def go_on(self) -> None:
        """Resume the stopped child."""
        self.is_stopped = False
        self._terminal.lend(self.group)
        self.send(signal.SIGCONT)


def _spawn(words: list[str], environment: dict[str, str], terminal: Terminal) -> int:
    """Start a program in its own process group and return the group ID."""
    # Avoid `fork`: Python cannot safely continue after a fork if other threads were running.
    if terminal.is_ours:
        return os.posix_spawnp(words[0], words, environment, setsigdef=_RESTORED, setpgroup=0)
    # `posix_spawn` cannot create a session if Python was built against an old glibc, as conda's is.
    stdin = subprocess.DEVNULL if terminal.is_in_use else None
    child = subprocess.Popen(words, env=environment, stdin=stdin, close_fds=False, start_new_session=True)  # noqa: S603
    child.returncode = 0  # `Command.reap` waits for the child, so `Popen` must not
    return child.pid


def send(group: int, number: int) -> bool:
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


def terminate(group: int, grace: float) -> bool:
    """Send SIGTERM to a process group, then SIGCONT in case the group is stopped.

    Args:
        group: the process group ID.
        grace: seconds until the caller sends SIGKILL. If 0, no signal is sent.

    Returns:
        Whether ``grace`` is positive and the group exists.
    """
    return grace > 0 and send(group, signal.SIGTERM) and send(group, signal.SIGCONT)


class Guard:
    """Watchdog process that terminates the child if this process is killed, or is stopped while the child runs.

    Create the guard before starting any threads, because it is forked. The child is only covered once :meth:`watch` has
    been called: if this process is killed in the microseconds before that, the child keeps running without a lease.

    Args:
        grace: seconds between SIGTERM and SIGKILL.
    """

    def __init__(self, grace: float) -> None:
        reader, self._writer = os.pipe()
        self._pid = os.fork()
        if self._pid == 0:
            os.close(self._writer)
            _stand_guard(reader, grace)
        os.close(reader)
        os.set_blocking(self._writer, False)

    def watch(self, group: int, until: float = inf) -> None:
        """Arm the guard to terminate ``group`` when this process dies or at ``until``. Replaces any earlier call."""
        self._say(f"{group} {until!r}")

    def _say(self, line: str) -> None:
        with contextlib.suppress(OSError):  # the guard was killed, or is stopped and its pipe is full
            os.write(self._writer, f"{line}\n".encode())

    def dismiss(self) -> None:
        """Tell the guard to exit without terminating the child, and wait until the guard exits."""
        self._say(_DISMISSED)
        os.close(self._writer)
        with contextlib.suppress(ChildProcessError):  # `Command.reap` already reaped the guard
            os.waitpid(self._pid, 0)


@contextlib.contextmanager
def guarded(grace: float) -> Iterator[Guard]:
    """Run a :class:`Guard` for the duration of the ``with`` block."""
    guard = Guard(grace)
    try:
        yield guard
    finally:
        guard.dismiss()


def _stand_guard(reader: int, grace: float) -> NoReturn:
    try:
        os.setsid()  # Ctrl-C in the terminal must not kill the guard
        for number in _ENDING:
            signal.signal(number, signal.SIG_IGN)
        if group := _wait_for_end(reader):
            _end(group, grace)
    finally:
        os._exit(0)


def _is_readable(fd: int, timeout: float | None) -> bool:
    """Wait at most ``timeout`` seconds for ``fd`` to be readable. Uses `poll`: `select` rejects descriptors >= 1024."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(None if timeout is None else min(timeout, 3600) * 1000))


def _wait_for_end(reader: int) -> int:
    """Block until a process group must be terminated and return its ID, or 0 if there is nothing to terminate."""
    group, until, rest = 0, inf, b""
    while True:
        # Recheck a deadline at least once a second, because poll timeouts don't advance during system suspend.
        pause = None if until == inf else min(max(until - now(), 0.0), 1.0)
        if _is_readable(reader, pause):
            chunk = os.read(reader, 4096)
            if not chunk:
                return group
            *lines, rest = (rest + chunk).split(b"\n")
            for line in lines:
                if line.decode() == _DISMISSED:
                    return 0
                number, deadline = line.split()
                group, until = int(number), float(deadline)
        elif now() >= until:
            return group


def _end(group: int, grace: float) -> None:
    deadline = time.monotonic() + grace
    there = terminate(group, grace)
    while there and time.monotonic() < deadline:
        time.sleep(POLL)
        there = send(group, 0)
    send(group, signal.SIGKILL)
