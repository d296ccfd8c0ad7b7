"""The process that terminates the job if ``redlock run`` itself is killed or stopped."""

import contextlib
import os
import signal
import time
from collections.abc import Iterator
from math import inf
from typing import NoReturn

from redlock._redlock import now
from redlock.cli.run.group import POLL_INTERVAL, group_exists, signal_group, terminate
from redlock.cli.signals import TERMINATING, wait_until_readable

_DISMISSED = "."  # tells the watchdog to exit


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
        for number in TERMINATING:
            signal.signal(number, signal.SIG_IGN)
        if group := _wait_for_trigger(reader):
            _terminate_then_kill(group, grace)
    finally:
        os._exit(0)


def _wait_for_trigger(reader: int) -> int | None:
    """Block until a process group must be terminated and return its ID, or ``None`` if there is none to terminate."""
    group = None
    deadline = inf
    partial_line = b""
    while True:
        # Recheck a deadline at least once a second, because poll timeouts don't advance during system suspend.
        timeout = None if deadline == inf else min(max(deadline - now(), 0.0), 1.0)
        if not wait_until_readable(reader, timeout):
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
