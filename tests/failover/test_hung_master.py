"""When a Sentinel master hangs, a holder follows its sentinel to the new master. Other callers keep waiting."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from redlock import LockLost, Redlock
from support.locks import HANG_TIMEOUT, take
from support.overlaps import OverlapError, skip_overlap_after_stall
from support.proxy import Mode
from support.restarts import GRACE_PERIOD, IDLE_SPELL, LONG_TTL, RESTART, cut_off, lock_once
from support.scripted import reporting
from support.servers import wait_until
from support.topology import GOSSIP, SERVICE, Sentinel, replicate

PATIENT = "?socket_connect_timeout=100"  # only the sentinel can end a connection attempt within a test


def url_of(sentinel, query=""):
    return f"redis+sentinel://{sentinel.host}:{sentinel.port}/{SERVICE}{query}"


def hang(network):
    """Make a master hang, and wait until a client is connecting to it."""
    network.mode = Mode.SWALLOW
    links = len(network.links)
    network.reset()
    wait_until(lambda: len(network.links) > links, what="a connection attempt")


def test_holder_leaves_each_hung_master(interface, scripted, servers, make_proxy):
    networks = [make_proxy(server) for server in servers]
    sentinel = scripted(reporting(networks[0], 0))
    lease = take(interface.redlock([url_of(sentinel, PATIENT)]), ttl=LONG_TTL)
    for epoch in 1, 2:
        time.sleep(IDLE_SPELL * (epoch - 1))
        hang(networks[epoch - 1])
        sentinel.script = reporting(networks[epoch], epoch)
        wait_until(lambda: servers[epoch].get("r") == lease.key, what="the restored key")  # noqa: B023 - called here
    with pytest.raises(LockLost, match=RESTART):
        lease.release()


@pytest.mark.slow
def test_holder_does_not_follow_sentinel_that_was_reconfigured(scripted, masters, make_proxy):
    master, wrong = masters(2)
    network = make_proxy(master)
    sentinel = scripted(reporting(network, 1))
    with Redlock([url_of(sentinel, PATIENT)]).mutex("r", ttl=LONG_TTL):
        hang(network)
        sentinel.script = reporting(wrong, 1)
        queries = len(sentinel.commands)
        wait_until(lambda: len(sentinel.commands) > queries + 12, what="more queries")
        assert wrong.connections() == []
        sentinel.script = reporting(network, 1)
        network.mode = Mode.PASS
        network.reset()


@pytest.mark.slow
def test_former_holder_waits_for_hung_master(scripted, masters, make_proxy):
    """Otherwise it would reach the new master as early as the current holder does."""
    old, new = masters(2)
    network = make_proxy(old)
    sentinel = scripted(reporting(network, 0))
    dlm = Redlock([url_of(sentinel, f"{PATIENT}&socket_timeout=100")])
    with dlm.mutex("earlier", ttl=LONG_TTL):
        time.sleep(IDLE_SPELL)
    old.admin.set("r", "another")
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(lambda: take(dlm, timeout=6 * HANG_TIMEOUT).release())
        wait_until(old.waiters)
        time.sleep(IDLE_SPELL)
        hang(network)
        sentinel.script = reporting(new, 1)
        time.sleep(IDLE_SPELL)
        connections = new.connections()
        network.refuse()
        network.reset()
        waiter.result()
    assert connections == []


@pytest.mark.timing
@pytest.mark.parametrize(
    "interface, settings",
    [
        ("threads", ""),
        ("asyncio", ""),
        ("threads", "?socket_timeout=5"),
        ("threads", "?sentinel_username=deaf&sentinel_password=secret"),
        ("threads", "client"),
    ],
    indirect=["interface"],
)
def test_holder_reaches_new_master_within_grace_period(interface, kind, round_trips, spawn, settings):
    """The failover begins just after the renewal has started to connect to the frozen master."""
    master, replica = spawn(), spawn()
    replicate(master, replica)
    network = master._network
    sentinel = Sentinel(
        kind, master, None, config="user deaf on >secret resetchannels +@all\n", round_trip=round_trips[0]
    )
    try:
        wait_until(lambda: [each["flags"] for each in sentinel.admin.sentinel_slaves(SERVICE)] == ["slave"], GOSSIP)
        cut_off(replica)
        client = redis.Sentinel([(sentinel.host, sentinel.port)]).master_for(SERVICE)
        dlm = interface.redlock([client if settings == "client" else url_of(sentinel, settings)])
        lock_once(dlm)
        lease = take(dlm, ttl=12)
        wait_until(lambda: lease.remaining < 8.5)
        master.freeze()
        links = len(network.links)
        wait_until(lambda: len(network.links) > links, what="the renewal's connection attempt")
        with skip_overlap_after_stall():
            sentinel.ask("FAILOVER", SERVICE)
            wait_until(lambda: int(sentinel.ask("GET-MASTER-ADDR-BY-NAME", SERVICE)[1]) == replica.port, GOSSIP)
            time.sleep(GRACE_PERIOD)
            if replica.get("r") != lease.key:
                raise OverlapError("a rival could acquire 'r'")
        with pytest.raises(LockLost, match=RESTART):
            lease.release()
    finally:
        sentinel.stop()
