"""The measurements, one function for each scenario. Each ends in time, even if a contender hangs."""

from __future__ import annotations

import contextlib
import statistics
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from .contenders import (
    BLOCKS,
    LIBRARIES,
    RAW_FROM_PYTHON,
    Contender,
    Library,
    Unable,
    ours,
    plain_environment,
    start,
)
from .meters import cpu_seconds, family, resident, switches, system_calls
from .records import OURS, Record
from .setting import Condition, setting
from .worker import TTL

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence
    from pathlib import Path

    from support.servers import ServerKind

    from .setting import Setting

FREEZE = 1.0  # seconds
TAKING = 0.05  # seconds for taking a lease, at most, on a busy machine
PARTS = 100  # the pairs are divided into this many parts, to see whether memory grows


class Effort(NamedTuple):
    """How much is measured.

    Attributes:
        sizes: the numbers of masters.
        turns: how many turns each contender takes.
        turn: how long a turn takes, in seconds.
        most: how many pairs a turn has at most.
        bound: seconds without an answer after which a contender counts as hung.
        crowds: the numbers of threads.
        crowd_turns: how many turns each contender takes for each number of threads.
        relay: the number of processes that hand one lock over, and the seconds.
        rivals: the numbers of threads that want one lock, and the seconds for each of them.
        idlers: the numbers of processes and of threads that wait for a lock that stays held, and the seconds.
        keeping: the numbers of leases, their TTL, and how long they are watched, in seconds.
        lasting: the number of pairs during which the memory must not grow.
        starts: how often a program is started to measure how long it takes to start.
        outages: how often a server of another store is killed.
        loads: the rates of requests for a contended lock, in requests for each round trip. They rise.
        windows: the seconds for which callers in a loop, each load, and the recovery from the last load are watched.
    """

    sizes: tuple[int, ...]
    turns: int
    turn: float
    most: int
    bound: float
    crowds: tuple[int, ...]
    crowd_turns: int
    relay: tuple[int, float]
    rivals: tuple[tuple[int, float], ...]
    idlers: tuple[tuple[int, int, float], ...]
    keeping: tuple[tuple[int, int, float], ...]
    lasting: int
    starts: int
    outages: int
    loads: tuple[float, ...]
    windows: tuple[float, float, float]

    @property
    def usual(self) -> int:
        """The usual number of masters."""
        return max(size for size in self.sizes if size <= 3)  # noqa: PLR2004


FULL = Effort(
    sizes=(1, 3, 5),
    turns=20,
    turn=0.06,
    most=100,
    bound=TTL + 2.0,  # a library that waits until its own stale keys expire does not hang
    crowds=(1, 8, 64),
    crowd_turns=5,
    relay=(20, 2.5),
    rivals=((4, 2), (20, 2), (200, 4)),
    idlers=((4, 200, 2),),
    keeping=((10_000, 10, 12),),
    lasting=20_000,
    starts=12,
    outages=5,
    loads=(0.5, 1, 2, 4),
    windows=(3, 1.2, 2.5),
)
QUICK = Effort(
    sizes=(3,),
    turns=6,
    turn=0.03,
    most=50,
    bound=2.0,
    crowds=(1, 16),
    crowd_turns=2,
    relay=(8, 0.8),
    rivals=((4, 1), (40, 1)),
    idlers=((4, 40, 1), (1, 100, 1)),
    keeping=((100, 3, 3),),
    lasting=2000,
    starts=3,
    outages=1,
    loads=(0.5, 4),
    windows=(1, 0.5, 2),
)


@dataclass(frozen=True)
class Bench:
    """The settings that every measurement needs.

    Attributes:
        kind: the kind of the servers.
        environments: the directory with the environments of the libraries.
        effort: how much to measure.
    """

    kind: ServerKind
    environments: Path
    effort: Effort

    @contextlib.contextmanager
    def contenders(
        self, urls: Sequence[str], libraries: Sequence[Library] = LIBRARIES, *, probes: bool = False
    ) -> Iterator[list[Contender]]:
        """Start all of them. If one cannot run, its ``trouble`` says why."""
        with ExitStack() as stack:
            started = [start(library, self.environments, urls) for library in libraries]
            if probes:
                started.append(start(RAW_FROM_PYTHON, self.environments, urls))
            for contender in started:
                stack.enter_context(contender)
            for contender in started:
                contender.greet()
            yield started


# ---- lock and unlock, one caller alone -------------------------------------------------------------------------------


def pairs(bench: Bench) -> Iterator[list[Record]]:
    """Measure each number of healthy masters, and the largest number in the other conditions."""
    for size in bench.effort.sizes:
        yield _pairs(bench, size, Condition.HEALTHY)
    for condition in (Condition.DELAYED, Condition.SLOW, Condition.HUNG, Condition.DEAD):
        yield _pairs(bench, max(bench.effort.sizes), condition)


def _pairs(bench: Bench, size: int, condition: Condition) -> list[Record]:
    # The raw sockets wait for all masters, so they are no lower limit with a broken one.
    probes = not condition.is_fault
    with setting(bench.kind, size, condition) as masters, bench.contenders(masters.urls, probes=probes) as contenders:
        firsts = _take_all_turns(bench.effort, contenders, masters)
        records = [_pairs_record("pairs", contender, contenders[0], masters) for contender in contenders]
        for record, first in zip(records, firsts, strict=True):
            record.first = first
        if condition is Condition.HEALTHY:
            for record, contender in zip(records, contenders, strict=True):
                record.calls = _calls(contender, bench.effort)
        return records


def _take_all_turns(effort: Effort, contenders: Sequence[Contender], masters: Setting) -> list[float | None]:
    """Take some turns to warm up, change the condition of the masters, and take the turns that count.

    Returns:
        Microseconds of each contender's first call in that condition, if one master differs from the others.
    """
    _take_turns(effort, contenders, turns=2)
    for contender in contenders:
        contender.forget()
    masters.strike()
    uneven = masters.condition.is_fault
    firsts = [_first(contender, effort) if uneven else None for contender in contenders]
    _take_turns(effort, contenders, effort.turns)
    return firsts


def _take_turns(effort: Effort, contenders: Sequence[Contender], turns: int) -> None:
    """Take turns, in another order each time, so that other load on the machine affects all contenders."""
    for turn in range(turns):
        first = turn % len(contenders)
        for contender in (*contenders[first:], *contenders[:first]):
            # A contender that takes seconds for one pair is measured well enough after a few.
            if contender.spent < 2 * effort.turns * effort.turn:
                contender.take_turn(effort.turn, effort.most, effort.bound)


def _first(contender: Contender, effort: Effort) -> float | None:
    """Measure the first call after a master broke, in microseconds."""
    contender.take_turn(0, 1, effort.bound)
    contender.spent = 0.0  # one slow call must not cost it the turns that give its median
    return contender.pairs[0] if contender.pairs else None


def _pairs_record(scenario: str, contender: Contender, ours: Contender, masters: Setting) -> Record:
    record = Record(scenario, masters.condition.value, masters.size, 1, contender.name, "µs")
    record.fill(contender.pairs)
    record.trouble = contender.troubles
    if contender.locked:
        record.locked = statistics.median(contender.locked)
    if contender.cpu is not None and contender.operations:
        record.cpu = contender.cpu * 1e6 / contender.operations
    if contender is not ours:
        record.compare(ours.turns, contender.turns)
    return record


def _calls(contender: Contender, effort: Effort) -> float | None:
    """Count the system calls for a pair, or the context switches if that is not possible."""
    if contender.trouble:
        return None
    before, done = switches(contender.pid), contender.operations
    counted = system_calls(contender.pid, lambda: contender.take_turn(effort.bound / 4, effort.most, effort.bound))
    if counted is None and before is not None:
        contender.take_turn(effort.turn, effort.most, effort.bound)
        counted = (switches(contender.pid) or before) - before
    fresh = contender.operations - done
    return counted / fresh if counted is not None and fresh else None


# ---- many callers of one manager -------------------------------------------------------------------------------------


def crowd(bench: Bench) -> Iterator[list[Record]]:
    """Measure many threads, or tasks of one event loop, each with its own lock: all their pairs a second."""
    with setting(bench.kind, bench.effort.usual) as masters, bench.contenders(masters.urls) as contenders:
        alone: dict[str, float] = {}
        for callers in bench.effort.crowds:
            records = _crowd(bench.effort, masters, contenders, callers)
            for record in records:
                record.times = record.median and record.median / alone.setdefault(record.contender, record.median)
            yield records


def _crowd(effort: Effort, masters: Setting, contenders: Sequence[Contender], callers: int) -> list[Record]:
    rates: dict[str, list[float | None]] = {contender.name: [] for contender in contenders}
    for turn in range(effort.crowd_turns + 1):
        for contender in contenders[:: 1 if turn % 2 else -1]:
            rate = _rate(contender, effort, callers)
            if turn > 0:
                rates[contender.name].append(rate)
    return [_crowd_record(contender, rates, masters, callers) for contender in contenders]


def _rate(contender: Contender, effort: Effort, callers: int) -> float | None:
    if contender.trouble:
        return None
    try:
        answer = contender.ask(f"crowd {callers} {4 * effort.turn}", effort.bound)
    except Unable as error:
        contender.trouble = f"{error} with {callers} callers"
        return None
    contender.failed.update(answer["failed"])
    rate: float = answer["pairs"] / answer["seconds"]
    return rate or None


def _crowd_record(contender: Contender, rates: dict[str, list[float | None]], masters: Setting, callers: int) -> Record:
    record = Record("crowd", masters.condition.value, masters.size, callers, contender.name, "pairs/s")
    record.fill([rate for rate in rates[contender.name] if rate])
    failures = ", ".join(f"{why} ({times})" for why, times in contender.failed.items())
    record.trouble = "; ".join(filter(None, (failures, contender.trouble)))
    contender.failed.clear()
    if contender.name != OURS:
        record.compare(rates[OURS], rates[contender.name])
    return record


# ---- leases that are kept, and memory --------------------------------------------------------------------------------


def leases(bench: Bench) -> Iterator[list[Record]]:
    """Measure what many renewed leases cost, and whether any is lost. Only ours: no other library has them."""
    for situation in bench.effort.keeping:
        yield [_leases(bench, library, *situation) for library in ours()]


def _leases(bench: Bench, library: Library, many: int, ttl: int, seconds: float) -> Record:
    size, condition = bench.effort.usual, Condition.FROZEN
    record = Record("leases", condition.value, size, many, library.name, "µs", ttl=ttl)
    with setting(bench.kind, size, condition) as places, start(library, bench.environments, places.urls) as contender:
        contender.greet()
        try:
            _keep(record, places, contender, seconds, bench.effort.bound)
        except Unable as error:
            record.trouble = contender.trouble or str(error)
    return record


def _keep(record: Record, masters: Setting, contender: Contender, seconds: float, bound: float) -> None:
    weighed = contender.ask(f"weigh {record.ttl * 1000}", bound)
    empty = resident(contender.pid)
    # They are taken while the masters are near. With far ones, ten thousand would take minutes.
    contender.ask(f"keep {record.callers} {record.ttl * 1000}", bound + record.callers * TAKING)
    masters.strike()
    commands, cpu, begin = masters.commands(), cpu_seconds(contender.pid), time.perf_counter()
    contender.send(f"watch {seconds}")
    time.sleep(seconds / 3)
    masters.freeze(FREEZE)
    seen = contender.receive(seconds + bound)
    took, now, full = time.perf_counter() - begin, cpu_seconds(contender.pid), resident(contender.pid)
    record.samples, record.lost = seen["renewals"], seen["lost"]
    record.rate, record.objects = record.samples / took, weighed["objects"]
    if record.samples:
        record.commands = (masters.commands() - commands) / record.samples
        record.cpu = (now - cpu) * 1e6 / record.samples if now is not None and cpu is not None else None
    if full is not None and empty is not None:
        record.memory = (full - empty) / (record.callers - weighed["leases"])


def memory(bench: Bench) -> Iterator[list[Record]]:
    """Measure whether the memory grows while a process locks and unlocks for long. Only ours."""
    yield [_memory(bench, library) for library in ours()]


def _memory(bench: Bench, library: Library) -> Record:
    effort, size = bench.effort, bench.effort.usual
    with setting(bench.kind, size) as masters, start(library, bench.environments, masters.urls) as contender:
        contender.greet()
        part, grown = effort.lasting // PARTS, []
        for _ in range(PARTS):
            contender.take_turn(effort.bound, part, 2 * effort.bound)
            grown.append(resident(contender.pid))
        record = Record("memory", masters.condition.value, size, 1, library.name, "MiB", trouble=contender.troubles)
        sizes = [each for each in grown if each is not None]
        record.fill([each / 2**20 for each in sizes])
        record.samples = len(contender.pairs)
        if sizes:
            # The first tenth does not count: the process allocates what it keeps.
            early = sizes[len(sizes) // 10]
            record.memory = (sizes[-1] - early) / (record.samples * 0.9)
        return record


# ---- beside a plain lock and unlock ----------------------------------------------------------------------------------


def block(bench: Bench) -> Iterator[list[Record]]:
    """Measure an empty block on one server, of a mutex and of redis-py's lock, each beside our lock and unlock."""
    with (
        setting(bench.kind, 1) as masters,
        bench.contenders(masters.urls, BLOCKS) as contenders,
        bench.contenders(masters.urls, ours()[:2] * 2) as controls,
    ):
        yield _checked_pairs("block", bench.effort, masters, contenders, controls)


def _checked_pairs(
    scenario: str, effort: Effort, masters: Setting, contenders: Sequence[Contender], controls: Sequence[Contender]
) -> list[Record]:
    """Measure contenders, each beside its control in the same turns."""
    _take_all_turns(effort, [*contenders, *controls], masters)
    records = [_pairs_record(scenario, contender, contenders[0], masters) for contender in contenders]
    for record, contender, control in zip(records, contenders, controls, strict=True):
        record.check(contender.turns, control.turns)
    return records


def tell(contenders: Sequence[Contender], question: str) -> None:
    """Ask all contenders at once. `answers` returns the answers."""
    for contender in contenders:
        if not contender.trouble:
            try:
                contender.send(question)
            except Unable as error:
                contender.trouble = str(error)


def answers(contenders: Sequence[Contender], bound: float) -> list[dict[str, Any]]:
    """Return the answers of all contenders. The answer is empty if one failed, and its ``trouble`` says why."""
    return [_answer(contender, bound) for contender in contenders]


def _answer(contender: Contender, bound: float) -> dict[str, Any]:
    if contender.trouble:
        return {}
    try:
        return contender.receive(bound)
    except Unable as error:
        contender.trouble = str(error)
        return {}


# ---- managers that are not kept --------------------------------------------------------------------------------------


def managers(bench: Bench) -> Iterator[list[Record]]:
    """Measure pairs with a new manager for each, beside pairs with one manager."""
    libraries = [library for library in LIBRARIES if library.most >= bench.effort.usual]
    with (
        setting(bench.kind, bench.effort.usual) as masters,
        bench.contenders(masters.urls, libraries) as contenders,
        bench.contenders(masters.urls, libraries) as controls,
    ):
        for contender in contenders:
            contender.work = "fresh"
        yield _checked_pairs("managers", bench.effort, masters, contenders, controls)


# ---- programs that start ---------------------------------------------------------------------------------------------

# It prints its process id and the time, and ends with its standard input.
STARTED = ("bash", "-c", "echo $$ $EPOCHREALTIME; read -r _")


def run(bench: Bench) -> Iterator[list[Record]]:
    """Measure how long `redlock run` and `flock` take until their command runs, and their memory meanwhile."""
    with setting(bench.kind, bench.effort.usual) as masters, tempfile.NamedTemporaryFile() as file:
        addresses = [word for url in masters.urls for word in ("--redis", url)]
        commands = {
            OURS: [sys.executable, "-m", "redlock", *addresses, "run", "bench:run", "--", *STARTED],
            "flock": ["flock", file.name, *STARTED],
        }
        records = [Record("run", Condition.HEALTHY.value, masters.size, 1, name, "ms") for name in commands]
        starts = [[_start(command) for command in commands.values()] for _ in range(bench.effort.starts)]
    for record, started in zip(records, zip(*starts, strict=True), strict=True):
        times, sizes, processes = zip(*started, strict=True)
        record.fill(times)
        record.memory, record.processes = statistics.median(sizes), max(processes)
    yield records


def _start(command: Sequence[str]) -> tuple[float, int, int]:
    """Run `STARTED` in a program that locks.

    Returns:
        The milliseconds until it ran, the bytes of the largest process of the program, and how many it has.
    """
    begin = time.time()
    with subprocess.Popen(
        command, cwd="/", env=plain_environment(), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as program:
        assert program.stdout is not None  # noqa: S101 (for mypy)
        pid, at = program.stdout.readline().split()
        processes = [each for each in family(program.pid) if each != int(pid)]
        return (float(at) - begin) * 1000, max(resident(each) or 0 for each in processes), len(processes)


def first_lock(bench: Bench) -> Iterator[list[Record]]:
    """Measure the time from the start of a process until it holds a lock, for this library and redlock-py."""
    pythons = {
        library.name: library.command(bench.environments)[0] for library in LIBRARIES if library.adapter == "redlock"
    }
    times: dict[str, list[float | None]] = {name: [] for name in pythons}
    with setting(bench.kind, 1, Condition.HEALTHY) as masters:
        for python in pythons.values():
            _first_lock_ms(python, masters.urls)  # writes the bytecode files
        for _ in range(bench.effort.starts):
            for name, python in pythons.items():
                times[name].append(_first_lock_ms(python, masters.urls))
    records = [Record("first lock", Condition.HEALTHY.value, 1, 1, name, "ms") for name in pythons]
    for record in records:
        record.fill([sample for sample in times[record.contender] if sample])
        if record.contender != OURS:
            record.compare(times[OURS], times[record.contender])
    yield records


FIRST_LOCK = """
import sys, time, redlock
manager = redlock.Redlock(sys.argv[1:])
lock = manager.lock("bench:first", 10_000)
assert lock
print(time.time())
manager.unlock(lock)
"""


def _first_lock_ms(python: str, urls: Sequence[str]) -> float:
    begin = time.time()
    held = subprocess.check_output([python, "-c", FIRST_LOCK, *urls], cwd="/", env=plain_environment())
    return (float(held) - begin) * 1000


SCENARIOS: tuple[Callable[[Bench], Iterator[list[Record]]], ...] = (
    pairs,
    crowd,
    leases,
    memory,
    block,
    managers,
    run,
    first_lock,
)
