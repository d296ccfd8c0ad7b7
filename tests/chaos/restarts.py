"""Chaos test that checks renewed leases without guards across empty restarts and failovers that lose the key.

Three deployments run in parallel. In each, two processes compete for a mutex in threads, and two for another in
asyncio. Every holder calls `ensure()` before each half-second step. Exits with status 1 if two blocks overlap.

    PYTHONPATH=tests python -m chaos.restarts --seconds 60

To measure another build, pass its interpreter as `--python`.
"""

from __future__ import annotations

import argparse
import contextlib
import random
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

from chaos.failover import Interval, eventually, is_calm, killed, logging_holds, measure
from support.programs import source_of
from support.proxy import Proxy
from support.restarts import cut_off
from support.servers import Server, ServerKind
from support.topology import SentinelGroup, replicate

if TYPE_CHECKING:
    from collections.abc import Callable

    Deployment = tuple[str, Callable[[], None]]  # a URL, and a function that injects one fault

KIND = ServerKind.VALKEY91
HOSTS = ("threads", "asyncio")  # also the names of the locks
LONGEST_BLOCK = 4  # seconds
WORKER = source_of("chaos_restarts")


def start_server(stack: contextlib.ExitStack) -> Server:
    """Start a server, which the stack stops."""
    server = Server(KIND)
    stack.callback(server.stop)
    return server


def miss_locks(replica: Server) -> None:
    """Put a replica in the state of one that was cut off while the locks were free."""
    cut_off(replica)
    replica.admin.config_set("replica-read-only", "no")
    replica.admin.delete(*HOSTS)
    replica.admin.config_set("replica-read-only", "yes")


def restarting(stack: contextlib.ExitStack) -> Deployment:
    """One server without persistence, which is down for up to a second."""
    server = start_server(stack)

    def restart() -> None:
        server.kill()
        time.sleep(random.random())
        server.start()

    return server.url, restart


def behind_one_address(stack: contextlib.ExitStack) -> Deployment:
    """A master that is killed, and whose address then leads to a promoted replica."""
    master = start_server(stack)
    address = Proxy(master)
    stack.callback(address.stop)

    def fail_over() -> None:
        nonlocal master
        replica = start_server(stack)
        replicate(master, replica)
        miss_locks(replica)
        master.kill()
        replica.admin.replicaof("NO", "ONE")
        address.repoint(replica)
        master = replica

    return address.url, fail_over


def behind_sentinels(stack: contextlib.ExitStack) -> Deployment:
    """A master that is killed, and that three sentinels replace with its replica."""
    group = SentinelGroup(KIND, down_after=700)
    stack.callback(group.stop)

    def fail_over() -> None:
        eventually(lambda: is_calm(group))
        replica = group.replica
        miss_locks(replica)
        killed(group)
        eventually(lambda: replica.admin.config_set("masterauth", ""))

    return group.url, fail_over


DEPLOYMENTS = {
    "empty restart": restarting,
    "lossy failover, one address": behind_one_address,
    "lossy failover, Sentinel": behind_sentinels,
}


def run(
    deploy: Callable[[contextlib.ExitStack], Deployment], python: str, end: float
) -> tuple[int, list[list[Interval]]]:
    """Inject faults until ``end``. Return their number, and the blocks of each lock."""
    faults = 0
    with contextlib.ExitStack() as stack:
        url, inject_fault = deploy(stack)
        blocks = [stack.enter_context(logging_holds([[python, "-c", WORKER, host, url]] * 2)) for host in HOSTS]
        time.sleep(LONGEST_BLOCK)
        while time.monotonic() < end:
            inject_fault()
            faults += 1
            time.sleep(LONGEST_BLOCK + random.random())  # also outlasts the grace period
    return faults, blocks


def main() -> int:
    """Run the deployments, and print a table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="how long to inject faults")
    parser.add_argument("--python", default=sys.executable, help="the interpreter of the competing processes")
    options = parser.parse_args()
    end = time.monotonic() + options.seconds
    with ThreadPoolExecutor(len(DEPLOYMENTS)) as threads:
        results = list(threads.map(lambda deploy: run(deploy, options.python, end), DEPLOYMENTS.values()))

    hosts = " / ".join(HOSTS)
    print(f"| | faults | blocks: {hosts} | overlaps: {hosts} |\n|---|--:|--:|--:|")
    total = 0
    for title, (faults, blocks) in zip(DEPLOYMENTS, results, strict=True):
        counts = [len(of_lock) for of_lock in blocks]
        overlaps = [measure(of_lock, 0, time.monotonic())[0] for of_lock in blocks]
        print(f"| {title} | {faults} | {' / '.join(map(str, counts))} | {' / '.join(map(str, overlaps))} |")
        assert 0 < faults <= min(counts), "too few faults or blocks to show anything"
        total += sum(overlaps)
    return int(total > 0)


if __name__ == "__main__":
    sys.exit(main())
