"""``redlock status`` and ``redlock list``: show locks and their holders."""

from __future__ import annotations

import os
import sys
import time

from redlock import QuorumUnavailable
from redlock._core.types import printable
from redlock.cli import servers
from redlock.cli.durations import format_duration
from redlock.cli.output import DONE, NOT_DONE, Output, table, use_color

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterator
    from typing import Any

    from redlock import Holder, LockStatus

# Seconds before progress is first shown, and between updates.
PROGRESS_DELAY, PROGRESS_INTERVAL = 0.5, 0.1
_HEADINGS = ("NAME", "HOLDER", ">AGE", ">LEFT", ">WAITING", ">SERVERS")


def status(options: argparse.Namespace) -> int:
    """Run ``redlock status`` and return the exit code."""
    out, manager = Output(options), servers.manager(options)
    try:
        found = manager.status(servers.lock_name(options))
    except QuorumUnavailable as error:
        return out.outage(options.name, error.servers)
    if found is None:
        out.result({"name": options.name, "held": False, "holders": []}, f"{printable(options.name)}: free")
        return NOT_DONE
    out.result(as_json(found), describe(found, len(servers.names(manager))))
    return DONE


def list_locks(options: argparse.Namespace) -> int:
    """Run ``redlock list`` and return the exit code."""
    out, manager = Output(options), servers.manager(options)
    try:
        with _Progress() as progress:
            found = manager.locks(os.fsencode(options.pattern), on_progress=progress.show)
    except QuorumUnavailable as error:
        return out.outage(options.pattern, error.servers)
    count = len(servers.names(manager))
    rows = [row for each in found for row in _rows(each, count)]
    text = table(_HEADINGS, rows, color=use_color()) if rows else "no locks"
    out.result({"locks": [as_json(each) for each in found]}, text)
    return DONE


class _Progress:
    """Terminal progress line that counts scanned keys during a slow listing. Erased on exit."""

    def __init__(self) -> None:
        self._due, self._width = time.monotonic() + PROGRESS_DELAY, 0

    def __enter__(self) -> _Progress:  # noqa: PYI034 - `Self` needs Python 3.11
        return self

    def __exit__(self, *error: object) -> None:
        if self._width:
            self._write(f"{' ' * self._width}\r")

    def show(self, keys: int) -> None:
        if time.monotonic() >= self._due and sys.stderr.isatty():
            text = f"scanning: {keys:,} keys so far"
            self._due, self._width = time.monotonic() + PROGRESS_INTERVAL, len(text)
            self._write(text)

    @staticmethod
    def _write(text: str) -> None:
        print(f"\r{text}", end="", file=sys.stderr, flush=True)  # noqa: T201


def describe(found: LockStatus, count: int) -> str:
    """Format a lock's status as text. ``count`` is the total number of servers."""

    def hold(holder: Holder) -> str:
        left = "never expires" if holder.remaining is None else f"{_duration(holder.remaining)} left"
        return f"{describe_holder(holder)}, {left}" + (f", on {holder.servers} of {count} servers" if count > 1 else "")

    name = printable(_name(found))
    waiting = f"; {_count(found.waiting, 'process', 'processes')} waiting" if found.waiting else ""
    if not has_several(found):
        return f"{name}: {hold(found.holders[0])}{waiting}"
    places = "".join(f"\n  {_place(each)}: {hold(each)}" for each in found.holders)
    if found.holders[0].state == "shared":
        return f"{name}: {_count(len(found.holders), 'reader', 'readers')}{waiting}{places}"
    return f"{name}: {_count(len(found.holders), 'permit', 'permits')} held{waiting}{places}"


def describe_holder(holder: Holder) -> str:
    """Format a holder, with the acquisition time if known."""
    if holder.since is None:
        return f"held by {holder}"
    since = f"since {holder.since:%Y-%m-%d %H:%M:%S} UTC ({_duration(holder.age)} ago)"
    return (
        f"released by {holder}, kept by min_hold {since}" if holder.state == "min_hold" else f"held by {holder} {since}"
    )


def as_json(found: LockStatus) -> dict[str, Any]:
    """Convert a lock's status for JSON output. Durations are in seconds, and ``since`` is an ISO 8601 timestamp."""

    def times(holder: Holder) -> dict[str, Any]:
        return {"since": holder.since and holder.since.isoformat(), "age": holder.age}

    holders = [each._asdict() | times(each) for each in found.holders]
    return found._asdict() | {"name": _name(found), "held": True, **times(found.holders[0]), "holders": holders}


def _rows(found: LockStatus, count: int) -> Iterator[tuple[str, ...]]:
    """Yield a lock's table row, followed by one row per holder for a semaphore or a read lock."""

    def row(name: str, holder: Holder, waiting: str) -> tuple[str, ...]:
        who = f"min_hold of {holder}" if holder.state == "min_hold" else str(holder)
        return name, who, _duration(holder.age), _duration(holder.remaining), waiting, f"{holder.servers}/{count}"

    name, waiting = printable(_name(found)), _count(found.waiting, "process", "processes") if found.waiting else ""
    if has_several(found):
        kind = "reader" if found.holders[0].state == "shared" else "holder"
        yield name, _count(len(found.holders), kind, f"{kind}s"), "", "", waiting, ""
        yield from (row(f"  {_place(each)}", each, "") for each in found.holders)
    else:
        yield row(name, found.holders[0], waiting)


def has_several(found: LockStatus) -> bool:
    """Return whether the lock has readers or holds a permit beyond the first, which alone looks like a mutex."""
    return any(each.permit > 1 or each.state == "shared" for each in found.holders)


def _place(holder: Holder) -> str:
    return "reader" if holder.state == "shared" else f"permit {holder.permit}"


def _name(found: LockStatus) -> str:
    return os.fsdecode(found.name)


def _duration(seconds: float | None) -> str:
    return format_duration(None if seconds is None else seconds * 1000)


def _count(number: int, one: str, several: str) -> str:
    return f"{number} {one if number == 1 else several}"
