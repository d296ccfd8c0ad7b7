"""``redlock doctor``: checks for settings that can break locks in production."""

from __future__ import annotations

from typing import TYPE_CHECKING

from redlock._core.types import printable
from redlock.cli.checks import CHECKS, run_checks
from redlock.cli.durations import format_duration, percentile
from redlock.cli.facts import collect_facts
from redlock.cli.output import SUCCESS, Output, colorize, format_table, use_color

if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence
    from typing import Any

    from redlock.cli.checks import Finding
    from redlock.cli.facts import Facts

WARNING, ERROR = 1, 2
_COLORS = {"error": "red", "warning": "yellow", "unknown": "cyan", "ok": "green"}


def doctor(options: argparse.Namespace) -> int:
    """Run ``redlock doctor`` and return the exit code."""
    unknown = set(options.ignore) - set(CHECKS)
    if unknown:
        raise ValueError(f"--ignore: unknown check {min(unknown)!r}; choose from {', '.join(CHECKS)}")
    if options.read_only:
        options.ignore.append("test-lock")
    servers = collect_facts(options)
    findings = run_checks(servers, options)
    level = findings[0].level if findings else "ok"
    facts = {
        "servers": [_server_as_json(server) for server in servers],
        "findings": [server._asdict() for server in findings],
    }
    Output(options).result({"level": level, **facts}, _format_report(servers, findings))
    return {"error": ERROR, "ok": SUCCESS}.get(level, WARNING)


def _server_as_json(server: Facts) -> dict[str, Any]:
    product, version = server.software or (None, None)
    return {
        "server": server.name,
        "software": product,
        "version": version,
        "role": server.info.get("role"),
        "clock_offset_ms": server.offset_ms,
        "p50_ms": percentile(server.round_trips_ms, 50),
        "p99_ms": percentile(server.round_trips_ms, 99),
        "error": server.error,
    }


def _format_report(servers: Sequence[Facts], findings: Sequence[Finding]) -> str:
    color = use_color()
    headings = ("SERVER", "SOFTWARE", "ROLE", "AOF", "MEMORY FULL", ">CLOCK", ">P50", ">P99")
    lines = [format_table(headings, map(_server_row, servers), color=color), ""]
    same: dict[Finding, list[str]] = {}  # groups identical findings, so that each is printed once
    for server in findings:
        same.setdefault(server._replace(server=None), []).append(server.server or "")
    for server, names in same.items():
        light = colorize("●" if color else server.level, _COLORS[server.level], on=color)
        whose = ("each of " if names[1:] and all(names) else "") + ", ".join(filter(None, names))
        lines.append(
            f"{light} {colorize(server.check, 'bold', on=color)}: {whose}{whose and ' '}{printable(server.what)}"
        )
        lines += [f"    {mark} {text}" for mark, text in (("why:", server.why), ("fix:", server.remedy)) if text]
    return "\n".join(lines)


def _server_row(server: Facts) -> tuple[str, ...]:
    if server.error is not None:
        return (server.name, "-", "-", "-", "-", "-", "-", "-")
    info, config = server.info, server.config or {}
    aof = config.get("appendfsync", "?") if info.get("aof_enabled", 1) else "no"
    clock = "?" if server.offset_ms is None else f"{server.offset_ms:+.1f}ms"
    full = str(info.get("maxmemory_policy", "?")) if info.get("maxmemory", 1) else "no limit"
    times = (format_duration(percentile(server.round_trips_ms, percent)) for percent in (50, 99))
    return (server.name, " ".join(server.software or "?"), str(info.get("role", "?")), aof, full, clock, *times)
