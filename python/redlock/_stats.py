"""Statistics of a manager: :class:`Activity` counts, and :class:`Stats` is a snapshot for callers.

Counters have no lock, since a fork could leave it locked forever. They are exact with the GIL. On a free-threaded
interpreter, two threads that count at the same instant may be counted once.
"""

from bisect import bisect_left
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from redlock._redlock import Engine, now

# Upper bounds in seconds, from a round trip within a rack to a wait that a user notices.
BOUNDS = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 60.0)


class Times:
    """How often something took how long."""

    counts: list[int]
    sum: float

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS) + 1)
        self.sum = 0.0

    def add(self, seconds: float) -> None:
        """Count one."""
        self.counts[bisect_left(BOUNDS, seconds)] += 1
        self.sum += seconds

    @contextmanager
    def timed(self) -> Iterator[None]:
        """Count how long the block takes, if it raises nothing."""
        start = now()
        yield
        self.add(now() - start)


class Activity:
    """The counters of one manager. In a forked child, they go on from the parent's counts.

    Attributes:
        failing_releases: the masters on which the last release failed. Only changes are logged.
    """

    acquired: int
    contended: int
    unavailable: int
    extended: int
    lost: int
    released: int
    fenced: int
    fenced_at_once: int
    wait: Times
    round_trip: Times
    failing_releases: set[object]

    def __init__(self) -> None:
        self.acquired = self.contended = self.unavailable = 0
        self.extended = self.lost = self.released = 0
        self.fenced = self.fenced_at_once = 0
        self.wait = Times()
        self.round_trip = Times()
        self.failing_releases = set()

    def refuse(self, *, contended: bool) -> None:
        """Count a call that failed, because others hold the lock or because no quorum answered."""
        if contended:
            self.contended += 1
        else:
            self.unavailable += 1


@dataclass(frozen=True)
class Histogram:
    """How often something took how long, by buckets.

    Attributes:
        bounds: upper bounds of the buckets in seconds, rising; the last bucket has none.
        counts: how many times fell into each bucket, without those in lower buckets. There is one more than bounds.
        sum: all times together, in seconds.
    """

    bounds: tuple[float, ...]
    counts: tuple[int, ...]
    sum: float

    @property
    def count(self) -> int:
        """How many there were."""
        return sum(self.counts)


@dataclass(frozen=True)
class MasterStats:
    """One master, as seen by this manager and by others with the same masters in this process.

    Attributes:
        name: as in the log.
        failure: its last error, if it has not answered since; else ``None``.
        errors: how often it answered with an error, or a connection to it failed.
        timeouts: how often it gave no answer in time.
    """

    name: str
    failure: str | None
    errors: int
    timeouts: int


@dataclass(frozen=True)
class Stats:
    """A snapshot of what a manager has done so far.

    Attributes:
        acquired: locks and leases granted.
        contended: calls that failed because others hold the lock.
        unavailable: calls that failed because no quorum of masters answered.
        extended: extensions that succeeded, those by ``auto_extend`` among them.
        lost: leases that ended before they were released.
        released: leases released in time, and locks unlocked.
        held: leases held now.
        waiting: calls that wait for a lock now, of all managers of the process that have the same masters.
        fenced: leases granted with a fencing token.
        fenced_at_once: how many of those needed no second round.
        wait: seconds from a call of ``acquire`` to the lease.
        round_trip: seconds in which the masters answered an extension, or the release of a lease.
        masters: in the order of ``servers``.
    """

    acquired: int
    contended: int
    unavailable: int
    extended: int
    lost: int
    released: int
    held: int
    waiting: int
    fenced: int
    fenced_at_once: int
    wait: Histogram
    round_trip: Histogram
    masters: tuple[MasterStats, ...]


def snapshot(
    activity: Activity, held: int, engine: Engine | None, masters: Iterable[tuple[str, tuple[str | None, int, int]]]
) -> Stats:
    """Return the present counts.

    Args:
        activity: the manager's counters.
        held: how many of its leases are held.
        engine: the manager's engine, if it has one.
        masters: each one's name, and its failure, errors and timeouts.
    """
    extended, counts, seconds = engine.renewals() if engine else (0, [0] * (len(BOUNDS) + 1), 0.0)
    times = activity.round_trip
    return Stats(
        acquired=activity.acquired,
        contended=activity.contended,
        unavailable=activity.unavailable,
        extended=activity.extended + extended,
        lost=activity.lost,
        released=activity.released,
        held=held,
        waiting=engine.waiting if engine else 0,
        fenced=activity.fenced,
        fenced_at_once=activity.fenced_at_once,
        wait=Histogram(BOUNDS, tuple(activity.wait.counts), activity.wait.sum),
        round_trip=Histogram(BOUNDS, tuple(map(sum, zip(times.counts, counts, strict=True))), times.sum + seconds),
        masters=tuple(MasterStats(name, *health) for name, health in masters),
    )
