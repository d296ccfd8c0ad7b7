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
from redlock.cli.output import CONTENDED, OUTAGE, USAGE, Output, replies_as_json, shell_exit_code
from redlock.cli.process import POLL_INTERVAL, Child, Signals, Terminal, running_watchdog, signal_group, terminate
from redlock.cli.status import describe_holder

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable

    from redlock import Lease, Redlock, Semaphore
    from redlock.cli.process import Watchdog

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
    manager = servers.create_manager(options)
    # Start the watchdog first, because forking is only safe while the process has a single thread.
    with running_watchdog(options.kill_after) as watchdog, Signals() as signals:
        try:
            lease = signals.call_interruptibly(lambda: _acquire(out, manager, options, signals.wake))
        except CannotObtainLock as error:
            return _report_not_acquired(out, manager, options, error)
        held_since = now()
        code = None
        try:
            code = _run_child(out, lease, options, signals, watchdog)
        finally:
            with suppress(LockLost):  # the exit code reports the loss
                lease.release()
    return _report_exit(out, lease, options, held_since, code)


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
            return _acquire_permit(manager.semaphore(name, options.permits, **terms))
        rwlock = manager.rwlock(name, **terms)
        if options.shared:
            return _acquire_permit(rwlock.read)
        rwlock.write.acquire()
        return cast("Lease", rwlock.write.lease)

    return _wait_for(
        take, options.wait, lambda: out.info(f"{options.name}: {_describe_conflict(manager, options)}; waiting")
    )


def _acquire_permit(semaphore: Semaphore) -> Lease:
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


def _describe_conflict(manager: Redlock, options: argparse.Namespace, *, show_holder: bool = False) -> str:
    """Describe the lock's holder.

    Redis is only queried with ``show_holder`` or inside another ``redlock run``, because a slow server would delay the
    start of the wait.
    """
    around = os.environ.get("REDLOCK_HOLDERS", "").split()
    with suppress(QuorumUnavailable):
        if (around or show_holder) and (status := manager.status(servers.lock_name(options))):
            if any(each.digest in around for each in status.holders):
                return "held by an enclosing `redlock run`"
            if show_holder and (holders := [each for each in status.holders if each.permit <= options.permits]):
                return describe_holder(holders[0]) + (", among others" if holders[1:] else "")
    return CONTENDED


def _report_not_acquired(out: Output, manager: Redlock, options: argparse.Namespace, error: CannotObtainLock) -> int:
    if isinstance(error, LockContended):
        out.info(f"{options.name}: {_describe_conflict(manager, options, show_holder=not (out.quiet or out.json))}")
        out.result({"error": "contended", "name": options.name, "servers": replies_as_json(error.servers)})
        return int(options.conflict_exit_code)
    if not isinstance(error, FencingUnavailable):
        return out.outage(options.name, error.servers)
    out.error("fencing tokens are unavailable", error.servers, name=options.name)
    return OUTAGE


def _run_child(out: Output, lease: Lease, options: argparse.Namespace, signals: Signals, watchdog: Watchdog) -> int:
    try:
        child = Child(options.command, _child_environment(lease, options), Terminal())
    except OSError as error:
        out.error(f"{options.command[0]}: {error.strerror}", name=options.name)
        raise SystemExit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE) from None
    try:
        return _supervise(out, child, lease, options, signals, watchdog)
    finally:
        if child.exit_code is None:
            child.send_signal(signal.SIGKILL)


def _supervise(
    out: Output, child: Child, lease: Lease, options: argparse.Namespace, signals: Signals, watchdog: Watchdog
) -> int:
    """Wait for the child process to exit, terminating the child if the lease is lost.

    Returns:
        The child's exit code, or -n if signal n terminated the child.
    """
    kill_at = None
    while (code := child.exit_code) is None:
        if child.is_stopped and kill_at is None:
            watchdog.watch(child.group)  # no deadline: the child stays stopped as long as this process does
            child.suspend_parent()
        if kill_at is None and lease.lost.is_set():
            terminate(child.group, options.kill_after)
            kill_at = now() + options.kill_after
            watchdog.watch(child.group, kill_at + 1)
            _warn_if_unkillable(out, child, options.name)
        elif kill_at is None:
            watchdog.watch(child.group, now() + lease.remaining)
        if kill_at is not None and now() >= kill_at:
            child.send_signal(signal.SIGKILL)
        if child.is_stopped:  # resume the child only after checking the lease
            child.resume()
        for number in signals.wait(_time_until_next_check(lease, kill_at)):
            child.forward_signal(number)
        child.reap()
    if kill_at is not None:
        _wait_for_group(child, signals, kill_at)
        _warn_if_unkillable(out, child, options.name)
        child.send_signal(signal.SIGKILL)
    return code


def _time_until_next_check(lease: Lease, kill_at: float | None) -> float:
    """Return the seconds until the watchdog needs a new deadline, or until the child must be killed."""
    if kill_at is not None:
        return max(POLL_INTERVAL, kill_at - now())
    return max(lease.remaining / 4, 0.01)


def _wait_for_group(child: Child, signals: Signals, kill_at: float) -> None:
    """Wait until ``kill_at`` at the latest for the rest of the process group, which has also lost the lease."""
    while signal_group(child.group, 0) and now() < kill_at:
        signals.wait(POLL_INTERVAL)
        child.reap()


def _warn_if_unkillable(out: Output, child: Child, name: str) -> None:
    if child.belongs_to_another_user():
        out.warn(f"error: {name}: another user's processes are still running without the lock; use `sudo redlock run`")


def _child_environment(lease: Lease, options: argparse.Namespace) -> dict[str, str]:
    key = lease.key.decode()
    holders = f"{digest(lease.key)} {os.environ.get('REDLOCK_HOLDERS', '')}".strip()
    environment = {**os.environ, "REDLOCK_NAME": options.name, "REDLOCK_KEY": key, "REDLOCK_HOLDERS": holders}
    environment.pop("REDLOCK_TOKEN", None)  # may be inherited from an enclosing `redlock run`
    if options.hide_urls:
        environment.pop("REDLOCK_URLS", None)
    return {**environment, "REDLOCK_TOKEN": str(lease.token)} if options.fencing else environment


def _report_exit(out: Output, lease: Lease, options: argparse.Namespace, held_since: float, code: int) -> int:
    if not lease.lost:
        out.result({"name": options.name, "exit_code": shell_exit_code(code), "lost": None})
        return code
    reason: str = lease.lost.reason or "expired"
    # The lease expires slightly before `max_hold` elapses, by at most a third of the TTL.
    longest = inf if options.max_hold is None else options.max_hold
    if reason == "expired" and now() > held_since + longest - min(options.ttl / 1000, longest) / 3:
        reason = "--max-hold elapsed"
    code = shell_exit_code(code)
    out.warn(f"error: {options.name}: the lock was lost ({reason}); the command exited with code {code}")
    out.result({"name": options.name, "error": "lost", "reason": reason, "exit_code": code, "lost": reason})
    return LOST
