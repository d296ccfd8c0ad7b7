"""Connection setup that outlasts a round because of high latency, slow DNS lookups or unreachable addresses."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time

import pytest
import redis

from redlock import AsyncRedlock, Lock, Redlock
from support import names
from support.locks import TTL_MS, TTL_SECONDS, amanager, awarm, held, is_held, manager, nothing_left, take, warm
from support.programs import run
from support.proxy import syn_black_hole
from support.scripted import Action, address_of
from support.servers import wait_until

LATENCY = 0.15  # seconds one way; connecting takes two or more round trips, which is longer than a round
CALLS = 10  # many more than needed
NAMES = pytest.mark.skipif(not names.AVAILABLE, reason="needs a C compiler, and LD_PRELOAD")


@pytest.fixture
def add_latency(make_proxy):
    """Puts a proxy with a long delay in front of each server."""

    def put(servers, seconds=LATENCY):
        proxies = [make_proxy(server) for server in servers]
        for proxy in proxies:
            proxy.delay = proxy.delay_requests = seconds
        return proxies

    return put


@pytest.fixture
def resolver(tmp_path, monkeypatch):
    """Lets programs that the test starts resolve the names of `names.name`."""
    monkeypatch.setenv("LD_PRELOAD", str(names.library(tmp_path)))


def lock_in_some_call(dlm):
    """Call `lock` up to `CALLS` times and return the first lock."""
    locks = (dlm.lock("r", TTL_MS) for _ in range(CALLS))
    return next((lock for lock in locks if lock), None)


# -- high latency ------------------------------------------------------------------------------------------------------


@pytest.mark.timing
def test_slow_connect_spans_calls(masters, add_latency):
    servers = masters(3)
    dlm = Redlock([f"{proxy.url}?socket_timeout=0.5" for proxy in add_latency(servers)], 1)
    lock = lock_in_some_call(dlm)
    assert lock
    assert is_held(servers, lock)
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_slow_connect_spans_attempts(masters, add_latency):
    servers = masters(3)
    dlm = Redlock([f"{proxy.url}?socket_timeout=0.5" for proxy in add_latency(servers)])
    take(dlm, ttl=TTL_SECONDS, timeout=10, renew=False).release()
    nothing_left(servers)


@pytest.mark.timing
def test_slow_connect_over_tls(masters, make_tls_proxy, add_latency, authority):
    servers = masters(3)
    proxies = add_latency([make_tls_proxy(server, authority.server) for server in servers], LATENCY * 2 / 3)
    urls = [f"rediss://127.0.0.1:{proxy.port}?ssl_ca_certs={authority.ca}" for proxy in proxies]
    dlm = Redlock(urls, 1)
    lock = lock_in_some_call(dlm)
    assert lock
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_slow_connect_in_event_loop(masters, add_latency):
    servers = masters(3)

    async def main():
        adlm = AsyncRedlock([proxy.url for proxy in add_latency(servers)])
        async with adlm.mutex("r", ttl=TTL_SECONDS, timeout=10, renew=False):
            pass

    asyncio.run(main())
    nothing_left(servers)


@pytest.mark.slow
def test_client_name_needs_no_extra_round_trip(scripted):
    """The name is sent together with the queries about the server."""
    server = scripted(lambda command: Action.SILENCE if command.name == "CLIENT" else None)
    assert Redlock([f"{server.url}?client_name=locker"], 1).lock("r", TTL_MS) is False
    assert [command.name for command in server.commands[:3]] == ["HELLO", "CLIENT", "HELLO"]


@pytest.mark.slow
def test_long_url_timeouts_extend_deadline(masters, add_latency):
    """One round trip takes longer than the engine's own deadline, but one attempt is enough."""
    servers = masters(3)
    urls = [f"{proxy.url}?socket_timeout=6&socket_connect_timeout=7" for proxy in add_latency(servers, 0.35)]
    dlm = Redlock(urls, 1)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_release_survives_slow_reconnect(masters, make_proxy):
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]

    async def main():
        adlm = amanager(proxies)
        await awarm(adlm, servers)
        lock = await adlm.lock("r", TTL_MS)
        assert lock
        for proxy in proxies:
            proxy.delay = proxy.delay_requests = LATENCY
            proxy.reset()
        await adlm.unlock(lock)
        await asyncio.to_thread(nothing_left, servers, 5)

    asyncio.run(main())


# -- names -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@NAMES
@pytest.mark.usefixtures("resolver")
def test_slow_dns_lookup_spans_calls(masters):
    (server,) = masters(1)
    url = f"redis://{names.name('127.0.0.1', seconds=0.8)}:{server.port}"
    source = f"""
        dlm = Redlock([{url!r}], 1)
        say(any(dlm.lock("r", {TTL_MS}) for _ in range({CALLS})))
    """
    assert run(source) == "True\n"


@pytest.mark.slow
@NAMES
@pytest.mark.usefixtures("resolver")
def test_connects_although_first_name_server_is_down(masters):
    """Each lookup then takes just over five seconds, which is longer than opening a connection may take."""
    (server,) = masters(1)
    url = f"redis://{names.name('127.0.0.1', seconds=5.1)}:{server.port}"
    source = f"""
        import asyncio, logging
        from concurrent.futures import ThreadPoolExecutor
        from redlock import AsyncRedlock

        def single_attempts():
            dlm = Redlock([{url!r}], 1)
            return any(dlm.lock("lock", {TTL_MS}) for _ in range(3))

        def thread():
            return Redlock([{url!r}]).mutex("thread").acquire(timeout=30)

        async def task():
            return await AsyncRedlock([{url!r}]).mutex("task").acquire(timeout=30)

        logging.disable()
        with ThreadPoolExecutor() as threads:
            calls = [threads.submit(single_attempts), threads.submit(thread), threads.submit(asyncio.run, task())]
            say([call.result() for call in calls])
    """
    assert run(source) == "[True, True, True]\n"


@pytest.mark.slow
@NAMES
@pytest.mark.usefixtures("resolver")
def test_hung_lookup_of_one_sentinel_does_not_block_reconnecting(masters, scripted):
    """The other sentinel first reports a master that is down, and then its replacement."""
    down, replacement = masters(2)
    down.kill()
    reports = itertools.chain([down], itertools.repeat(replacement))
    sentinel = scripted(lambda command: address_of(next(reports)) if command.name == "SENTINEL" else None)
    hung = names.name("127.0.0.1", seconds=600)
    url = f"redis+sentinel://{sentinel.host}:{sentinel.port},{hung}:{sentinel.port}/main"
    source = f"""
        import asyncio, logging
        from redlock import AsyncRedlock

        async def main():
            return await AsyncRedlock([{url!r}]).mutex("r").acquire(timeout=30)

        logging.disable()
        say(asyncio.run(main()))
    """
    assert run(source) == "True\n"


@pytest.mark.slow
@NAMES
@pytest.mark.usefixtures("resolver")
def test_unreachable_addresses_are_skipped_and_remembered(masters):
    """Only the last of three addresses is the server's. The second lock uses new connections and has one attempt."""
    (server,) = masters(1)
    holes = ("127.0.0.2", "127.0.0.3")
    url = f"redis://{names.name(*holes, '127.0.0.1')}:{server.port}"
    source = f"""
        import redis

        dlm = Redlock([{url!r}], 1)
        lock = next((lock for lock in (dlm.lock("r", {TTL_MS}) for _ in range({CALLS})) if lock), None)
        say(bool(lock))
        dlm.unlock(lock)
        redis.Redis(port={server.port}).client_kill_filter(_type="normal", skipme=True)
        say(bool(dlm.lock("r", {TTL_MS})))
    """
    with contextlib.ExitStack() as stack:
        for hole in holes:
            stack.enter_context(syn_black_hole(hole, server.port))
        assert run(source) == "True\nTrue\n"


# -- dropped idle connections ------------------------------------------------------------------------------------------


@pytest.fixture
def droppable(masters, make_proxy):
    """Returns a manager with one attempt, its three servers and a function that drops its idle connections."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies, retry_count=1)
    warm(dlm, servers)

    def drop():
        time.sleep(1.2)  # after 1 s, a connection counts as idle
        for proxy in proxies:
            proxy.forget()

    return dlm, servers, drop


def test_lock_after_idle_connections_drop(droppable):
    dlm, servers, drop = droppable
    drop()
    lock = dlm.lock("r", TTL_MS)
    assert lock
    assert is_held(servers, lock)
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_unlock_after_idle_connections_drop(droppable):
    """No key is left when the call returns. The session is not driven after that."""
    dlm, servers, drop = droppable
    lock = dlm.lock("r", TTL_MS)
    drop()
    dlm.unlock(lock)
    assert held(servers) == [None] * 3


@pytest.mark.slow
def test_extend_after_idle_connections_drop(droppable):
    dlm, servers, drop = droppable
    lock = dlm.lock("r", TTL_MS)
    drop()
    assert dlm.extend(lock, 2 * TTL_MS)
    # A quorum has extended the key when the call returns. The session is not driven after that.
    assert sum(server.client().pttl("r") > TTL_MS for server in servers) >= 2


@pytest.mark.slow
def test_renewal_after_idle_connections_drop(droppable):
    """The thread that renews leases has its own connections. They are idle for two seconds each time."""
    dlm, servers, drop = droppable
    with dlm.mutex("r", ttl=6) as lease:
        wait_until(lambda: dlm.stats().extended)
        drop()
        before = dlm.stats().extended
        wait_until(lambda: dlm.stats().extended > before)
        assert is_held(servers, Lock(0, lease.name, lease.key))
    nothing_left(servers)


@pytest.mark.parametrize("interval, checked", [(0, []), (60, []), (0.05, ["PING"])])
def test_health_check_pings_idle_connection(scripted, interval, checked, timed):
    server = scripted()
    dlm = Redlock([redis.Redis.from_url(server.url, health_check_interval=interval)], 1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    before = len(server.commands)
    time.sleep(0.1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    names = [command.name for command in server.commands[before:]]
    expected = [*checked, "SET", "EVALSHA"]
    assert names[0] == expected[0]
    if timed:  # a stall before the release causes another health check
        assert names == expected


def test_failed_health_check_replaces_connection(masters, make_proxy):
    """Nothing else is sent over the old connection."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = Redlock([redis.Redis.from_url(proxy.url, health_check_interval=0.05)], 1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    time.sleep(0.1)
    proxy.forget()
    lock = dlm.lock("r", TTL_MS)
    assert lock
    assert is_held([server], lock)
    dlm.unlock(lock)
    nothing_left([server])


@pytest.mark.timing
def test_slow_idle_connection_is_not_treated_as_dropped(masters, make_proxy):
    """The connection was idle and is slower than usual. Its reply arrives before a new connection could be opened."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = manager([proxy], retry_count=1)
    warm(dlm, [server])
    time.sleep(1.2)
    proxy.delay = 0.1
    lock = dlm.lock("r", TTL_MS)
    assert lock
    proxy.delay = 0.0
    dlm.unlock(lock)
    nothing_left([server])
