"""A held lock survives faults of a minority, also on servers that were late for its acquisition."""

from __future__ import annotations

import asyncio
import itertools
import uuid

import pytest

from redlock import AsyncRedlock
from support.clients import also_through_delegates
from support.locks import TTL_MS, amanager, await_renewal, awarm, held, manager, occupy, take, warm
from support.proxy import Mode
from support.servers import wait_until

LONG_TTL = 600  # seconds; no renewal is due during a test


def has_timed_out(dlm, index):
    return dlm.stats().servers[index].timeouts > 0


def test_server_counts_again_after_hanging_through_acquisition(servers):
    async def main():
        adlm = amanager(servers)
        await awarm(adlm, servers)
        servers[2].freeze()
        async with adlm.mutex("r", ttl=LONG_TTL) as lease:
            await asyncio.to_thread(wait_until, lambda: has_timed_out(adlm, 2))
            servers[2].thaw()
            await asyncio.to_thread(wait_until, lambda: held(servers) == [lease.key] * 3)
            await adlm.status("r")  # shows that the server has recovered
            servers[0].kill()
            await lease.extend()

    asyncio.run(main())


@pytest.mark.slow
def test_timeout_does_not_undo_extension_by_other_manager(servers, make_proxy):
    late = make_proxy(servers[2])
    first = manager([*servers[:2], late])
    warm(first, servers)
    late.mode = Mode.SWALLOW_REPLIES
    lock = first.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)

    # The extension misses the first server, where the key then expires.
    unreachable = make_proxy(servers[0])
    unreachable.refuse()
    assert manager([unreachable, *servers[1:]]).extend(lock, 3 * TTL_MS)
    servers[0].admin.pexpire("r", 1)

    # The manager closes the connection with the unanswered `SET` during a later call.
    [connection] = [link for link in late.links if lock.key in link.sent]
    names = (f"other{number}" for number in itertools.count())
    wait_until(lambda: first.lock(next(names), TTL_MS) and not connection.open)
    assert not manager(servers).lock("r", TTL_MS)
    assert held(servers[1:]) == [lock.key] * 2


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_lease_won_in_race_survives_one_fault(servers, make_proxy, fault):
    """The loser has the third server, whose refusal arrives after the thread has stopped reading replies."""
    late = make_proxy(servers[2])
    dlm = manager([*servers[:2], late])
    warm(dlm, servers)
    occupy(servers[2:])
    late.allowed_sets = 0
    lease = take(dlm, ttl=LONG_TTL)
    [connection] = [link for link in late.links if link.open]
    received = connection.received
    late.allowed_sets = float("inf")
    wait_until(lambda: connection.received > received)
    servers[2].admin.delete("r")

    getattr(servers[0], fault)()
    await_renewal(lease)
    assert held(servers[1:]) == [lease.key] * 2


@also_through_delegates
def test_extension_backfills_server_that_was_down(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    servers[2].kill()
    lease = take(dlm, ttl=LONG_TTL)
    servers[2].start()
    dlm.status("r")  # shows that the server has recovered
    servers[0].kill()
    lease.extend()
    assert held(servers[1:]) == [lease.key] * 2


@pytest.mark.parametrize(
    "get_unique_id", [None, lambda: uuid.uuid4().hex, lambda: "host:1"], ids=["default", "custom", "repeated"]
)
def test_single_attempt_succeeds_if_minority_times_out_in_mid_round(servers, make_proxy, caplog, get_unique_id):
    slow = [make_proxy(server) for server in servers[:2]]
    urls = [*(f"{proxy.url}?socket_timeout=60" for proxy in slow), f"{servers[2].url}?socket_timeout=0.2"]

    async def main():
        adlm = AsyncRedlock(urls, retry_count=1)
        await awarm(adlm, servers)
        if get_unique_id:
            adlm.get_unique_id = get_unique_id
        timeouts = adlm.stats().servers[2].timeouts
        servers[2].freeze()
        for proxy in slow:
            proxy.allowed_sets = 0
        calls = asyncio.gather(*(adlm.lock(f"r{number}", LONG_TTL * 1000) for number in range(50)))
        await asyncio.to_thread(wait_until, lambda: adlm.stats().servers[2].timeouts > timeouts)
        for proxy in slow:
            proxy.allowed_sets = float("inf")
        locks = await calls
        assert all(locks)
        servers[2].thaw()
        for lock in locks:  # otherwise their backfills would be retried during later tests
            await adlm.unlock(lock)

    asyncio.run(main())
    assert not any(str(proxy.port) in caplog.text for proxy in slow)
