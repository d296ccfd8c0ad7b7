"""The results: one flat record for each number that a table or a plot shows, saved as JSON and as CSV."""

from __future__ import annotations

import csv
import json
import statistics
from dataclasses import asdict, dataclass, fields
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence
    from pathlib import Path

OURS = "redlock-rs"
# A fixed commit, which the Makefile installs. Beside only the step before, small losses add up unnoticed.
BASELINE = f"{OURS} 3664e01"
DISTANT = "a round trip of 10 ms"  # the condition in which contention is judged


class Spread(NamedTuple):
    """A median and the middle half around it."""

    median: float
    low: float
    high: float

    @classmethod
    def of(cls, sample: Sequence[float]) -> Spread:
        """Return the spread of a sample, which must not be empty."""
        if len(sample) == 1:
            return cls(sample[0], sample[0], sample[0])
        low, median, high = statistics.quantiles(sample, n=4, method="inclusive")
        return cls(median, low, high)


@dataclass
class Record:
    """One contender in one situation.

    Attributes:
        scenario: a key of ``tables.TITLES``.
        condition: the condition of the masters, as `Condition` names it.
        masters: the number of masters.
        callers: how many callers there are at once, or how many leases are held.
        contender: the name of the library.
        unit: the unit of the following numbers.
        samples: the size of the sample. If it is 0, the contender cannot do this, and the numbers are None.
        median: the median of the sample, with the quartiles in ``low`` and ``high``.
        p99: the 99th percentile.
        worst: the largest number.
        locked: the median time until the lock was held, if the numbers are for lock and unlock together.
        first: the time of the first call after a master broke.
        control: the median of the same contender in the same turns, with plain pairs of one manager.
        times: the contender's median in a turn divided by that of its control: the median over all turns.
        ours: the median of `OURS` in a turn divided by this contender's: the median over all turns.
        cpu: microseconds of processor time in the contender's process, for an operation or for a second of a waiter.
        calls: system calls for an operation (or what else was counted, as ``machine["system calls"]`` says).
        commands: how many commands all masters together carried out for an operation.
        least: how often the process or thread with the fewest grants held the lock; ``most`` is for the one with the
            most.
        connections: the number of connections of all waiters to all masters.
        ttl: the TTL of leases in seconds.
        rate: operations a second.
        lost: how many leases were lost.
        memory: bytes by which the process grew for an operation or a lease; ``objects`` is the share of Python's
            objects. For a program, the bytes of its largest process.
        processes: the number of processes with callers, if there are several, or of a program.
        descriptors: the largest number of open descriptors in a process.
        round_trip: the measured round trip to a server, in milliseconds.
        load: how many requests are due for each round trip; ``offered`` is how many were really made in a second.
        timeout: the seconds for which a request waits; ``unserved`` is the percentage that got no grant.
        recovery: the seconds from the end of this load until the last request failed.
        trouble: what went wrong; empty if nothing did.
    """

    scenario: str
    condition: str
    masters: int
    callers: int
    contender: str
    unit: str
    samples: int = 0
    median: float | None = None
    low: float | None = None
    high: float | None = None
    p99: float | None = None
    worst: float | None = None
    locked: float | None = None
    first: float | None = None
    control: float | None = None
    times: float | None = None
    times_low: float | None = None
    times_high: float | None = None
    ours: float | None = None
    ours_low: float | None = None
    ours_high: float | None = None
    cpu: float | None = None
    calls: float | None = None
    commands: float | None = None
    least: int | None = None
    most: int | None = None
    connections: int | None = None
    ttl: int = 0
    rate: float | None = None
    lost: int | None = None
    memory: float | None = None
    objects: float | None = None
    processes: int = 0
    descriptors: int | None = None
    round_trip: float = 0
    load: float = 0
    offered: float | None = None
    timeout: float = 0
    unserved: float | None = None
    recovery: float | None = None
    trouble: str = ""

    @property
    def pace(self) -> float:
        """The grants for each two round trips."""
        return (self.rate or 0) * 2 * self.round_trip / 1000

    def fill(self, sample: Sequence[float]) -> None:
        """Describe a sample, which may be empty."""
        self.samples = len(sample)
        if sample:
            self.median, self.low, self.high = Spread.of(sample)
            self.worst = max(sample)
        if len(sample) > 1:
            self.p99 = statistics.quantiles(sample, n=100, method="inclusive")[98]

    def compare(self, ours: Sequence[float | None], theirs: Sequence[float | None]) -> None:
        """Compare our results with the contender's, turn by turn."""
        if ratios := _ratios(ours, theirs):
            self.ours, self.ours_low, self.ours_high = Spread.of(ratios)

    def check(self, turns: Sequence[float | None], control: Sequence[float | None]) -> None:
        """Compare the contender with its control, turn by turn."""
        if medians := [each for each in control if each]:
            self.control = statistics.median(medians)
        if ratios := _ratios(turns, control):
            self.times, self.times_low, self.times_high = Spread.of(ratios)


def _ratios(some: Sequence[float | None], others: Sequence[float | None]) -> list[float]:
    """Divide the medians of each turn. A turn does not count if one of them has none."""
    return [a / b for a, b in zip(some, others, strict=False) if a and b]


@dataclass
class Results:
    """The results of one run.

    Attributes:
        machine: what readers must know to compare the numbers with others.
        records: the records in the order in which they were measured.
    """

    machine: dict[str, str]
    records: list[Record]

    def where(self, condition: Callable[[Record], bool]) -> list[Record]:
        """Return the records for which ``condition`` is true."""
        return [record for record in self.records if condition(record)]

    def of_this_revision(self) -> Results:
        """Return the results without the baseline."""
        return Results(self.machine, self.where(lambda record: record.contender != BASELINE))

    def save(self, directory: Path, name: str) -> Path:
        """Write both files.

        Returns:
            The path of the JSON.
        """
        directory.mkdir(parents=True, exist_ok=True)
        rows = [asdict(record) for record in self.records]
        path = directory / f"{name}.json"
        path.write_text(json.dumps({"machine": self.machine, "records": rows}, indent=1) + "\n")
        with (directory / f"{name}.csv").open("w", newline="") as file:
            writer = csv.DictWriter(file, [field.name for field in fields(Record)])
            writer.writeheader()
            writer.writerows(rows)
        return path

    @classmethod
    def load(cls, path: Path) -> Results:
        """Read what `save` has written."""
        content = json.loads(path.read_text())
        return cls(content["machine"], [Record(**row) for row in content["records"]])


def contenders(records: Iterable[Record]) -> list[str]:
    """Return the names of the contenders: ours first, then the others in the order in which they were measured."""
    names = dict.fromkeys(record.contender for record in records)
    return sorted(names, key=lambda name: not name.startswith(OURS))
