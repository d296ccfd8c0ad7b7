"""Chaos test that injects random faults for a given duration and checks for lost updates under the lock.

Worker processes increment a counter under the lock: read, sleep, write. In the meantime, masters are frozen, or killed
and restarted with their data, and all masters refuse new connections for a while. Traffic is delayed, dropped or sent
one byte at a time, and connections are reset. Workers are paused for longer than the TTL. The counter is the last line
of a file. Each line identifies the writer, so every lost update can be traced to its cause.

A worker that is paused between its last clock check and its write makes a stale write. No lock with a TTL can prevent
stale writes (only a fencing token can), so these lost updates are counted separately. Any other lost update is a bug,
and the exit status is 1.

Additional processes share a semaphore or a read-write lock. The run also fails if the semaphore ever has more holders
than permits, or if a writer overlaps any other holder.

One more process runs `with` blocks whose TTL outlasts every fault. Any `LockLost` in that process is a false alarm and
fails the run.

    PYTHONPATH=tests python -m chaos.random_faults --seconds 300 --seed 7
"""

from __future__ import annotations

import argparse
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING

from support.background import BACKGROUND_LOOP
from support.programs import source_of
from support.proxy import Mode, Proxy
from support.servers import Server, binaries

if TYPE_CHECKING:
    from collections.abc import Callable

MASTERS = 5
WORKERS = 4
TTL_MS = 600
PERMITS = 2
SUFFIXES = ".permit", ".read", ".write"

# The source of each worker, and its first arguments.
COUNTER_WORKER = [source_of("chaos_counter")]
SEMAPHORE_WORKER = [source_of("chaos_leases"), "permit", str(PERMITS)]
RWLOCK_WORKER = [source_of("chaos_leases"), "read,read,read,write", str(PERMITS)]
BLOCK_WORKER = [source_of("chaos_blocks")]


def count_lost_updates(lines: list[str], late_writers: set[str]) -> tuple[int, int]:
    """Return how many writes overwrote another update: first those of valid holders, then the stale ones.

    A stale write can land between a valid holder's read and its write, which is not that holder's fault. A valid
    holder must therefore have read the previous valid write, or any stale write since.
    """
    by_holders = by_stale_writers = 0
    readable = ["0"]
    for line in lines:
        value, read, writer = line.split()
        if writer in late_writers:
            by_stale_writers += read != readable[-1]
            readable.append(value)
        else:
            by_holders += read not in readable
            readable = [value]
    return by_holders, by_stale_writers


def most_at_once(holds: list[str]) -> int:
    """The maximum number of these intervals that overlap."""
    steps = sorted((float(at), step) for hold in holds for at, step in zip(hold.split(), (1, -1), strict=True))
    return max(itertools.accumulate(step for _, step in steps), default=0)


def overlapping_writes(reads: list[str], writes: list[str]) -> int:
    """How many of the writes overlap a read or another write."""
    holds = [tuple(map(float, hold.split())) for hold in (*writes, *reads)]
    overlaps = [sum(start < other[1] and other[0] < end for other in holds) for start, end in holds[: len(writes)]]
    return sum(count > 1 for count in overlaps)


@dataclass
class Report:
    """The faults of a run, and their effects."""

    seed: int
    updates: int = 0
    permit_holds: int = 0
    most_holders: int = 0
    reads: int = 0
    most_readers: int = 0
    writes: int = 0
    overlapping_writes: int = 0
    blocks: int = 0
    false_alarms: int = 0
    longest_end: float = 0
    lost: int = 0
    lost_to_late_writes: int = 0
    faults: Counter[str] = field(default_factory=Counter)

    def __str__(self) -> str:
        faults = ", ".join(f"{count} {name}" for name, count in sorted(self.faults.items()))
        return (
            f"seed {self.seed}: {self.updates} updates under {sum(self.faults.values())} faults ({faults}); "
            f"{self.lost} lost, and {self.lost_to_late_writes} to holders stopped past their time; "
            f"{self.permit_holds} holds of {PERMITS} permits, at most {self.most_holders} at once; "
            f"{self.reads} reads, at most {self.most_readers} at once; "
            f"{self.writes} writes, of which {self.overlapping_writes} overlapped anybody; "
            f"{self.blocks} blocks with {self.false_alarms} false alarms, the longest end took {self.longest_end:.2f} s"
        )


class Chaos:
    """Runs the servers, proxies and workers, and causes the faults."""

    def __init__(self, seed: int, distance: float = 0) -> None:
        self.report = Report(seed)
        self._chance = random.Random(seed)
        kinds = list(binaries())
        self.servers = [Server(kinds[number % len(kinds)], aof=True) for number in range(MASTERS)]
        self.proxies = [Proxy(server, seed) for server in self.servers]
        self.proxies[0].delay_requests = distance
        self.workers: list[subprocess.Popen[str]] = []
        self._faults: dict[str, Callable[[], Callable[[], object]]] = {
            "frozen masters": self._freeze,
            "killed masters": self._kill,
            "slow networks": self._delay,
            "swallowed bytes": self._swallow,
            "swallowed replies": self._swallow_replies,
            "half-open connections": self._half_open,
            "dripped bytes": self._drip,
            "reset connections": self._reset,
            "refused connections": self._refuse,
            "stopped workers": self._stop_worker,
        }

    def run(self, seconds: float) -> Report:
        """Cause faults for this many seconds, undo them, and count the lost updates."""
        with tempfile.TemporaryDirectory() as directory:
            counter = Path(directory) / "counter"
            try:
                self._start_workers(counter, seconds)
                self._do_damage(seconds)
                said = [worker.communicate(timeout=60)[0] for worker in self.workers]
                failed = [worker.returncode for worker in self.workers if worker.returncode]
                assert not failed, f"workers died: {failed}"
                self._count(counter.read_text().splitlines(), "".join(said).splitlines())
                self._count_holds(*(counter.with_suffix(kind).read_text().splitlines() for kind in SUFFIXES))
                self._count_ends(counter.with_suffix(".ends").read_text().split())
            finally:
                self._clean_up()
        return self.report

    def _start_workers(self, counter: Path, seconds: float) -> None:
        urls = [proxy.url for proxy in self.proxies]
        until = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) + seconds
        for number, worker in enumerate([COUNTER_WORKER, SEMAPHORE_WORKER, RWLOCK_WORKER] * WORKERS + [BLOCK_WORKER]):
            arguments = [str(counter), str(until), str(self.report.seed + number), str(TTL_MS), *urls]
            self.workers.append(
                subprocess.Popen(
                    [sys.executable, "-c", *worker, *arguments],
                    stdout=subprocess.PIPE,
                    stderr=subprocess.DEVNULL,
                    text=True,
                )
            )

    def _do_damage(self, seconds: float) -> None:
        """Cause one to three faults at a time, each for a short while."""
        end = time.monotonic() + seconds
        while time.monotonic() < end:
            names = self._chance.sample(sorted(self._faults), self._chance.randint(1, 3))
            mend = [self._faults[name]() for name in names]
            self.report.faults.update(names)
            time.sleep(self._chance.uniform(0.05, 1.0))
            for undo in mend:
                undo()
            time.sleep(self._chance.uniform(0.0, 0.4))

    def _choose_running_server(self) -> Server:
        return self._chance.choice([server for server in self.servers if server.alive and not server.frozen])

    # Each of these methods starts a fault, and returns a function that ends it.

    def _freeze(self) -> Callable[[], object]:
        server = self._choose_running_server()
        server.freeze()
        return server.thaw

    def _kill(self) -> Callable[[], object]:
        server = self._choose_running_server()
        server.kill()
        return server.restart

    def _delay(self) -> Callable[[], object]:
        proxy = self._chance.choice(self.proxies)
        proxy.delay, proxy.jitter = self._chance.uniform(0, 0.05), self._chance.uniform(0, 0.2)

        def mend() -> None:
            proxy.delay = proxy.jitter = 0.0

        return mend

    def _mode(self, mode: Mode) -> Callable[[], object]:
        proxy = self._chance.choice(self.proxies)
        proxy.mode = mode

        def mend() -> None:
            # A TCP connection cannot continue after lost bytes, so it is closed.
            proxy.reset()
            proxy.mode = Mode.PASS

        return mend

    def _swallow(self) -> Callable[[], object]:
        return self._mode(Mode.SWALLOW)

    def _swallow_replies(self) -> Callable[[], object]:
        return self._mode(Mode.SWALLOW_REPLIES)

    def _half_open(self) -> Callable[[], object]:
        return self._mode(Mode.HALF_OPEN)

    def _drip(self) -> Callable[[], object]:
        return self._mode(Mode.DRIP)

    def _reset(self) -> Callable[[], object]:
        self._chance.choice(self.proxies).reset()
        return lambda: None

    def _refuse(self) -> Callable[[], object]:
        """Also cut the newest connections of each proxy, so that the sessions that had them must share another."""
        for proxy in self.proxies:
            proxy.refuse()
            proxy.reset(newest=3)
        return lambda: [proxy.accept() for proxy in self.proxies]

    def _stop_worker(self) -> Callable[[], object]:
        worker = self._chance.choice(self.workers[:-1])  # not the one that times its releases
        if worker.poll() is not None:
            return lambda: None
        worker.send_signal(signal.SIGSTOP)
        time.sleep(1.5 * TTL_MS / 1000)
        return lambda: worker.send_signal(signal.SIGCONT)

    def _count(self, lines: list[str], said: list[str]) -> None:
        late = {line.split()[0] for line in said if line.endswith("late")}
        self.report.updates = len(lines)
        self.report.lost, self.report.lost_to_late_writes = count_lost_updates(lines, late)

    def _count_holds(self, permits: list[str], reads: list[str], writes: list[str]) -> None:
        report = self.report
        report.permit_holds, report.most_holders = len(permits), most_at_once(permits)
        report.reads, report.most_readers = len(reads), most_at_once(reads)
        report.writes, report.overlapping_writes = len(writes), overlapping_writes(reads, writes)

    def _count_ends(self, words: list[str]) -> None:
        self.report.blocks, self.report.false_alarms = len(words[1::2]), words[1::2].count("1")
        self.report.longest_end = max(map(float, words[::2]), default=0)

    def _clean_up(self) -> None:
        for worker in self.workers:
            if worker.poll() is None:
                os.kill(worker.pid, signal.SIGCONT)
                worker.kill()
            worker.wait()
        for proxy in self.proxies:
            proxy.stop()
        for server in self.servers:
            server.stop()


def main() -> int:
    """Run once. Return 1 if the run found a bug."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120.0)
    parser.add_argument("--seed", type=int, default=random.SystemRandom().randrange(10**6))
    parser.add_argument("--distance", type=float, default=0, help="the round trip to one server, in seconds")
    parser.add_argument("--json", action="store_true", help="the report for programs")
    options = parser.parse_args()
    try:
        report = Chaos(options.seed, options.distance).run(options.seconds)
    finally:
        BACKGROUND_LOOP.stop()
    print(json.dumps(vars(report)) if options.json else report)
    return 1 if report.lost or report.false_alarms or report.overlapping_writes or report.most_holders > PERMITS else 0


if __name__ == "__main__":
    sys.exit(main())
