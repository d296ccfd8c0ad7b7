"""Between the engine's decision and the return to the caller, delays reduce the validity and exceptions propagate."""

from __future__ import annotations

import asyncio
import logging
import queue
import sys
import time

import pytest

from redlock import CannotObtainLock, LockLost, Redlock
from redlock._asyncio.loop_host import _Call
from support.clients import Own
from support.locks import PROMPT, TTL, TTL_SECONDS, amanager, atake, awarm, manager, nothing_left, take, warm

pytestmark = pytest.mark.once

DRIFT = TTL // 100 + 2
NAP = 0.4  # seconds
SHORT = 300  # ms: shorter than a nap
LONG = 1000  # ms: short enough to wait for its end, long enough to survive a stall of the machine


class Slow(logging.Handler):
    """Takes a given number of seconds for each record."""

    def __init__(self, seconds):
        super().__init__()
        self._seconds = seconds
        self.is_used = False

    def emit(self, _record):
        time.sleep(self._seconds)
        self.is_used = True


class Ending(logging.Handler):
    """Raises an exception while the first record is written, like a signal handler that ends the program."""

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
def degraded(spawn):
    """Three servers. The last one is down, and the first call logs that: no test before has logged it."""
    servers = [spawn() for _ in range(3)]
    servers[2].kill()
    return servers


# -- the validity that a caller gets -----------------------------------------------------------------------------------


def test_logging_time_is_subtracted_from_the_validity_of_a_lock(degraded, handler):
    handler(Slow(NAP))
    lock = manager(degraded).lock("r", TTL)
    assert 0 < lock.validity <= TTL - DRIFT - NAP * 1000


def test_logging_time_is_subtracted_from_the_validity_of_a_lease(degraded, handler):
    handler(Slow(NAP))
    with manager(degraded).mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        assert 0 < lease.remaining * 1000 <= TTL - DRIFT - NAP * 1000


def test_logging_time_is_subtracted_from_the_validity_of_an_extension(masters, handler):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    lock = dlm.lock("r", TTL)
    servers[2].kill()
    slow = Slow(NAP)
    handler(slow)
    # A quorum may decide before the engine notices that the third master is down. Then a later call logs it.
    while not slow.is_used:
        extended = dlm.extend(lock, TTL)
    assert 0 < extended.validity <= TTL - DRIFT - NAP * 1000


def test_lock_returns_false_if_the_lock_expires_during_logging(degraded, handler):
    handler(Slow(NAP))
    assert manager(degraded, retry_count=1).lock("r", SHORT) is False


def test_acquire_raises_if_the_lease_expires_during_logging(degraded, handler):
    handler(Slow(NAP))
    with pytest.raises(CannotObtainLock):
        take(manager(degraded), "r", ttl=SHORT / 1000, timeout=0, renew=False)


@pytest.fixture
def busy(monkeypatch):
    """Keeps the event loop busy between the end of an operation and the task that waits for it."""
    finish = _Call.finish

    def late(call, outcome):
        time.sleep(NAP)
        finish(call, outcome)

    return lambda: monkeypatch.setattr(_Call, "finish", late)


def test_time_of_a_busy_event_loop_is_subtracted_from_the_validity(masters, busy):
    async def main():
        adlm = amanager(servers, retry_count=1)
        await awarm(adlm, servers)
        busy()
        lock = await adlm.lock("r", TTL)
        assert 0 < lock.validity <= TTL - DRIFT - NAP * 1000
        extended = await adlm.extend(lock, TTL)
        assert 0 < extended.validity <= TTL - DRIFT - NAP * 1000
        await adlm.unlock(lock)

    servers = masters(3)
    asyncio.run(main())


@pytest.mark.slow
def test_async_calls_fail_if_the_lock_expires_while_the_event_loop_is_busy(masters, busy):
    async def main():
        adlm = amanager(servers, retry_count=1)
        await awarm(adlm, servers)
        lock = await adlm.lock("other", TTL)
        busy()
        assert await adlm.lock("r", SHORT) is False
        with pytest.raises(CannotObtainLock):
            await atake(adlm, "r", ttl=SHORT / 1000, timeout=0, renew=False)
        assert await adlm.extend(lock, SHORT) is False

    servers = masters(3)
    asyncio.run(main())


# -- exceptions that end the program while a record is written ---------------------------------------------------------


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_lock_raises_keyboard_interrupt_and_system_exit_from_logging(degraded, handler, end):
    """The lock is released first."""
    dlm = manager(degraded)
    handler(Ending(end))
    with pytest.raises(end):
        dlm.lock("r", TTL)
    nothing_left(degraded[:2])
    assert dlm.lock("r", TTL)


def test_release_is_completed_if_its_logging_raises_keyboard_interrupt(masters, handler):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    lock = dlm.lock("r", TTL)
    servers[2].kill()
    handler(Ending(KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        dlm.unlock(lock)
    nothing_left(servers[:2])


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_keyboard_interrupt_and_system_exit_from_logging_end_the_event_loop(degraded, handler, end):
    """As with any other callback, the tasks are cancelled and release their locks."""

    async def main():
        await amanager(degraded).lock("r", TTL)
        await asyncio.sleep(60)

    handler(Ending(end))
    with pytest.raises(end):
        asyncio.run(main())
    nothing_left(degraded[:2])


def test_lock_is_granted_even_if_a_log_handler_fails(degraded, handler, monkeypatch):
    said = []
    monkeypatch.setattr(sys, "unraisablehook", lambda unraisable: said.append(str(unraisable.exc_value)))
    handler(Ending(OSError("no space left")))
    assert manager(degraded).lock("r", TTL)
    assert said == ["no space left"]


# -- log handlers that fail when a lease is lost -----------------------------------------------------------------------


def take_over(servers, name):
    for server in servers:
        server.admin.set(name, "another", px=TTL)


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("error", [OSError, SystemExit])
@pytest.mark.parametrize("is_own", [False, True], ids=["engine", "own clients"])
def test_holder_is_told_of_a_loss_even_if_a_log_handler_fails(masters, handler, is_own, error):
    """The renewer thread continues: it reports later losses, and extends the leases of custom clients."""
    servers, told = masters(3), queue.SimpleQueue()
    clients = [Own(host=server.host, port=server.port) for server in servers]
    dlm = Redlock(clients) if is_own else manager(servers)
    warm(dlm, servers)
    handler(Failing(error))
    with dlm.mutex("kept", ttl=LONG / 1000) as kept:
        leases = [take(dlm, name, ttl=LONG / 1000, on_lost=told.put) for name in ("first", "second")]
        for lease in leases:
            take_over(servers, lease.name)
            assert told.get(timeout=PROMPT) is lease
        time.sleep(2 * LONG / 1000)
        kept.ensure()
    for client in clients:
        client.close()


@pytest.mark.timing
def test_async_block_is_cancelled_even_if_a_log_handler_fails(masters, handler):
    servers, told = masters(3), []

    async def main():
        with pytest.raises(LockLost):
            async with amanager(servers).mutex("r", ttl=LONG / 1000, on_lost=told.append) as lease:
                take_over(servers, "r")
                await asyncio.sleep(PROMPT)
                pytest.fail("it was not cancelled")
        assert told == [lease]

    handler(Failing(OSError, "is lost"))
    asyncio.run(main())


@pytest.mark.parametrize("end", [KeyboardInterrupt, SystemExit])
def test_extend_raises_keyboard_interrupt_and_system_exit_from_logging(masters, handler, end):
    servers = masters(3)
    lease = take(manager(servers), "r", ttl=TTL_SECONDS, renew=False)
    take_over(servers, "r")
    handler(Failing(end, "is lost"))
    with pytest.raises(end):
        lease.extend()
