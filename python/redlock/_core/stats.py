"""The statistics of a manager."""

from dataclasses import dataclass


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
    servers: tuple[ServerStats, ...]
