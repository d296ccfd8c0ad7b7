"""The `scale` scenario: every public operation at a usual size, ten times that and a hundred times that."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, NamedTuple

from .meter import Cost, Meter, Work, start_meter
from .workloads import Shape

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

FACTORS = 1, 10, 100
MAX_GROWTH = 2  # of CPU time and memory per unit of work
MAX_COMMANDS = 5  # times redis-py's
MAX_COMMAND_TIME = 0.01  # seconds
# Smaller amounts are noise, and count as this much.
MIN_CPU = 0.005  # seconds
MIN_MEMORY = 5_000_000  # bytes; a process can reuse about this much without growing
TIME_LIMIT = 240  # seconds after which no row starts. A row stops at its first timeout.

NATIVE = "threads", "asyncio"
NOT_CUSTOM = *NATIVE, "memory"  # custom clients have no fencing and no read-write locks
ALL = *NOT_CUSTOM, "custom", "custom asyncio"
CLI = ("CLI",)

HOLD = Work(None, "hold")
CYCLE = Work(None, "cycle")
RENEW = Work(None, "renew")
WAIT = Work("block", "wait")
SKIP = Work("fill", "skip")
OWNED = Work("fill", "owned")
LOCKED, STATUS, LOCKS, FORCE = (
    Work("fill", "query", (method,)) for method in ("locked", "status", "locks", "force_release")
)
CLI_LOCK = Work(None, "command", ("lock NAME 60000", "extend NAME KEY 60s", "unlock NAME KEY"))
CLI_RUN, CLI_DOCTOR = (Work(None, "command", (line,)) for line in ("run NAME -- true", "doctor"))
CLI_STATUS, CLI_LIST, CLI_FORCE = (
    Work("fill", "command", (line,)) for line in ("status NAME", "list PATTERN", "unlock --force NAME")
)

SEMAPHORE = Shape("semaphore", permits=1000)
READ = Shape("read")


class Case(NamedTuple):
    """One workload, and the field of its shape that is scaled from the ``usual`` size."""

    title: str
    work: Work
    dimension: str
    usual: int
    interfaces: tuple[str, ...] = ALL
    shape: Shape = Shape()
    has_peer: bool = False  # redis-py does the same job
    is_flat: bool = False  # the job stays the same at every size, so the unit of work is the whole job


CASES = [
    Case("lock()", HOLD, "leases", 20, shape=Shape("lock")),
    Case("lock()", CYCLE, "length", 1000, shape=Shape("lock")),
    Case("mutex", HOLD, "leases", 20, has_peer=True),
    Case("mutex", CYCLE, "length", 1000, has_peer=True),
    Case("mutex", CYCLE, "keys", 1000, has_peer=True, is_flat=True),
    Case("several names", HOLD, "names", 10),
    Case("fencing", HOLD, "leases", 10, NOT_CUSTOM, Shape("fenced")),
    Case("semaphore", CYCLE, "permits", 10, shape=SEMAPHORE),
    Case("semaphore", HOLD, "leases", 2, NOT_CUSTOM, Shape("semaphore", permits=200)),
    Case("semaphore", CYCLE, "length", 10, shape=Shape("semaphore", permits=10)),
    Case("read lock", HOLD, "leases", 20, NOT_CUSTOM, READ),
    Case("write lock", HOLD, "leases", 10, NOT_CUSTOM, Shape("write")),
    Case("skip_if_locked", SKIP, "leases", 10),
    Case("owned()", OWNED, "leases", 10),
    Case("renewal", RENEW, "leases", 10),
    Case("waiting for a mutex", WAIT, "waiters", 2, has_peer=True),  # redis-py's polling stalls with many more
    Case("waiting in a long queue", WAIT, "waiters", 10, NATIVE),
    Case("waiting for overlapping sets", WAIT, "waiters", 3, NATIVE, Shape("transfer")),
    Case("waiting for a semaphore", WAIT, "waiters", 2, shape=Shape("semaphore", permits=10)),
    Case("waiting for a semaphore", WAIT, "permits", 10, NATIVE, Shape("semaphore", waiters=500), is_flat=True),
    Case("waiting for a read lock", WAIT, "waiters", 2, NOT_CUSTOM, READ),
    Case("reading behind a writer", Work(None, "read_behind_writer"), "leases", 30, ("asyncio",), READ),
    Case("locked()", LOCKED, "length", 1000, has_peer=True),
    Case("locked() with readers", LOCKED, "leases", 10, NOT_CUSTOM, READ, is_flat=True),
    Case("status()", STATUS, "length", 100, has_peer=True),
    Case("status() with readers", STATUS, "leases", 10, NOT_CUSTOM, READ),
    Case("status() with permits", STATUS, "leases", 2, shape=Shape("semaphore", permits=200)),
    Case("locks()", LOCKS, "leases", 10, has_peer=True),
    Case("locks()", LOCKS, "length", 1000, has_peer=True),
    Case("locks()", LOCKS, "keys", 1000, has_peer=True),
    Case("locks() with brackets", LOCKS, "keys", 1000, shape=Shape(pattern="[jk]ob*"), has_peer=True),
    Case("force_release()", FORCE, "length", 100, has_peer=True),
    Case("force_release() with readers", FORCE, "leases", 10, NOT_CUSTOM, READ),
    Case("force_release() with permits", FORCE, "leases", 2, shape=Shape("semaphore", permits=200)),
    Case("lock, extend, unlock", CLI_LOCK, "length", 1000, CLI),
    Case("run", CLI_RUN, "length", 1000, CLI),
    Case("status", CLI_STATUS, "length", 100, CLI),
    Case("status with readers", CLI_STATUS, "leases", 10, CLI, READ),
    Case("list", CLI_LIST, "leases", 20, CLI),
    Case("list", CLI_LIST, "keys", 1000, CLI),
    Case("unlock --force with readers", CLI_FORCE, "leases", 10, CLI, READ),
    Case("doctor", CLI_DOCTOR, "keys", 1000, CLI, is_flat=True),
]


def scale(words: Sequence[str]) -> None:
    """Measure and print the rows whose title contains all ``words``."""
    rows = [(f"{case.title}: {case.dimension}, {name}", case, name) for case in CASES for name in case.interfaces]
    rows = [row for row in rows if all(word in row[0] for word in words)]
    if not rows:
        raise SystemExit(f"no row's title contains all of {words}; see CASES in benches/scale.py")

    print(f"\n{'':52}{'largest':>8}{'CPU':>18}{'memory':>18}{'commands':>19}{'longest':>9}")
    deadline = time.monotonic() + TIME_LIMIT
    peers: dict[Case, Cost | str] = {}
    missed = 0
    with start_meter() as meter:
        for title, case, interface in rows:
            if time.monotonic() > deadline:
                figures, misses = "", [f"not run within {TIME_LIMIT} s"]
            else:
                if case.has_peer and case not in peers:
                    peers[case] = _measure(meter, case, FACTORS[-1], "redis-py")
                figures, misses = judge(case, list(_measure_sizes(meter, case, interface)), peers.get(case))
            missed += bool(misses)
            mark = f"  MISS: {', '.join(misses)}" if misses else ""
            print(f"{title:52}{case.usual * FACTORS[-1]:8,}{figures}{mark}", flush=True)
    print(f"\n{missed} of {len(rows)} rows miss a bound")


def _measure(meter: Meter, case: Case, factor: int, interface: str) -> Cost | str:
    sizes = case.shape._asdict() | {case.dimension: case.usual * factor}
    return meter.measure(case.work, Shape(**sizes), interface)


def _measure_sizes(meter: Meter, case: Case, interface: str) -> Iterator[Cost | str]:
    """Yield the cost at each size, until one fails."""
    for factor in FACTORS:
        cost = _measure(meter, case, factor, interface)
        yield cost
        if isinstance(cost, str):
            return


def judge(case: Case, results: list[Cost | str], peer: Cost | str | None) -> tuple[str, list[str]]:
    """Return the figures of a row, and the bounds that it misses. ``peer`` is redis-py's cost at the largest size."""
    costs = [result for result in results if isinstance(result, Cost)]
    if failures := [result for result in (*results, peer) if isinstance(result, str)]:
        where = "redis-py" if len(costs) == len(FACTORS) else f"size {case.usual * FACTORS[len(costs)]:,}"
        return "", [f"{where}: {failures[0]}"]

    largest = costs[-1]
    cpu = _growth(case, [max(cost.cpu, MIN_CPU) for cost in costs])
    memory = _growth(case, [max(cost.memory, MIN_MEMORY) for cost in costs])
    commands = largest.commands / peer.commands if isinstance(peer, Cost) else 0
    longest = max(cost.longest_command for cost in costs)
    is_missed = {
        "CPU": cpu > MAX_GROWTH,
        "memory": memory > MAX_GROWTH,
        "commands": commands > MAX_COMMANDS,
        "longest command": longest > MAX_COMMAND_TIME,
    }
    figures = (
        f"{largest.cpu * 1000:8.0f} ms{cpu:6.1f}x{largest.memory / 1e6:8.1f} MB{memory:6.1f}x"
        f"{largest.commands:11,}{f'{commands:.1f}x' if commands else '':>8}{longest * 1000:6.0f} ms"
    )
    return figures, [bound for bound in is_missed if is_missed[bound]]


def _growth(case: Case, amounts: list[float]) -> float:
    """Return the amount per unit of work at the largest size, relative to the better one of the smaller sizes."""
    *smaller, largest = (each / (1 if case.is_flat else factor) for each, factor in zip(amounts, FACTORS, strict=True))
    return largest / min(smaller)
