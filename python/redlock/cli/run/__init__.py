"""``redlock run``: acquires a lease, starts the child process with its environment, and chooses the exit code."""

import argparse
import os
import signal
from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any, cast

from redlock import (
    CannotObtainLock,
    FencingUnavailable,
    Lease,
    LockContended,
    LockLost,
    QuorumUnavailable,
    Redlock,
    Semaphore,
)
from redlock._core.enclosing import ENCLOSING_RUNS
from redlock._core.exceptions import describe_loss
from redlock._core.types import digest
from redlock._redlock import NOTICE_PART, now, printable
from redlock.cli import servers
from redlock.cli.internals import mark_supervised, route_of, state_of
from redlock.cli.output import CONTENDED, OUTAGE, USAGE, ErrorCode, Output, describe_outage, shell_exit_code
from redlock.cli.run.child import Child
from redlock.cli.run.supervisor import Exit, Supervisor
from redlock.cli.run.terminal import Terminal, has_controlling_terminal
from redlock.cli.run.watchdog import Watchdog, running_watchdog
from redlock.cli.signals import Signals
from redlock.cli.status import describe_holder

# Exit codes. Shells use the last two as well.
LOST = 76  # also used when --max-hold elapses
NOT_RUNNABLE = 126
NOT_FOUND = 127

# The part of its TTL by which a lease can be reported lost before `max_hold` elapses: drift, notice and a margin.
_EARLY_LOSS = Redlock.clock_drift_factor + 1 / NOTICE_PART + 0.01


def run(options: argparse.Namespace) -> int:
    """Run ``redlock run``.

    Returns:
        The exit code, or -n if signal n terminated the child process.

    Raises:
        SystemExit: the child process cannot be started.
        KeyboardInterrupt: a signal interrupted the wait for the lock.
    """
    out = Output(options)
    if usage_error := _find_usage_error(options):
        out.error("usage", usage_error)
        return USAGE

    manager = servers.create_manager(options)
    # Start the watchdog first, because forking is only safe while the process has a single thread.
    with running_watchdog(options.kill_after) as watchdog, Signals(_reload_signals()) as signals:
        try:
            lease = signals.call_interruptibly(lambda: _acquire(out, manager, options, signals.wake))
        except CannotObtainLock as error:
            return _report_not_acquired(out, manager, options, error)

        # After a restart of Redis, only a block keeps others out until the job has exited.
        mark_supervised(lease)
        child_exit = None
        with suppress(LockLost), lease:  # the exit code reports the loss
            child_exit = _run_child(out, lease, options, signals, watchdog)
    return _report_exit(out, lease, options, child_exit)


def _find_usage_error(options: argparse.Namespace) -> str | None:
    if os.name != "posix":
        return "run requires POSIX process groups, so it works only on Linux, macOS and WSL"
    if options.urls_file == servers.STDIN:
        return "--urls-file=- cannot be used with run, because COMMAND inherits standard input"
    if options.shared and (_permit_count(options) > 1 or options.fencing or options.min_hold is not None):
        return "--shared cannot be combined with --permits, --fencing or --min-hold"
    if options.min_hold is not None and options.max_hold is not None and options.min_hold > options.max_hold:
        return f"--min-hold must be at most --max-hold ({options.max_hold:.15g}s), not {options.min_hold:.15g}s"
    return None


def _permit_count(options: argparse.Namespace) -> int:
    return int(options.permits or 1)


def _reload_signals() -> list[int]:
    """Return the signals that ask a program to reload or to reopen its logs. A standby must outlive them."""
    if ENCLOSING_RUNS or has_controlling_terminal():  # an enclosing `redlock run` may have a terminal
        return [signal.SIGUSR1, signal.SIGUSR2]  # SIGHUP means that the terminal was closed
    return [signal.SIGUSR1, signal.SIGUSR2, signal.SIGHUP]


def _acquire(out: Output, manager: Redlock, options: argparse.Namespace, on_lost: Callable[[], None]) -> Lease:
    """Make one immediate attempt to acquire the lease, then wait for the rest of ``--wait``.

    Prints a message before waiting if the lock is already held. For an outage, the library logs a warning itself.
    """
    start = now()
    try:
        return _acquire_within(0, manager, options, on_lost)
    except CannotObtainLock as error:
        if options.wait == 0:
            raise
        if isinstance(error, LockContended):
            out.info(f"{printable(options.name)}: {_describe_conflict(manager, options)}; waiting")

    remaining = None if options.wait is None else max(0.0, start + options.wait - now())
    return _acquire_within(remaining, manager, options, on_lost)


def _acquire_within(
    timeout: float | None, manager: Redlock, options: argparse.Namespace, on_lost: Callable[[], None]
) -> Lease:
    """Acquire a permit, a read lock, a write lock or a mutex, depending on the options and the clients."""
    name = servers.lock_name(options)
    lock_options: dict[str, Any] = {
        "ttl": timedelta(milliseconds=options.ttl),
        "timeout": timeout,
        "min_hold": options.min_hold,
        "max_hold": _lease_max_hold(options),
        "on_lost": lambda _: on_lost(),
        "fencing": options.fencing,
        "owner": options.owner,
    }
    if _permit_count(options) > 1:
        return _acquire_permit(manager.semaphore(name, options.permits, **lock_options))
    has_custom_client = bool(route_of(manager).server_set.delegated)
    if options.shared:
        if has_custom_client:
            raise ValueError("--shared requires native connections, but a URL has an unsupported option")
        return _acquire_permit(manager.rwlock(name, **lock_options).read)
    # A mutex also excludes readers. Unlike a write lock, it does not block new ones while waiting.
    mutex = manager.mutex(name, **lock_options) if has_custom_client else manager.rwlock(name, **lock_options).write
    mutex.acquire()
    return cast("Lease", mutex.lease)


def _lease_max_hold(options: argparse.Namespace) -> float | None:
    """Return the lease's ``max_hold``, in seconds.

    The lease outlasts the child's shutdown, but still expires if this host crashes or the child survives SIGKILL.
    """
    if options.max_hold is None:
        return None
    until_kill: float = options.max_hold + options.kill_after
    ttl: float = min(options.ttl / 1000, until_kill)
    return until_kill + ttl * _EARLY_LOSS + 1  # a second for SIGKILL to take effect


def _acquire_permit(semaphore: Semaphore) -> Lease:
    """Acquire a permit and return the lease. A failed acquisition raises an error that has each server's reply."""
    lease = semaphore.acquire()
    assert lease is not None  # noqa: S101 - for the type checker
    return lease


def _describe_conflict(manager: Redlock, options: argparse.Namespace, *, show_holder: bool = False) -> str:
    """Describe what keeps this process out.

    Redis is only queried with ``show_holder`` or inside another ``redlock run``, because a slow server would delay the
    start of the wait.
    """
    summary = "the lock has an active or waiting writer" if options.shared else CONTENDED
    if not ENCLOSING_RUNS and not show_holder:
        return summary
    try:
        status = manager.status(servers.lock_name(options))
    except QuorumUnavailable:
        return summary

    holders = [each for each in (status.holders if status else ()) if each.permit <= _permit_count(options)]
    is_enclosing = any(holder.digest in ENCLOSING_RUNS for holder in holders)
    if options.shared and holders and holders[0].state == "shared":  # readers do not block each other
        return "the lock has a waiting writer" + (
            ", which waits for an enclosing `redlock run`" if is_enclosing else ""
        )
    if is_enclosing:
        return "held by an enclosing `redlock run`"
    if show_holder and holders:
        return describe_holder(holders[0]) + (", among others" if len(holders) > 1 else "")
    return summary


def _report_not_acquired(out: Output, manager: Redlock, options: argparse.Namespace, error: CannotObtainLock) -> int:
    """Report why the lock was not acquired, and return the exit code."""
    if isinstance(error, LockContended):
        is_printed = not (out.quiet or out.json)
        conflict = _describe_conflict(manager, options, show_holder=is_printed)
        out.info(f"{printable(options.name)}: {conflict}")
        out.failure("contended", conflict, error.servers, name=options.name)
        return int(options.conflict_exit_code)
    code: ErrorCode
    if isinstance(error, FencingUnavailable):
        code, problem = "fencing-unavailable", "fencing tokens are unavailable"
    else:
        code, problem = "unavailable", describe_outage(error.servers)
    message = f"{printable(options.name)}: {problem}; the command was not run"  # cron mails this without any context
    out.error(code, message, error.servers, name=options.name)
    return OUTAGE


def _run_child(out: Output, lease: Lease, options: argparse.Namespace, signals: Signals, watchdog: Watchdog) -> Exit:
    """Start the child process, and supervise it until it exits."""
    try:
        child = Child(options.command, _child_environment(lease, options), Terminal(), options.forward_to)
    except OSError as error:
        out.error("cannot-run", f"{printable(options.command[0])}: {error.strerror}", name=options.name)
        raise SystemExit(NOT_FOUND if isinstance(error, FileNotFoundError) else NOT_RUNNABLE) from None
    try:
        return Supervisor(out, child, lease, options, watchdog).wait(signals)
    except BaseException:
        child.send_signal(signal.SIGKILL)
        raise


def _child_environment(lease: Lease, options: argparse.Namespace) -> dict[str, str]:
    lock_value = lease.key.decode()
    key = state_of(lease).names[0]
    holders = " ".join([digest(lease.key), digest(key), *ENCLOSING_RUNS])
    environment = {**os.environ, "REDLOCK_NAME": options.name, "REDLOCK_KEY": lock_value, "REDLOCK_HOLDERS": holders}
    for inherited in ("REDLOCK_TOKEN", "REDLOCK_PERMIT"):  # from an enclosing `redlock run`
        environment.pop(inherited, None)
    if options.hide_urls:
        environment.pop("REDLOCK_URLS", None)
    if options.fencing:
        environment["REDLOCK_TOKEN"] = str(lease.token)
    if options.permits:
        environment["REDLOCK_PERMIT"] = str(lease.permit)
    return environment


def _report_exit(out: Output, lease: Lease, options: argparse.Namespace, child_exit: Exit | None) -> int:
    """Report how the child exited. Return its exit code, or ``LOST`` after a loss or ``--max-hold``."""
    name = options.name
    reason = lease.lost.reason or "unavailable"
    cause = describe_loss(reason, state_of(lease).loss_cause, options.max_hold)
    loss = f"{printable(name)}: the lock was lost ({reason}): {cause}"
    if child_exit is None:
        out.error("lost", f"{loss}; the command was not started", name=name, reason=reason)
        return LOST
    code = shell_exit_code(child_exit.code)
    if lease.lost or child_exit.cause == "lost":
        # While this process is stopped, its watchdog terminates the child instead.
        was_terminated = child_exit.cause or -child_exit.code in {signal.SIGTERM, signal.SIGKILL}
        ending = "redlock terminated the command, which" if was_terminated else "the command"
        out.error("lost", f"{loss}; {ending} exited with code {code}", name=name, reason=reason, exit_code=code)
        return LOST
    if child_exit.cause == "max-hold":
        message = f"{printable(name)}: --max-hold elapsed, so the command was terminated; it exited with code {code}"
        out.error("max-hold", message, name=name, exit_code=code)
        return LOST
    out.result({"name": name, "exit_code": code})
    return child_exit.code
