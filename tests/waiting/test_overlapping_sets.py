"""Waiters for different sets of names take turns to follow a name that blocks them all, and lose no wake-up."""

from __future__ import annotations

import asyncio
import time

import pytest

from redlock import AsyncRedlock, LockContended
from support.locks import HANG_TIMEOUT, occupy
from support.loops import run
from support.servers import wait_until

LONG_MS = 600_000


async def transfer(adlm, *names, timeout=HANG_TIMEOUT):
    async with adlm.mutex(list(names), timeout=timeout):
        pass


def count_queues(server):
    return len(server.admin.keys("*::rlqueue"))


async def start_waiting(adlm, server, *names, **options):
    """Start a transfer, and return its task once it waits behind all earlier ones."""
    before = count_queues(server)
    task = asyncio.create_task(transfer(adlm, *names, **options))
    await asyncio.to_thread(wait_until, lambda: task.done() or count_queues(server) > before)
    await asyncio.sleep(0.05)
    return task


@pytest.mark.parametrize("count", [1, 3])
def test_each_release_wakes_few_waiters(masters, count):
    servers = masters(count)
    waiters = 60

    async def main():
        adlm = AsyncRedlock([f"{server.url}?socket_timeout=30" for server in servers])
        occupy(servers, "bank", ttl=LONG_MS)
        tasks = [asyncio.create_task(transfer(adlm, "bank", f"account:{n}", timeout=None)) for n in range(waiters)]
        await asyncio.to_thread(wait_until, lambda: count_queues(servers[0]) == waiters)
        await asyncio.sleep(0.1)
        servers[0].admin.config_resetstat()
        for server in servers:
            server.admin.delete("bank")
        await asyncio.gather(*tasks)

    run(main())
    attempts = servers[0].info("cmdstat_set")["calls"] / 2
    assert attempts < 6 * waiters  # if every release woke everyone, there would be about 1,800


@pytest.mark.parametrize("fate", ["times out", "is canceled", "needs another name", "needs an earlier name"])
def test_wakeup_is_passed_on_if_first_waiter(masters, fate):
    (server,) = masters(1)

    async def main():
        adlm = AsyncRedlock([server.url])
        occupy([server], "bank", ttl=LONG_MS)
        names = ["other", "bank"] if fate == "needs an earlier name" else ["bank", "other"]
        first = await start_waiting(adlm, server, *names, timeout=0.5 if fate == "times out" else None)
        second = await start_waiting(adlm, server, "bank", "free")
        if fate == "times out":
            with pytest.raises(LockContended):
                await first
        elif fate == "is canceled":
            first.cancel()
        else:
            occupy([server], "other", ttl=LONG_MS)
        server.admin.delete("bank")
        await second
        assert first.done() == ("needs" not in fate)
        server.admin.delete("other")
        await asyncio.wait([first], timeout=HANG_TIMEOUT)
        assert first.done()

    run(main())


@pytest.mark.timing
@pytest.mark.parametrize("order", [1, -1], ids=["shared name first", "shared name last"])
def test_free_set_does_not_wait_behind_many_blocked_ones(masters, make_proxy, order):
    (server,) = masters(1)
    proxy = make_proxy(server)
    accounts = [f"account:{n}" for n in range(100)]

    async def main():
        adlm = AsyncRedlock([proxy.url])
        occupy([server], "bank", ttl=LONG_MS)
        blocked = [asyncio.create_task(transfer(adlm, *["bank", account][::order])) for account in accounts]
        await asyncio.to_thread(wait_until, lambda: count_queues(server) == len(accounts))
        await asyncio.sleep(0.1)
        free = await start_waiting(adlm, server, "bank", "free")
        server.admin.mset(dict.fromkeys(accounts, "batch"))
        proxy.delay = 0.02
        start = time.monotonic()
        server.admin.delete("bank")
        await free
        assert time.monotonic() - start < 25 * proxy.delay  # not one round trip for each blocked set
        proxy.delay = 0
        server.admin.delete(*accounts)
        await asyncio.gather(*blocked)

    run(main())


@pytest.mark.slow
def test_small_set_does_not_wait_behind_one_that_polls(masters):
    (server,) = masters(1)

    async def main():
        adlm = AsyncRedlock([f"{server.url}?socket_timeout=30"])
        occupy([server], "bank", ttl=LONG_MS)
        large = await start_waiting(adlm, server, "bank", *(f"account:{n}" for n in range(1500)), timeout=None)
        await asyncio.sleep(0.5)
        small = await start_waiting(adlm, server, "bank", "free", timeout=None)
        await asyncio.sleep(0.2)
        tracked = server.info("tracking_total_keys")
        server.admin.pexpire("bank", LONG_MS)  # ends its tracking, and only a waiter that follows it tracks it again
        await asyncio.to_thread(wait_until, lambda: server.info("tracking_total_keys") >= tracked)
        server.admin.delete("bank")
        await asyncio.gather(large, small)

    run(main())
