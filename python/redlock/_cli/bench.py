"""``redlock bench``: measures how long locking takes from this machine."""

from __future__ import annotations

import secrets
import time
from datetime import timedelta
from typing import TYPE_CHECKING

from redlock import LockContended, LockLost, QuorumUnavailable
from redlock._cli import servers
from redlock._cli.durations import format_duration, percentile
from redlock._cli.locks import outage
from redlock._cli.output import DONE, NOT_DONE, OUTAGE, Output, table, use_color

if TYPE_CHECKING:
    import argparse

    from redlock import Redlock

TTL = 10_000
WARMING = 20  # rounds that are not counted, while connections are made and scripts are loaded
STEPS = ("lock", "extend", "unlock", "lock + unlock")
PERCENTS = (50, 90, 99, 100)


def bench(options: argparse.Namespace) -> int:
    """Run ``redlock bench``."""
    out = Output(options)
    manager = servers.manager(options, retry_count=1)
    name = f"{options.name}-{secrets.token_hex(4)}"
    try:
        with manager.mutex(name, ttl=timedelta(milliseconds=TTL), timeout=0, renew=False):
            pass
    except QuorumUnavailable as error:
        return outage(out, name, error.servers)
    except (LockContended, LockLost):
        pass  # the rounds below count such failures
    for _ in range(WARMING):
        _round(manager, name)
    times: dict[str, list[float]] = {step: [] for step in STEPS}
    end, failed = time.monotonic() + options.time, 0
    while time.monotonic() < end or not (failed or times["lock"]):
        took = _round(manager, name)
        failed += took is None
        for step, ms in zip(STEPS, took or (), strict=False):
            times[step].append(ms)
    _report(out, manager, times, failed)
    return OUTAGE if not times["lock"] else NOT_DONE if failed else DONE


def _round(manager: Redlock, name: str) -> tuple[float, float, float, float] | None:
    """Return the milliseconds for each of `STEPS`, or ``None`` if the lock was not granted."""
    start = time.perf_counter()
    lock = manager.lock(name, TTL)
    locked = time.perf_counter()
    if not lock:
        return None
    extended = manager.extend(lock, TTL)
    before = time.perf_counter()
    manager.unlock(lock)
    after = time.perf_counter()
    if not extended:
        return None
    took = locked - start, before - locked, after - before, locked - start + after - before
    return took[0] * 1000, took[1] * 1000, took[2] * 1000, took[3] * 1000


def _report(out: Output, manager: Redlock, times: dict[str, list[float]], failed: int) -> None:
    figures = {
        step: {f"p{percent}": percentile(sample, percent) for percent in PERCENTS} for step, sample in times.items()
    }
    count = len(times["lock"])
    rows = [(step, *(format_duration(figure) for figure in figures[step].values())) for step in STEPS]
    text = table(("", ">P50", ">P90", ">P99", ">MAX"), rows, color=use_color())
    rest = f"; {failed} failed: see `redlock doctor`" if failed else ""
    names = servers.names(manager)
    facts = {"servers": names, "rounds": count, "failed": failed, "ms": figures}
    out.result(facts, f"{len(names)} servers, {count} rounds{rest}\n\n{text}")
