"""The child process of ``redlock run``: starting it, forwarding signals to it, and classifying its exit."""

import contextlib
import enum
import errno
import os
import signal
import subprocess
import time
from math import inf
from typing import Literal

from redlock.cli.run.group import POLL_INTERVAL, signal_group, terminate
from redlock.cli.run.terminal import InterruptListener, Terminal, has_controlling_terminal
from redlock.cli.signals import TERMINATING, available_signals

# Signals that Python or `Terminal` ignores. Their default handling is restored in the child.
_RESTORED = available_signals("SIGPIPE", "SIGXFSZ", "SIGTTOU")
_INTERRUPTS = available_signals("SIGINT", "SIGQUIT")
_STOP_REQUESTS = (*_INTERRUPTS, signal.SIGTERM)
# Signals that a script can die of while it obeys an interrupt: its trap may run `kill 0`.
_INTERRUPT_EFFECTS = (*_INTERRUPTS, signal.SIGTERM)
_BACKGROUND_IO_STOPS = available_signals("SIGTTIN", "SIGTTOU")  # stop a background process that uses the terminal
_JOB_CONTROL_STOPS = (*available_signals("SIGTSTP"), *_BACKGROUND_IO_STOPS)

_PR_SET_CHILD_SUBREAPER = 36  # from <linux/prctl.h>

Recipient = Literal["group", "command"]


class Ending(enum.Enum):
    """How the child process exited, which decides what happens to the rest of its group."""

    FINISHED = enum.auto()
    """By its own choice. Any other processes were meant to outlive the child."""
    REQUESTED = enum.auto()
    """After someone asked the whole group to exit. That person or supervisor can escalate."""
    CUT_SHORT = enum.auto()
    """Of SIGPIPE after an interrupt. Its trap may not have told the background processes, which ignore interrupts."""
    CRASHED = enum.auto()
    """Through any other signal, or with exit code 137. Nothing has told the other processes, or will."""
    AFTER_RELOAD = enum.auto()
    """After a reload signal that only the child got. That may have ended it, while its workers know nothing."""


class Child:
    """The child process, running in its own process group.

    Attributes:
        group: the process group ID, which is also the child's PID.
        is_stopped: set when the child is suspended, and cleared by :meth:`resume`. This process must then suspend
            itself too, by calling :meth:`suspend_parent` before :meth:`resume`.
        exit_code: the exit code, or -n if signal n terminated the child. ``None`` until :meth:`reap` sees the exit.
        ending: how the child exited. Set together with ``exit_code``.
        recipient: who currently gets terminating signals while the child runs. The supervisor changes it to the group
            when the lease is lost. A second SIGTERM or Ctrl-C goes to the group in any case.

    Args:
        argv: the program and its arguments.
        environment: the child's environment variables.
        terminal: the terminal that the child may use.
        recipient: the initial recipient, from ``--forward-to``.

    Raises:
        OSError: the program cannot be started.
    """

    def __init__(self, argv: list[str], environment: dict[str, str], terminal: Terminal, recipient: Recipient) -> None:
        self._terminal = terminal
        self.recipient: Recipient = recipient
        self.is_stopped: bool = False
        self.exit_code: int | None = None
        self.ending: Ending | None = None
        self._group_signals: set[int] = set()  # the terminal's and the forwarded signals that the whole group got
        self._command_signals: set[int] = set()  # those that only the child got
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
        """Forward a signal received by this process to the child, or to its process group."""
        if number == signal.SIGTSTP:
            self.send_signal(signal.SIGSTOP)  # SIGTSTP has no effect in a session without a terminal
            self.is_stopped = True
        elif number == signal.SIGINT and self.exit_code is not None:
            terminate(self.group, inf)  # a second Ctrl-C: a script's background processes ignore SIGINT
        elif self._is_for_command_alone(number):
            self._command_signals.add(number)
            with contextlib.suppress(PermissionError, ProcessLookupError):  # as in `signal_group`
                os.kill(self.group, number)
        elif number != signal.SIGCHLD:
            self._group_signals.add(number)
            self.send_signal(number)

    def _is_for_command_alone(self, number: int) -> bool:
        if self.recipient == "group" or self.exit_code is not None or number not in TERMINATING:
            return False
        # uv and make ignore an interrupt, because they assume that the terminal has sent it to their child too.
        escalates = number == signal.SIGTERM or (number in _INTERRUPTS and has_controlling_terminal())
        return not (escalates and number in self._command_signals)

    def terminate(self, grace: float) -> None:
        """Send SIGTERM as if it were forwarded, unless SIGKILL follows after a ``grace`` of 0 seconds."""
        if grace > 0:
            self.forward_signal(signal.SIGTERM)
            self.send_signal(signal.SIGCONT)  # the group may be stopped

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
                    self._pass_on_stop_request()
                    self.ending = _classify_exit(self.exit_code, self._group_signals, self._command_signals)

    def _pass_on_stop_request(self) -> None:
        """Terminate the rest of the group if stopping it was left to the child, which has now exited."""
        was_asked = not (self._command_signals | self._group_signals).isdisjoint(_STOP_REQUESTS)
        if self.recipient == "command" and was_asked and signal.SIGTERM not in self._group_signals:
            self.terminate(inf)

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


def _classify_exit(code: int, group_signals: set[int], command_signals: set[int]) -> Ending:
    """Return how a child exited. If it succeeds or dies of an unrelated signal, it has survived any interrupt."""
    was_interrupted = not group_signals.isdisjoint(_INTERRUPTS)
    has_obeyed_interrupt = was_interrupted and (code > 0 or -code in _INTERRUPT_EFFECTS)
    if signal.SIGTERM in group_signals or has_obeyed_interrupt:
        return Ending.REQUESTED
    if was_interrupted and code == -signal.SIGPIPE:
        return Ending.CUT_SHORT
    was_killed = code < 0 or code == 128 + signal.SIGKILL  # a shell exits with the latter if its program was killed
    has_obeyed_hangup = signal.SIGHUP in group_signals and code != 0
    if was_killed or has_obeyed_hangup:
        return Ending.CRASHED
    return Ending.AFTER_RELOAD if command_signals else Ending.FINISHED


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
