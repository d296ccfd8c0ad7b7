"""Thousands of concurrent calls, and thousands of lock names in one call."""

from __future__ import annotations

import asyncio
import contextlib
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from redlock import AsyncRedlock, CannotObtainLock, Redlock
from support import programs
from support.clients import custom_client
from support.locks import atake, nothing_left, take, warm
from support.servers import wait_until

TTL_MS = 60_000  # longer than these tests take on a slow machine
TTL_SECONDS = TTL_MS / 1000


@pytest.mark.timing
def test_burst_of_fenced_calls_keeps_connection(masters, make_proxy):
    """Their replies arrive together, and are longer than what a server may send without a request."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    names = [f"r{number}" for number in range(3000)]

    async def main():
        adlm = AsyncRedlock([f"{proxy.url}?socket_timeout=20"], 1)
        async with adlm.mutex("warm", ttl=TTL_SECONDS, renew=False, fencing=True):
            pass
        proxy.delay = 0.1
        leases = await asyncio.gather(
            *(atake(adlm, name, ttl=TTL_SECONDS, renew=False, fencing=True) for name in names)
        )
        assert all(lease.token for lease in leases)
        # A slow reply may have opened a spare connection, and the driver may use its own for the releases.
        assert sum(b"EVAL" in link.sent for link in proxy.links) == 1
        await asyncio.gather(*(lease.release() for lease in leases))

    asyncio.run(main())
    assert not server.keys() & {name.encode() for name in names}


@pytest.mark.check
def test_acquiring_100_000_names_leaves_no_key(masters):
    """The call may fail. The manager is not used again after it has returned."""
    servers = masters(3)
    dlm = Redlock([server.url for server in servers], 1)
    warm(dlm, servers)
    names = [f"r{number}" for number in range(100_000)]
    with contextlib.suppress(CannotObtainLock):
        take(dlm, names, ttl=600, renew=False, timeout=0).release()
    # The call returns after a second, so the driver sends most of the 300,000 releases.
    # If a server needs longer than a round, it gets its releases over a connection that the client has abandoned.
    wait_until(lambda: [server.admin.dbsize() for server in servers] == [0, 0, 0], 60, what="all keys deleted")
    nothing_left(servers)


def test_concurrent_task_unlocks_are_counted(masters):
    adlm = AsyncRedlock([server.url for server in masters(1)])

    async def main():
        locks = [await adlm.lock(number, TTL_MS) for number in range(10)]
        await asyncio.gather(*map(adlm.unlock, locks))

    asyncio.run(main())
    assert adlm.stats().released == 10


def test_concurrent_thread_unlocks_are_counted(masters):
    dlm = Redlock([server.url for server in masters(1)])
    first, second = dlm.lock("first", TTL_MS), dlm.lock("second", TTL_MS)
    with ThreadPoolExecutor(1) as other:
        # The other thread unlocks while this one is in its call.
        dlm.hooks = [lambda call: other.submit(dlm.unlock, second).result() if "first" in call.names else None]
        dlm.unlock(first)
    assert dlm.stats().released == 2


@pytest.mark.slow
@pytest.mark.linux("/proc")
@pytest.mark.parametrize("lock", ["dlm.mutex(name, ttl=900)", "dlm.rwlock(name, ttl=900).read"], ids=["mutex", "read"])
def test_context_copies_share_their_leases(masters, lock):
    """Every child task and `on_lost` callback keeps a copy of the context."""
    program = f"""
import contextlib, contextvars
dlm, copies = Redlock(sys.argv[1:]), []
with contextlib.ExitStack() as blocks:
    for batch in range(3):
        before = int(open("/proc/self/statm").read().split()[1])
        for name in range(batch * 1000, (batch + 1) * 1000):
            blocks.enter_context({lock})
            copies.append(contextvars.copy_context())
        say(int(open("/proc/self/statm").read().split()[1]) - before)
"""
    first, _, last = map(int, programs.run(program, masters(1)[0].url, timeout=120).split())
    assert last < 1.5 * first


def test_many_waiters_on_custom_client_poll_less_often(masters, monkeypatch):
    """Otherwise their attempts would use up the CPU time that the holder needs."""
    (server,) = masters(1)
    dlm = Redlock([custom_client(server, is_async=False)], retry_delay=0.002)
    waiters, delays, sleep = 20, [], time.sleep
    monkeypatch.setattr(
        "redlock._clients.backend.time", SimpleNamespace(sleep=lambda delay: (delays.append(delay), sleep(delay)))
    )
    with ThreadPoolExecutor(waiters) as pool, dlm.mutex("r", ttl=TTL_SECONDS):
        results = pool.map(lambda _: take(dlm, ttl=TTL_SECONDS).release(), range(waiters))
        wait_until(lambda: dlm.stats().waiting == waiters)
        begin = len(delays) + waiters  # each waiter may have chosen one delay before that
        wait_until(lambda: len(delays) > begin + waiters)
        longest = max(delays[begin:])
    assert len(list(results)) == waiters
    assert longest >= 0.001 * waiters
