"""The ``redlock doctor`` checks, which turn collected facts into findings without contacting a server."""

import argparse
import statistics
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Literal, NamedTuple

from redlock.cli.doctor.facts import ACL_PERMISSIONS, BASIC, DATABASE_DENIED, Facts
from redlock.cli.durations import format_duration, percentile
from redlock.cli.reinstall import describe_fix, find_rivals

Level = Literal["ok", "unknown", "warning", "error"]

# The longest that a round waits for an unresponsive server; see src/engine/round.rs.
ROUND_TIMEOUT_MS = 500
CLOCK_WARNING_MS = 1_000
CLOCK_ERROR_MS = 60_000  # fencing tokens tolerate less than a minute of skew

_LEVELS_BY_SEVERITY: tuple[Level, ...] = ("error", "warning", "unknown", "ok")
_MULTI_SERVER_CHECKS = ("count", "same-server", "same-machine")

# Parts of remedies. See `Finding.remedy` for the rule that all remedies follow.
_CHANGE_SERVERS = (
    'adding or removing only one server per deployment (see "Change the list of servers" in the production checklist)'
)
_USE_RESTART_GUARD = (
    "in all clients, set restart_guard to the longest TTL, min_hold or extension of any program,\n"
    "such as restart_guard=30 or --restart-guard 30s;\n"
    "after each restart or failover, the server then grants no locks for that long"
)
_ON_EVERY_NODE = "on every node, including any replicas"
_PERSISTENCE_STEPS = "if the server's data directory survives restarts, follow these steps, which slow every write:"
_ENABLE_AOF = f"""{_PERSISTENCE_STEPS}
1. {_ON_EVERY_NODE}, run:
     CONFIG SET appendonly yes
     CONFIG SET appendfsync always
2. if both succeed, wait until every node shows aof_enabled:1, aof_rewrite_in_progress:0 and
   aof_rewrite_scheduled:0 in the output of:
     INFO persistence
3. only then, set these in each configuration file (editing a file sooner and restarting deletes all data):
     appendonly yes
     appendfsync always"""
_CHANGE_FSYNC = f"""{_PERSISTENCE_STEPS}
1. {_ON_EVERY_NODE}, run:
     CONFIG SET {{setting}}
2. set this in each configuration file:
     {{setting}}"""
_FSYNC_SETTINGS = {"appendfsync": "always", "no-appendfsync-on-rewrite": "no"}
_IGNORE_HINT = "if you use these client settings, pass --ignore {}, because the doctor cannot see them"


class Finding(NamedTuple):
    """One result of a doctor check.

    Attributes:
        check: the check's name, as accepted by ``--ignore``.
        level: the severity.
        server: the affected server, or ``None`` if the finding applies to the whole deployment.
        message: what the check found. Printed after the server's name, if there is one.
        impact: why the finding matters.
        remedy: how to fix the problem, in lines that are printed without wrapping. Following it literally must not lose
            data, expose a secret or give a lock two holders, and each alternative states its cost or precondition.
    """

    check: str
    level: Level
    server: str | None
    message: str
    impact: str = ""
    remedy: str = ""


class Deployment(NamedTuple):
    """Input to a check: the facts about each server, and the lock TTL that the user plans to use."""

    servers: Sequence[Facts]
    ttl_ms: int

    @property
    def reachable(self) -> list[Facts]:
        """The servers that responded."""
        return [server for server in self.servers if server.error is None]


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
            findings.append(_unknown_finding(name, server, message))
        else:
            checkable.append(server)
    findings += check.find(deployment._replace(servers=checkable))
    if findings:
        return findings

    title = check.title.format(each="the server" if len(deployment.servers) == 1 else "each server")
    return [Finding(name, "ok", None, title)]


def _check_connectivity(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.servers:
        if server.error is not None:
            yield Finding(
                "connectivity",
                "error",
                server.name,
                f"is unavailable: {server.error}",
                "the server cannot grant locks"
                + (", so fewer additional failures can be tolerated" if len(deployment.servers) > 1 else ""),
                _connectivity_remedy(server.error),
            )


def _connectivity_remedy(error: str) -> str:
    if error == DATABASE_DENIED:
        return (
            "select the database in which all your clients lock, as in redis://host/3\n"
            "the user needs +select for any database but 0 and, if it has a db= rule, that database in the rule"
        )
    return "start the server, allow network access to it, or correct the URL and credentials"


def _check_count(deployment: Deployment) -> Iterator[Finding]:
    count = len(deployment.servers)
    if count % 2 == 0:
        yield Finding(
            "count",
            "warning",
            None,
            f"the number of servers is even: {count}",
            f"{count} servers tolerate no more failures than {count - 1}, and two clients can split the vote evenly",
            f"use {count - 1} or {count + 1} servers, {_CHANGE_SERVERS}",
        )


def _check_same_server(deployment: Deployment) -> Iterator[Finding]:
    by_run_id: dict[str, list[str]] = defaultdict(list)
    for server in deployment.reachable:
        by_run_id[str(server.info["run_id"])].append(server.name)
    for names in by_run_id.values():
        if len(names) > 1:
            yield Finding(
                "same-server",
                "error",
                None,
                f"the same server is listed under {len(names)} names: {', '.join(names)}",
                "the server gets several votes, so a lock can be acquired without a true majority",
                f"list each server once, with a single database, {_CHANGE_SERVERS}",
            )

    for cluster in {server.cluster for server in deployment.reachable} - {None}:
        names = [server.name for server in deployment.reachable if server.cluster == cluster]
        if len(names) > 1:
            yield Finding(
                "same-server",
                "error",
                None,
                f"{len(names)} nodes belong to the same cluster: {', '.join(names)}",
                "each key is stored on a single node, so only one of these nodes can grant a given lock",
                "list only one node: a cluster counts as one server",
            )


def _check_same_machine(deployment: Deployment) -> Iterator[Finding]:
    by_host: dict[str, list[str]] = defaultdict(list)
    for server in deployment.servers:
        host = "Unix domain sockets" if server.host is None else server.host
        by_host[host].append(server.name)
    for host, names in by_host.items():
        # Servers behind Sentinel have no host either, but may be on any machine.
        all_use_sentinel = all(server.uses_sentinel for server in deployment.servers if server.name in names)
        if len(names) > 1 and not all_use_sentinel:
            yield Finding(
                "same-machine",
                "warning",
                None,
                f"{len(names)} servers run on the same machine: {host}",
                "a single machine failure takes all of them down",
                f"switch to servers on separate machines, racks or zones, {_CHANGE_SERVERS}",
            )


def _check_role(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.info["role"] == "slave" and not server.info.get("cluster_enabled"):  # a cluster node redirects
            yield Finding(
                "role",
                "error",
                server.name,
                "is a replica",
                "a read-only replica cannot grant locks, and a writable replica loses its locks when it resynchronizes",
                "list its master instead",
            )


def _check_run_id(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if "run_id" not in server.info:
            permission = "" if server.info else "if the provider allows it, grant the user +info; otherwise, "
            yield Finding(
                "run-id",
                "warning",
                server.name,
                "reports no run_id in INFO" if server.info else "does not allow INFO",
                "clients only notice a restart if they fail to connect during it, and restart_guard is unavailable",
                f"{permission}use fencing tokens in all clients\n{_IGNORE_HINT.format('run-id')}",
            )


def _check_failover(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.info.get("cluster_enabled"):
            counts, how = server.shard_replicas, "is in a cluster with"
        elif server.info.get("role") == "slave":
            yield _unknown_finding("failover", server, "it is a replica")._replace(remedy="list its master instead")
            continue
        else:
            counts = [int(server.info["connected_slaves"])]
            how = "fails over automatically to" if server.sentinels or server.uses_sentinel else "has"
        if counts is None:
            yield _unknown_finding("failover", server, "CLUSTER NODES is not allowed")
        elif replicas := sum(counts):
            lines = [_guard_remedy(server)]
            if len(deployment.servers) == 1 and min(counts):  # the setting applies to every server and shard
                lines.append(
                    f"for more safety, add min_replicas={min(counts)} (--min-replicas) if the server allows WAIT; "
                    "while a replica is down, the server then grants no locks, and held locks can be lost"
                )
            yield Finding(
                "failover",
                "warning",
                server.name,
                f"{how} {replicas} replica{'s' if replicas > 1 else ''}",
                "a promoted replica may be missing a lock, and grant it again before a running holder restores it",
                "\n".join([*lines, _IGNORE_HINT.format("failover")]),
            )


def _guard_remedy(server: Facts) -> str:
    """Return the client-side remedy for a server that can lose locks."""
    supports_guard = "run_id" in server.info and not server.info.get("cluster_enabled")
    return _USE_RESTART_GUARD if supports_guard else "use fencing tokens in all clients"


def _check_eviction(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        limit = int(server.info["maxmemory"])
        if server.may_evict:
            yield Finding(
                "eviction",
                "error",
                server.name,
                f"evicts keys when memory is full: {server.info['maxmemory_policy']}",
                "locks are keys with a TTL, so a held lock can be evicted and then acquired by another client",
                f"if the server is a cache, move the locks to a separate server, {_CHANGE_SERVERS}\n"
                f"otherwise, run CONFIG SET maxmemory-policy noeviction {_ON_EVERY_NODE}, and update the configuration "
                "file, or use your provider's settings; all writes and new locks then fail whenever memory is full",
            )
        elif limit and int(server.info["used_memory"]) > limit * 0.9:
            yield Finding(
                "eviction",
                "warning",
                server.name,
                "is close to its memory limit",
                "the server cannot grant locks once memory is full",
                "raise maxmemory if the machine has memory to spare, or move other data off the server",
            )


def _check_flush(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if commands := server.flushes_beside_data:
            # Redis samples each database for keys to evict, so locks in a database of their own would go first.
            needs_server = "FLUSHALL" in commands or server.info.get("cluster_enabled") or server.may_evict
            place = "a separate server" if needs_server else "another database or server"
            yield Finding(
                "flush",
                "warning",
                server.name,
                f"has run {' and '.join(commands)}, and this database has keys that are not this library's locks",
                "clearing that data, as cache.clear() does, may also delete held locks, which others can then acquire",
                f"move the locks to {place} that is never flushed; a direct switch allows two holders,\n"
                'so follow "Change the list of servers" in the production checklist\n'
                "if this database is not flushed while locks are in use, pass --ignore flush",
            )


def _check_persistence(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        guard = f"{_guard_remedy(server)}\n{_IGNORE_HINT.format('persistence')}"
        alternative = f"\n\nor, instead of these steps:\n{guard}"
        config = server.config or {}
        if not int(server.info["aof_enabled"]):
            yield Finding(
                "persistence",
                "warning",
                server.name,
                "has no append-only file",
                "a restart loses held locks, and only a running holder of a renewed lease can restore its lock",
                guard if server.config is None else _ENABLE_AOF + alternative,
            )
        elif _is_creating_aof(server):
            yield Finding(
                "persistence",
                "warning",
                server.name,
                "has not finished creating its append-only file",
                "the server can only load a complete file",
                "wait, and run the doctor again on every node: until then, a restart with appendonly yes "
                "deletes all data",
            )
        elif "appendfsync" not in config:
            yield _unknown_finding("persistence", server, "CONFIG is not allowed, so appendfsync is unknown")
        elif unsafe := next((name for name, safe in _FSYNC_SETTINGS.items() if config.get(name, safe) != safe), None):
            yield Finding(
                "persistence",
                "warning",
                server.name,
                f"does not fsync every write: {unsafe} {config[unsafe]}",
                "a power failure loses recently acquired locks, which other clients can then acquire",
                _CHANGE_FSYNC.format(setting=f"{unsafe} {_FSYNC_SETTINGS[unsafe]}") + alternative,
            )


def _is_creating_aof(server: Facts) -> bool:
    """Return whether the first AOF rewrite is running or scheduled. Later ones replace a complete file."""
    is_rewriting = server.info.get("aof_rewrite_in_progress") or server.info.get("aof_rewrite_scheduled")
    return bool(is_rewriting) and not server.info.get("aof_base_size")


class _Clock(NamedTuple):
    """How far a machine's clock is ahead of the local one, and the maximum error of that measurement."""

    name: str
    offset_ms: float
    error_ms: float


def _check_clock(deployment: Deployment) -> Iterator[Finding]:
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
            yield _unknown_finding("clock", server, "TIME is not allowed")


def _check_latency(deployment: Deployment) -> Iterator[Finding]:
    timeout = min(deployment.ttl_ms / 2, ROUND_TIMEOUT_MS)
    for server in deployment.reachable:
        p99 = percentile(server.round_trips_ms, 99)
        if p99 is None:
            yield _unknown_finding("latency", server, "GET is not allowed")
        elif p99 > timeout / 5:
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


def _check_acl(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.denied is None:
            yield _unknown_finding("acl", server, "ACL DRYRUN is not allowed or not supported (it requires Redis 7)")
        elif missing := sorted(f"+{command}" for command in server.denied):
            features = [name for name, needed in ACL_PERMISSIONS.items() if set(needed.split()).intersection(missing)]
            yield Finding(
                "acl",
                "error" if BASIC in features else "warning",
                server.name,
                f"does not grant the user {' '.join(missing)}",
                f"these permissions are required for: {'; '.join(features)}",
                f"grant them with ACL SETUSER {_ON_EVERY_NODE}, and update the configuration or ACL file\n"
                "if the user is restricted to a key pattern, pass a matching --name"
                + ("" if BASIC in features else "\nif you can do without these features, pass --ignore acl"),
            )

        for sentinel, rules in server.sentinel_denied.items():
            yield Finding(
                "acl",
                "warning",
                sentinel,
                f"does not grant the sentinel user {' '.join(rules)}",
                "clients cannot subscribe to failovers, so they query the sentinel before every command, "
                "and notice a failover later",
                "grant the permissions with ACL SETUSER on every sentinel, and update its configuration or ACL file",
            )


def _check_commands(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.has_eval is None:
            errors = server.test_lock_errors
            test_lock_ran_script = errors is not None and "lock" not in errors and "release" not in errors
            if not test_lock_ran_script:
                yield _unknown_finding("commands", server, "EVAL is not allowed")
        elif not server.has_eval:
            yield Finding(
                "commands",
                "error",
                server.name,
                "cannot run Lua scripts",
                "locks require Lua scripts, so this server is not used for locking",
                "stop all clients, wait for your longest TTL, min_hold or extension, "
                "and then switch to a server that supports Lua scripts",
            )


_FAILED_STEP_EFFECTS = {
    "lock": "the server cannot grant locks",
    "extend": "leases cannot be extended, so they expire after their TTL",
    "status": "`status` and `locked` do not work",
    "release": "locks cannot be released, so they stay held until they expire",
}
# Inside a script, a denial has the generic code ERR. Its text mentions the ACL only since Redis 7.
_DENIAL_TEXTS = ("NOPERM", "ACL", "The user executing the script")


def _check_test_lock(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        for step, reply in (server.test_lock_errors or {}).items():
            yield Finding(
                "test-lock",
                "error" if step in ("lock", "release") else "warning",
                server.name,
                f"failed the {step} step: {reply}",
                _FAILED_STEP_EFFECTS[step],
                _test_lock_remedy(reply),
            )


def _test_lock_remedy(reply: str) -> str:
    if any(text in reply for text in _DENIAL_TEXTS):
        return "check the user's ACL permissions; if the user is restricted to a key pattern, pass a matching --name"
    return "check that the URL points to a master that has free memory and replies within your timeouts"


def _check_tls(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.servers:
        if server.is_delegated:
            message = "has a certificate, key or setting that rustls does not support; falling back to redis-py"
            impact = (
                "calls are slower, waiters poll, renewals need the GIL, and restart_guard and min_replicas don't work"
            )
            remedy = (
                "unless a setting such as ssl_password or ssl_ciphers is the cause, "
                "use X.509 v3 certificates with a subjectAltName, signed with SHA-256 by an RSA or P-256 key"
            )
            yield Finding("tls", "warning", server.name, message, impact, remedy)
        if server.is_tls_verified is False:
            yield Finding(
                "tls",
                "error",
                server.name,
                "is accessed without certificate verification",
                "an attacker on the network can impersonate the server and obtain the password",
                "remove ssl_cert_reqs, set ssl_check_hostname=true, and set ssl_ca_certs to your CA file",
            )
        elif server.is_tls_verified is None and server.is_remote:
            if server.has_password:
                message = "receives the password unencrypted"
                impact = "other machines on the network can read the password"
            else:
                message = "is accessed without TLS or a password"
                impact = "any client can acquire or release any lock"
            remedy = (
                "if the server has a TLS port, use it with a rediss:// URL; "
                "connect as a dedicated ACL user (this does not keep other clients out)"
            )
            yield Finding("tls", "warning", server.name, message, impact, remedy)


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


def _unknown_finding(check: str, server: Facts, message: str) -> Finding:
    return Finding(
        check,
        "unknown",
        server.name,
        f"could not be checked: {message}",
        "",
        f"connect as a user with more permissions, or check manually and pass --ignore {check}",
    )


CHECKS = {
    "connectivity": Check("{each} is reachable", _check_connectivity, needs="url"),
    "count": Check("the number of servers is odd", _check_count, needs="url"),
    "same-server": Check("no server is listed twice", _check_same_server, fields=("run_id",)),
    "same-machine": Check("the servers are on different machines", _check_same_machine, needs="url"),
    "role": Check("{each} is a master or a cluster node", _check_role, fields=("role",)),
    "run-id": Check("{each} reports the ID that reveals a restart", _check_run_id),
    "failover": Check("locks cannot be lost in a failover to a replica", _check_failover, fields=("connected_slaves",)),
    "eviction": Check(
        "locks cannot be evicted", _check_eviction, fields=("maxmemory", "maxmemory_policy", "used_memory")
    ),
    "flush": Check("found no flush, or only locks in a sample of the keys", _check_flush),
    "persistence": Check("locks survive a restart", _check_persistence, fields=("aof_enabled",)),
    "clock": Check("{each}'s clock agrees with the local clock", _check_clock),
    "latency": Check("{each}'s latency is low enough", _check_latency),
    "acl": Check("the user has the ACL permissions for every feature", _check_acl),
    "commands": Check("{each} supports Lua scripts", _check_commands),
    "test-lock": Check("a test lock was acquired, extended and released on {each}", _check_test_lock),
    "tls": Check("no password is sent unencrypted to a remote host", _check_tls, needs="url"),
    "installed": Check("no conflicting `redlock` package is installed", _check_installed, needs="url"),
}
