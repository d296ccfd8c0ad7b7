"""Helpers for tests in which a restart or a failover loses a held lock."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest
import redis

from redlock import Redlock

from .locks import HANG_TIMEOUT, take
from .servers import LOOPBACK, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator

    from .locks import HasUrl
    from .servers import Server

GRACE_PERIOD = 2.0  # seconds
IDLE_SPELL = 1.2  # seconds; longer than the engine's intervals between checks, and until it distrusts a connection
LONG_TTL = 120  # seconds; no renewal is due during a test, so only a restart explains one
RESTART = "restart or failover"  # part of the message of a loss
ASSUMED_RESTART = "may have restarted"  # part of that message, and of the log, where no identity shows a restart

# Server arguments for a user who lacks INFO, as under the stock ACL rules of some providers.
USER_WITHOUT_INFO = ("--user", "app", "on", ">secret", "~*", "&*", "+@all", "-@dangerous")

# For a test that needs thousands of round trips, measures throughput, or sets its own delays.
WITHOUT_LATENCY = pytest.mark.parametrize("round_trips", [LOOPBACK], ids=["loopback"])

_NUMBERS = itertools.count()


def stranger(*places: HasUrl, **options: Any) -> Redlock:
    """A manager with its own pool. Like a new process, it knows nothing about these servers."""
    return Redlock([f"{place.url}?client_name=stranger{next(_NUMBERS)}" for place in places], **options)


def as_user(place: Any) -> Any:
    """The address of a server or a proxy, for the user of `USER_WITHOUT_INFO`."""
    return SimpleNamespace(url=f"redis://app:secret@{place.host}:{place.port}")


def grace_periods(caplog: pytest.LogCaptureFixture) -> int:
    """The number of logged grace periods."""
    return sum("new leases wait" in message for message in caplog.messages)


def lock_once(dlm: Any, name: str = "r") -> float:
    """Acquire and release a mutex, and return how many seconds that took."""
    start = time.monotonic()
    take(dlm, name, timeout=HANG_TIMEOUT).release()
    return time.monotonic() - start


@contextlib.contextmanager
def flushing(server: Server, db: int, interval: float = 0.1) -> Iterator[None]:
    """Flush one database every ``interval`` seconds, whenever the server is up."""
    client, is_over = server.client(db=db), threading.Event()

    def flush() -> None:
        while not is_over.wait(interval):
            with contextlib.suppress(redis.RedisError):
                client.flushdb()

    thread = threading.Thread(target=flush)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def restart_until_restored(server: Server, lease: Any) -> None:
    """Restart an only server without its data, and wait until it has the lost lease's value again."""
    server.restart()
    wait_until(lambda: server.get(lease.name) == lease.key, what="the restored key")
    assert lease.lost


def cut_off(replica: Server) -> None:
    """Make a replica miss all later writes, because it cannot authenticate with its master."""
    replica.admin.config_set("masterauth", "wrong")
    replica.admin.client_kill_filter(_type="master")
