"""Doctor checks for ways in which a server can lose locks: restarts, failovers, eviction and flushes."""

from collections.abc import Iterator

from redlock.cli.doctor.facts import Facts
from redlock.cli.doctor.findings import CHANGE_SERVERS, ON_EVERY_NODE, Deployment, Finding, unknown_finding

_USE_RESTART_GUARD = (
    "in all clients, set restart_guard to the longest TTL, min_hold or extension of any program,\n"
    "such as restart_guard=30 or --restart-guard 30s;\n"
    "after each restart or failover, the server then grants no locks for that long"
)
_PERSISTENCE_STEPS = "if the server's data directory survives restarts, follow these steps, which slow every write:"
_ENABLE_AOF = f"""{_PERSISTENCE_STEPS}
1. {ON_EVERY_NODE}, run:
     CONFIG SET appendonly yes
     CONFIG SET appendfsync always
2. if both succeed, wait until every node shows aof_enabled:1, aof_rewrite_in_progress:0 and
   aof_rewrite_scheduled:0 in the output of:
     INFO persistence
3. only then, set these in each configuration file (editing a file sooner and restarting deletes all data):
     appendonly yes
     appendfsync always"""
_CHANGE_FSYNC = f"""{_PERSISTENCE_STEPS}
1. {ON_EVERY_NODE}, run:
     CONFIG SET {{setting}}
2. set this in each configuration file:
     {{setting}}"""
_FSYNC_SETTINGS = {"appendfsync": "always", "no-appendfsync-on-rewrite": "no"}
_IGNORE_HINT = "if you use these client settings, pass --ignore {}, because the doctor cannot see them"


def check_run_id(deployment: Deployment) -> Iterator[Finding]:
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


def check_failover(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        if server.info.get("cluster_enabled"):
            counts, how = server.shard_replicas, "is in a cluster with"
        elif server.info.get("role") == "slave":
            yield unknown_finding("failover", server, "it is a replica")._replace(remedy="list its master instead")
            continue
        else:
            counts = [int(server.info["connected_slaves"])]
            how = "fails over automatically to" if server.sentinels or server.uses_sentinel else "has"
        if counts is None:
            yield unknown_finding("failover", server, "CLUSTER NODES is not allowed")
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


def check_eviction(deployment: Deployment) -> Iterator[Finding]:
    for server in deployment.reachable:
        limit = int(server.info.get("maxmemory", 0))  # some services hide their limit
        if server.may_evict:
            yield Finding(
                "eviction",
                "error",
                server.name,
                f"evicts keys when memory is full: {server.info['maxmemory_policy']}",
                "locks are keys with a TTL, so a held lock can be evicted and then acquired by another client",
                f"if the server is a cache, move the locks to a separate server, {CHANGE_SERVERS}\n"
                f"otherwise, run CONFIG SET maxmemory-policy noeviction {ON_EVERY_NODE}, and update the configuration "
                "file, or use your provider's settings; all writes and new locks then fail whenever memory is full",
            )
        elif limit and int(server.info.get("used_memory", 0)) > limit * 0.9:
            yield Finding(
                "eviction",
                "warning",
                server.name,
                "is close to its memory limit",
                "the server cannot grant locks once memory is full",
                "raise maxmemory if the machine has memory to spare, or move other data off the server",
            )


def check_flush(deployment: Deployment) -> Iterator[Finding]:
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


def check_persistence(deployment: Deployment) -> Iterator[Finding]:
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
            yield unknown_finding("persistence", server, "CONFIG is not allowed, so appendfsync is unknown")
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
