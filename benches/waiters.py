"""Measures one lock that many callers want: the time of a hand-over, the cost of waiters, and how fair the lock is."""

from __future__ import annotations

import itertools
import random
import select
import time
from collections import Counter
from typing import TYPE_CHECKING, Any

from .contenders import LIBRARIES, START, WAITERS, Contender, Library, Unable
from .measures import answers, tell
from .meters import cpu_seconds, descriptors, resident
from .records import OURS, Record
from .setting import Condition, setting
from .worker import SHARED

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from .measures import Bench
    from .setting import Setting

HOLD = (0.01, 0.15)  # seconds for which a lock is held: random, so that no polling library is in step
HELD = 0.002  # seconds that each waiter of a crowd holds the lock
PROCESSES = 4  # for a crowd
SETTLING = 0.5, 0.005  # seconds until a crowd is connected and waits: a base, and a part for each waiter
HEADROOM = 300.0  # seconds for which a lock is held longer than its waiters are watched
OVERLAP = "TWO HELD THE LOCK AT ONCE"


# ---- from one holder to the next -------------------------------------------------------------------------------------


def hand_over(bench: Bench) -> Iterator[list[Record]]:
    """Measure the time from the beginning of an unlock until another process holds the lock."""
    size, (callers, seconds) = bench.effort.usual, bench.effort.relay
    records = [Record("hand-over", Condition.HEALTHY.value, size, callers, library.name, "ms") for library in LIBRARIES]
    for library, record in zip(LIBRARIES, records, strict=True):
        many = callers if size <= library.most else 1
        with setting(bench.kind, size) as masters, bench.contenders(masters.urls, [library] * many) as workers:
            _relay(record, masters, workers, bench.effort.bound, seconds)
    yield records


def _relay(record: Record, masters: Setting, workers: Sequence[Contender], bound: float, seconds: float) -> None:
    record.trouble = troubles(workers)
    if record.trouble:
        return
    relay = Relay(workers, bound)
    try:
        relay.begin()
        before = masters.commands()
        relay.run(HOLD, seconds)
        record.commands = (masters.commands() - before) / len(relay.times)
    except Unable as error:
        record.trouble = str(error)
    record.fill(relay.times)


class Relay:
    """One contender holds the lock, and the others wait for it. After its release, the holder waits again.

    Args:
        workers: the contenders. None of them holds or wants the lock.
        bound: seconds within which a contender must get the lock. Otherwise `Unable` is raised.

    Attributes:
        times: milliseconds from the beginning of each unlock until the next contender held the lock.
    """

    def __init__(self, workers: Sequence[Contender], bound: float) -> None:
        self.times: list[float] = []
        self._bound = bound
        self._holder, *self._waiting = workers
        self._random = random.Random(len(workers))  # noqa: S311 (the same pauses for all)

    def begin(self) -> None:
        """Give the lock to one contender, and have the others wait for it."""
        self._holder.ask("hold", self._bound)
        for contender in self._waiting:
            contender.send("hold")

    def run(self, hold: tuple[float, float], seconds: float) -> None:
        """Hand the lock over after random times, for ``seconds`` and at least once."""
        end = time.perf_counter() + seconds
        while not self.times or time.perf_counter() < end:
            time.sleep(self._random.uniform(*hold))
            before, took = self._holder, self._pass_on()
            self.times.append(took)
            before.send("hold")
            self._waiting.append(before)

    def _pass_on(self) -> float:
        if select.select(self._waiting, [], [], 0)[0]:
            raise Unable(OVERLAP)
        freed = self._holder.ask("free", self._bound)["at"]
        ready, _, _ = select.select(self._waiting, [], [], self._bound)
        if not ready:
            raise Unable(f"no contender got it within {self._bound:g} s")
        self._holder = ready[0]
        self._waiting.remove(self._holder)
        taken = self._holder.receive(self._bound)["at"]
        milliseconds: float = (taken - freed) / 1e6
        return milliseconds


# ---- a crowd ---------------------------------------------------------------------------------------------------------


def waiters(bench: Bench) -> Iterator[list[Record]]:
    """Count the grants of one lock that many threads want again and again, and how they are distributed."""
    for size in bench.effort.sizes[:2]:
        few: dict[str, float] = {}
        for callers, seconds in bench.effort.rivals[: 1 if size == 1 else None]:
            records = [_waiters(bench, size, library, callers, seconds) for library in WAITERS if size <= library.most]
            for record in records:
                if record.rate:
                    record.times = record.rate / few.setdefault(record.contender, record.rate)
                    record.ours = (records[0].rate or 0) / record.rate if record.contender != OURS else None
            yield records


def _waiters(bench: Bench, size: int, library: Library, callers: int, seconds: float) -> Record:
    record = Record("waiters", Condition.HEALTHY.value, size, callers, library.name, "grants/s")
    with setting(bench.kind, size) as masters, bench.contenders(masters.urls, [library] * PROCESSES) as workers:
        contest(record, workers, seconds, masters.commands)
    return record


def contest(
    record: Record, workers: Sequence[Contender], seconds: float, commands: Callable[[], int] = lambda: 0
) -> None:
    """Have the callers of a record compete for the lock, and count for ``seconds`` how often each gets it."""
    _compete(workers, record.callers, HELD)
    tell(workers, f"rest {seconds}")
    begin, before = time.perf_counter_ns(), commands()
    answers(workers, seconds + START)
    end, after = time.perf_counter_ns(), commands()
    tell(workers, "turns")
    replies = answers(workers, START)
    record.trouble = troubles(workers, replies)
    turns = [[turn for turn in turns if begin <= turn[0] < end] for each in replies for turns in each.get("turns", ())]
    got = [len(each) for each in turns]
    record.samples, record.rate = sum(got), sum(got) * 1e9 / (end - begin)
    record.least, record.most = min(got, default=0), max(got, default=0)
    if record.samples:
        record.commands = (after - before) / record.samples
    record.trouble = overlap(itertools.chain.from_iterable(turns)) or record.trouble


def overlap(turns: Iterable[tuple[float, float]]) -> str:
    """Return the trouble if one turn began before another had ended, and otherwise nothing."""
    return OVERLAP if any(held < freed for (_, freed), (held, _) in itertools.pairwise(sorted(turns))) else ""


def _compete(workers: Sequence[Contender], callers: int, hold: float) -> None:
    """Start the waiters, the same number in each process, and give them time to connect."""
    settling = SETTLING[0] + SETTLING[1] * callers
    for question in (f"compete {callers // len(workers)} {hold}", f"rest {settling}"):
        tell(workers, question)
        answers(workers, settling + START)


def troubles(workers: Sequence[Contender], replies: Sequence[dict[str, Any]] = ()) -> str:
    """Return the errors in the replies, and why workers have stopped."""
    failed: Counter[str] = Counter()
    for each in replies:
        failed.update(each.get("failed", {}))
    words = [f"{why} ({times})" for why, times in failed.items()]
    return "; ".join([*words, *{contender.trouble for contender in workers if contender.trouble}])


def waiting(bench: Bench) -> Iterator[list[Record]]:
    """Measure what waiters cost the masters and themselves while another client holds the lock all the time."""
    for processes, callers, seconds in bench.effort.idlers:
        yield [
            _waiting(bench, library, processes, callers, seconds)
            for library in WAITERS
            if bench.effort.usual <= library.most
        ]


def _waiting(bench: Bench, library: Library, processes: int, callers: int, seconds: float) -> Record:
    size = bench.effort.usual
    record = Record("waiting", Condition.HEALTHY.value, size, callers, library.name, "%", processes=processes)
    with setting(bench.kind, size) as masters, bench.contenders(masters.urls, [library] * processes) as workers:
        empty = _total(resident, workers)
        masters.occupy(SHARED, seconds + HEADROOM)
        _compete(workers, callers, 0)
        tell(workers, f"rest {seconds}")
        before = _spent(masters, workers)
        answers(workers, seconds + START)
        after = _spent(masters, workers)
        took, commands, clients, *servers = (now - then for now, then in zip(after, before, strict=True))
        record.rate = commands / took
        record.fill([100 * server / took for server in servers])
        record.connections = masters.connections()
        record.trouble = troubles(workers)
        if not record.trouble:
            record.cpu = clients * 1e6 / took / callers
            record.memory = (_total(resident, workers) - empty) / callers
            record.descriptors = max(descriptors(contender.pid) or 0 for contender in workers)
    return record


def _spent(masters: Setting, workers: Sequence[Contender]) -> list[float]:
    """Return seconds, commands, and seconds of processor time of all contenders together and of each master."""
    return [time.perf_counter(), masters.commands(), _total(cpu_seconds, workers), *masters.cpu()]


def _total(meter: Callable[[int], float | None], workers: Sequence[Contender]) -> float:
    """Return the sum of a meter over all processes. It is 0 if the system does not say it."""
    return sum(meter(contender.pid) or 0 for contender in workers)


SCENARIOS: tuple[Callable[[Bench], Iterator[list[Record]]], ...] = (hand_over, waiters, waiting)
