"""Decides how long ``redlock run`` waits for its job, and when the job is terminated or killed."""

import argparse
import enum
import signal
from math import inf
from typing import Literal, NamedTuple

from redlock import Lease
from redlock._redlock import now, printable
from redlock.cli.internals import state_of
from redlock.cli.output import Output
from redlock.cli.run.child import Child, Ending
from redlock.cli.run.group import POLL_INTERVAL, group_exists, terminate
from redlock.cli.run.watchdog import Watchdog
from redlock.cli.signals import Signals

# Seconds after --max-hold at which the watchdog terminates the child, in case this process is stopped.
_WATCHDOG_DELAY = 0.5
_KILL_TIMEOUT = 0.5  # seconds that the release waits for SIGKILL to take effect
_EXPLAIN_DELAY = 1.0  # seconds after which a wait for the rest of the group is explained
# Seconds in which another SIGTERM is the same request. A signal to the group of `uv run redlock run` arrives twice.
_REPEAT_WINDOW = 0.5

# The endings after which the rest of the group is terminated, and how each is reported.
_UNEXPECTED_ENDINGS = {
    Ending.CRASHED: "a signal ended the command",
    Ending.AFTER_RELOAD: "the command exited after a reload signal",
}

Cause = Literal["lost", "max-hold"]


class Exit(NamedTuple):
    """How the child process exited.

    Attributes:
        code: the exit code, or -n if signal n terminated the child.
        cause: why ``redlock run`` terminated the job, if it did. A lease that is about to expire counts as lost.
    """

    code: int
    cause: Cause | None


class _Phase(enum.Enum):
    """The phase of a job."""

    RUNNING = enum.auto()
    """The child has not exited."""
    DRAINING = enum.auto()
    """The child has exited on request. The rest of its group gets as long as it needs."""
    TERMINATING = enum.auto()
    """The job was sent SIGTERM, and has ``--kill-after`` to exit."""
    KILLING = enum.auto()
    """The group was sent SIGKILL."""


class Supervisor:
    """Waits for a child and the rest of its group. Terminates them after a crash, a loss, or ``--max-hold``."""

    def __init__(
        self, out: Output, child: Child, lease: Lease, options: argparse.Namespace, watchdog: Watchdog
    ) -> None:
        self._out = out
        self._child = child
        self._lease = lease
        self._watchdog = watchdog
        self._name = printable(options.name)
        self._kill_after: float = options.kill_after
        self._max_hold_at: float = inf if options.max_hold is None else now() - state_of(lease).age + options.max_hold
        # In an outage, SIGTERM is sent this long before the expiry. With a longer --kill-after, SIGKILL comes after it.
        self._notice: float = min(self._kill_after, state_of(lease).ttl / 4)
        self._phase = _Phase.RUNNING
        self._due_at: float | None = None  # when the phase takes its next step, if it has one
        self._cause: Cause | None = None
        self._sigterm_at = -inf  # when this process last forwarded SIGTERM

    def wait(self, signals: Signals) -> Exit:
        """Forward signals to the job until it no longer needs the lock."""
        child = self._child
        while child.exit_code is None or self._has_survivors():
            if self._phase in {_Phase.RUNNING, _Phase.DRAINING}:
                self._check_lease()
            elif child.recipient == "command" and self._lease.lost:  # so far, only the child may have been told
                child.recipient = "group"
                child.terminate(self._kill_after)
            self._advance()
            if child.is_stopped:  # resume the child only after checking the lease
                child.resume()
            for number in signals.wait(self._time_until_next_check()):
                if number == signal.SIGTERM:
                    self._forward_sigterm()
                else:
                    child.forward_signal(number)
            child.reap()

        if self._phase in {_Phase.TERMINATING, _Phase.KILLING}:
            self._warn_if_unkillable()
        elif self._has_watchdog_fired():
            self._cause = "max-hold"
        return Exit(child.exit_code, self._cause)

    def _forward_sigterm(self) -> None:
        if now() < self._sigterm_at + _REPEAT_WINDOW:
            return
        self._sigterm_at = now()
        self._child.forward_signal(signal.SIGTERM)
        if self._phase is _Phase.TERMINATING and self._cause is None:
            self._drain()  # what looked like a crash was the start of a shutdown

    def _has_survivors(self) -> bool:
        """Return whether the job goes on after the child's exit. A script can exit long before its workers."""
        if self._phase is _Phase.RUNNING and self._child.ending is Ending.FINISHED and not self._has_watchdog_fired():
            return False
        if self._phase is _Phase.KILLING and self._is_due():
            return False
        return group_exists(self._child.group)

    def _has_watchdog_fired(self) -> bool:
        return now() >= self._max_hold_at + _WATCHDOG_DELAY

    def _is_due(self) -> bool:
        return self._due_at is not None and now() >= self._due_at

    def _check_lease(self) -> None:
        """Terminate the job if its lease is lost or ``--max-hold`` has elapsed. Otherwise, postpone the watchdog."""
        child, lease = self._child, self._lease
        if child.is_stopped:
            self._watchdog.watch(child.group)  # no deadline: the child stays stopped as long as this process does
            child.suspend_parent()
        if lease.lost or (lease.remaining <= self._notice and now() < self._max_hold_at):
            child.recipient = "group"
            self._terminate("lost", since=now())
        elif now() >= self._max_hold_at:
            # After a pause, a full --kill-after from now would outlast a lease that is still held.
            self._terminate("max-hold", since=self._max_hold_at)
        else:
            self._watchdog.watch(child.group, min(now() + lease.remaining, self._max_hold_at + _WATCHDOG_DELAY))

    def _advance(self) -> None:
        """Take the steps that follow from the child's exit, or from the time."""
        if self._phase is _Phase.RUNNING and self._child.ending is Ending.REQUESTED:
            self._drain()
        if self._phase is _Phase.RUNNING and self._child.ending is Ending.CUT_SHORT:
            terminate(self._child.group, inf)
            self._drain()
        if self._phase is _Phase.RUNNING and self._child.ending in _UNEXPECTED_ENDINGS:
            self._out.info(f"{self._name}: {_UNEXPECTED_ENDINGS[self._child.ending]}; terminating its other processes")
            self._terminate(None, since=now())
        if self._phase is _Phase.DRAINING and self._is_due():
            self._out.info(f"{self._name}: the command has exited; holding the lock until its other processes have too")
            self._due_at = None
        if self._phase is _Phase.TERMINATING and self._is_due():
            self._phase, self._due_at = _Phase.KILLING, now() + _KILL_TIMEOUT
        if self._phase is _Phase.KILLING:
            self._child.send_signal(signal.SIGKILL)

    def _drain(self) -> None:
        self._phase, self._due_at = _Phase.DRAINING, now() + _EXPLAIN_DELAY

    def _terminate(self, cause: Cause | None, *, since: float) -> None:
        """Send the job SIGTERM, and schedule SIGKILL for ``--kill-after`` from ``since``."""
        self._phase, self._due_at = _Phase.TERMINATING, since + self._kill_after
        self._cause = cause
        self._child.terminate(self._kill_after)
        self._watchdog.watch(self._child.group, self._due_at + 1)  # in case this process is stopped before then
        self._child.stop_listening()
        self._warn_if_unkillable()

    def _time_until_next_check(self) -> float:
        """Return the seconds until the watchdog needs a new deadline, or until the job must be terminated or killed."""
        if self._child.exit_code is not None or self._phase is _Phase.KILLING:
            return POLL_INTERVAL
        if self._due_at is not None:
            return max(POLL_INTERVAL, self._due_at - now())
        return max(min((self._lease.remaining - self._notice) / 4, self._max_hold_at - now()), 0.01)

    def _warn_if_unkillable(self) -> None:
        if self._child.belongs_to_another_user():
            advice = "use `sudo --preserve-env=REDLOCK_PREFIX redlock run --urls-file FILE`"
            problem = "another user's processes are still running without the lock"
            self._out.warn(f"{self._name}: {problem}; {advice}", label="error")
