"""Doctor checks for clock skew and latency."""

import statistics
from collections.abc import Iterator
from typing import NamedTuple

from redlock._redlock import REPLY_TIMEOUT, STALL_TIMEOUT, majority
from redlock.cli.doctor.facts import Facts
from redlock.cli.doctor.findings import Deployment, Finding, unknown_finding
from redlock.cli.durations import format_duration, percentile

REPLY_TIMEOUT_MS = REPLY_TIMEOUT * 1000
CLOCK_WARNING_MS = 1_000
CLOCK_ERROR_MS = 60_000  # fencing tokens tolerate less than a minute of skew


class _Clock(NamedTuple):
    """How far a machine's clock is ahead of the local one, and the maximum error of that measurement."""

    name: str
    offset_ms: float
    error_ms: float


def check_clock(deployment: Deployment) -> Iterator[Finding]:
    server_clocks = [
        _Clock(server.name, server.offset_ms, server.offset_error_ms)
        for server in deployment.reachable
        if server.offset_ms is not None
    ]
    clocks = [_Clock("this machine", 0.0, 0.0), *server_clocks]
    # Of three or more clocks, assume that the median is right. Otherwise, assume that the local clock is.
    reference_ms = statistics.median(clock.offset_ms for clock in clocks) if len(server_clocks) > 1 else 0.0

    for clock in clocks:
        skew_ms = clock.offset_ms - reference_ms
        min_skew_ms = abs(skew_ms) - clock.error_ms
        if min_skew_ms > CLOCK_WARNING_MS:
            yield Finding(
                "clock",
                "error" if min_skew_ms > CLOCK_ERROR_MS else "warning",
                clock.name,
                f"has a clock {format_duration(abs(skew_ms))} {'ahead' if skew_ms > 0 else 'behind'}",
                "each server expires locks by its own clock, so a clock jump makes locks expire early or late",
                "run an NTP client that slews the clock, by less than 1%, instead of stepping it",
            )

    for server in deployment.reachable:
        if server.offset_ms is None:
            yield unknown_finding("clock", server, "TIME is not allowed")


def check_latency(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        timeout = min(deployment.ttl_ms / 2, _reply_timeout(server, deployment) * 1000)
        p99 = percentile(server.round_trips_ms, 99)
        if p99 is None:
            yield unknown_finding("latency", server, "GET is not allowed")
        elif p99 > min(timeout, REPLY_TIMEOUT_MS) / 5:
            yield Finding(
                "latency",
                "error" if p99 > timeout else "warning",
                server.name,
                f"has high latency: p50 {format_duration(percentile(server.round_trips_ms, 50))}, "
                f"p99 {format_duration(p99)}",
                f"with a TTL of {format_duration(deployment.ttl_ms)}, a call waits up to {format_duration(timeout)} "
                "for a reply, and slow replies reduce the lock's validity",
                "check SLOWLOG for slow commands, or run the clients closer to the server",
            )


def _reply_timeout(server: Facts, deployment: Deployment) -> float:
    """Return how many seconds a call waits for ``server``, which is longer if the majority needs its vote."""
    others = [each for each in deployment.reachable if each is not server]
    fast_others = sum((percentile(each.round_trips_ms, 99) or 0) <= REPLY_TIMEOUT_MS for each in others)
    is_needed = fast_others < majority(len(deployment.servers))
    return server.socket_timeout or (STALL_TIMEOUT if is_needed else REPLY_TIMEOUT)
