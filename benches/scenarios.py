"""The measurements. Each scenario yields rows of a table, and compares the libraries of a row within one run."""

from __future__ import annotations

import contextlib
import math
import os
import statistics
import sys
import time
from typing import TYPE_CHECKING, Any

from .processes import IS_SOURCE_BUILD, SOURCE_BUILD, Library, deploy
from .results import OURS, Cell, Row, duration
from .worker import TTL, Call

if TYPE_CHECKING:
    from collections.abc import Iterator

MUTEXES = Library(OURS, "mutex"), Library(f"{OURS} asyncio", "async_mutex")
LOCKS = Library(OURS, "lock"), Library(f"{OURS} asyncio", "async_lock")
REDLOCK_PY = Library("redlock-py", "lock", ".venvs/redlock-py")
POTTERY = Library("pottery", "pottery", ".venvs/pottery")
REDIS_PY = Library("redis-py", "redis_py", ".venvs/redis-py")
ONE_SERVER = REDIS_PY, Library("python-redis-lock", "python_redis_lock", ".venvs/python-redis-lock")
POSTGRES = Library("PostgreSQL", "postgres")
ASYNC_BLOCKS = Library(OURS, "async_mutex"), REDIS_PY._replace(adapter="async_redis_py")
GREENLETS = Library(OURS, "gevent_lock"), Library("redlock-py", "gevent_lock", ".venvs/redlock-py-gevent")

EXPORTERS = {
    "Prometheus": "prometheus",
    "Prometheus in multiprocess mode": "prometheus_multiprocess",
    "OpenTelemetry": "otel",
}

ROUND_TRIP = 0.01  # seconds
WARM_UP = 1.0  # seconds in which callers connect and queues fill
TURNS, TURN = 20, 0.06  # how often, and for how many seconds, each library acquires a free lock
CROWD_TURNS, CROWD_TURN = 8, 0.4  # the same for many callers, of which each must get several calls
WINDOW = 4.0  # seconds in which acquisitions are counted
ROLLOUT_WINDOW = 30.0  # seconds; a failed call takes 0.6, so a shorter window would have too few
ROLLOUT_HOLD = 0.02  # seconds for which each process holds the lock
ROLLOUT_GAP = 0.03  # seconds between the calls of a process
ZONE_ROUND_TRIP = 0.002  # seconds between two zones
RACES, RACE_INTERVAL = 100, 0.1  # how often, and how many seconds apart, the zones race for a lock
BURSTS, BURST_THREADS = 50, 8
RATES = 50, 100, 200, 400  # requests/s; a lock can serve at most one per round trip
TIMEOUT = 1  # seconds for which each of these requests waits


def free() -> Iterator[Row]:
    """Measure how long callers need to acquire and release a free lock, and to find out that a lock is held."""
    for servers, round_trip, where in (
        (1, 0, "1 local server"),
        (3, 0, "3 local servers"),
        (1, ROUND_TRIP, "1 server"),
        (3, ROUND_TRIP, "3 servers"),
    ):
        yield Row(f"`lock()` + `unlock()`, {where}", _take_turns([*LOCKS, REDLOCK_PY], servers, round_trip))
        if (servers, round_trip) == (1, 0) and not IS_SOURCE_BUILD:
            from_source = LOCKS[0]._replace(environment=SOURCE_BUILD)
            yield Row(f"`lock()` + `unlock()`, {where}, source build", _take_turns([from_source, REDLOCK_PY], 1, 0))
        blocks = [*MUTEXES, POTTERY, *([*ONE_SERVER, POSTGRES] if servers == 1 else [])]
        yield Row(f"Empty `with` block, {where}", _take_turns(blocks, servers, round_trip))
        askers = [*MUTEXES, *([REDIS_PY] if servers == 1 else [])]
        yield Row(f"Failed attempt, {where}", _take_turns(askers, servers, round_trip, is_held=True))

    yield Row("Empty `async with` block, 1 local server", _take_turns([*ASYNC_BLOCKS], 1, 0))
    yield Row("`lock()` + `unlock()`, 8 threads, 1 local server", _take_turns_in_crowds([LOCKS[0], REDLOCK_PY], 8))
    yield Row("`lock()` + `unlock()`, 64 greenlets, 1 local server", _take_turns_in_crowds([*GREENLETS], 64))
    yield Row("Empty `async with` block, 256 tasks, 1 local server", _take_turns_in_crowds([*ASYNC_BLOCKS], 256))


def held() -> Iterator[Row]:
    """Measure the cost of one more lease for a caller that already holds many."""
    for leases in 1000, 20_000:
        yield Row(f"Empty `with` block while holding {leases:,} leases", _take_turns([*MUTEXES], 1, 0, leases=leases))


def metrics() -> Iterator[Row]:
    """Measure what each exporter adds to a block."""
    for exporter, adapter in EXPORTERS.items():
        libraries = [MUTEXES[0], Library(f"{OURS} instrumented", adapter)]
        yield Row(f"Empty `with` block, {exporter}", _take_turns(libraries, 1, 0))


def _take_turns(
    libraries: list[Library], servers: int, round_trip: float, *, is_held: bool = False, leases: int = 0
) -> dict[str, Cell]:
    """Let the libraries take short turns, so that other load on the machine affects all of them."""
    times: dict[str, list[float]] = {library.name: [] for library in libraries}
    with contextlib.ExitStack() as stack:
        if not round_trip:
            stack.enter_context(_on_one_core())
        workers = {}
        for library in libraries:
            (worker,), places = stack.enter_context(deploy([library], servers, round_trip))
            for server in places if is_held else ():
                server.admin.set("turns", "another")
            if leases:
                worker.ask("hold", leases)
            worker.ask("prepare", 1, "turns", 0 if is_held else TTL)
            worker.ask("loop", TURN)
            workers[library.name] = worker
        for name, worker in [*workers.items()] * TURNS:
            (calls,) = worker.ask("loop", TURN)
            times[name] += [ended - asked for asked, held, ended in calls if bool(held) != is_held]
    return {name: duration(statistics.median(sample)) for name, sample in times.items()}


@contextlib.contextmanager
def _on_one_core() -> Iterator[None]:
    """Keep the processes that start meanwhile on one core, if the system can.

    A single caller and its local server take turns anyway. If the scheduler separates them, each reply must first wake
    an idle core, which in a virtual machine can take longer than the call itself.
    """
    if sys.platform != "linux":
        yield
        return
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)})
    try:
        yield
    finally:
        os.sched_setaffinity(0, cores)


def _take_turns_in_crowds(libraries: list[Library], callers: int) -> dict[str, Cell]:
    """Return the median rate of one process of each library, whose callers all have a lock of their own."""
    rates: dict[str, list[float]] = {library.name: [] for library in libraries}
    with contextlib.ExitStack() as stack:
        workers = {}
        for library in libraries:
            (worker,), _ = stack.enter_context(deploy([library], 1, 0))
            worker.ask("prepare", callers, "turns:{}", TTL)
            worker.ask("loop", WARM_UP)
            workers[library.name] = worker
        for name, worker in [*workers.items()] * CROWD_TURNS:
            calls = _calls([worker.ask("loop", CROWD_TURN)])
            seconds = max(call.ended for call in calls) - min(call.asked for call in calls)
            rates[name].append(sum(call.held is not None for call in calls) / seconds)
    medians = {name: statistics.median(sample) for name, sample in rates.items()}
    return {name: Cell(rate, f"{float(f'{rate:.2g}'):.0f}/s") for name, rate in medians.items()}


def outage() -> Iterator[Row]:
    """Measure the release of a lock after a server has failed."""
    for fault, verb in ("freeze", "hung"), ("kill", "killed"):
        for servers, which in (3, "1 of 3 servers"), (1, "only server"):
            blocks = *MUTEXES, POTTERY, *(ONE_SERVER if servers == 1 else ())
            for what, libraries in ("`unlock()`", (*LOCKS, REDLOCK_PY)), ("Exit from `with`", blocks):
                cells = {each.name: sorted(_end_block(each, servers, fault) for _ in range(3))[1] for each in libraries}
                yield Row(f"{what}, {which} {verb}", cells)


def _end_block(library: Library, servers: int, fault: str) -> Cell:
    with deploy([library], servers, ROUND_TRIP) as ((worker,), (server, *_)):
        worker.ask("prepare", 1, "outage", TTL)
        worker.ask("loop", TURN)
        worker.ask("enter")
        time.sleep(0.3)  # after so long, a mutex also reads its lock before the release
        getattr(server, fault)()
        try:
            seconds, has_raised = worker.ask("exit", timeout=TTL)
        except TimeoutError:
            return Cell(TTL, f"over {TTL} s")
    return duration(seconds, "raises after " if has_raised else "")


def contention() -> Iterator[Row]:
    """Measure the throughput and the longest wait of one lock whose callers all acquire it in a loop."""
    peers = *ONE_SERVER, POSTGRES
    for who, processes, callers, servers, query, libraries in (
        ("12 processes", 12, 1, 1, "", (*MUTEXES, *peers)),
        ("4 processes of 5 callers", 4, 5, 1, "", (*MUTEXES, *peers)),
        ("12 processes, no client tracking", 12, 1, 1, "?protocol=2", (*MUTEXES, *ONE_SERVER)),
        ("12 processes, 3 servers", 12, 1, 3, "", MUTEXES),
        ("4 processes of 5 callers, 3 servers", 4, 5, 3, "", MUTEXES),
    ):
        for hold, block in ((0, 0), "empty block"), ((0.005, 0.005), "5 ms block"), ((0, 0.01), "random block"):
            cells = {}
            for library in libraries:
                with deploy([library] * processes, servers, ROUND_TRIP, query) as deployment:
                    deployment.ask_all("prepare", callers, "contended", TTL)
                    begin = time.perf_counter() + WARM_UP
                    calls = _calls(deployment.ask_all("loop", WARM_UP + WINDOW, *hold))
                rate = _rate(calls, begin)
                longest_wait = max((call.held or call.ended) - max(call.asked, begin) for call in calls)
                cells[library.name] = Cell(rate.value, f"{rate.text} ({duration(longest_wait).text})")
            yield Row(f"{who}, {block}", cells)


def simultaneous() -> Iterator[Row]:
    """Measure what happens when `lock()` calls for a free lock start at the same moment."""
    for servers, down, where in (
        (2, 0, "2 zones"),
        (3, 0, "3 zones"),
        (5, 0, "5 zones"),
        (3, 1, "1 of 3 servers killed"),
    ):
        cells = {library.name: _race(library, servers, down) for library in (*LOCKS, REDLOCK_PY)}
        yield Row(f"Races with a winner, {where}", cells)

    cells = {}
    for library in LOCKS[0], REDLOCK_PY:
        with deploy([library], 1, 0) as ((worker,), _):
            cells[library.name] = _share(worker.ask("burst", BURST_THREADS, BURSTS), BURST_THREADS * BURSTS)
    yield Row(f"Successful calls in bursts of {BURST_THREADS} threads", cells)


def _race(library: Library, servers: int, down: int) -> Cell:
    """Return the share of races with exactly one winner. Each zone has one server and one caller."""
    with deploy([library] * servers, servers, ZONE_ROUND_TRIP, in_zones=True) as deployment:
        for server in deployment.servers[:down]:
            server.kill()
        deployment.ask_all("race", [])  # imports the library
        begin = time.perf_counter() + WARM_UP
        wins = deployment.ask_all("race", [begin + number * RACE_INTERVAL for number in range(RACES)])
    return _share(sum(sum(race) == 1 for race in zip(*wins, strict=True)), RACES)


def rollout() -> Iterator[Row]:
    """Measure how many `lock()` calls succeed on a busy lock, while a rolling deploy replaces redlock-py."""
    processes = 6
    for round_trip, where in (0, "local server"), (ROUND_TRIP, "1 server"):
        for upgraded in 0, processes // 2, processes:
            libraries = [LOCKS[0]] * upgraded + [REDLOCK_PY] * (processes - upgraded)
            with deploy(libraries, 1, round_trip) as deployment:
                deployment.ask_all("prepare", 1, "busy", TTL)
                answers = deployment.ask_all("loop_with_gaps", ROLLOUT_WINDOW, ROLLOUT_HOLD, ROLLOUT_GAP)
            groups = {OURS: answers[:upgraded], REDLOCK_PY.name: answers[upgraded:]}
            cells = {name: _success_rate(_calls(group)) for name, group in groups.items() if group}
            yield Row(f"{upgraded} of {processes} processes upgraded, {where}", cells)


def _success_rate(calls: list[Call]) -> Cell:
    """Return the share of the calls that acquired the lock."""
    return _share(sum(call.held is not None for call in calls), len(calls))


def _share(count: int, total: int) -> Cell:
    return Cell(count / total, f"{count / total:.0%}")


def load() -> Iterator[Row]:
    """Measure the throughput of one lock whose requests arrive from four processes at fixed rates."""
    processes = 4
    for rate in RATES:
        cells = {}
        for library in (*MUTEXES, *ONE_SERVER, POSTGRES):
            with deploy([library] * processes, 1, ROUND_TRIP) as deployment:
                # There are more callers than can wait at once, since a call ends a little after its timeout.
                deployment.ask_all("prepare", math.ceil(1.2 * rate * TIMEOUT / processes), "loaded", TIMEOUT)
                begin = time.perf_counter() + 0.3  # the threads start meanwhile
                times = [begin + number / rate for number in range(round(rate * (WARM_UP + WINDOW)))]
                for number, worker in enumerate(deployment.workers):
                    worker.send("offer", times[number::processes])
                answers = [worker.receive() for worker in deployment.workers]
            cells[library.name] = _rate(_calls(answers), begin + WARM_UP)
        yield Row(f"{rate} requests/s", cells, rate)


def _calls(answers: list[Any]) -> list[Call]:
    """Return the calls of all callers in all workers."""
    return [Call(*call) for answer in answers for calls in answer for call in calls]


def _rate(calls: list[Call], begin: float) -> Cell:
    """Return the acquisitions per second within the window that starts at ``begin``."""
    rate = sum(begin <= (call.held or 0) < begin + WINDOW for call in calls) / WINDOW
    return Cell(rate, f"{rate:.0f}/s")


SCENARIOS = {
    scenario.__name__: scenario for scenario in (free, held, metrics, outage, contention, simultaneous, rollout, load)
}
