"""A server that rejects new connections is not an outage for a process with an open connection."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, amanager, manager, nothing_left, occupy
from support.loops import run
from support.proxy import syn_black_hole
from support.servers import wait_until

OTHER_FAULTS = ["refused", "unresponsive", "password changed"]


@pytest.fixture(params=["maxclients", *OTHER_FAULTS])
def full(request, spawn, make_proxy):
    """A server, its URL, and a function after which it rejects new connections."""
    server = spawn()
    server.admin.acl_setuser("app", enabled=True, passwords=["+old"], keys=["*"], commands=["+@all"])
    proxy = make_proxy(server)
    with syn_black_hole() as black_hole:
        faults = {
            "maxclients": lambda: server.admin.config_set("maxclients", 1),
            "refused": proxy.refuse,
            "unresponsive": lambda: setattr(proxy, "target", (proxy.host, black_hole)),
            "password changed": lambda: server.admin.execute_command("ACL", "SETUSER", "app", "<old", ">new"),
        }
        yield server, proxy.url.replace("//", "//app:old@"), faults[request.param]


@pytest.mark.timing
def test_lease_is_renewed_and_released(interface, full):
    server, url, fill = full
    dlm = interface.redlock([url])
    with dlm.mutex("r", ttl=1.2) as lease:
        fill()
        wait_until(lambda: dlm.stats().extended > 1 or lease.lost)
    nothing_left([server])


@pytest.mark.timing
@pytest.mark.parametrize("full", ["unresponsive"], indirect=True)
def test_lease_with_short_timeouts_is_renewed_after_stall(full):
    """The server counts as hung after the stall, and only the caller's connection can show that it has recovered."""
    server, url, fill = full
    dlm = Redlock([f"{url}?socket_timeout=0.05&socket_connect_timeout=0.05"])
    with dlm.mutex("r", ttl=2, timeout=HANG_TIMEOUT) as lease:
        fill()
        server.freeze()
        wait_until(lambda: dlm.stats().servers[0].timeouts)
        server.thaw()
        wait_until(lambda: dlm.stats().extended or lease.lost)


@pytest.mark.timing
def test_waiters_acquire_expired_lock(interface, full):
    server, url, fill = full
    dlm = interface.redlock([url], 30, 0.1)
    assert not dlm.locked("r")
    fill()
    occupy([server], ttl=200)
    with dlm.mutex("r", timeout=3):
        pass
    occupy([server], ttl=200)
    assert dlm.lock("r", TTL_MS)


@pytest.mark.parametrize(
    "full", ["maxclients", *(pytest.param(fault, marks=pytest.mark.slow) for fault in OTHER_FAULTS)], indirect=True
)
def test_mutual_exclusion_over_shared_connection(full):
    server, url, fill = full
    url += "?socket_timeout=4"  # a timeout during a stall would close the only connection
    dlm, inside, most = Redlock([url]), [], []
    assert not dlm.locked("r")
    fill()

    def note():
        inside.append(threading.get_ident())
        time.sleep(0.001)
        most.append(len(inside))
        inside.pop()

    def in_thread():
        for _ in range(20):
            with dlm.mutex("r", timeout=HANG_TIMEOUT):
                note()

    async def in_loop():
        for _ in range(20):
            async with AsyncRedlock([url]).mutex("r", timeout=HANG_TIMEOUT):
                note()

    with ThreadPoolExecutor(6) as pool:
        calls = [pool.submit(in_thread) for _ in range(4)] + [pool.submit(asyncio.run, in_loop()) for _ in range(2)]
    assert [call.result() for call in calls] == [None] * 6
    assert most == [1] * 120
    nothing_left([server])


@pytest.mark.timing
def test_renewal_uses_connection_of_blocked_loop(masters, make_proxy):
    proxy = make_proxy(masters(1)[0])

    async def main():
        async with amanager([proxy]).mutex("r", ttl=0.9):
            proxy.refuse()
            time.sleep(1.2)  # noqa: ASYNC251

    run(main())


@pytest.mark.timing
def test_renewal_with_three_full_servers(interface, servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    dlm = interface.manager(proxies)
    assert dlm.status("r") is None  # this waits for all servers
    with dlm.mutex("r", ttl=1.2) as lease:
        for proxy in proxies:
            proxy.refuse()
        wait_until(lambda: dlm.stats().extended > 1 or lease.lost)
    nothing_left(servers)


@pytest.mark.timing
def test_single_attempts_share_connection_that_opened_later(masters, make_proxy):
    """The thread's connection attempt spans its calls, and began when there was no connection to share."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm, adlm = Redlock([proxy.url], 1), AsyncRedlock([proxy.url])

    async def main(black_hole):
        proxy.target = (proxy.host, black_hole)
        for _ in range(2):  # the first call waits for as long as its connection attempt lasts
            assert await asyncio.to_thread(dlm.lock, "r", TTL_MS) is False

        proxy.target = (server.host, server.port)
        assert await adlm.lock("other", TTL_MS)
        proxy.target = (proxy.host, black_hole)
        await asyncio.to_thread(
            wait_until, lambda: dlm.lock("r", TTL_MS), 20, "a lock over the event loop's connection"
        )

    with syn_black_hole() as black_hole:
        run(main(black_hole))


@pytest.mark.slow
def test_losing_last_connection_is_an_outage(masters, make_proxy):
    proxy = make_proxy(masters(1)[0])
    dlm = manager([proxy])
    assert not dlm.locked("r")
    proxy.refuse()
    proxy.reset()
    with pytest.raises(QuorumUnavailable, match="cannot connect"):
        run(amanager([proxy]).locked("r"))
