"""The statistics of a manager."""

from dataclasses import dataclass


@dataclass(frozen=True)
class Histogram:
    """Durations, counted in buckets.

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
        """The number of durations in all buckets."""
        return sum(self.counts)


@dataclass(frozen=True)
class ServerStats:
    """One server, as seen by this manager and by others with the same servers in this process.

    Attributes:
        name: its address, as the log shows it.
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
        unavailable: calls that failed because no majority of servers answered.
        extended: extensions that succeeded, and renewals.
        lost: leases that ended before they were released.
        released: leases released in time, and locks unlocked.
        unanswered_releases: releases that no majority answered in time. They are repeated in the background.
        held: leases held now.
        waiting: calls that wait for a lock now, of all managers of the process that have the same servers.
        fenced: leases granted with a fencing token.
        fenced_at_once: leases whose fencing token needed no second round trip.
        wait: seconds from the call for a mutex or a semaphore to its lease.
        round_trip: seconds in which the servers answered an extension, or the release of a lease.
        servers: the state of each server, in the order of ``servers``.
    """

    acquired: int
    contended: int
    unavailable: int
    extended: int
    lost: int
    released: int
    unanswered_releases: int
    held: int
    waiting: int
    fenced: int
    fenced_at_once: int
    wait: Histogram
    round_trip: Histogram
    servers: tuple[ServerStats, ...]
