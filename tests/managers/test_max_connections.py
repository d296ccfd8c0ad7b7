"""`max_connections` caps a process's total connections to a server, and reaching the cap never fails a call."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio

from redlock import AsyncRedlock, Redlock
from support.clients import needs_option
from support.locks import TTL_MS, nothing_left
from support.servers import wait_until


@pytest.fixture
def proxy(masters, make_proxy):
    """A server with a few milliseconds of latency, so that calls overlap."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.delay = 0.003
    yield proxy
    nothing_left([server])


def open_links(proxy):
    return sum(link.open for link in list(proxy.links))


@contextlib.contextmanager
def at_most(limit, proxy):
    """Check that the server has no more connections than this while the block runs."""
    counts, done = [], threading.Event()

    def count():
        while not done.wait(0.002):
            counts.append(open_links(proxy))

    (counter := threading.Thread(target=count)).start()
    try:
        yield
        counts.append(open_links(proxy))  # the thread may not have run yet
    finally:
        done.set()
        counter.join()
    assert 0 < max(counts) <= limit


def in_threads(count, work):
    with ThreadPoolExecutor(count) as pool:
        list(pool.map(work, range(count)))


def lock_often(dlm, prefix="r", ttl=TTL_MS):
    def work(number):
        for _ in range(5):
            dlm.unlock(dlm.lock(f"{prefix}{number}", ttl))

    in_threads(16, work)


ITEMS = {
    "url": lambda proxy: f"{proxy.url}?max_connections=4",
    "dict": lambda proxy: {"host": proxy.host, "port": proxy.port, "max_connections": 4},
    "client": lambda proxy: redis.Redis(proxy.host, proxy.port, max_connections=4),
    "pool": lambda proxy: redis.Redis(
        connection_pool=redis.BlockingConnectionPool.from_url(proxy.url, max_connections=4)
    ),
}


@pytest.mark.parametrize("item", ITEMS.values(), ids=ITEMS)
def test_limit_is_read_from_any_item_type(proxy, item):
    with at_most(4, proxy):
        lock_often(Redlock([item(proxy)], retry_count=1))


@pytest.mark.timing
@pytest.mark.parametrize("limit", [1, 2, 3])
def test_limit_covers_threads_loops_waiters_and_renewals(proxy, limit):
    url = f"{proxy.url}?max_connections={limit}"

    async def tasks(name):
        async def hold():
            async with AsyncRedlock([url]).mutex(name):
                await asyncio.sleep(0.01)

        await asyncio.gather(*(hold() for _ in range(5)))

    def work(number):
        if number % 2:
            return asyncio.run(tasks(f"r{number % 4}"))
        with Redlock([url]).mutex(f"r{number % 3}"):
            return time.sleep(0.01)

    with at_most(limit, proxy), Redlock([url]).mutex("renewed", ttl=1.5):
        end = time.monotonic() + 2
        while time.monotonic() < end:
            in_threads(12, work)


@pytest.mark.slow
def test_limit_is_shared_across_guard_settings(spawn, make_proxy):
    server = spawn()
    wait_until(lambda: server.info("uptime_in_seconds") >= 4)  # so that the guard lets it vote on a lock of two seconds
    proxy = make_proxy(server)
    managers = [Redlock([f"{proxy.url}?max_connections=4"], 1, restart_guard=guard) for guard in (False, True)]
    with at_most(4, proxy):
        in_threads(2, lambda number: [lock_often(managers[number], f"m{number}", ttl=2000) for _ in range(3)])


@needs_option("credential_provider")
def test_limit_is_shared_with_credential_provider(proxy):
    provider = redis.UsernamePasswordCredentialProvider("default", "any")
    client = redis.Redis(proxy.host, proxy.port, max_connections=4, credential_provider=provider)
    managers = [Redlock([client], 1) for _ in range(16)]
    with at_most(4, proxy):
        in_threads(16, lambda number: managers[number].unlock(managers[number].lock(f"r{number}", TTL_MS)))


@pytest.mark.slow
def test_limit_applies_with_custom_get_unique_id(proxy):
    class Keyed(Redlock):
        def get_unique_id(self):
            return f"{threading.get_ident()}-{time.monotonic_ns()}"

    with at_most(3, proxy):
        lock_often(Keyed([f"{proxy.url}?max_connections=3"], retry_count=1))


def test_loop_on_shared_connection_calls_custom_clients(proxy, spawn):
    other = spawn()

    class Own(redis.asyncio.Redis):
        async def set(self, *args, **kwargs):
            return await super().set(*args, **kwargs)

    async def main():
        async with Own(host=other.host, port=other.port) as client:
            adlm = AsyncRedlock([f"{proxy.url}?max_connections=1", client])
            async with adlm.mutex("r", timeout=10) as lease:
                assert other.get("r") == lease.key

    asyncio.run(main())
    nothing_left([other])


@pytest.mark.timing
@pytest.mark.parametrize("end", ["cancel", "close"])
def test_abandoned_grant_on_shared_connection_is_released(proxy, end):
    adlm, loop = AsyncRedlock([f"{proxy.url}?max_connections=1"]), asyncio.new_event_loop()
    loop.run_until_complete(adlm.locked("r"))
    proxy.delay, sent = 0.2, proxy.sent
    task = loop.create_task(adlm.lock("r", TTL_MS))
    loop.run_until_complete(asyncio.sleep(0.05))
    wait_until(lambda: proxy.sent > sent)
    if end == "cancel":
        task.cancel()
        loop.run_until_complete(asyncio.wait([task]))
    # Otherwise "Task was destroyed but it is pending!" is logged during whichever test collects the task.
    loop.set_exception_handler(lambda *_: None)
    loop.close()
    task.get_coro().close()


def test_release_with_waiter_needs_no_new_connection(spawn):
    server = spawn()
    dlm = Redlock([server.url], retry_count=5)
    lock = dlm.lock("r", TTL_MS)
    server.admin.config_set("maxclients", server.info("connected_clients"))
    with ThreadPoolExecutor() as pool:
        pool.submit(dlm.lock, "r", TTL_MS)
        wait_until(lambda: dlm.stats().waiting)
        dlm.unlock(lock)
        assert server.get("r") != lock.key


@pytest.mark.slow
def test_idle_connections_close_after_burst(proxy):
    dlm = Redlock([proxy.url])
    lock_often(dlm)
    assert open_links(proxy) > 2
    wait_until(lambda: open_links(proxy) == 1, timeout=20)


def test_zero_limit_is_rejected():
    pool = redis.ConnectionPool()
    pool.max_connections = 0
    with pytest.raises(Warning, match="max_connections 0: expected 1 or more"):
        Redlock([redis.Redis(connection_pool=pool)])
