"""``redlock status`` and ``redlock list``: show locks and their holders."""

import argparse
import os
import re
import sys
import time
from collections.abc import Iterator
from typing import Any

from redlock import Holder, LockStatus, QuorumUnavailable, Waiter
from redlock._core.types import Self
from redlock._redlock import printable
from redlock.cli import servers
from redlock.cli.durations import format_duration
from redlock.cli.output import FAILURE, SUCCESS, Output, format_table, use_color

PROGRESS_DELAY = 0.5  # seconds before progress is first shown
PROGRESS_INTERVAL = 0.1  # seconds between updates
_HEADINGS = ("NAME", "HOLDER", ">AGE", ">LEFT", ">WAITING", ">SERVERS")


def status(options: argparse.Namespace) -> int:
    """Run ``redlock status`` and return the exit code."""
    out = Output(options)
    manager = servers.create_manager(options)
    try:
        lock = manager.status(servers.lock_name(options))
    except QuorumUnavailable as error:
        return out.outage(options.name, error.servers)
    if lock is None:
        out.result({"name": options.name, "held": False, "holders": []}, f"{printable(options.name)}: free")
        warn_if_name_has_prefix(out, options)
        return FAILURE
    lines = [describe(lock, len(manager.stats().servers))]
    lines += [f"  waiter {number}: {_describe_waiter(each)}" for number, each in enumerate(lock.waiters, start=1)]
    out.result(as_json(lock), "\n".join(lines))
    return SUCCESS


def warn_if_name_has_prefix(out: Output, options: argparse.Namespace) -> None:
    """Explain why no lock was found if the name was pasted from a message, which includes the prefix."""
    if options.prefix and options.name.startswith(options.prefix) and options.name != options.prefix:
        key, name = printable(options.prefix + options.name), printable(options.name.removeprefix(options.prefix))
        out.warn(f"the name already starts with the prefix, so the key {key} was checked; did you mean {name}?")


def list_locks(options: argparse.Namespace) -> int:
    """Run ``redlock list`` and return the exit code."""
    out = Output(options)
    manager = servers.create_manager(options)
    try:
        with _Progress() as progress:
            locks = manager.locks(os.fsencode(options.pattern), on_progress=progress.show)
    except QuorumUnavailable as error:
        return out.outage(options.pattern, error.servers)
    server_count = len(manager.stats().servers)
    rows = [row for lock in locks for row in _rows(lock, server_count)]
    text = format_table(_HEADINGS, rows, color=use_color()) if rows else "no locks"
    out.result({"locks": [as_json(lock) for lock in locks]}, text)
    return SUCCESS


class _Progress:
    """Terminal progress line that counts scanned keys during a slow listing. Erased on exit."""

    def __init__(self) -> None:
        self._next_update_at = time.monotonic() + PROGRESS_DELAY
        self._width = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        if self._width:
            self._write(f"{' ' * self._width}\r")

    def show(self, keys: int) -> None:
        if time.monotonic() >= self._next_update_at and sys.stderr.isatty():
            text = f"scanning: {keys:,} keys so far"
            self._next_update_at = time.monotonic() + PROGRESS_INTERVAL
            self._width = len(text)
            self._write(text)

    @staticmethod
    def _write(text: str) -> None:
        print(f"\r{text}", end="", file=sys.stderr, flush=True)  # noqa: T201


def describe(lock: LockStatus, server_count: int) -> str:
    """Format a lock's status as text. ``server_count`` is the total number of servers."""
    name = printable(_decode_name(lock))
    waiting = f"; {_format_count(lock.waiting, 'process', 'processes')} waiting" if lock.waiting else ""
    if not has_permits_or_readers(lock):
        return f"{name}: {_describe_hold(lock.holders[0], server_count)}{waiting}"

    if lock.holders[0].state == "shared":
        summary = _format_count(len(lock.holders), "reader", "readers")
    else:
        summary = _format_count(len(lock.holders), "permit", "permits") + " held"
    lines = [f"{name}: {summary}{waiting}"]
    lines += [f"  {_holder_label(holder)}: {_describe_hold(holder, server_count)}" for holder in lock.holders]
    return "\n".join(lines)


def _describe_hold(holder: Holder, server_count: int) -> str:
    """Format a holder, its remaining time, its digest and, with several servers, how many of them have its lock."""
    remaining = "never expires" if holder.remaining is None else f"{_format_seconds(holder.remaining)} left"
    text = f"{describe_holder(holder)}, {remaining}"
    if server_count > 1:
        text += f", on {holder.servers} of {server_count} servers"
    if holder.digest:
        text += f", digest {holder.digest}"
    return text


def describe_holder(holder: Holder) -> str:
    """Format a holder, with the acquisition time if known."""
    if holder.since is None:
        return f"held by {holder}"
    since = _describe_since(holder)
    if holder.state == "min_hold":
        return f"released by {holder}, kept by min_hold {since}"
    return f"held by {holder} {since}"


def _describe_waiter(waiter: Waiter) -> str:
    return str(waiter) if waiter.since is None else f"{waiter} {_describe_since(waiter)}"


def _describe_since(who: Holder | Waiter) -> str:
    return f"since {who.since:%Y-%m-%d %H:%M:%S} UTC ({_format_seconds(who.age)} ago)"


def as_json(lock: LockStatus) -> dict[str, Any]:
    """Convert a lock's status for JSON output. Durations are in seconds, and ``since`` is an ISO 8601 timestamp."""

    def times(who: Holder | Waiter) -> dict[str, Any]:
        return {"since": who.since and who.since.isoformat(), "age": who.age}

    holders = [each._asdict() | times(each) for each in lock.holders]
    waiters = [each._asdict() | times(each) for each in lock.waiters]
    summary = {"name": _decode_name(lock), "held": True, **times(lock.holders[0])}
    return lock._asdict() | summary | {"holders": holders, "waiters": waiters}


def _rows(lock: LockStatus, server_count: int) -> Iterator[tuple[str, ...]]:
    """Yield a lock's table row, followed by one row per holder for a semaphore or a read lock."""

    def row(name: str, holder: Holder, waiting: str) -> tuple[str, ...]:
        who = f"min_hold of {holder}" if holder.state == "min_hold" else str(holder)
        return (
            name,
            who,
            _format_seconds(holder.age),
            _format_seconds(holder.remaining),
            waiting,
            f"{holder.servers}/{server_count}",
        )

    name = re.sub("^ | $", r"\\x20", printable(_decode_name(lock)))  # padding would hide these spaces
    waiting = _format_count(lock.waiting, "process", "processes") if lock.waiting else ""
    if has_permits_or_readers(lock):
        kind = "reader" if lock.holders[0].state == "shared" else "holder"
        yield name, _format_count(len(lock.holders), kind, f"{kind}s"), "", "", waiting, ""
        for holder in lock.holders:
            yield row(f"  {_holder_label(holder)}", holder, "")
    else:
        yield row(name, lock.holders[0], waiting)


def has_permits_or_readers(lock: LockStatus) -> bool:
    """Return whether the lock has readers or holds a permit beyond the first, which alone looks like a mutex."""
    return any(each.permit > 1 or each.state == "shared" for each in lock.holders)


def _holder_label(holder: Holder) -> str:
    return "reader" if holder.state == "shared" else f"permit {holder.permit}"


def _decode_name(lock: LockStatus) -> str:
    return os.fsdecode(lock.name)


def _format_seconds(seconds: float | None) -> str:
    return format_duration(None if seconds is None else seconds * 1000)


def _format_count(number: int, singular: str, plural: str) -> str:
    return f"{number} {singular if number == 1 else plural}"
