"""Doctor checks that the servers are independent masters: their number, duplicates, shared machines and roles."""

from collections import defaultdict
from collections.abc import Iterator

from redlock.cli.doctor.findings import CHANGE_SERVERS, Deployment, Finding


def check_count(deployment: Deployment) -> Iterator[Finding]:
    count = len(deployment.servers)
    if count % 2 == 0:
        yield Finding(
            "count",
            "warning",
            None,
            f"the number of servers is even: {count}",
            f"{count} servers tolerate no more failures than {count - 1}, and two clients can split the vote evenly",
            f"use {count - 1} or {count + 1} servers, {CHANGE_SERVERS}",
        )


def check_same_server(deployment: Deployment) -> Iterator[Finding]:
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
                f"list each server once, with a single database, {CHANGE_SERVERS}",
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


def check_same_machine(deployment: Deployment) -> Iterator[Finding]:
    by_host: dict[str, list[str]] = defaultdict(list)
    for server in deployment.servers:
        if not server.uses_sentinel:  # such a server may be on any machine
            by_host[server.host or "Unix domain sockets"].append(server.name)
    for host, names in by_host.items():
        if len(names) > 1:
            yield Finding(
                "same-machine",
                "warning",
                None,
                f"{len(names)} servers run on the same machine: {host}",
                "a single machine failure takes all of them down",
                f"switch to servers on separate machines, racks or zones, {CHANGE_SERVERS}",
            )


def check_role(deployment: Deployment) -> Iterator[Finding]:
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
