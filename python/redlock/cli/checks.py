"""The checks of ``redlock doctor``: they turn facts into findings, and ask no server."""

from __future__ import annotations

import statistics
from collections import defaultdict
from importlib import metadata
from typing import TYPE_CHECKING, NamedTuple

from redlock.cli.durations import format_duration, percentile
from redlock.cli.facts import ACL_PERMISSIONS, BASIC
from redlock.cli.reinstall import REINSTALL

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Iterator, Sequence
    from typing import Literal

    from redlock.cli.facts import Facts

    Level = Literal["ok", "unknown", "warning", "error"]

# How long a round waits for a server that does not answer; see src/engine/round.rs.
ROUND_TIMEOUT_MS = 500
CLOCK_WARNING_MS, CLOCK_ERROR_MS = 1_000, 60_000  # fencing tokens tolerate less than a minute


class Finding(NamedTuple):
    """One result of the doctor.

    Attributes:
        check: the name of the check, for `--ignore`.
        level: how serious it is.
        server: the server that it is about; ``None`` if it is about all.
        what: what was found.
        why: why that matters.
        remedy: what to do about it.
    """

    check: str
    level: Level
    server: str | None
    what: str
    why: str = ""
    remedy: str = ""


class Case(NamedTuple):
    """The input of the checks."""

    servers: Sequence[Facts]
    ttl_ms: int

    @property
    def asked(self) -> list[Facts]:
        """The servers that could be asked."""
        return [each for each in self.servers if each.error is None]


class Check(NamedTuple):
    """One check of the facts.

    Attributes:
        title: the finding if there is no problem.
        find: yields the problems.
        needs: what must be known of a server: only its URL, or that it answers.
        fields: the fields of INFO that it reads. ``find`` gets only servers that have them.
    """

    title: str
    find: Callable[[Case], Iterator[Finding]]
    needs: Literal["url", "answer"] = "answer"
    fields: tuple[str, ...] = ()


def judge(servers: Sequence[Facts], options: argparse.Namespace) -> list[Finding]:
    """Return all findings, the worst first. A check without problems has one finding that says so."""
    case = Case(servers, options.ttl)
    left_out = [*options.ignore, *(("count", "same-server", "same-machine") if len(servers) == 1 else ())]
    findings = []
    for name, check in CHECKS.items():
        if name not in left_out and (case.asked or check.needs == "url"):
            findings += _findings(name, check, case)
    order: list[Level] = ["error", "warning", "unknown", "ok"]
    return sorted(findings, key=lambda finding: order.index(finding.level))


def _findings(name: str, check: Check, case: Case) -> list[Finding]:
    known, found = [], []
    for each in case.servers:
        missing = [field for field in check.fields if field not in each.info]
        if missing and each.error is None:
            what = f"INFO has no {', '.join(missing)}" if each.info else "INFO is not allowed"
            found.append(_unknown(name, each, what))
        else:
            known.append(each)
    found += check.find(case._replace(servers=known))
    title = check.title.format(each="the server" if len(case.servers) == 1 else "each server")
    return found or [Finding(name, "ok", None, title)]


def _reachable(case: Case) -> Iterator[Finding]:
    for each in case.servers:
        if each.error is not None:
            yield Finding(
                "connectivity",
                "error",
                each.name,
                f"does not answer: {each.error}",
                "it grants no locks" + (", so fewer of the other servers may fail" if case.servers[1:] else ""),
                "start it, open the network to it, or correct its URL and login",
            )


def _count(case: Case) -> Iterator[Finding]:
    if (count := len(case.servers)) % 2 == 0:
        yield Finding(
            "count",
            "warning",
            None,
            f"an even number of servers: {count}",
            f"no more of them may fail than of {count - 1}, and two clients can get one half each",
            f"use {count - 1} or {count + 1}, and change one at a time",
        )


def _distinct(case: Case) -> Iterator[Finding]:
    by_run: dict[str, list[str]] = defaultdict(list)
    for each in case.asked:
        by_run[str(each.info["run_id"])].append(each.name)
    for names in by_run.values():
        if len(names) > 1:
            yield Finding(
                "same-server",
                "error",
                None,
                f"one server under {len(names)} names: {', '.join(names)}",
                "it has several votes: less than a majority of servers can grant a lock",
                "list each server once, with one database",
            )
    for cluster in {each.cluster for each in case.asked} - {None}:
        if len(names := [each.name for each in case.asked if each.cluster == cluster]) > 1:
            yield Finding(
                "same-server",
                "error",
                None,
                f"{len(names)} nodes of one cluster: {', '.join(names)}",
                "each key is on one node, so only one of them can grant a lock",
                "list one node only: a cluster counts as one server",
            )


def _machines(case: Case) -> Iterator[Finding]:
    by_host: dict[str, list[str]] = defaultdict(list)
    for each in case.servers:
        by_host["unix domain sockets" if each.host is None else each.host].append(each.name)
    for host, names in by_host.items():
        if len(names) > 1 and not all(each.by_sentinels for each in case.servers if each.name in names):
            yield Finding(
                "same-machine",
                "warning",
                None,
                f"{len(names)} servers on one machine: {host}",
                "they fail together",
                "put each server on its own machine, rack or zone",
            )


def _role(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        if each.info["role"] == "slave":
            yield Finding(
                "role",
                "error",
                each.name,
                "is a replica",
                "it grants no locks while it is read-only; if it is writable, a resynchronization deletes locks",
                "list its master instead, or make it a master: REPLICAOF NO ONE",
            )


def _failover(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        replicas = int(each.info["connected_slaves"])
        if not replicas:
            continue
        automatic = each.info.get("cluster_enabled") or each.sentinels or each.by_sentinels
        how = "fails over automatically to" if automatic else "has"
        if len(case.servers) == 1 and each.info.get("cluster_enabled"):
            remedy = f"use min_replicas={replicas} (--min-replicas) and fencing tokens in all clients"
        elif len(case.servers) == 1:
            remedy = f"use min_replicas={replicas} and restart_guard (--min-replicas, --restart-guard) in all clients"
        else:
            remedy = "remove the replicas: the other servers are the redundancy"
            remedy += "; turn the failover off" if automatic else ""
        yield Finding(
            "failover",
            "warning",
            each.name,
            f"{how} {replicas} replica{'s' if replicas > 1 else ''}",
            "replication is asynchronous: a promoted replica may not have the lock, and may grant it again",
            remedy,
        )


def _eviction(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        limit, policy = int(each.info["maxmemory"]), str(each.info["maxmemory_policy"])
        if limit and policy != "noeviction":
            yield Finding(
                "eviction",
                "error",
                each.name,
                f"evicts keys when its memory is full: {policy}",
                "a lock is a key with a TTL, so it can be evicted, and another client can take it",
                "CONFIG SET maxmemory-policy noeviction, and in its configuration file",
            )
        elif limit and int(each.info["used_memory"]) > limit * 0.9:
            yield Finding(
                "eviction",
                "warning",
                each.name,
                "its memory is nearly full",
                "when it is full, it grants no locks",
                "raise maxmemory, or move its other data",
            )


def _persistence(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        otherwise = "or fencing tokens" if each.info.get("cluster_enabled") else "or restart_guard=True in all clients"
        if not int(each.info["aof_enabled"]):
            yield Finding(
                "persistence",
                "warning",
                each.name,
                "has no append-only file",
                "after a restart, locks are missing, and other clients can take them",
                f"appendonly yes and appendfsync always, {otherwise}",
            )
        elif (fsync := (each.config or {}).get("appendfsync")) is None:
            yield _unknown("persistence", each, "CONFIG is not allowed: how often its append-only file is written")
        elif fsync != "always":
            yield Finding(
                "persistence",
                "warning",
                each.name,
                f"does not write its append-only file at once: appendfsync {fsync}",
                "after a power cut, the locks of the last seconds are missing, and other clients can take them",
                f"appendfsync always, {otherwise}",
            )


def _clocks(case: Case) -> Iterator[Finding]:
    told = [each for each in case.asked if each.offset_ms is not None]
    offsets = [(each.name, each.offset_ms or 0.0, each.offset_error_ms) for each in told]
    clocks = [("this machine", 0.0, 0.0), *offsets]
    middle = statistics.median(offset for _, offset, _ in clocks) if offsets[1:] else 0.0  # two have no middle
    for name, offset, error in clocks if offsets else []:
        off = abs(offset - middle) - error
        if off > CLOCK_WARNING_MS:
            yield Finding(
                "clock",
                "error" if off > CLOCK_ERROR_MS else "warning",
                name,
                f"its clock is {format_duration(abs(offset - middle))} {'ahead' if offset > middle else 'behind'}",
                "each server ends locks by its own clock: if that clock jumps, they end too early or too late",
                "run an NTP client that corrects it slowly",
            )
    for each in case.asked:
        if each.offset_ms is None:
            yield _unknown("clock", each, "TIME is not allowed")


def _latency(case: Case) -> Iterator[Finding]:
    timeout = min(case.ttl_ms / 2, ROUND_TIMEOUT_MS)
    for each in case.asked:
        p99 = percentile(each.round_trips_ms, 99)
        if p99 is None:
            yield _unknown("latency", each, "GET is not allowed")
        elif p99 > timeout / 5:
            yield Finding(
                "latency",
                "error" if p99 > timeout else "warning",
                each.name,
                f"is slow: p50 {format_duration(percentile(each.round_trips_ms, 50))}, p99 {format_duration(p99)}",
                f"with a TTL of {format_duration(case.ttl_ms)}, a call waits up to {format_duration(timeout)} for a "
                "reply, and the lock is valid for less time",
                "move it nearer, check its SLOWLOG, or use a longer TTL",
            )


def _rights(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        if each.denied is None:
            yield _unknown("acl", each, "ACL DRYRUN is not allowed, or does not exist (before Redis 7)")
        elif missing := sorted(f"+{command}" for command in each.denied):
            features = [name for name, rights in ACL_PERMISSIONS.items() if set(rights.split()).intersection(missing)]
            yield Finding(
                "acl",
                "error" if BASIC in features else "warning",
                each.name,
                f"does not give the user {' '.join(missing)}",
                f"that affects {'; '.join(features)}",
                "add the rights with ACL SETUSER; if the user has them for certain names only, use --name",
            )


def _commands(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        if each.has_eval is None:
            if each.trial is None or not {"lock", "release"}.isdisjoint(each.trial):
                yield _unknown("commands", each, "COMMAND INFO is not allowed")
        elif not each.has_eval:
            yield Finding(
                "commands",
                "error",
                each.name,
                "does not have the command EVAL",
                "locks need scripts, so it is not asked for locks",
                "undo its rename-command, or use another server",
            )


_WHY_TRIED = {
    "lock": "it grants no locks",
    "extend": "leases cannot be extended: they end with the TTL",
    "status": "`status` and `locked` do not work",
    "release": "locks stay until they expire",
}


def _trial(case: Case) -> Iterator[Finding]:
    for each in case.asked:
        for step, reply in (each.trial or {}).items():
            yield Finding(
                "test-lock",
                "error" if step in ("lock", "release") else "warning",
                each.name,
                f"{step} failed: {reply}",
                _WHY_TRIED[step],
                "give the user these rights; if it has them for certain names only, use --name",
            )


def _encryption(case: Case) -> Iterator[Finding]:
    for each in case.servers:
        if each.is_delegated:
            what = "rustls does not support a certificate, a key or a setting, so redis-py's client is used"
            why = "calls are slower, waiters poll, renewals need the interpreter, and the guards cannot be used"
            remedy = "use certificates of version 3 with a subjectAltName, signed with SHA-256 by RSA or P-256 keys"
            yield Finding("tls", "warning", each.name, what, why, remedy)
        if each.tls is False:
            yield Finding(
                "tls",
                "error",
                each.name,
                "its certificate is not verified",
                "another machine on the network can pretend to be this server, and gets the password",
                "remove ssl_cert_reqs and ssl_check_hostname, and name your CA file in ssl_ca_certs",
            )
        elif each.tls is None and each.is_remote:
            what = "the password is sent without encryption" if each.login else "no encryption, and no password"
            why = (
                "other machines on the network can read it"
                if each.login
                else "any client can take and release every lock"
            )
            yield Finding("tls", "warning", each.name, what, why, "use rediss://, and a separate user")


def _installed(_case: Case) -> Iterator[Finding]:
    for other in ("redlock-py", "redlock"):
        try:
            version, files = metadata.version(other), metadata.files(other)
        except metadata.PackageNotFoundError:
            continue
        if files and not any(file.parts[0] == "redlock" for file in files):
            continue  # a placeholder, as in docs/migrating.md
        yield Finding(
            "installed",
            "error",
            None,
            f"{other} {version} is installed, too",
            "both install a package `redlock` and overwrite each other's files",
            REINSTALL,
        )


def _unknown(check: str, each: Facts, what: str) -> Finding:
    return Finding(
        check,
        "unknown",
        each.name,
        f"could not be checked: {what}",
        "",
        f"use a user that may, or check it yourself and add --ignore {check}",
    )


CHECKS = {
    "connectivity": Check("{each} answers", _reachable, "url"),
    "count": Check("the number of servers is odd", _count, "url"),
    "same-server": Check("no server is listed twice", _distinct, fields=("run_id",)),
    "same-machine": Check("the servers are on different machines", _machines, "url"),
    "role": Check("{each} is a master", _role, fields=("role",)),
    "failover": Check("no replica can be promoted without its locks", _failover, fields=("connected_slaves",)),
    "eviction": Check("no lock is evicted", _eviction, fields=("maxmemory", "maxmemory_policy", "used_memory")),
    "persistence": Check("no restart forgets a lock", _persistence, fields=("aof_enabled",)),
    "clock": Check("the clock of {each} agrees with that of this machine", _clocks),
    "latency": Check("{each} is fast enough", _latency),
    "acl": Check("the user has the rights for every feature", _rights),
    "commands": Check("{each} runs scripts", _commands),
    "test-lock": Check("a test lock was taken, extended and released on {each}", _trial),
    "tls": Check("no password is sent to another machine without encryption", _encryption, "url"),
    "installed": Check("no other package `redlock` is installed", _installed, "url"),
}
