"""Chaos test that checks mutual exclusion across failovers of one master with a replica and three sentinels.

All contenders run through the same failovers, each with its own lock. For each contender, one long-lived process
competes with a series of new ones. Exits with status 1 if two holders overlap although both `min_replicas` and
`restart_guard` are set.

    PYTHONPATH=tests python -m chaos.failover --failovers 50
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

import redis

from support.programs import source_of
from support.restarts import cut_off
from support.servers import ServerKind, wait_until
from support.topology import SERVICE, SentinelGroup

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

TTL = 4  # seconds
SAFE = "`min_replicas=1`, `restart_guard`"
CONTENDERS = {"redlock-py": "redlock-py", "redis-py `Lock`": "redis-py", "redlock-rs": "defaults", SAFE: "guarded"}
REDLOCK_PY = Path(__file__).parents[2] / ".venvs/redlock-py/bin/python"

WORKER = source_of("chaos_failover")

Interval = tuple[float, float]


def eventually(condition: Callable[[], object]) -> None:
    """Wait for the sentinels. On a busy machine they split their votes, pause, or start a failover of their own."""

    def holds() -> object:
        time.sleep(0.1)
        with contextlib.suppress(redis.RedisError):
            return condition()
        return False

    wait_until(holds, 120)


def is_calm(group: SentinelGroup) -> bool:
    """Whether the sentinels agree on a healthy master, and its replica follows it."""
    follows = group.replica.admin.info("replication").get("master_link_status") == "up"
    return follows and all(each.sees_all() and group.named_by(each) is group.master for each in group.sentinels)


def planned(group: SentinelGroup) -> None:
    """`SENTINEL FAILOVER`. The old master accepts writes until the sentinels demote it."""
    new = group.replica
    eventually(lambda: group.master is new or not group.sentinels[0].ask("FAILOVER", SERVICE))


def killed(group: SentinelGroup) -> None:
    """The master is killed. It returns as an empty replica when the other server has taken over."""
    old, new = group.master, group.replica
    old.kill()
    eventually(lambda: all(group.named_by(each) is new for each in group.sentinels))
    old.start()
    eventually(lambda: old.admin.replicaof(new.host, str(new.port)))


def cut(group: SentinelGroup) -> None:
    """The replica cannot authenticate with the master for two seconds, and then the master is killed."""
    replica = group.replica.admin
    cut_off(group.replica)
    time.sleep(2)
    killed(group)
    eventually(lambda: replica.config_set("masterauth", ""))


FAULTS = (planned, killed, cut)


def measure(holds: list[Interval], start: float, end: float) -> tuple[int, float]:
    """Return how many holds began during another one, and the seconds without a holder, from ``start`` to ``end``."""
    overlaps, unheld, held_until = 0, end - start, 0.0
    for since, until in sorted(holds):
        overlaps += start <= since < min(end, held_until, until)
        unheld -= max(0.0, min(until, end) - max(since, start, held_until))
        held_until = max(held_until, until)
    return overlaps, unheld


def contending(name: str, group: SentinelGroup) -> contextlib.AbstractContextManager[list[Interval]]:
    """Run the processes of one contender."""
    python = str(REDLOCK_PY) if name == "redlock-py" else sys.executable
    arguments = [str(TTL), group.url, *(str(port) for _, port in group.places)]
    return logging_holds([[python, "-c", WORKER, name, age, *arguments] for age in ("old", "new")])


@contextlib.contextmanager
def logging_holds(commands: list[list[str]]) -> Iterator[list[Interval]]:
    """Run processes that compete for one lock. On exit, the list has the intervals in which they held it."""
    holds: list[Interval] = []
    with tempfile.TemporaryFile("a+") as log:
        workers = [subprocess.Popen(command, stdout=log, start_new_session=True) for command in commands]
        try:
            yield holds
            assert all(worker.poll() is None for worker in workers), f"a process has failed: {commands[0][3:]}"
        finally:
            for worker in workers:
                if worker.returncode is None:
                    os.killpg(worker.pid, signal.SIGKILL)
                    worker.wait()
        log.seek(0)
        holds += [(float(since), float(until)) for since, until in map(str.split, log)]


def main() -> int:
    """Run the failovers, and print the table of docs/internals/failover-details.md."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--failovers", type=int, default=50)
    count = parser.parse_args().failovers
    if count < len(FAULTS):
        parser.error(f"--failovers: expected at least {len(FAULTS)}, not {count}")
    with contextlib.ExitStack() as stack:
        group = SentinelGroup(ServerKind.VALKEY91, down_after=700)
        stack.callback(group.stop)
        results = {title: stack.enter_context(contending(name, group)) for title, name in CONTENDERS.items()}
        time.sleep(TTL + 2)
        times = [time.monotonic()]
        for fault in itertools.islice(itertools.cycle(FAULTS), count):
            print(f"failover {len(times)} of {count}: {fault.__name__}", file=sys.stderr)
            eventually(lambda: is_calm(group))
            fault(group)
            eventually(lambda: is_calm(group))
            time.sleep(TTL + 2)  # the guarded lock must be in use again, or it could not overlap
            times.append(time.monotonic())
        time.sleep(TTL)  # a hold is logged at its end

    periods = [list(itertools.pairwise(times))[first :: len(FAULTS)] for first in range(len(FAULTS))]
    kinds = " / ".join(fault.__name__ for fault in FAULTS)
    print(f"| | locks | overlaps: {kinds} | seconds without a holder: {kinds} |\n|---|--:|--:|--:|")
    for title, holds in results.items():
        measured = [[measure(holds, *period) for period in of_kind] for of_kind in periods]
        overlaps = " / ".join(str(sum(number for number, _ in each)) for each in measured)
        unheld = " / ".join(f"{sum(seconds for _, seconds in each) / len(each):.1f}" for each in measured)
        print(f"| {title} | {len(holds)} | {overlaps} | {unheld} |")
    assert len(results[SAFE]) >= count, "too few locks to show anything"
    return int(measure(results[SAFE], 0, time.monotonic())[0] > 0)


if __name__ == "__main__":
    sys.exit(main())
