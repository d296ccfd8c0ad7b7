"""``redlock doctor``: looks for settings that can break locks in production, and prints the report."""

import argparse
from collections.abc import Sequence
from typing import Any

from redlock._redlock import printable
from redlock.cli.doctor.checks import CHECKS, run_checks
from redlock.cli.doctor.facts import Facts, collect_facts
from redlock.cli.doctor.findings import Finding
from redlock.cli.durations import format_duration, percentile
from redlock.cli.output import SUCCESS, Output, colorize, format_table, use_color

# Exit codes.
WARNING = 1
ERROR = 2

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

    level = findings[0].level if findings else "ok"  # the most severe finding comes first
    fields = {
        "level": level,
        "servers": [_server_as_json(server) for server in servers],
        "findings": [finding._asdict() for finding in findings],
    }
    Output(options).result(fields, _format_report(servers, findings))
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
        "error": None if server.error is None else "unavailable",
        "message": server.error,
    }


def _format_report(servers: Sequence[Facts], findings: Sequence[Finding]) -> str:
    color = use_color()
    headings = ("SERVER", "SOFTWARE", "ROLE", "AOF", "MEMORY FULL", ">CLOCK", ">P50", ">P99")
    lines = [format_table(headings, [[*map(printable, _server_row(each))] for each in servers], color=color), ""]

    # Print a finding once, even if it applies to several servers.
    affected_servers: dict[Finding, list[str]] = {}
    for finding in findings:
        names = affected_servers.setdefault(finding._replace(server=None), [])
        if finding.server:
            names.append(finding.server)

    for finding, names in affected_servers.items():
        lines += _format_finding(finding, names, color=color)
    return "\n".join(lines)


def _format_finding(finding: Finding, server_names: Sequence[str], *, color: bool) -> list[str]:
    """Return the lines for one finding. ``server_names`` is empty if the finding applies to the whole deployment."""
    level = colorize("●" if color else finding.level, _COLORS[finding.level], on=color)
    check = colorize(finding.check, "bold", on=color)
    text = finding.message
    if len(server_names) > 1:
        text = f"each of {', '.join(server_names)} {text}"
    elif server_names:
        text = f"{server_names[0]} {text}"

    lines = [f"{level} {check}: {printable(text, special='')}"]
    if finding.impact:
        lines.append(f"    why: {finding.impact}")
    if finding.remedy:
        first, *others = finding.remedy.splitlines()
        lines.append(f"    fix: {first}")
        lines += [f"         {line}".rstrip() for line in others]
    return lines


def _describe_aof(server: Facts) -> str:
    """Return how often the append-only file is synced, "no" if there is none, or "?" if that is unknown."""
    if "aof_enabled" not in server.info:
        return "?"
    return (server.config or {}).get("appendfsync", "?") if server.info["aof_enabled"] else "no"


def _server_row(server: Facts) -> tuple[str, ...]:
    if server.error is not None:
        return (server.name, "-", "-", "-", "-", "-", "-", "-")

    info = server.info
    software = " ".join(server.software) if server.software else "?"
    role = str(info.get("role", "?"))
    aof = _describe_aof(server)
    memory_policy = str(info.get("maxmemory_policy", "?")) if info.get("maxmemory", 1) else "no limit"
    clock = "?" if server.offset_ms is None else f"{server.offset_ms:+.1f}ms"
    p50 = format_duration(percentile(server.round_trips_ms, 50))
    p99 = format_duration(percentile(server.round_trips_ms, 99))
    return (server.name, software, role, aof, memory_policy, clock, p50, p99)
