"""An extension never shortens a lock, and never asks for more than `max_hold` allows."""

from __future__ import annotations

import asyncio
import time
from types import SimpleNamespace

import pytest

from redlock import AsyncRedlock, Lock, Redlock
from redlock.testing import MemoryMasters
from support.drivers import AsyncOwn, Own
from support.faces import Blocking
from support.locks import TTL, amanager, held, manager, warm
from support.loop import LoopThread
from support.servers import ServerKind, wait_until

LONG = 600_000  # ms


@pytest.fixture(params=[Redlock, AsyncRedlock])
def flavor(request):
    return request.param


@pytest.fixture(params=["native", "own methods", "memory"])
def setting(request, flavor, servers):
    """A manager of each kind, and a function that says how many milliseconds a quorum still keeps "r"."""
    loop = LoopThread()
    places, readers = [server.url for server in servers], [server.admin for server in servers]
    if request.param == "memory":
        places = readers = MemoryMasters()
    elif request.param == "own methods":
        places = [(Own if flavor is Redlock else AsyncOwn).from_url(url) for url in places]
    yield Blocking(flavor(places), loop.run), lambda: sorted(reader.pttl("r") for reader in readers)[1]
    for client in places:
        if isinstance(client, AsyncOwn):
            loop.run(client.connection_pool.disconnect())
    loop.stop()


@pytest.mark.every_kind
def test_shorter_ttl_does_not_shorten_a_lock(setting):
    dlm, pttl = setting
    with dlm.acquire("r", LONG) as lease:
        lease.extend(TTL)
        assert dlm.extend(Lock(0, "r", lease.key), TTL)
        assert pttl() >= lease.remaining > LONG / 2
        assert lease.ttl == TTL


@pytest.mark.every_kind
def test_renewal_does_not_undo_the_extension_of_a_blocked_loop(servers, through):
    proxies = [through(server) for server in servers]

    async def main():
        dlm = amanager(proxies)
        async with dlm.acquire("r", 3000, auto_extend=True) as lease:
            for proxy in proxies:
                proxy.delay = 0.05
            extension = asyncio.ensure_future(lease.extend(LONG))
            for _ in range(10):
                await asyncio.sleep(0)
            # The loop reads no answer until the driver has renewed the lease.
            wait_until(lambda: sum(server.admin.pttl("r") > 3000 for server in servers) >= 2)
            before = dlm.stats().extended
            wait_until(lambda: dlm.stats().extended > before)
            await asyncio.wait([extension])
            assert sorted(server.admin.pttl("r") for server in servers)[1] > max(LONG / 2, lease.remaining)
            extension.exception()  # on a busy machine, its answers are read too late

    asyncio.run(main())


@pytest.mark.every_kind
def test_renewal_does_not_undo_an_extension_by_another_manager(servers, face):
    dlm = face(servers)
    with dlm.acquire("r", 2000, auto_extend=True) as lease:
        assert manager(servers).extend(Lock(0, "r", lease.key), LONG)
        wait_until(lambda: dlm.stats().extended >= 2)
        assert sum(server.admin.pttl("r") > LONG / 2 for server in servers) >= 2


@pytest.mark.every_kind
def test_lease_is_renewed_at_maxmemory(spawn, face):
    server = spawn("--maxmemory-policy", "noeviction")
    with face([server]).acquire("r", 1500, auto_extend=True) as lease:
        server.admin.config_set("maxmemory", 1)
        time.sleep(2)
        assert not lease.lost.is_set()
        assert held([server]) == [lease.key]


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
def test_lease_keeps_its_first_ttl_without_scripts(spawn, face, caplog):
    server = spawn()
    server.admin.execute_command("ACL SETUSER", "locker", "on", ">pw", "~*", "+set", "+delifeq")
    dlm = face([SimpleNamespace(url=server.url.replace("://", "://locker:pw@"))])
    with dlm.acquire("r", 1500, auto_extend=True) as lease:
        for ttl in (1000, LONG):
            with pytest.raises(ValueError, match=f"ttl {ttl} ms: the masters forbid scripts"):
                lease.extend(ttl)
        assert dlm.extend(Lock(0, "r", lease.key), 1000) is False
        assert "eval" in caplog.text
        lease.extend()
        time.sleep(2)
        assert not lease.lost.is_set()
        assert lease.ttl == 1500


def test_max_hold_caps_the_grant(setting):
    dlm, pttl = setting
    with dlm.acquire("r", LONG, auto_extend=True, max_hold=30) as lease:
        time.sleep(0.2)
        assert not lease.lost.is_set()
        assert 20_000 < lease.remaining <= lease.validity <= 30_000
        assert pttl() <= 30_000


def test_max_hold_caps_an_extension(setting):
    dlm, pttl = setting
    with dlm.acquire("r", 5000, auto_extend=True, max_hold=30) as lease:
        lease.extend(100 * LONG)
        time.sleep(0.2)
        assert not lease.lost.is_set()
        assert 30_000 >= pttl() >= lease.remaining > 20_000


def test_lease_lasts_nearly_until_max_hold(servers, face):
    dlm = face(servers)
    warm(dlm, servers)
    start = time.monotonic()
    lease = dlm.acquire("r", LONG, auto_extend=True, max_hold=2)
    wait_until(lease.lost.is_set)
    assert time.monotonic() - start > 1.8
    assert lease.lost.reason == "expired"
    wait_until(lambda: held(servers) == [None] * 3)
    lease.release()


def test_max_hold_must_leave_some_validity(servers, face):
    with pytest.raises(ValueError, match="max_hold must leave some validity; 0 is 0 ms"):
        face(servers).acquire("r", TTL, auto_extend=True, max_hold=0)
