"""``redlock run``: runs a child process while holding a lease."""

from __future__ import annotations

import os
import signal
from contextlib import suppress
from datetime import timedelta
from math import inf
from typing import TYPE_CHECKING, Any, cast

from redlock import CannotObtainLock, FencingUnavailable, LockContended, LockLost, QuorumUnavailable
from redlock._core.types import digest
from redlock._redlock import now
from redlock.cli import servers
from redlock.cli.output import CONTENDED, OUTAGE, USAGE, Output, as_in_shells, votes
from redlock.cli.process import POLL, Command, Signals, Terminal, guarded, send, terminate
from redlock.cli.status import describe_holder

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable

    from redlock import Lease, Redlock, Semaphore
    from redlock.cli.process import Guard

LOST = 76
NOT_FOUND, NOT_RUNNABLE = 127, 126  # the codes that shells use


def run(options: argparse.Namespace) -> int:
    """Run ``redlock run``.

    Returns:
        The exit code, or -n if signal n terminated the child process.

    Raises:
        SystemExit: the child process cannot be started.
        KeyboardInterrupt: a signal interrupted the wait for the lock.
    """
    out = Output(options)
    if os.name != "posix":
        out.error("run requires POSIX process groups, so it works only on Linux, macOS and WSL")
        return USAGE
    if options.urls_file == servers.STDIN:
        out.error("--urls-file=- cannot be used with run, because COMMAND inherits standard input")
        return USAGE
    if options.shared and (options.permits > 1 or options.fencing or options.min_hold is not None):
        out.error("--shared cannot be combined with --permits, --fencing or --min-hold")
        return USAGE
    manager = servers.manager(options)
    # Start the guard first, because forking is only safe while the process has a single thread.
    with guarded(options.kill_after) as guard, Signals() as signals:
        try:
            lease = signals.interrupting(lambda: _acquire(out, manager, options, signals.wake))
        except CannotObtainLock as error:
            return _refused(out, manager, options, error)
        held_since = now()
        code = None
        try:
            code = _run_under(out, lease, options, signals, guard)
        finally:
            with suppress(LockLost):  # the exit code reports the loss
                lease.release()
    return _verdict(out, lease, options, held_since, code)


def _acquire(out: Output, manager: Redlock, options: argparse.Namespace, wake: Callable[[], None]) -> Lease:
    """Acquire the lease, printing a message before waiting if the lock is already held."""

    def take(timeout: float | None) -> Lease:
        name = servers.lock_name(options)
        terms: dict[str, Any] = {
            "ttl": timedelta(milliseconds=options.ttl),
            "timeout": timeout,
            "min_hold": options.min_hold,
            "max_hold": options.max_hold,
            "on_lost": lambda _: wake(),
            "fencing": options.fencing,
            "owner": options.owner,
        }
        if options.permits > 1:
            return _acquired(manager.semaphore(name, options.permits, **terms))
        rwlock = manager.rwlock(name, **terms)
        if options.shared:
            return _acquired(rwlock.read)
        rwlock.write.acquire()
        return cast("Lease", rwlock.write.lease)

    return _wait_for(take, options.wait, lambda: out.say(f"{options.name}: {_holder(manager, options)}; waiting"))


def _acquired(semaphore: Semaphore) -> Lease:
    """Acquire a permit and return the lease. A failed acquisition raises an error that has each server's reply."""
    lease = semaphore.acquire()
    assert lease is not None  # noqa: S101 - for the type checker
    return lease


def _wait_for(take: Callable[[float | None], Lease], timeout: float | None, on_contended: Callable[[], None]) -> Lease:
    """Make one immediate attempt to acquire a lease, then wait. The library logs a warning for an outage in the wait.

    Args:
        take: acquires the lease within the given timeout, or raises.
        timeout: the maximum total wait in seconds, or ``None`` to wait indefinitely.
        on_contended: called before waiting if the first attempt found the lock already held.
    """
    start = now()
    try:
        return take(0)
    except CannotObtainLock as error:
        if timeout == 0:
            raise
        if isinstance(error, LockContended):
            on_contended()
    return take(None if timeout is None else max(0.0, start + timeout - now()))


def _holder(manager: Redlock, options: argparse.Namespace, *, by_name: bool = False) -> str:
    """Describe the lock's holder.

    Redis is only queried with ``by_name`` or inside another ``redlock run``, because a slow server would delay the
    start of the wait.
    """
    around = os.environ.get("REDLOCK_HOLDERS", "").split()
    with suppress(QuorumUnavailable):
        if (around or by_name) and (status := manager.status(servers.lock_name(options))):
            if any(each.digest in around for each in status.holders):
                return "held by an enclosing `redlock run`"
            if by_name and (holders := [each for each in status.holders if each.permit <= options.permits]):
                return describe_holder(holders[0]) + (", among others" if holders[1:] else "")
    return CONTENDED


def _refused(out: Output, manager: Redlock, options: argparse.Namespace, error: CannotObtainLock) -> int:
    if isinstance(error, LockContended):
        out.say(f"{options.name}: {_holder(manager, options, by_name=not (out.quiet or out.json))}")
        out.result({"error": "contended", "name": options.name, "servers": votes(error.servers)})
        return int(options.conflict_exit_code)
    if not isinstance(error, FencingUnavailable):
        return out.outage(options.name, error.servers)
    out.error("fencing tokens are unavailable", error.servers, name=options.name)
    return OUTAGE


def _run_under(out: Output, lease: Lease, options: argparse.Namespace, signals: Signals, guard: Guard) -> int:
    try:
        command = Command(options.command, _environment(lease, options), Terminal())
    except OSError as error:
        out.error(f"{options.command[0]}: {error.strerror}", name=options.name)
        raise SystemExit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE) from None
    try:
        return _supervise(out, command, lease, options, signals, guard)
    finally:
        if command.exit_code is None:
            command.send(signal.SIGKILL)


def _supervise(
    out: Output, command: Command, lease: Lease, options: argparse.Namespace, signals: Signals, guard: Guard
) -> int:
    """Wait for the child process to exit, terminating the child if the lease is lost.

    Returns:
        The child's exit code, or -n if signal n terminated the child.
    """
    kill_at = None
    while (code := command.exit_code) is None:
        if command.is_stopped and kill_at is None:
            guard.watch(command.group)  # no deadline: the child stays stopped as long as this process does
            command.pause()
        if kill_at is None and lease.lost.is_set():
            terminate(command.group, options.kill_after)
            kill_at = now() + options.kill_after
            guard.watch(command.group, kill_at + 1)
            _report_foreign(out, command, options.name)
        elif kill_at is None:
            guard.watch(command.group, now() + lease.remaining)
        if kill_at is not None and now() >= kill_at:
            command.send(signal.SIGKILL)
        if command.is_stopped:  # resume the child only after checking the lease
            command.go_on()
        for number in signals.wait(_pause(lease, kill_at)):
            command.pass_on(number)
        command.reap()
    if kill_at is not None:
        _wait_for_rest(command, signals, kill_at)
        _report_foreign(out, command, options.name)
        command.send(signal.SIGKILL)
    return code


def _pause(lease: Lease, kill_at: float | None) -> float:
    """Return the seconds until the guard needs a new deadline, or until the child must be killed."""
    if kill_at is not None:
        return max(POLL, kill_at - now())
    return max(lease.remaining / 4, 0.01)


def _wait_for_rest(command: Command, signals: Signals, kill_at: float) -> None:
    """Wait until ``kill_at`` at the latest for the rest of the process group, which has also lost the lease."""
    while send(command.group, 0) and now() < kill_at:
        signals.wait(POLL)
        command.reap()


def _report_foreign(out: Output, command: Command, name: str) -> None:
    if command.is_foreign():
        out.warn(f"error: {name}: another user's processes are still running without the lock; use `sudo redlock run`")


def _environment(lease: Lease, options: argparse.Namespace) -> dict[str, str]:
    key = lease.key.decode()
    holders = f"{digest(lease.key)} {os.environ.get('REDLOCK_HOLDERS', '')}".strip()
    environment = {**os.environ, "REDLOCK_NAME": options.name, "REDLOCK_KEY": key, "REDLOCK_HOLDERS": holders}
    environment.pop("REDLOCK_TOKEN", None)  # may be inherited from an enclosing `redlock run`
    if options.hide_urls:
        environment.pop("REDLOCK_URLS", None)
    return {**environment, "REDLOCK_TOKEN": str(lease.token)} if options.fencing else environment


def _verdict(out: Output, lease: Lease, options: argparse.Namespace, held_since: float, code: int) -> int:
    if not lease.lost:
        out.result({"name": options.name, "exit_code": as_in_shells(code), "lost": None})
        return code
    reason: str = lease.lost.reason or "expired"
    # The lease expires slightly before `max_hold` elapses, by at most a third of the TTL.
    longest = inf if options.max_hold is None else options.max_hold
    if reason == "expired" and now() > held_since + longest - min(options.ttl / 1000, longest) / 3:
        reason = "--max-hold elapsed"
    code = as_in_shells(code)
    out.warn(f"error: {options.name}: the lock was lost ({reason}); the command exited with code {code}")
    out.result({"name": options.name, "error": "lost", "reason": reason, "exit_code": code, "lost": reason})
    return LOST
