"""Between the engine's decision and the return to the caller, delays reduce the validity and exceptions propagate."""

from __future__ import annotations

import asyncio
import logging
import queue
import sys
import time

import pytest

from redlock import CannotObtainLock, LockLost, Redlock
from redlock._asyncio.loop_host import _Caller
from support.clients import CustomClient
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, amanager, atake, awarm, manager, nothing_left, take, warm

DRIFT_MS = TTL_MS // 100 + 2
DELAY = 0.4  # seconds
SHORT_MS = 300  # shorter than `DELAY`
LONG_MS = 1000  # short enough to wait for expiry, long enough to survive a stall of the machine


class Slow(logging.Handler):
    """Takes a given number of seconds for each record."""

    def __init__(self, seconds):
        super().__init__()
        self._seconds = seconds
        self.is_used = False

    def emit(self, _record):
        time.sleep(self._seconds)
        self.is_used = True


class RaisingOnce(logging.Handler):
    """Raises an exception while the first record is written, like a signal handler that terminates the program."""

    def __init__(self, end):
        super().__init__()
        self._end = [end]

    def emit(self, _record):
        if self._end:
            raise self._end.pop()


class Failing(logging.Handler):
    """Raises an exception for each record that contains a text."""

    def __init__(self, error, text=""):
        super().__init__()
        self._error, self._text = error, text

    def emit(self, record):
        if self._text in record.getMessage():
            raise self._error


@pytest.fixture
def handler():
    """Adds a handler to the logger for the duration of the test."""
    logger = logging.getLogger("redlock")
    added = []

    def add(one):
        logger.addHandler(one)
        added.append(one)

    yield add
    for one in added:
        logger.removeHandler(one)


@pytest.fixture
def degraded(masters, spawn):
    """Three servers. The last one is down, and the first call logs that: no test before has logged it."""
    servers = [*masters(2), spawn(wait=False)]
    servers[2].kill()
    return servers


# -- the validity that a caller gets -----------------------------------------------------------------------------------


def test_slow_logging_reduces_lock_validity(degraded, handler):
    handler(Slow(DELAY))
    lock = manager(degraded).lock("r", TTL_MS)
    assert 0 < lock.validity <= TTL_MS - DRIFT_MS - DELAY * 1000


def test_slow_logging_reduces_lease_validity(degraded, handler):
    handler(Slow(DELAY))
    with manager(degraded).mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        assert 0 < lease.remaining * 1000 <= TTL_MS - DRIFT_MS - DELAY * 1000


@pytest.mark.slow
def test_slow_logging_reduces_extension_validity(masters, handler):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    lock = dlm.lock("r", TTL_MS)
    servers[2].kill()
    slow = Slow(DELAY)
    handler(slow)
    # A quorum may decide before the engine notices that the third master is down. Then a later call logs it.
    while not slow.is_used:
        extended = dlm.extend(lock, TTL_MS)
    assert 0 < extended.validity <= TTL_MS - DRIFT_MS - DELAY * 1000


def test_lock_fails_on_expiry_during_logging(degraded, handler):
    handler(Slow(DELAY))
    assert manager(degraded, retry_count=1).lock("r", SHORT_MS) is False


@pytest.mark.slow
def test_acquire_raises_on_expiry_during_logging(degraded, handler):
    handler(Slow(DELAY))
    with pytest.raises(CannotObtainLock):
        take(manager(degraded), "r", ttl=SHORT_MS / 1000, timeout=0, renew=False)


@pytest.fixture
def busy(monkeypatch):
    """Keeps the event loop busy between the end of an operation and the task that waits for it."""
    finish = _Caller.finish

    def late(call, outcome):
        time.sleep(DELAY)
        finish(call, outcome)

    return lambda: monkeypatch.setattr(_Caller, "finish", late)


@pytest.mark.slow
def test_busy_event_loop_reduces_validity(masters, busy):
    async def main():
        adlm = amanager(servers, retry_count=1)
        await awarm(adlm, servers)
        busy()
        lock = await adlm.lock("r", TTL_MS)
        assert 0 < lock.validity <= TTL_MS - DRIFT_MS - DELAY * 1000
        extended = await adlm.extend(lock, TTL_MS)
        assert 0 < extended.validity <= TTL_MS - DRIFT_MS - DELAY * 1000
        await adlm.unlock(lock)

    servers = masters(3)
    asyncio.run(main())


@pytest.mark.slow
def test_async_calls_fail_on_expiry_in_busy_loop(masters, busy):
    async def main():
        adlm = amanager(servers, retry_count=1)
        await awarm(adlm, servers)
        lock = await adlm.lock("other", TTL_MS)
        busy()
        assert await adlm.lock("r", SHORT_MS) is False
        with pytest.raises(CannotObtainLock):
            await atake(adlm, "r", ttl=SHORT_MS / 1000, timeout=0, renew=False)
        assert await adlm.extend(lock, SHORT_MS) is False

    servers = masters(3)
    asyncio.run(main())


# -- exceptions that terminate the program while a record is written ---------------------------------------------------


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_lock_propagates_interrupt_from_logging(degraded, handler, end):
    """The lock is released first."""
    dlm = manager(degraded)
    handler(RaisingOnce(end))
    with pytest.raises(end):
        dlm.lock("r", TTL_MS)
    nothing_left(degraded[:2])
    assert dlm.lock("r", TTL_MS)


def test_unlock_completes_despite_interrupt_from_logging(masters, handler):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    lock = dlm.lock("r", TTL_MS)
    servers[2].kill()
    handler(RaisingOnce(KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        dlm.unlock(lock)
    nothing_left(servers[:2])


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_interrupt_from_logging_stops_event_loop(degraded, handler, end):
    """As with any other callback, the tasks are cancelled and release their locks."""

    async def main():
        await amanager(degraded).lock("r", TTL_MS)
        await asyncio.sleep(60)

    handler(RaisingOnce(end))
    with pytest.raises(end):
        asyncio.run(main())
    nothing_left(degraded[:2])


def test_lock_succeeds_despite_log_handler_error(degraded, handler, monkeypatch):
    reported = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: reported.append(str(unraisable.exc_value)))
    handler(RaisingOnce(OSError("no space left")))
    assert manager(degraded).lock("r", TTL_MS)
    assert reported == ["no space left"]


# -- log handlers that fail when a lease is lost -----------------------------------------------------------------------


def take_over(servers, name):
    for server in servers:
        server.admin.set(name, "another", px=TTL_MS)


@pytest.mark.timing
@pytest.mark.parametrize("error", [OSError, SystemExit])
@pytest.mark.parametrize("is_custom", [False, True], ids=["engine", "custom clients"])
def test_on_lost_runs_despite_log_handler_error(masters, handler, is_custom, error):
    """The renewer thread continues: it reports later losses, and extends the leases of custom clients."""
    servers, losses = masters(3), queue.SimpleQueue()
    clients = [CustomClient(host=server.host, port=server.port) for server in servers]
    dlm = Redlock(clients) if is_custom else manager(servers)
    warm(dlm, servers)
    handler(Failing(error))
    with dlm.mutex("kept", ttl=LONG_MS / 1000) as kept:
        leases = [take(dlm, name, ttl=LONG_MS / 1000, on_lost=losses.put) for name in ("first", "second")]
        for lease in leases:
            take_over(servers, lease.name)
            assert losses.get(timeout=HANG_TIMEOUT) is lease
        time.sleep(2 * LONG_MS / 1000)
        kept.ensure()
    for client in clients:
        client.close()


def test_loss_cancels_task_despite_log_handler_error(masters, handler):
    servers, losses = masters(3), []

    async def main():
        with pytest.raises(LockLost):
            async with amanager(servers).mutex("r", ttl=LONG_MS / 1000, on_lost=losses.append) as lease:
                take_over(servers, "r")
                await asyncio.sleep(HANG_TIMEOUT)
                pytest.fail("it was not cancelled")
        assert losses == [lease]

    handler(Failing(OSError, "is lost"))
    asyncio.run(main())


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_extend_propagates_interrupt_from_logging(masters, handler, end):
    servers = masters(3)
    lease = take(manager(servers), "r", ttl=TTL_SECONDS, renew=False)
    take_over(servers, "r")
    handler(Failing(end, "is lost"))
    with pytest.raises(end):
        lease.extend()
