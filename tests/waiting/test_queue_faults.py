"""The wait queue stays fair and cheap under one fault or overload. The simulation checks the same in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, QuorumUnavailable
from support.locks import HANG_TIMEOUT, manager, occupy, take
from support.servers import queue_key, wait_until

both_apis = pytest.mark.parametrize("interface", ["threads", "asyncio"], indirect=True)


def process(interface, places, number, query=""):
    """A manager that shares no connections with others, so that it waits like a separate process."""
    return interface.redlock([f"{place.url}?client_name={number}{query}" for place in places])


@contextlib.contextmanager
def looping(locks, block=0.005):
    """Acquire each lock in a loop. Yields a function that counts each one's acquisitions for some seconds."""
    counts, done = [0] * len(locks), threading.Event()

    def loop(index):
        while not done.is_set():
            with locks[index]:
                counts[index] += 1
                time.sleep(block)

    def shares(seconds):
        before = counts.copy()
        time.sleep(seconds)
        return [now - then for now, then in zip(counts, before, strict=True)]

    with ThreadPoolExecutor(len(locks)) as pool:
        loops = pool.map(loop, range(len(locks)))
        try:
            yield shares
        finally:
            done.set()
        list(loops)


def assert_fair(shares):
    assert min(shares) >= max(5, max(shares) / 2), shares


def calls(server, *commands):
    stats = server.admin.info("commandstats")
    return sum(stats.get(f"cmdstat_{command}", {"calls": 0})["calls"] for command in commands)


@pytest.mark.timing
def test_cancellations_do_not_stop_overloaded_lock(masters, make_proxy):
    proxy = make_proxy(masters(1)[0])
    proxy.delay = 0.04

    async def acquisitions(acquire):
        async def call(delay):
            await asyncio.sleep(delay)
            with contextlib.suppress(asyncio.TimeoutError):
                if await acquire(mutex := dlm.mutex("r")):
                    await mutex.release()
                    return True
            return False

        async with AsyncRedlock([proxy.url]) as dlm:
            return sum((await asyncio.gather(*(call(number / 80) for number in range(240))))[80:])

    timed_out = asyncio.run(acquisitions(lambda mutex: mutex.acquire(timeout=0.3)))
    canceled = asyncio.run(acquisitions(lambda mutex: asyncio.wait_for(mutex.acquire(), 0.3)))
    assert canceled >= timed_out / 2 > 5


@both_apis
@pytest.mark.timing
def test_waiters_rejoin_after_memory_shortage(interface, masters):
    (server,) = servers = masters(1)
    with contextlib.ExitStack() as stack, manager(servers).mutex("r"):
        stack.enter_context(looping([process(interface, servers, number).mutex("r") for number in range(3)]))
        wait_until(lambda: server.waiters() == 3)
        server.admin.config_set("maxmemory", 1)
        wait_until(lambda: server.waiters() == 0)
        server.admin.config_set("maxmemory", 0)
        wait_until(lambda: server.waiters() == 3, timeout=1.5)


@both_apis
def test_full_semaphore_notices_recovery(interface, masters):
    (server,) = masters(1)
    semaphore = interface.manager([server]).semaphore("r", 2)
    server.admin.config_set("maxmemory", 1)
    with pytest.raises(QuorumUnavailable):
        semaphore.acquire(blocking=False)
    server.admin.config_set("maxmemory", 0)
    for permit in ("r", "r::rlpermit:2"):
        occupy([server], permit)
    assert semaphore.acquire(blocking=False) is None


@both_apis
def test_denied_queue_does_not_affect_other_names(interface, masters, caplog):
    (server,) = masters(1)
    server.admin.execute_command("ACL SETUSER app on nopass +@all ~r ~denied", f"~{queue_key()}*")
    dlm = interface.redlock([server.url.replace("//", "//app:any@")])
    occupy([server], "denied", ttl=300_000)
    wait_until(lambda: dlm.mutex("denied").acquire(timeout=0.1) or "queue is unavailable" in caplog.text)
    with ThreadPoolExecutor() as pool, manager([server]).mutex("r"):
        waiter = pool.submit(take, dlm, timeout=HANG_TIMEOUT)
        wait_until(server.waiters)
    waiter.result().release()
    assert caplog.text.count("queue is unavailable") == 1


@both_apis
@pytest.mark.timing
@pytest.mark.parametrize("fault", ["slow", "rejects writes", "listed in another order"])
def test_shares_stay_equal_if_one_server_is(interface, servers, make_proxy, fault):
    places = [*servers[:2], make_proxy(servers[2])]
    orders = itertools.permutations(places) if fault == "listed in another order" else itertools.repeat(places)
    with looping([process(interface, next(orders), number).mutex("r") for number in range(4)]) as shares:
        shares(0.3)
        if fault == "slow":
            places[2].delay = 0.2
        elif fault == "rejects writes":
            servers[2].admin.config_set("min-replicas-to-write", 1)
        shares(1)
        assert_fair(shares(1.5))


@both_apis
@pytest.mark.timing
def test_semaphore_leaves_queue_once_permits_are_free(interface, masters, make_proxy):
    (server,) = masters(1)
    (proxy := make_proxy(server)).delay = 0.02
    leases = [manager([server]).semaphore("r", 100).acquire() for _ in range(100)]
    with looping([process(interface, [proxy], 0).semaphore("r", 100)] * 16) as shares:
        try:
            wait_until(server.waiters)
        finally:
            for lease in leases:
                lease.release()
        shares(1)
        server.admin.config_resetstat()
        acquisitions = sum(shares(1))
        assert server.info("total_commands_processed") < 7 * acquisitions


@both_apis
@pytest.mark.timing
def test_permit_of_wrong_type_causes_no_busy_loop(interface, masters):
    (server,) = masters(1)
    server.admin.rpush("exports", "x")
    occupy([server], "exports::rlpermit:2")
    server.admin.config_resetstat()
    assert interface.manager([server]).semaphore("exports", 2).acquire(timeout=1.5) is None
    assert calls(server, "set", "mget") < 100


@both_apis
@pytest.mark.timing
def test_denied_wake_up_keys_are_no_worse_than_polling(interface, spawn):
    server = spawn()
    server.admin.execute_command("ACL SETUSER default -psetex")

    def throughput(query):
        with looping([process(interface, [server], number, query).mutex("r") for number in range(4)]) as shares:
            shares(0.5)
            return sum(shares(1.5)), server.info("tracking_total_keys")

    (denied, tracked_keys), (polling, _) = throughput(""), throughput("&protocol=2")
    assert denied > polling / 2
    assert tracked_keys <= 1  # the lock itself


def test_tracking_ends_without_psetex(spawn):
    server = spawn()
    server.admin.execute_command("ACL SETUSER default -psetex")
    occupy([server], "r", ttl=300_000)
    mutex = manager([server]).mutex(["r", "free"])
    wait_until(lambda: mutex.acquire(timeout=0.1) or server.info("tracking_total_keys"))
    server.admin.delete("r")
    wait_until(lambda: server.info("tracking_total_keys") == 0)


@both_apis
@pytest.mark.timing
def test_final_attempt_asks_all_servers(interface, servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    mutex = interface.manager(proxies).mutex("r")
    occupy(servers)
    assert not mutex.acquire(timeout=0.3)
    for server in servers[:2]:
        server.admin.delete("r")
    for proxy in proxies:
        proxy.delay = 0.05
    assert mutex.acquire(timeout=0.01)
    mutex.release()


@both_apis
@pytest.mark.parametrize("name", ["r", "{tag}r", "r{", "r}", "{}r"])
def test_queue_keys_stay_within_prefix(interface, spawn, name):
    server = spawn("--user", "tenant", "on", ">pw", "~a:*", "+@all")
    dlm = interface.redlock([server.url.replace("//", "//tenant:pw@")], prefix="a:")
    with ThreadPoolExecutor() as pool, manager([server]).mutex(f"a:{name}"):
        waiter = pool.submit(take, dlm, name)
        wait_until(lambda: len(server.keys()) == 3, what="the lock, its queue and a wake-up key")
        wait_until(lambda: [(status.name, status.waiting) for status in dlm.locks()] == [(name, 1)])
    waiter.result().release()
    assert server.admin.acl_log() == []


@both_apis
@pytest.mark.timing
@pytest.mark.parametrize("query", ["", "&protocol=2"], ids=["tracking", "polling"])
def test_slow_turn_does_not_slow_following_turns(interface, masters, query):
    servers = masters(1)
    normal = after_slow_turn = 0
    with looping([process(interface, servers, number, query).mutex("r") for number in range(6)]) as shares:
        shares(0.5)
        for _ in range(5):
            with process(interface, servers, "slow", query).mutex("r"):
                time.sleep(0.1)
            after_slow_turn += sum(shares(0.3))
            shares(0.2)
            normal += sum(shares(0.3))
    assert after_slow_turn > 0.6 * normal


@both_apis
@pytest.mark.timing
def test_readers_do_not_starve_writer_that_misses_one_server(interface, servers, make_proxy):
    unreachable = make_proxy(servers[2])
    unreachable.refuse()
    writer = process(interface, [*servers[:2], unreachable], "writer").rwlock("r").write
    readers = [process(interface, servers, number).rwlock("r").read for number in range(3)]
    with contextlib.ExitStack() as stack:
        for number, reader in enumerate(readers):  # with different block lengths, the readers always overlap
            reads = stack.enter_context(looping([reader], block=0.03 + 0.007 * number))
        before = calls(servers[0], "eval", "evalsha")
        for _ in range(15):
            assert writer.acquire(timeout=0.5)
            writer.release()
            time.sleep(0.03)
        assert calls(servers[0], "eval", "evalsha") - before < 15 * 80, "a refused reader must not spin"
        assert reads(0.3) > [0]


@pytest.mark.all_server_kinds
@both_apis
@pytest.mark.parametrize("lock", ["read", "fenced"])
def test_full_server_is_logged_once_despite_refusals(interface, masters, caplog, lock):
    caplog.set_level("INFO", "redlock")
    (server,) = masters(1)
    dlm = interface.redlock([f"{server.url}?socket_timeout=20"])
    free, busy = (dlm.rwlock(name).read if lock == "read" else dlm.mutex(name, fencing=True) for name in ("free", "r"))
    occupy([server])
    server.admin.config_set("maxmemory", 1)
    for _ in range(3):
        with pytest.raises(QuorumUnavailable):
            dlm.mutex("free").acquire(blocking=False)
        assert not busy.acquire(blocking=False)
        with pytest.raises(QuorumUnavailable):
            free.acquire(blocking=False)
    assert (caplog.text.count("cannot grant locks"), caplog.text.count("recovered")) == (1, 0)
    server.admin.config_set("maxmemory", 0)
    with free:
        assert caplog.text.count("recovered") == 1
