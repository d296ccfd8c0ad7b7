"""`lock()` attempts and sleeps, as redlock-py does, and logs why it gave up unless the lock was held."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.locks import TTL_MS, occupy, warm
from support.servers import wait_until

pytestmark = pytest.mark.parametrize("interface", ["threads", "asyncio"], indirect=True)


def messages(caplog, level):
    return [record.getMessage() for record in caplog.records if record.levelno == level]


@contextlib.contextmanager
def working(managers, hold, gap):
    """Let each manager acquire `r` in a loop. Yields a list that collects the locks."""
    locks = []
    done = threading.Event()

    def work(dlm):
        while not done.wait(gap):
            if lock := dlm.lock("r", TTL_MS):
                locks.append(lock)
                time.sleep(hold)
                dlm.unlock(lock)

    with ThreadPoolExecutor(len(managers)) as pool:
        workers = pool.map(work, managers)
        try:
            yield locks
        finally:
            done.set()
        list(workers)


def processes(interface, server, *settings):
    """Six managers that share no connections, and so compete like separate processes."""
    return [interface.redlock([f"{server.url}?client_name={number}"], *settings) for number in range(6)]


@pytest.mark.timing
def test_callers_with_more_retries_do_not_starve_others(interface, masters):
    (server,) = masters(1)
    dlm = interface.redlock([server.url], 3, 0.02)
    successes = 0
    with working(processes(interface, server, 100, 0.02), hold=0.02, gap=0.01):
        for _ in range(50):
            time.sleep(0.01)
            if lock := dlm.lock("r", TTL_MS):
                successes += 1
                dlm.unlock(lock)
    assert successes >= 5


@pytest.mark.timing
def test_busy_lock_costs_few_commands(interface, masters):
    (server,) = masters(1)
    with working(processes(interface, server), hold=0.02, gap=0.03) as locks:
        time.sleep(0.5)
        locks.clear()
        server.admin.config_resetstat()
        wait_until(lambda: len(locks) >= 40)
        assert server.info("total_commands_processed") / len(locks) < 10


def test_repeated_locks_need_only_basic_permissions(interface, spawn):
    server = spawn("--user", "app", "on", ">pw", "~app:*", "+@all", "-pttl")
    dlm = interface.redlock([server.url.replace("//", "//app:pw@")])
    for _ in range(2):
        for number in range(20):
            dlm.unlock(dlm.lock(f"app:{number}", TTL_MS))
        time.sleep(0.15)  # a mutex would now probe for a queue
    assert server.admin.acl_log() == []


@pytest.mark.timing
def test_split_vote_does_not_repeat(interface, masters, make_proxy):
    """Each caller is close to two of four servers, so simultaneous attempts get two votes each."""
    servers = masters(4)
    distant = [make_proxy(server) for server in servers]
    managers = [
        interface.manager([*servers[:2], *distant[2:]], 4, 0.1),
        interface.manager([*distant[:2], *servers[2:]], 4, 0.1),
    ]
    for dlm in managers:
        warm(dlm, servers)
    for proxy in distant:
        proxy.delay = proxy.delay_requests = 0.01
    winners = 0
    with ThreadPoolExecutor(2) as pool:
        for name in range(6):
            calls = [pool.submit(dlm.lock, name, TTL_MS) for dlm in managers]
            winners += sum(bool(call.result()) for call in calls)
    assert winners >= 5


def test_jitter_adds_little_time(interface, servers, timed):
    occupy(servers[:2])
    dlm = interface.manager(servers, 10, 0.1)
    start = time.monotonic()
    assert dlm.lock("r", TTL_MS) is False
    elapsed = time.monotonic() - start
    assert elapsed >= 1
    if timed:
        assert elapsed < 1.25


@pytest.mark.timing
def test_callers_that_fail_together_retry_apart(interface, masters):
    """In lockstep, only one caller would succeed per attempt."""
    (server,) = masters(1)
    dlm = interface.manager([server], 2, 1.0)
    barrier = threading.Barrier(8)

    def call(_):
        barrier.wait()
        if lock := dlm.lock("r", TTL_MS):
            time.sleep(0.004)
            dlm.unlock(lock)
        return bool(lock)

    with ThreadPoolExecutor(8) as pool:
        assert sum(pool.map(call, range(3 * 8))) >= 12


def test_retrying_call_counts_as_waiting(interface, masters):
    (server,) = masters(1)
    occupy([server])
    dlm = interface.manager([server], 10_000)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(dlm.lock, "r", TTL_MS)
        wait_until(lambda: dlm.stats().waiting == 1)
        server.admin.delete("r")
    assert call.result()
    assert dlm.stats().waiting == 0


@pytest.mark.slow
def test_enough_attempts_outlast_restart(interface, masters):
    """These are the settings that the migration guide recommends."""
    (server,) = masters(1)
    dlm = interface.redlock([{"host": server.host, "port": server.port}], retry_count=51, retry_delay=0.2)
    warm(dlm, [server])
    server.kill()
    with ThreadPoolExecutor() as pool:
        call = pool.submit(dlm.lock, "r", TTL_MS)
        time.sleep(2)
        server.start()
    assert call.result().key == server.get("r")


@pytest.mark.parametrize("attempts", [1, 3])
def test_each_outage_logs_one_error(interface, masters, caplog, attempts):
    (server,) = masters(1)
    dlm = interface.manager([server], attempts)
    for outages in 1, 2:
        server.kill()
        assert dlm.lock("r", TTL_MS) is False
        assert interface.manager([server], attempts).lock("other", TTL_MS) is False
        errors = messages(caplog, logging.ERROR)
        assert len(errors) == outages
        assert "gave up on lock 'r'" in errors[-1]
        assert str(server.port) in errors[-1]
        server.start()
        wait_until(lambda: dlm.lock("r", TTL_MS))


def test_hung_server_logs_error(interface, masters, caplog):
    (server,) = masters(1)
    server.freeze()
    assert interface.manager([server], 1).lock("r", 1000) is False
    (error,) = messages(caplog, logging.ERROR)
    assert "timed out" in error


def test_contention_logs_no_error_despite_failing_minority(interface, servers, caplog):
    occupy(servers)
    servers[0].kill()
    dlm = interface.redlock([f"{server.url}?socket_timeout=5" for server in servers], 3, 0.02)
    assert dlm.lock("r", TTL_MS) is False
    assert messages(caplog, logging.ERROR) == []


def test_ttl_meant_as_seconds_pauses_and_warns_once(interface, masters, caplog):
    dlm = interface.manager(masters(1), 3, 0.02)
    start = time.monotonic()
    assert [dlm.lock("s", 2), dlm.lock("s", 2)] == [False, False]
    assert time.monotonic() - start >= 0.12
    (warning,) = caplog.messages
    assert "a TTL of 2 ms" in warning
    assert "milliseconds" in warning


def test_ttl_below_two_round_trips_warns_once(interface, masters, make_proxy, caplog):
    proxy = make_proxy(masters(1)[0])
    dlm = interface.redlock([f"{proxy.url}?socket_timeout=10"], 3, 0.02)
    dlm.unlock(dlm.lock("r", TTL_MS))
    proxy.delay = 0.06
    assert [dlm.lock("r", 60), dlm.lock("s", 60)] == [False, False]
    assert caplog.text.count("half the TTL of 60 ms") == 1
    assert messages(caplog, logging.ERROR) == []


def test_short_ttl_is_reported_while_attempts_remain(interface, masters, make_proxy, caplog):
    proxy = make_proxy(masters(1)[0])
    proxy.delay = 0.15
    dlm = interface.redlock([f"{proxy.url}?socket_timeout=10"], 200, 0.02)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(dlm.lock, "r", 200)
        wait_until(lambda: "half the TTL of 200 ms" in caplog.text)
        proxy.delay = 0
    assert call.result()
