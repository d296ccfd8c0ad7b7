"""Shares the controlling terminal between ``redlock run`` and its child process."""

import contextlib
import os
import signal
import sys

# Waits for the end of its input, and then exits with 130 if Ctrl-C or Ctrl-\ has sent it a signal.
_LISTENER = "import os, signal as s; os.read(0, 1); os._exit(130 if s.sigpending() & {s.SIGINT, s.SIGQUIT} else 0)"


def has_controlling_terminal() -> bool:
    """Return whether this process has a controlling terminal, even if its standard streams are redirected."""
    try:
        os.close(os.open(os.ctermid(), os.O_RDONLY | os.O_NONBLOCK))
    except OSError:
        return False
    return True


class Terminal:
    """The controlling terminal, which is handed to the child process unless other programs in the job need it.

    With the terminal, the child can prompt for passwords. In a pipeline or script, the child instead runs in its own
    session, and this process forwards Ctrl-C.

    Attributes:
        can_lend: whether the child can be given the terminal, either now or when `fg` brings the job to the foreground.
        is_used_by_shell: whether the child must not read from the terminal, because typed input is meant for the shell.
            Job control cannot enforce that for a child in its own session.
    """

    def __init__(self) -> None:
        self.can_lend: bool = False
        self.is_used_by_shell: bool = False
        with contextlib.suppress(OSError):  # stdin is not this session's controlling terminal
            if os.isatty(0):
                in_background = os.tcgetpgrp(0) != os.getpgrp()
                is_job_leader = os.getpgrp() == os.getpid()  # noqa: TID251
                self.can_lend = os.isatty(1) and is_job_leader
                self.is_used_by_shell = in_background and not self.can_lend
        if self.can_lend:
            signal.signal(signal.SIGTTOU, signal.SIG_IGN)  # otherwise `reclaim` would stop this process

    def lend(self, group: int) -> bool:
        """Make ``group`` the foreground process group, if this process is currently in the foreground.

        Returns:
            Whether ``group`` is now in the foreground.
        """
        return self._transfer(os.getpgrp(), group)

    def reclaim(self, group: int) -> None:
        """Return the terminal to this process, if ``group`` is currently in the foreground."""
        self._transfer(group, os.getpgrp())

    def _transfer(self, from_group: int, to_group: int) -> bool:
        """Put ``to_group`` in the foreground if ``from_group`` is there, and return whether ``to_group`` now is."""
        if not self.can_lend:
            return False
        try:
            if os.tcgetpgrp(0) == from_group:
                os.tcsetpgrp(0, to_group)
            return os.tcgetpgrp(0) == to_group
        except OSError:  # the terminal was closed
            return False


class InterruptListener:
    """A process in the child's group that records Ctrl-C, which a terminal sends only to its foreground group.

    The listener blocks all signals from its start, and exits when this process does.
    """

    def __init__(self, group: int) -> None:
        reader, self._writer = os.pipe()
        argv = [sys.executable, "-I", "-S", "-c", _LISTENER]
        stdin = [(os.POSIX_SPAWN_DUP2, reader, 0)]
        blocked = signal.valid_signals()
        self._pid = os.posix_spawn(argv[0], argv, os.environ, file_actions=stdin, setpgroup=group, setsigmask=blocked)
        os.close(reader)

    def finish(self) -> bool:
        """Remove the listener from the group, and return whether the group was interrupted."""
        os.close(self._writer)
        try:
            os.kill(self._pid, signal.SIGCONT)  # the group may be stopped
            _, status = os.waitpid(self._pid, 0)
        except OSError:  # the listener was killed, and has been reaped
            return False
        return os.waitstatus_to_exitcode(status) == 128 + signal.SIGINT
