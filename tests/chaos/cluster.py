"""Chaos test that reconfigures a Redis Cluster (three shards, one replica each) while processes contend for locks.

The first phase migrates slots and replaces every node. The second phase also kills masters. All contenders run through
the same changes, each with its own lock names. Exits with status 1 if redlock-rs shows any failure in the first phase,
if a contender never acquires a lock, or if fencing tokens do not increase. Requires valkey-cli or redis-cli on PATH.

    PYTHONPATH=tests python -m chaos.cluster --seconds 60
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import json
import math
import shutil
import subprocess
import sys
import tempfile
import time
from typing import TYPE_CHECKING

from redis.crc import key_slot

from chaos.failover import REDLOCK_PY, eventually, measure
from support.programs import source_of
from support.servers import Server, ServerKind
from support.topology import Cluster

if TYPE_CHECKING:
    from collections.abc import Iterator

CLI = shutil.which("valkey-cli") or shutil.which("redis-cli")
CONTENDERS = {"redlock-py": "redlock-py", "redlock-rs `lock()`": "lock", "redlock-rs `mutex()`": "mutex"}
PHASES = {"planned": "Reshards and replacements", "killed": "Reshards, replacements and killed masters"}
FAULTS = ("overlaps", "refused free locks", "lost leases", "keys left behind")
MOVING = 2  # a reshard takes the lowest slots of a node, so the first slots move each time
BALLAST = 1500  # the keys of other programs in each moving slot, which keep it open for a while
SLOTS = (*range(MOVING), 3000, 8000, 13_000)  # the slots of the names; each shard has one that stays
TAGS = [next(tag for tag in map(str, itertools.count()) if key_slot(tag.encode()) == slot) for slot in SLOTS]

WORKER = source_of("chaos_cluster")


def cli(*words: object) -> None:
    """Run one command of the cluster manager. A server among the words stands for its address."""
    arguments = [f"{word.host}:{word.port}" if isinstance(word, Server) else str(word) for word in words]
    command = [CLI, "--cluster", *arguments, "--cluster-yes"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, f"{command}\n{done.stdout}{done.stderr}"


def is_master(node: Server) -> bool:
    return node.info("role") == "master"


class Operated(Cluster):
    """A cluster that is created and reconfigured with the commands that operators use."""

    def _join(self, shards: int) -> None:
        cli("create", *self.nodes, "--cluster-replicas", 1)
        eventually(self.is_calm)

    def masters(self) -> list[Server]:
        return [node for node in self.nodes if is_master(node)]

    def is_calm(self) -> bool:
        """Whether all nodes agree on the roles and the slots, none has failed, and all replicas follow."""
        views = [node.admin.execute_command("CLUSTER NODES") for node in self.nodes]
        roles = [{place: (each["master_id"], each["slots"]) for place, each in view.items()} for view in views]
        links = [node.admin.info("replication").get("master_link_status") for node in self.nodes]
        return (
            all(each == roles[0] for each in roles)
            and not any("fail" in each["flags"] for view in views for each in view.values())
            and links.count("up") == len(self.nodes) - 3
            and all(self._is_complete(node) for node in self.nodes)
        )

    def reshard(self) -> None:
        """Move the moving slots to the next shard."""
        source = self.owner(TAGS[0])
        shards = [self.owner(tag) for tag in TAGS[MOVING:]]
        target = shards[shards.index(source) - 1]
        ends = ("--cluster-from", self.identity(source), "--cluster-to", self.identity(target))
        cli("reshard", source, *ends, "--cluster-slots", MOVING)
        eventually(self.is_calm)

    def replace_oldest(self) -> None:
        """Replace the oldest node. It keeps running outside the cluster until the next one is replaced."""
        for node in self.removed:
            node.kill()
        old = self.nodes[0]
        master = old if is_master(old) else next(each for each in self.nodes if each.port == old.info("master_port"))
        new = self._start_node()
        cli("add-node", new, master, "--cluster-slave", "--cluster-master-id", self.identity(master))
        eventually(self.is_calm)
        if master is old:
            new.admin.execute_command("CLUSTER", "FAILOVER")
            eventually(lambda: is_master(new))
            eventually(self.is_calm)
        cli("del-node", new, self.identity(old))
        self.removed.append(self.nodes.pop(0))
        eventually(self.is_calm)

    def kill_master(self, tag: str) -> None:
        """Kill the owner of ``tag``. It returns as an empty replica when its own replica has taken over."""
        old = self.owner(tag)
        old.kill()
        eventually(lambda: self.owner(tag) is not old)
        old.start()
        eventually(self.is_calm)


@contextlib.contextmanager
def contending(name: str, cluster: Cluster) -> Iterator[list]:
    """Run the two processes of one contender. After the block, the list has the outcomes of all their calls."""
    python = REDLOCK_PY if name == "redlock-py" else sys.executable
    calls: list = []
    with tempfile.TemporaryFile("a+") as log:
        commands = [[python, "-c", WORKER, name, number, cluster.url, *TAGS] for number in "01"]
        workers = [subprocess.Popen(command, stdin=subprocess.PIPE, stdout=log) for command in commands]
        try:
            yield calls
            for worker in workers:
                worker.stdin.close()
            assert [worker.wait(60) for worker in workers] == [0, 0], f"a process of {name} has failed"
        finally:
            for worker in workers:
                worker.kill()
                worker.wait()
        log.seek(0)
        calls += map(json.loads, log)


def judge(calls: list, keys: set[bytes]) -> tuple[int, list[int], bool]:
    """Return the number of acquisitions, the number of each of the `FAULTS`, and whether the tokens have increased."""
    grants = sorted(((name, hold) for name, _, hold in calls if hold), key=lambda each: (each[0], each[1]["since"]))
    overlaps, increased = 0, True
    for _, group in itertools.groupby(grants, key=lambda each: each[0]):
        holds = [hold for _, hold in group]
        overlaps += measure([(hold["since"], hold["until"]) for hold in holds], 0, math.inf)[0]
        tokens = [hold["token"] for hold in holds if hold["token"] is not None]
        increased &= tokens == sorted(set(tokens))
    refused = sum(not (shared or hold) for _, shared, hold in calls)
    left = keys & {name.encode() for name, _, _ in calls}
    return len(grants), [overlaps, refused, sum(hold["lost"] for _, hold in grants), len(left)], increased


def run(phase: str, seconds: float) -> list[str]:
    """Run one phase on a new cluster, print its table, and return the failures."""
    with contextlib.ExitStack() as outer:
        cluster = Operated(ServerKind.VALKEY91, replicas=3, node_timeout=3000)
        outer.callback(cluster.stop)
        for tag in TAGS[:MOVING]:
            cluster.owner(tag).admin.mset({f"{{{tag}}}{number}": "" for number in range(BALLAST)})
        with contextlib.ExitStack() as stack:
            results = {name: stack.enter_context(contending(name, cluster)) for name in CONTENDERS.values()}
            time.sleep(3)  # the processes connect
            end, step = time.monotonic() + seconds, 0
            while step < len(cluster.nodes) or time.monotonic() < end:
                step += 1
                print(f"{phase}: step {step}", file=sys.stderr)
                for _ in range(2):
                    cluster.reshard()
                cluster.replace_oldest()
                if phase == "killed" and step % 2:
                    cluster.kill_master(TAGS[MOVING + step % 3])
        keys = set().union(*(node.keys() for node in cluster.masters()))

    print(f"\n{PHASES[phase]}:\n\n| | grants | {' | '.join(FAULTS)} |\n|---|--:|{'--:|' * len(FAULTS)}")
    wrong = []
    for title, name in CONTENDERS.items():
        grants, faults, increased = judge(results[name], keys)
        print(f"| {title} | {grants} | {' | '.join(map(str, faults))} |", flush=True)
        found = {"no grants": not grants, "tokens that do not increase": not increased}
        if phase == "planned" and name != "redlock-py":
            found.update(zip(FAULTS, faults, strict=True))
        wrong += [f"{phase}: {title} has {what}" for what, happened in found.items() if happened]
    return wrong


def main() -> int:
    """Run the phases, and report the failures."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=60, help="of each phase, or until every node is replaced")
    parser.add_argument("--phase", choices=PHASES, help="run only this phase")
    options = parser.parse_args()
    if not CLI:
        parser.error("neither valkey-cli nor redis-cli is on the PATH; Debian has them in valkey-tools and redis-tools")
    if not 0 <= options.seconds <= 600:  # a key that is left behind must not expire before it is counted
        parser.error(f"--seconds: expected 0 to 600, not {options.seconds}")
    wrong = [line for phase in PHASES if options.phase in {None, phase} for line in run(phase, options.seconds)]
    for line in wrong:
        print(line, file=sys.stderr)
    return int(bool(wrong))


if __name__ == "__main__":
    sys.exit(main())
