"""Lists and runs the doctor's checks, which contact no server. Also has the check for a conflicting package."""

import argparse
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

from redlock.cli.doctor import access, durability, timing, topology
from redlock.cli.doctor.facts import Facts
from redlock.cli.doctor.findings import Deployment, Finding, Level, unknown_finding
from redlock.cli.reinstall import describe_fix, find_rivals

_LEVELS_BY_SEVERITY: tuple[Level, ...] = ("error", "warning", "unknown", "ok")
_MULTI_SERVER_CHECKS = ("count", "same-server", "same-machine")


class Check(NamedTuple):
    """Definition of one doctor check.

    Attributes:
        title: the text to report if the check passes. ``{each}`` expands to "the server" or "each server".
        find: yields a finding for each problem.
        needs: ``"url"`` if the check always runs, or ``"reply"`` if at least one server must have responded.
        fields: the INFO fields that the check reads. A server that omits one is reported as ``unknown`` instead of
            being passed to ``find``.
    """

    title: str
    find: Callable[[Deployment], Iterator[Finding]]
    needs: Literal["url", "reply"] = "reply"
    fields: tuple[str, ...] = ()


def run_checks(servers: Sequence[Facts], options: argparse.Namespace) -> list[Finding]:
    """Run the checks and return their findings, most severe first. A passing check adds one ``ok`` finding."""
    deployment = Deployment(servers, options.ttl)
    skipped = set(options.ignore)
    if len(servers) == 1:
        skipped.update(_MULTI_SERVER_CHECKS)
    if all(server.flushes_beside_data is None for server in servers):
        skipped.add("flush")  # only a hint, which is not worth the permissions that it needs

    findings = []
    for name, check in CHECKS.items():
        can_run = check.needs == "url" or deployment.reachable
        if can_run and name not in skipped:
            findings += _run_check(name, check, deployment)
    return sorted(findings, key=lambda finding: _LEVELS_BY_SEVERITY.index(finding.level))


def _run_check(name: str, check: Check, deployment: Deployment) -> list[Finding]:
    findings = []
    checkable = []
    for server in deployment.servers:
        missing = [field for field in check.fields if field not in server.info]
        if missing and server.error is None:
            message = f"INFO does not report {', '.join(missing)}" if server.info else "INFO is not allowed"
            findings.append(unknown_finding(name, server, message))
        else:
            checkable.append(server)
    findings += check.find(deployment._replace(servers=checkable))
    if findings:
        return findings

    title = check.title.format(each="the server" if len(deployment.servers) == 1 else "each server")
    return [Finding(name, "ok", None, title)]


def _check_installed(_deployment: Deployment) -> Iterator[Finding]:
    rivals = find_rivals()
    for other, version in rivals.items():
        yield Finding(
            "installed",
            "error",
            None,
            f"{other} {version} is also installed",
            "both distributions install a `redlock` package and overwrite each other's files",
            describe_fix(rivals),
        )


CHECKS = {
    "connectivity": Check("{each} is reachable", access.check_connectivity, needs="url"),
    "count": Check("the number of servers is odd", topology.check_count, needs="url"),
    "same-server": Check("no server is listed twice", topology.check_same_server, fields=("run_id",)),
    "same-machine": Check("the servers are on different machines", topology.check_same_machine, needs="url"),
    "role": Check("{each} is a master or a cluster node", topology.check_role, fields=("role",)),
    "run-id": Check("{each} reports the ID that reveals a restart", durability.check_run_id),
    "failover": Check(
        "locks cannot be lost in a failover to a replica", durability.check_failover, fields=("connected_slaves",)
    ),
    "eviction": Check("locks cannot be evicted", durability.check_eviction, fields=("maxmemory_policy",)),
    "flush": Check("found no flush, or only locks in a sample of the keys", durability.check_flush),
    "persistence": Check("locks survive a restart", durability.check_persistence, fields=("aof_enabled",)),
    "clock": Check("{each}'s clock agrees with the local clock", timing.check_clock),
    "latency": Check("{each}'s latency is low enough", timing.check_latency),
    "acl": Check("the user has the ACL permissions for every feature", access.check_acl),
    "commands": Check("{each} supports Lua scripts", access.check_commands),
    "test-lock": Check("a test lock was acquired, extended and released on {each}", access.check_test_lock),
    "tls": Check("no password is sent unencrypted to a remote host", access.check_tls, needs="url"),
    "installed": Check("no conflicting `redlock` package is installed", _check_installed, needs="url"),
}
