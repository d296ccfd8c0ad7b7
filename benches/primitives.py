"""What a mutex, a semaphore and a read-write lock cost. Only ours, so they run in this process."""

from __future__ import annotations

import random
import statistics
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, cast

from redlock import Redlock

from .records import OURS, Record
from .setting import Condition, setting

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager

    from redlock import Lease

    from .measures import Bench

    Lock = Callable[[], AbstractContextManager[object]]

PERMITS, WAITERS, READERS = 10, 200, 20
WORK = 0.05  # seconds


def primitives(bench: Bench) -> Iterator[list[Record]]:
    """Measure free locks beside a renewed lease, a crowded semaphore, and a writer among busy readers."""
    yield [_beside_lease(bench, "mutex", Condition.HEALTHY, 1)]
    yield [_beside_lease(bench, "free permit", Condition.FROZEN, permits) for permits in (2, 100)]  # far, never frozen
    yield [_busy_permits(bench)]
    for condition in (Condition.HEALTHY, Condition.WAN):
        yield [_beside_lease(bench, "free read", condition, 1)]
    yield [_writer_among_readers(bench)]


def _beside_lease(bench: Bench, scenario: str, condition: Condition, permits: int) -> Record:
    def turn(lock: Lock) -> float:
        times, end = [], time.perf_counter() + bench.effort.turn
        while (start := time.perf_counter()) < end:
            with lock():
                held = time.perf_counter()
            times.append((time.perf_counter() if permits == 1 else held) - start)
        return statistics.median(times) * 1e6

    with setting(bench.kind, bench.effort.usual, condition) as masters, Redlock(masters.urls) as dlm:
        masters.strike()
        ours = dlm.mutex("bench:ours") if permits == 1 else dlm.semaphore("bench:ours", permits)
        ours = dlm.rwlock("bench:ours").read if scenario == "free read" else ours
        single = dlm.semaphore("bench:lease", 1)
        locks: list[Lock] = [lambda: ours, lambda: cast("Lease", single.acquire())]
        if scenario == "free read":
            mutex = dlm.mutex("bench:mutex")
            locks[1] = lambda: mutex
        _, *turns = [[turn(lock) for lock in locks] for _ in range(bench.effort.turns + 1)]
    times, control = zip(*turns, strict=True)
    record = Record(scenario, condition.value, masters.size, 1, OURS if permits == 1 else f"{permits} permits", "µs")
    record.fill(times)
    record.check(times, control)
    return record


def _busy_permits(bench: Bench) -> Record:
    with setting(bench.kind, bench.effort.usual) as masters, Redlock(masters.urls) as dlm:
        semaphore, seconds = dlm.semaphore("bench:permits", PERMITS, timeout=60), bench.effort.rivals[-1][1]
        begin = time.perf_counter() + 1  # when all threads wait

        def work(_: int) -> float:
            busy = 0.0
            while time.perf_counter() < begin + seconds:
                with semaphore:
                    start = time.perf_counter()
                    time.sleep(WORK)
                    busy += max(0.0, min(time.perf_counter(), begin + seconds) - max(start, begin))
            return busy

        with ThreadPoolExecutor(WAITERS) as pool:
            busy = sum(pool.map(work, range(WAITERS)))
    record = Record("busy permits", masters.condition.value, masters.size, WAITERS, OURS, "%")
    record.fill([100 * busy / (PERMITS * seconds)])
    return record


def _writer_among_readers(bench: Bench) -> Record:
    """Measure how many round trips a writer waits beyond the longest read."""
    done, waits = threading.Event(), []
    with setting(bench.kind, bench.effort.usual, Condition.WAN) as masters:
        masters.strike()
        round_trip = statistics.median(masters.round_trips()) / 1000
        # With other settings, the writer shares no connection with the readers.
        readers, writer = Redlock(masters.urls), Redlock([f"{url}?client_name=writer" for url in masters.urls])

        def read(_: int) -> None:
            while not done.is_set():
                with readers.rwlock("bench:catalog").read:
                    time.sleep(random.uniform(WORK / 2, WORK))  # noqa: S311

        with readers, writer, ThreadPoolExecutor(READERS) as pool:
            reads = pool.map(read, range(READERS))
            try:
                for _ in range(bench.effort.turns + 6):
                    time.sleep(5 * WORK)
                    start = time.perf_counter()
                    with writer.rwlock("bench:catalog", timeout=10).write:
                        waits.append((time.perf_counter() - start - WORK) / round_trip)
            finally:
                done.set()
            list(reads)
    record = Record("busy readers", masters.condition.value, masters.size, READERS, OURS, "round trips")
    record.fill(waits[1:])  # the first has connected
    return record
