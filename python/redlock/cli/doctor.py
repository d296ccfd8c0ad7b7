"""``redlock doctor``: checks for settings that can break locks in production."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redlock._core.types import printable
from redlock.cli.checks import CHECKS, judge
from redlock.cli.durations import format_duration, percentile
from redlock.cli.facts import gather
from redlock.cli.output import DONE, Output, colorize, table, use_color

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence
    from typing import Any

    from redlock.cli.checks import Finding
    from redlock.cli.facts import Facts

WARNED, ERROR = 1, 2
_COLORS = {"error": "red", "warning": "yellow", "unknown": "cyan", "ok": "green"}


def doctor(options: argparse.Namespace) -> int:
    """Run ``redlock doctor`` and return the exit code."""
    unknown = set(options.ignore) - set(CHECKS)
    if unknown:
        raise ValueError(f"--ignore: unknown check {min(unknown)!r}; choose from {', '.join(CHECKS)}")
    if options.read_only:
        options.ignore.append("test-lock")
    servers = gather(options)
    findings = judge(servers, options)
    level = findings[0].level if findings else "ok"
    facts = {"servers": [_facts(each) for each in servers], "findings": [each._asdict() for each in findings]}
    Output(options).result({"level": level, **facts}, _format(servers, findings))
    return {"error": ERROR, "ok": DONE}.get(level, WARNED)


def _facts(each: Facts) -> dict[str, Any]:
    product, version = each.software or (None, None)
    return {
        "server": each.name,
        "software": product,
        "version": version,
        "role": each.info.get("role"),
        "clock_offset_ms": each.offset_ms,
        "p50_ms": percentile(each.round_trips_ms, 50),
        "p99_ms": percentile(each.round_trips_ms, 99),
        "error": each.error,
    }


def _format(servers: Sequence[Facts], findings: Sequence[Finding]) -> str:
    color = use_color()
    headings = ("SERVER", "SOFTWARE", "ROLE", "AOF", "MEMORY FULL", ">CLOCK", ">P50", ">P99")
    lines = [table(headings, map(_row, servers), color=color), ""]
    same: dict[Finding, list[str]] = {}  # groups identical findings, so that each is printed once
    for each in findings:
        same.setdefault(each._replace(server=None), []).append(each.server or "")
    for each, names in same.items():
        light = colorize("●" if color else each.level, _COLORS[each.level], on=color)
        whose = ("each of " if names[1:] and all(names) else "") + ", ".join(filter(None, names))
        lines.append(f"{light} {colorize(each.check, 'bold', on=color)}: {whose}{whose and ' '}{printable(each.what)}")
        lines += [f"    {mark} {text}" for mark, text in (("why:", each.why), ("fix:", each.remedy)) if text]
    return "\n".join(lines)


def _row(each: Facts) -> tuple[str, ...]:
    if each.error is not None:
        return (each.name, "-", "-", "-", "-", "-", "-", "-")
    info, config = each.info, each.config or {}
    aof = config.get("appendfsync", "?") if info.get("aof_enabled", 1) else "no"
    clock = "?" if each.offset_ms is None else f"{each.offset_ms:+.1f}ms"
    full = str(info.get("maxmemory_policy", "?")) if info.get("maxmemory", 1) else "no limit"
    times = (format_duration(percentile(each.round_trips_ms, percent)) for percent in (50, 99))
    return (each.name, " ".join(each.software or "?"), str(info.get("role", "?")), aof, full, clock, *times)
