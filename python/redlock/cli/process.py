"""The child process of ``redlock run``: its signals, its terminal and its end, even if this process is killed."""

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
    """Return the signals with these names that this system has."""
    return tuple(number for number in signal.Signals if number.name in names)


# Signals that end a program by default. They are passed on to the command, or end the wait for the lock.
_ENDING = _known("SIGHUP", "SIGINT", "SIGQUIT", "SIGTERM", "SIGUSR1", "SIGUSR2", "SIGBREAK")
_OTHERS = _known("SIGCHLD", "SIGWINCH")
# Signals that Python or this module ignores. The command gets the defaults again.
_RESTORED = _known("SIGPIPE", "SIGXFSZ", "SIGTTOU")
_NO_TERMINAL = _known("SIGTTIN", "SIGTTOU")  # stop a program that uses the terminal in the background
_STOPS = (*_known("SIGTSTP"), *_NO_TERMINAL)

_DISMISSED = "."  # tells the guard that it is not needed any more

POLL = 0.05  # seconds between two checks of a group whose end causes no signal


class Signals:
    """Receives signals as a queue within the context. Signals that were ignored before stay ignored."""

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
        # The handlers stay: a signal that arrives now is too late, and must not change the exit code.
        signal.set_wakeup_fd(-1)

    def _notice(self, number: int) -> None:
        # nohup, and shells without job control, make children ignore signals that are not for them.
        if number == signal.SIGCHLD or signal.getsignal(number) != signal.SIG_IGN:
            signal.signal(number, self._noticed)

    def _noticed(self, number: int, _frame: FrameType | None) -> None:
        if self._raising and number in _ENDING:
            raise KeyboardInterrupt(number)

    def interrupting(self, work: Callable[[], T]) -> T:
        """Do the work, and let signals end it. SIGTSTP stops this process as usual, since there is no command yet.

        Raises:
            KeyboardInterrupt: with the number of the signal.
        """
        self._raising = True
        try:
            return work()
        finally:
            self._raising = False
            self._notice(signal.SIGTSTP)

    def wake(self) -> None:
        """End a wait early. Any thread may call this."""
        with contextlib.suppress(BlockingIOError):  # the pipe is full, so the wait ends in any case
            os.write(self._writer, b"\0")

    def wait(self, timeout: float | None) -> list[int]:
        """Wait ``timeout`` seconds at most, or without a limit if it is ``None``. Return the signals that arrived."""
        _is_readable(self._reader, timeout)
        try:
            return [number for number in os.read(self._reader, 512) if number]
        except BlockingIOError:
            return []


@contextlib.contextmanager
def ended_late() -> Iterator[None]:
    """Raise an exception in the block if a signal would end this process. Ignore further signals until its end.

    Raises:
        KeyboardInterrupt: with the number of the signal.
    """
    ignoring = False

    def end(number: int, _frame: FrameType | None) -> None:
        nonlocal ignoring
        if not ignoring:
            ignoring = True
            raise KeyboardInterrupt(number)

    # Only the main thread can set handlers, and only it gets signals.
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
    """End this process by a signal, so that its parent sees the signal and not an exit code.

    This returns if the signal cannot end the process: the first process of a container, or any process on Windows.
    """
    if os.name != "posix":
        return
    import resource  # noqa: PLC0415 - Windows has no such module

    finish(1.0)  # completes the releases that are left to the driver, as at the interpreter's end
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # a core dump of this process would be of no use
    with contextlib.suppress(OSError):  # the default of SIGKILL cannot be set
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)


class Terminal:
    """The terminal. If no other program of the job uses it, the command gets it, and can ask for passwords.

    In a pipeline or a script, other programs need the terminal. Then the command has its own session, and this process
    passes Ctrl-C on to it.

    Attributes:
        is_ours: whether the command can get it, now or when `fg` brings the job to the foreground.
        is_in_use: whether the command must not read from it. What a user types is for the shell then, but in its own
            session, nothing else would prevent the command from reading it.
    """

    def __init__(self) -> None:
        self.is_ours: bool = False
        self.is_in_use: bool = False
        with contextlib.suppress(OSError):  # it is not the terminal of this session
            if os.isatty(0):
                in_background = os.tcgetpgrp(0) != os.getpgrp()
                self.is_ours = os.isatty(1) and os.getpgrp() == os.getpid()
                self.is_in_use = in_background and not self.is_ours
        if self.is_ours:
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # otherwise `take_back` would stop this process

    def lend(self, group: int) -> bool:
        """Give the terminal to a process group, if this process has it.

        Returns:
            Whether the group has it now.
        """
        return self._hand(os.getpgrp(), group)

    def take_back(self, group: int) -> None:
        """Take the terminal back from a process group."""
        self._hand(group, os.getpgrp())

    def _hand(self, giver: int, taker: int) -> bool:
        with contextlib.suppress(OSError):  # the terminal was closed
            if self.is_ours and os.tcgetpgrp(0) == giver:
                os.tcsetpgrp(0, taker)
            return self.is_ours and os.tcgetpgrp(0) == taker
        return False


class Command:
    """A running program, in its own process group.

    Attributes:
        group: the number of the process group.
        is_stopped: whether the command was stopped, so that this process must stop as well: call :meth:`pause`, and
            then :meth:`go_on`.
        exit_code: the exit code, or -n if signal n has ended the command. ``None`` while it runs.

    Args:
        words: the program and its arguments.
        environment: its environment.
        terminal: the terminal that it may use.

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
            # It may be a script without `#!`. Only shells can run it.
            self.group = _spawn(["/bin/sh", "-c", 'exec "$0" "$@"', *words], environment, terminal)
        terminal.lend(self.group)

    def send(self, number: int) -> None:
        """Send a signal to the whole group."""
        send(self.group, number)

    def is_foreign(self) -> bool:
        """Whether the whole group runs as another user, so that this process cannot end it: with sudo."""
        for _ in range(2):  # macOS also refuses signals to a group of zombies, so ask again when those are reaped
            try:
                os.killpg(self.group, 0)
            except PermissionError:
                time.sleep(POLL)  # gives init the time to reap orphans
                self.reap()
                continue
            except ProcessLookupError:
                pass
            return False
        return True

    def pass_on(self, number: int) -> None:
        """Pass a signal on that this process has received."""
        if number == signal.SIGTSTP:
            self.send(signal.SIGSTOP)  # not SIGTSTP, which a session without a terminal ignores
            self.is_stopped = True
        elif number != signal.SIGCHLD:
            self.send(number)

    def reap(self) -> None:
        """Read the status of children that ended or stopped. As the init of a container, reap all orphans."""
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
        # `fg` gives the terminal to this process, and sends no signal if the job is running. So the command gets the
        # terminal when it needs it.
        if number in _NO_TERMINAL and self._terminal.lend(self.group):
            self.send(signal.SIGCONT)
        else:
            self.is_stopped |= number in _STOPS

    def pause(self) -> None:
        """Stop this process as well. Return when the shell continues it. The command is still stopped then.

        If there is no shell that could continue it, the kernel ignores the signal, and this returns at once.
        """
        self._terminal.take_back(self.group)
        handler = signal.signal(signal.SIGTSTP, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTSTP)
        signal.signal(signal.SIGTSTP, handler)

    def go_on(self) -> None:
        """Let the command continue."""
        self.is_stopped = False
        self._terminal.lend(self.group)
        self.send(signal.SIGCONT)


def _spawn(words: list[str], environment: dict[str, str], terminal: Terminal) -> int:
    """Start a program in its own process group, and return its number."""
    # This avoids `fork`, after which Python cannot safely continue if other threads were running.
    if terminal.is_ours:
        return os.posix_spawnp(words[0], words, environment, setsigdef=_RESTORED, setpgroup=0)
    # `posix_spawn` cannot start a session in a Python that was built for an old glibc, such as conda's.
    stdin = subprocess.DEVNULL if terminal.is_in_use else None
    child = subprocess.Popen(words, env=environment, stdin=stdin, close_fds=False, start_new_session=True)  # noqa: S603
    child.returncode = 0  # `Command.reap` waits for it, so `Popen` must not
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
    except PermissionError:  # its members exist, but run as another user
        return True
    return True


def terminate(group: int, grace: float) -> bool:
    """Send SIGTERM to a process group, even if the group is stopped, unless it gets SIGKILL at once.

    Args:
        group: the process group.
        grace: seconds until it gets SIGKILL.

    Returns:
        Whether the group exists.
    """
    return grace > 0 and send(group, signal.SIGTERM) and send(group, signal.SIGCONT)


class Guard:
    """A process that ends the command if this process cannot: it was killed, or it is stopped while the command runs.

    Create it before other threads are started. It knows the command only after :meth:`watch`. If this process is killed
    in the microseconds before that, the command goes on without a lease.

    Args:
        grace: seconds from SIGTERM to SIGKILL.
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
        """End this group when this process is gone, or at the time ``until`` unless there is another call before."""
        self._say(f"{group} {until!r}")

    def _say(self, line: str) -> None:
        with contextlib.suppress(OSError):  # the guard was killed, or is stopped itself and reads nothing
            os.write(self._writer, f"{line}\n".encode())

    def dismiss(self) -> None:
        """End the guard."""
        self._say(_DISMISSED)
        os.close(self._writer)
        with contextlib.suppress(ChildProcessError):  # it was reaped together with orphans
            os.waitpid(self._pid, 0)


@contextlib.contextmanager
def guarded(grace: float) -> Iterator[Guard]:
    """Provide a guard within the context."""
    guard = Guard(grace)
    try:
        yield guard
    finally:
        guard.dismiss()


def _stand_guard(reader: int, grace: float) -> NoReturn:
    try:
        os.setsid()  # Ctrl-C in the terminal must not end the guard
        for number in _ENDING:
            signal.signal(number, signal.SIG_IGN)
        if group := _wait_for_end(reader):
            _end(group, grace)
    finally:
        os._exit(0)


def _is_readable(fd: int, timeout: float | None) -> bool:
    """Wait ``timeout`` seconds at most for a descriptor. `select` would refuse numbers from 1024 on."""
    poller = select.poll()
    poller.register(fd, select.POLLIN)
    return bool(poller.poll(None if timeout is None else min(timeout, 3600) * 1000))


def _wait_for_end(reader: int) -> int:
    """Wait until a group must be ended, and return its number; 0 if none must be."""
    group, until, rest = 0, inf, b""
    while True:
        # With a deadline, wait for a second at most: the wait stands still while the machine is suspended.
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
