"""Explicit extension never shortens a lock, and never requests more time than `max_hold` allows."""

from __future__ import annotations

import asyncio
import pickle
import time

import pytest

from redlock import AsyncRedlock, Lock, LockLost, Redlock
from redlock._redlock import now
from redlock.testing import MemoryServers
from support.background import LoopThread
from support.clients import AsyncCustomClient, CustomClient
from support.interface import Blocking
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    amanager,
    await_renewal,
    flush,
    held,
    manager,
    nothing_left,
    occupy,
    take,
    warm,
)
from support.servers import wait_until

SHORT = 0.5  # seconds: a lease that expires within a test
LONG = 600  # seconds


@pytest.fixture
def dlm(servers, interface):
    made = interface.manager(servers)
    warm(made, servers)
    return made


@pytest.fixture(params=[Redlock, AsyncRedlock])
def flavor(request):
    return request.param


@pytest.fixture(params=["native", "custom client", "memory"])
def setting(request, flavor, masters):
    """A manager of each kind, and a function that returns the TTL of "r" on a majority, in seconds."""
    loop = LoopThread()
    servers = [] if request.param == "memory" else masters(3)
    places, readers = [server.url for server in servers], [server.admin for server in servers]
    if request.param == "memory":
        places = readers = MemoryServers()
    elif request.param == "custom client":
        places = [(CustomClient if flavor is Redlock else AsyncCustomClient).from_url(url) for url in places]
    yield Blocking(flavor(places), loop.run), lambda: sorted(reader.pttl("r") for reader in readers)[1] / 1000
    for client in places:
        if isinstance(client, AsyncCustomClient):
            loop.run(client.connection_pool.disconnect())
    loop.stop()


# -- extending ---------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_extend_sets_remaining_time(servers, dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        before = lease.remaining
        lease.extend(2 * TTL_SECONDS)
        assert before < TTL_SECONDS < lease.remaining
        assert sum(server.admin.pttl("r") > TTL_MS for server in servers) >= 2
        wait_until(lambda: all(server.admin.pttl("r") > TTL_MS for server in servers))
        for server in servers:
            server.admin.pexpire("r", TTL_MS // 4)
        lease.extend()  # by the ttl of the lock, and not by that of the last extension
        wait_until(lambda: all(TTL_MS / 2 < server.admin.pttl("r") <= TTL_MS for server in servers))


def test_extension_allows_for_drift_of_its_own_ttl(dlm):
    dlm.clock_drift_factor = 0.25
    lease = take(dlm, ttl=TTL_SECONDS, renew=False)
    lease.extend(LONG)
    assert TTL_SECONDS < lease.remaining < 0.75 * LONG
    assert TTL_MS < dlm.extend(dlm.lock("s", TTL_MS), LONG * 1000).validity < 0.75 * LONG * 1000


def test_extension_needs_configured_quorum(servers, dlm):
    dlm.quorum = 3
    lock, lease = dlm.lock("s", TTL_MS), take(dlm, ttl=TTL_SECONDS, renew=False)
    flush(servers[:1])
    assert dlm.extend(lock, TTL_MS) is False
    with pytest.raises(LockLost):
        lease.extend()


def test_extend_after_key_deletion_raises(servers, dlm):
    with pytest.raises(LockLost) as at_the_end, dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        flush(servers)
        with pytest.raises(LockLost, match="'r' is not held") as caught:
            lease.extend()
        assert (caught.value.reason, caught.value.name) == ("expired", "r")
        assert lease.lost.reason == "expired"
        assert lease.lost.is_set()
        assert lease.remaining == 0
    assert at_the_end.value.reason == "expired"
    assert lease.lost
    nothing_left(servers)


def test_extend_after_takeover_raises(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    occupy(servers)
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == lease.lost.reason == "taken over"
    assert lease.remaining == 0
    with pytest.raises(LockLost):
        lease.release()
    assert lease.lost
    assert held(servers) == [b"another"] * 3


@pytest.mark.parametrize("known", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_takeover_is_detected_with_one_server_down(servers, dlm, known):
    lease = take(dlm, "r", ttl=TTL_SECONDS)
    wait_until(lambda: held(servers) == [lease.key] * 3)
    servers[0].kill()
    if known:
        dlm.unlock(dlm.lock("another", TTL_MS))
    occupy(servers[1:])
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == lease.lost.reason == "taken over"
    with pytest.raises(LockLost):
        lease.release()


def test_losing_one_name_loses_lease(servers, dlm):
    """The replies for the other names do not matter. Here, the user has no permission for them."""
    lease = take(dlm, ["a", "b"], ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: held(servers, "a") == held(servers, "b") == [lease.key] * 3)
    for server in servers:
        server.admin.acl_setuser("default", reset=True, enabled=True, nopass=True, keys=["a"], categories=["+@all"])
        server.admin.delete("a")
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "expired"


def deadline(lease):
    """Return a lower and an upper bound on the expiry time of a lease."""
    before, remaining, after = now(), lease.remaining, now()
    return before + remaining, after + remaining


@pytest.mark.slow
def test_failed_extend_leaves_lease_unchanged(servers, dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        for server in servers[1:]:
            server.freeze()
        earliest, latest = deadline(lease)
        with pytest.raises(LockLost) as caught:
            lease.extend()
        assert caught.value.reason == "unavailable"
        new_earliest, new_latest = deadline(lease)
        assert max(earliest, new_earliest) <= min(latest, new_latest)
        assert not lease.lost.is_set()
        assert lease.remaining > 0
        for server in servers[1:]:
            server.thaw()

        def extended():
            try:
                lease.extend()
            except LockLost:
                return False
            return True

        wait_until(extended)
        assert deadline(lease)[0] > latest


def test_extend_without_majority_does_not_lose_lease(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    for server in servers[1:]:
        server.kill()
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "unavailable"
    assert lease.remaining > TTL_SECONDS / 2


def extend_during_outage(servers, lease, ttl):
    """Extend while most servers are frozen. They execute the command when they resume."""
    wait_until(lambda: held(servers) == [lease.key] * 3)
    for server in servers[1:]:
        server.freeze()
    with pytest.raises(LockLost) as caught:
        lease.extend(ttl)
    assert caught.value.reason == "unavailable"


@pytest.mark.slow
def test_failed_extend_does_not_shorten_lock(servers, dlm):
    with dlm.mutex("r", ttl=6 * TTL_SECONDS, renew=False) as lease:
        extend_during_outage(servers, lease, 3)
        for server in servers[1:]:
            server.thaw()
        assert min(server.admin.pttl("r") for server in servers) >= 1000 * lease.remaining > TTL_MS


def test_extend_after_expiry_raises(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: held(servers) == [lease.key] * 3)
    lease._state.advance(TTL_SECONDS)
    assert lease.lost.is_set()
    for server in servers:
        server.admin.pexpire("r", 50)  # keys outlive their lease by the drift allowance
    with pytest.raises(LockLost) as caught:
        lease.extend(TTL_SECONDS)
    assert caught.value.reason == "expired"
    wait_until(lambda: held(servers) == [None] * 3)


@pytest.mark.timing
def test_extend_fails_if_replies_arrive_after_expiry(servers, make_proxy, interface):
    """The extension reaches the servers in time, but their replies arrive after the old deadline."""
    proxies = [make_proxy(server) for server in servers]
    dlm = interface.manager(proxies)
    warm(dlm, servers)
    lease = take(dlm, "r", ttl=SHORT, renew=False)
    for proxy in proxies:
        proxy.delay = 1.0
    with pytest.raises(LockLost):
        lease.extend(TTL_SECONDS)
    wait_until(lease.lost.is_set, HANG_TIMEOUT)
    assert lease.lost.reason == "expired"


@pytest.mark.parametrize("ttl, error", [(0, ValueError), (-1, ValueError), (2, ValueError), ("9", TypeError)])
def test_extend_rejects_invalid_ttl(servers, dlm, ttl, error):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        with pytest.raises(error):
            lease.extend(ttl if isinstance(ttl, str) else ttl / 1000)
        with pytest.raises(error):
            dlm.extend(Lock(1, "r", lease.key), ttl)
        assert held(servers) == [lease.key] * 3


def test_any_manager_can_extend_plain_lock(servers, interface, dlm):
    lock = dlm.lock("r", TTL_MS)
    other = interface.manager(servers)
    longer = other.extend(pickle.loads(pickle.dumps(lock)), 4 * TTL_MS)
    assert isinstance(longer, Lock)
    assert (longer.resource, longer.key) == ("r", lock.key)
    assert TTL_MS < longer.validity < 4 * TTL_MS
    assert sum(server.admin.pttl("r") > TTL_MS for server in servers) >= 2  # a new session may not reach all at first
    assert all(each.extend(lock, 4 * TTL_MS).validity > 2 * TTL_MS for each in (dlm, manager(servers)))
    other.unlock(longer)
    assert other.extend(longer, TTL_MS) is False
    with pytest.raises(AttributeError, match="resource"):
        other.extend(False, TTL_MS)


# -- an extension never shortens a lock, and respects max_hold ---------------------------------------------------------


@pytest.mark.all_server_kinds
def test_extend_never_shortens_lock(setting):
    dlm, kept = setting
    with dlm.mutex("r", ttl=LONG, renew=False) as lease:
        lease.extend(TTL_SECONDS)
        assert dlm.extend(Lock(0, "r", lease.key), TTL_MS)
        assert kept() >= lease.remaining > LONG / 2


@pytest.mark.timing
@pytest.mark.all_server_kinds
def test_renewal_does_not_undo_extend_on_blocked_loop(servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]

    async def main():
        dlm = amanager(proxies)
        async with dlm.mutex("r", ttl=3) as lease:
            for proxy in proxies:
                proxy.delay = 0.05
            extension = asyncio.ensure_future(lease.extend(LONG))
            for _ in range(10):
                await asyncio.sleep(0)
            # The loop does not read replies until the driver has renewed the lease.
            wait_until(lambda: sum(server.admin.pttl("r") > 3000 for server in servers) >= 2)
            before = dlm.stats().extended
            wait_until(lambda: dlm.stats().extended > before)
            await asyncio.wait([extension])
            assert sorted(server.admin.pttl("r") for server in servers)[1] / 1000 > max(LONG / 2, lease.remaining)
            extension.exception()  # on a busy machine, the replies are read too late

    asyncio.run(main())


@pytest.mark.all_server_kinds
def test_renewal_does_not_undo_extend_by_other_manager(servers, interface):
    dlm = interface.manager(servers)
    with dlm.mutex("r", ttl=TTL_SECONDS) as lease:
        assert manager(servers).extend(Lock(0, "r", lease.key), 1000 * LONG)
        for _ in range(2):
            await_renewal(lease)
        wait_until(lambda: dlm.stats().extended >= 2)
        assert sum(server.admin.pttl("r") > 1000 * LONG / 2 for server in servers) >= 2


@pytest.mark.all_server_kinds
def test_lease_is_renewed_at_maxmemory(masters, interface):
    (server,) = masters(1)
    server.admin.config_set("maxmemory-policy", "noeviction")
    with interface.manager([server]).mutex("r", ttl=TTL_SECONDS) as lease:
        server.admin.pexpire("r", TTL_MS // 2)
        server.admin.config_set("maxmemory", 1)
        await_renewal(lease)
        assert server.admin.pttl("r") > TTL_MS // 2
        assert not lease.lost.is_set()
        assert held([server]) == [lease.key]


def test_max_hold_caps_initial_ttl(setting):
    dlm, kept = setting
    with dlm.mutex("r", ttl=LONG, max_hold=30) as lease:
        time.sleep(0.2)
        assert not lease.lost.is_set()
        assert 20 < lease.remaining <= 30
        assert kept() <= 30


def test_max_hold_caps_extension(setting):
    dlm, kept = setting
    with dlm.mutex("r", ttl=5, max_hold=30) as lease:
        lease.extend(100 * LONG)
        time.sleep(0.2)
        assert not lease.lost.is_set()
        assert 30 >= kept() >= lease.remaining > 20


def test_zero_max_hold_is_rejected(servers, interface):
    with pytest.raises(ValueError, match="max_hold leaves no validity: 0 ms does not exceed"):
        interface.manager(servers).mutex("r", ttl=TTL_SECONDS, max_hold=0)
