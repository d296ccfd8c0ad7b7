"""Closing a manager closes its connections, without releasing locks or affecting other managers."""

from __future__ import annotations

import asyncio
import copy
import os
import statistics
import threading
import time

import pytest
import redis

from redlock import AsyncRedlock, Redlock
from support.clients import CustomClient
from support.locks import (
    TTL_MS,
    TTL_SECONDS,
    amanager,
    assert_refused,
    await_renewal,
    awarm,
    held,
    manager,
    nothing_left,
    take,
    warm,
)
from support.proxy import Mode
from support.servers import wait_until


def close(dlm):
    dlm.close() if isinstance(dlm, Redlock) else dlm.aclose()


def ids(servers):
    return {(server.port, each["id"]) for server in servers for each in server.connections()}


def disconnected(servers, timeout=4):
    wait_until(lambda: not ids(servers), timeout)  # after five seconds the driver would exit anyway


def test_close_disconnects_callers_waiters_and_renewals(interface, servers):
    dlm = interface.manager(servers)
    with dlm.mutex("r") as lease:
        assert_refused(dlm, timeout=0.1)
        await_renewal(lease)
    close(dlm)
    disconnected(servers)
    close(dlm)


def test_connections_stay_open_until_last_close(interface, masters, timed):
    servers = masters(1)
    one, other, last = interface.manager(servers), interface.manager(servers), manager(servers)
    warm(one, servers)
    before = ids(servers)
    close(one)
    close(one)
    warm(other, servers)
    close(other)
    assert ids(servers) >= before
    if timed:  # a stalled release adds a connection for the driver
        assert ids(servers) == before
        time.sleep(1)  # no timer of the loop is left, so it has to be woken
    last.close()
    disconnected(servers)


@pytest.mark.timing
def test_locks_outlive_close(interface, servers):
    dlm = interface.manager(servers)
    lock, lease = dlm.lock("plain", TTL_MS), take(dlm, "r", ttl=1.5)
    with lease:
        close(dlm)
        time.sleep(2)
        assert held(servers) == [lease.key] * 3
    disconnected(servers)
    assert dlm.extend(lock, TTL_MS)
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.parametrize("method", ["lock", "new mutex", "old mutex", "old semaphore"])
def test_closed_manager_reconnects(interface, servers, method):
    dlm = interface.manager(servers)
    calls = {
        "lock": lambda: dlm.lock("r", TTL_MS),
        "new mutex": lambda: take(dlm),
        "old mutex": dlm.mutex("r").acquire,
        "old semaphore": dlm.semaphore("r", 2).acquire,
    }
    close(dlm)
    assert calls[method]()


@pytest.mark.timing
@pytest.mark.parametrize("is_released", [False, True])
def test_close_flushes_commands_to_slow_master(interface, servers, make_proxy, is_released):
    slow = make_proxy(servers[0])
    dlm = interface.manager([slow, *servers[1:]])
    warm(dlm, servers)
    slow.delay = 0.2
    lock = dlm.lock("r", TTL_MS)
    if is_released:
        dlm.unlock(lock)
    close(dlm)
    disconnected(servers)
    assert held(servers) == [None if is_released else lock.key] * 3


@pytest.mark.slow
def test_frozen_master_receives_release_after_close(interface, servers):
    dlm = interface.manager(servers)
    warm(dlm, servers)
    servers[0].freeze()
    dlm.unlock(dlm.lock("r", TTL_MS))
    close(dlm)
    servers[0].thaw()
    disconnected(servers)
    nothing_left(servers)


@pytest.mark.timing
def test_close_disconnects_unresponsive_master(interface, servers, make_proxy):
    proxy = make_proxy(servers[0])
    dlm = interface.manager([proxy, *servers[1:]], retry_count=1)
    warm(dlm, servers)
    # The reply to the last release must have passed the proxy. Otherwise the manager keeps retrying that release.
    client = redis.Redis.from_url(proxy.url)
    client.ping()
    client.connection_pool.disconnect()
    proxy.mode = Mode.SWALLOW_REPLIES
    is_first_attempt = dlm.lock("r", 1000)
    assert is_first_attempt or dlm.lock("another", 1000)
    close(dlm)
    # If a stall made the first attempt fail, its release is retried on the unresponsive master for a while.
    disconnected(servers, 4 if is_first_attempt else 40)


def test_async_with_closes(servers):
    async def main():
        async with amanager(servers) as adlm:
            await awarm(adlm, servers)
        disconnected(servers)  # while the loop is blocked

    asyncio.run(main())


@pytest.mark.parametrize("client_class", [redis.Redis, CustomClient])
def test_close_leaves_caller_clients_open(servers, client_class):
    with client_class.from_url(servers[0].url) as mine:
        before = mine.client_id()
        with Redlock([mine, servers[1].url, {"port": servers[2].port}]) as dlm:
            warm(dlm, servers)
            assert all(client.ping() for client in dlm.servers)
        disconnected(servers[1:])
        assert mine.client_id() == before


def test_aclose_disconnects_fallback_client(masters):
    async def main():
        async with AsyncRedlock([f"{server.url}?encoding=latin-1"]) as adlm:
            assert await adlm.lock("r", TTL_MS)
            clients = list(adlm._redlock_clients.values())  # otherwise garbage collection would disconnect them
            assert clients
        await asyncio.to_thread(disconnected, [server])

    (server,) = masters(1)
    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.linux("/proc")
@pytest.mark.parametrize("closes", [False, True])
def test_manager_per_block_does_not_leak_descriptors(interface, servers, closes):
    counts = []
    for _ in range(60):
        dlm = interface.manager(servers)
        with dlm.mutex("r", ttl=TTL_SECONDS):
            counts.append(len(os.listdir("/proc/self/fd")))  # noqa: PTH208
        if closes:
            close(dlm)
    assert max(counts) - counts[0] < 40


@pytest.mark.slow
def test_closed_managers_respect_max_connections(masters):
    (server,) = masters(1)
    counts = []
    for _ in range(60):
        with Redlock([f"{server.url}?max_connections=1"]) as dlm, dlm.mutex("r", ttl=TTL_SECONDS):
            counts.append(len(server.connections()))
    assert statistics.median(counts) <= 2  # the driver may still be about to close the previous manager's


@pytest.mark.timing
def test_close_frees_max_connections_slot(masters):
    (server,) = masters(1)

    async def main():
        for name in "abcdefgh":
            async with AsyncRedlock([f"{server.url}?max_connections=5"]) as dlm:
                lock = asyncio.ensure_future(dlm.lock(name, TTL_MS))
                await asyncio.sleep(0)
                time.sleep(0.05)  # noqa: ASYNC251 - only the driver, which serves a loop without a slot, can run
                assert not server.get(name)
                assert await lock

    asyncio.run(main())


@pytest.mark.timing
def test_close_disconnects_driver_after_burst(masters):
    (server,) = masters(1)
    dlm = manager([server])
    server.admin.client_pause(100)
    threads = [threading.Thread(target=dlm.lock, args=(number, TTL_MS)) for number in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert_refused(dlm, 0, timeout=0.05)
    dlm.close()
    wait_until(lambda: not ids([server]), 2)


def test_repeated_lifespan_reuses_connection(masters):
    (server,) = masters(1)
    dlm = amanager([server])

    async def lifespan():
        async with dlm:
            for _ in range(5):
                async with dlm.mutex("r"):
                    pass

    for _ in range(2):
        before = server.info("total_connections_received")
        asyncio.run(lifespan())
        assert server.info("total_connections_received") - before < 3
        wait_until(lambda: server.info("connected_clients") == 1)


@pytest.mark.parametrize("api", [Redlock, AsyncRedlock])
def test_closing_a_copy_leaves_original_connected(masters, make_proxy, api):
    proxy = make_proxy(masters(1)[0])
    dlm = api([proxy.url])

    async def main():
        for name in range(5):
            if api is Redlock:
                assert dlm.lock(name, TTL_MS)
                copy.copy(dlm).close()
            else:
                assert await dlm.lock(name, TTL_MS)
                await copy.copy(dlm).aclose()

    asyncio.run(main())
    assert len(proxy.links) <= 2  # on a busy machine, an idle connection may get a replacement
