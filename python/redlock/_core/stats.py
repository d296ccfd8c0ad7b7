"""The types returned by ``Redlock.stats()``."""

from dataclasses import dataclass


@dataclass(frozen=True)
class ServerStats:
    """The health of one server. Managers in the same process that use the same servers share these values.

    Attributes:
        name: The server's address, as shown in log messages.
        failure: The server's quarantine, or an error from the last minute that it has not recovered from, or ``None``.
        errors: The number of error replies and connection failures.
        timeouts: The number of times the server did not respond in time.
    """

    name: str
    failure: str | None
    errors: int
    timeouts: int


@dataclass(frozen=True)
class Stats:
    """A snapshot of a manager's counters. A forked child counts from zero.

    Attributes:
        acquired: The number of locks and leases acquired.
        contended: The number of calls that failed because the lock was already held.
        unavailable: The number of calls that failed because fewer than a majority of servers responded.
        extended: The number of successful extensions and renewals.
        lost: The number of leases that were lost before being released.
        released: The number of leases released in time, plus locks released with ``unlock()``.
            ``force_release()`` does not count.
        unanswered_releases: The number of releases that a majority did not confirm in time. These are retried in the
            background.
        held: The number of leases currently held.
        waiting: The number of calls currently waiting for a lock, across all managers in this process that use the same
            servers. A call counts once its first attempt has failed, which can take five seconds if a server hangs.
        servers: The health of each server, in connection list order.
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
