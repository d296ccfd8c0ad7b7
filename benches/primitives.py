"""What a mutex and a semaphore cost. Only ours, so they run in this process."""

from __future__ import annotations

import statistics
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

PERMITS, WAITERS = 10, 200
WORK = 0.05  # seconds


def primitives(bench: Bench) -> Iterator[list[Record]]:
    """Measure a mutex and a free permit beside a renewed lease, and how busy the permits of a crowded semaphore are."""
    yield [_beside_lease(bench, "mutex", Condition.HEALTHY, 1)]
    yield [_beside_lease(bench, "free permit", Condition.FROZEN, permits) for permits in (2, 100)]  # far, never frozen
    yield [_busy_permits(bench)]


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
        single = dlm.semaphore("bench:lease", 1)
        locks: list[Lock] = [lambda: ours, lambda: cast("Lease", single.acquire())]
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
