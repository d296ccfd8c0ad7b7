"""Measures one lock that many callers want over a network: in a loop, and under a load that may be too high.

The capacity of a lock is taken as one grant for each round trip: a grant must reach the holder, and its release must
reach the server. A load is a multiple of that. The round trip is measured once for each distance, without other
traffic, so all contenders get the same requests.

The loads follow each other without a pause, and after the highest one the lowest returns. A request waits for 100
nominal round trips at most, so that about 400 wait under the highest load at either distance.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import statistics
import time
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from .contenders import POSTGRES, PYTHON_REDIS_LOCK, REDIS_PY, START, WAITERS, Contender, Library
from .measures import QUICK, answers, tell
from .records import Record
from .setting import WIRED, Condition, Wire, distances, setting
from .stores import Database
from .waiters import overlap, troubles
from .worker import TTL, Call

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from .measures import Bench, Effort

CALLERS = 20  # in a loop
LEAD = 0.3  # seconds in which the callers start and connect
TIMEOUTS = {Condition.LAN: 0.1, Condition.WAN: 1.0}  # seconds
# There are more callers than can wait at once, since a call ends a little after its timeout. Each may have its own
# connection: PostgreSQL must allow that many, and a wire needs two of its usual 1024 descriptors for each.
SPARE = 1.2


class Case(NamedTuple):
    """A library, with the numbers of its servers and of its processes."""

    library: Library
    masters: int = 1
    processes: int = 4


THREADS, TASKS = WAITERS[:2]
OTHERS = (Case(REDIS_PY), Case(PYTHON_REDIS_LOCK), Case(POSTGRES))
CASES = {
    Condition.LAN: (Case(THREADS, 1, 1), Case(THREADS, 3, 4), Case(TASKS, 3, 4), *OTHERS),
    Condition.WAN: (*itertools.starmap(Case, itertools.product((THREADS, TASKS), (1, 3), (1, 4))), *OTHERS),
}
QUICK_CASES = {Condition.WAN: (Case(THREADS, 3, 4), Case(REDIS_PY), Case(POSTGRES))}


def contention(bench: Bench) -> Iterator[list[Record]]:
    """Measure the grants and the waits of callers in a loop, and of requests that arrive at fixed rates."""
    for condition, cases in (QUICK_CASES if bench.effort is QUICK else CASES).items():
        round_trip = statistics.median(distances(bench.kind, condition))
        records = [record for case in cases for record in _measure(bench, case, condition, round_trip)]
        for load in (0, *bench.effort.loads):
            yield [record for record in records if record.load == load]


def _measure(bench: Bench, case: Case, condition: Condition, round_trip: float) -> Iterator[Record]:
    library, masters, processes = case
    blank = Record("", condition.value, masters, 0, library.name, "ms", processes=processes, round_trip=round_trip)
    with _servers(bench, case, condition) as urls, bench.contenders(urls, [library] * processes) as workers:
        yield _loop(replace(blank, scenario="loop", callers=CALLERS, timeout=TTL), workers, bench.effort.windows[0])
        timeout = TIMEOUTS[condition]
        if library is not PYTHON_REDIS_LOCK or timeout >= 1:  # Its timeouts are whole seconds.
            callers = math.ceil(SPARE * timeout * max(bench.effort.loads) * 1000 / round_trip / processes) * processes
            yield from _loads(replace(blank, scenario="load", callers=callers, timeout=timeout), workers, bench.effort)


@contextlib.contextmanager
def _servers(bench: Bench, case: Case, condition: Condition) -> Iterator[list[str]]:
    """Run new servers behind wires within the context, and return their URLs."""
    with contextlib.ExitStack() as stack:
        if case.library is POSTGRES:
            wire = Wire(stack.enter_context(contextlib.closing(Database())).port)
            stack.callback(wire.stop)
            wire.delay(WIRED[condition])
            yield [Database.url(wire.port)]
        else:
            masters = stack.enter_context(setting(bench.kind, case.masters, condition))
            masters.strike()
            yield masters.urls


def _loop(record: Record, workers: Sequence[Contender], seconds: float) -> Record:
    begin = _prepare(record, workers)
    end = begin + seconds
    tell(workers, f"loop {end}")
    callers = _collect(record, workers, seconds)
    # The calls that are served only after the end count as waits. Otherwise, a caller that starves would have none.
    record.fill(_waits([call for calls in callers for call in calls if call.ended >= begin]))
    got = [sum(call.held is not None and begin <= call.held < end for call in calls) for calls in callers]
    record.samples, record.rate = sum(got), sum(got) / seconds
    record.least, record.most = min(got, default=0), max(got, default=0)
    return record


def _loads(blank: Record, workers: Sequence[Contender], effort: Effort) -> list[Record]:
    _, window, recovery = effort.windows
    step = blank.timeout + window
    steps = [*((step, load) for load in effort.loads), (blank.timeout + recovery, effort.loads[0])]
    plan = " ".join(f"{seconds} {load * 1000 / blank.round_trip / len(workers)}" for seconds, load in steps)
    end = _prepare(blank, workers)
    for number, worker in enumerate(workers):
        tell([worker], f"offer {end} {number / len(workers)} {plan}")
    calls = list(itertools.chain.from_iterable(_collect(blank, workers, sum(seconds for seconds, _ in steps))))
    records = []
    for load in effort.loads:
        end += step
        records.append(_steady(replace(blank, load=load), calls, end - window, end))
    peak = records[-1]
    if calls:
        peak.recovery = max([0, *(call.ended - end for call in calls if call.held is None)])
        if peak.recovery > recovery:
            peak.trouble = "; ".join(filter(None, (peak.trouble, f"no recovery within {recovery:g} s")))
    return records


def _steady(record: Record, calls: Sequence[Call], begin: float, end: float) -> Record:
    """Describe the calls that ended between two times."""
    ended = [call for call in calls if begin <= call.ended < end]
    record.fill(_waits(ended))
    record.rate = record.samples / (end - begin)
    record.offered = sum(begin <= call.asked < end for call in calls) / (end - begin)
    record.unserved = 100 * (1 - record.samples / len(ended)) if ended else None
    return record


def _waits(calls: Sequence[Call]) -> list[float]:
    """Return the milliseconds for which the calls waited that were served."""
    return [(call.held - call.asked) * 1000 for call in calls if call.held is not None]


def _prepare(record: Record, workers: Sequence[Contender]) -> float:
    """Prepare the callers of a record, and return the time at which the measurement begins."""
    tell(workers, f"callers {record.callers // len(workers)} {record.timeout}")
    answers(workers, START)
    return time.perf_counter() + LEAD


def _collect(record: Record, workers: Sequence[Contender], seconds: float) -> list[list[Call]]:
    """Wait for the calls of each caller, and note all trouble in the record."""
    replies = answers(workers, seconds + 2 * TTL)
    callers = [[Call(*call) for call in calls] for reply in replies for calls in reply.get("calls", ())]
    turns = [(call.held, call.ended) for calls in callers for call in calls if call.held is not None]
    record.trouble = overlap(turns) or troubles(workers, replies)
    return callers
