"""Who waits for the grace period after a restart, and what noticing a restart costs everyone else."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, log_without_stalls, take, warm
from support.restarts import (
    GRACE_PERIOD,
    LONG_TTL,
    USER_WITHOUT_INFO,
    WITHOUT_LATENCY,
    as_user,
    grace_periods,
    lock_once,
)
from support.servers import wait_until
from support.topology import replicate

pytestmark = pytest.mark.two_pythons  # for its default server: tracking and promotion differ from Redis 7 on


def commands(server):
    """The number of calls of each command, except the test's own."""
    stats = server.admin.info("commandstats")
    return {name: stat["calls"] for name, stat in stats.items() if name != "cmdstat_info"}


# -- who waits ---------------------------------------------------------------------------------------------------------


def test_new_leases_wait_out_grace_period_but_lock_does_not(spawn, caplog, timed):
    server = spawn(aof=True)
    dlm = Redlock([server.url], retry_count=1)

    def finished_at(call):
        assert call()
        return time.monotonic()

    calls = [
        dlm.skip_if_locked("skipped")(lambda: True),
        lambda: take(dlm, "single attempt", timeout=0).release() is None,
        lambda: take(dlm, "short timeout", timeout=0.05).release() is None,
        dlm.semaphore("permits", 2, timeout=0)(lambda: True),
        dlm.rwlock("read", timeout=0).read(lambda: True),
    ]
    with dlm.mutex("r", ttl=LONG_TTL) as lease, ThreadPoolExecutor(len(calls)) as threads:
        start = time.monotonic()
        server.restart()
        wait_until(lambda: dlm.lock("plain", TTL_MS))
        assert grace_periods(caplog) == 0
        assert min(threads.map(finished_at, calls)) >= start + GRACE_PERIOD
        assert lease.owned()  # the restart kept the data
    assert grace_periods(caplog) in ({1} if timed else {0, 1})  # a stalled test may miss the grace period


@pytest.mark.slow
@WITHOUT_LATENCY
def test_waiter_that_needs_restarted_server_does_not_spin(spawn):
    occupied, free, restarted = servers = [spawn() for _ in range(3)]
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    occupied.admin.set("r", "another", px=60_000)
    restarted.restart()
    free.admin.config_resetstat()
    with dlm.mutex("r", timeout=HANG_TIMEOUT):
        assert free.info("cmdstat_set")["calls"] < 20


@pytest.mark.timing
def test_lock_does_not_wait(server):
    dlm = Redlock([server.url], retry_count=1)
    lock_once(dlm)
    server.restart()
    start = time.monotonic()
    assert dlm.lock("r", TTL_MS)
    assert time.monotonic() - start < GRACE_PERIOD / 2


def test_no_wait_on_first_contact_or_dropped_connection(server, caplog):
    dlm = Redlock([server.url])
    lock_once(dlm)
    server.admin.client_kill_filter(_type="normal", skipme=True)
    lock_once(dlm)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_no_wait_on_first_contact_with_promoted_server(spawn, caplog):
    master, replica = spawn(), spawn()
    replicate(master, replica)
    replica.admin.replicaof("NO", "ONE")
    lock_once(Redlock([replica.url]))
    assert grace_periods(caplog) == 0


@pytest.mark.timing
def test_no_wait_after_restart_of_minority(servers, caplog):
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    servers[0].restart()
    start = time.monotonic()
    for number in range(5):  # each can take two round trips to the farthest server
        take(dlm, f"r{number}", timeout=0).release()
    assert time.monotonic() - start < GRACE_PERIOD / 2
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_wait_does_not_log_earlier_restart_of_another_server(spawn, caplog):
    earlier, *later = servers = [spawn() for _ in range(3)]
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    earlier.restart()
    warm(dlm, servers)
    time.sleep(GRACE_PERIOD)
    for server in later:
        server.restart()
    lock_once(dlm)
    waits = [message for message in caplog.messages if "new leases wait" in message]
    assert waits
    assert not any(f":{earlier.port}" in message for message in waits)


@pytest.mark.timing
def test_no_wait_behind_proxy_with_several_servers(spawn, make_proxy, caplog):
    servers = [spawn(), spawn()]
    wait_until(lambda: servers[1].info("uptime_in_seconds") >= 3)
    proxy = make_proxy(servers[0])
    dlm = Redlock([proxy.url])
    for server in servers * 2:
        proxy.repoint(server)
        lock_once(dlm)
    assert grace_periods(caplog) == 0


# -- what it costs -----------------------------------------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("has_info", [True, False])
def test_held_leases_cost_healthy_server_nothing(interface, spawn, has_info):
    server = spawn(*USER_WITHOUT_INFO)
    dlm = interface.manager([server if has_info else as_user(server)])
    leases = [take(dlm, f"r{number}", ttl=LONG_TTL) for number in range(20)]
    wait_until(lambda: server.info("tracking_clients"))  # one command, to hear of flushes
    before = commands(server), server.info("total_connections_received")
    time.sleep(1)
    assert (commands(server), server.info("total_connections_received")) == before
    assert len(server.connections()) == 1
    for lease in leases:
        lease.release()


@pytest.mark.slow
@pytest.mark.parametrize("has_info", [True, False])
@pytest.mark.parametrize("fault", ["closes connections", "flaps"])
def test_unsteady_server_causes_no_storm(spawn, make_proxy, caplog, fault, has_info):
    proxy = make_proxy(spawn(*USER_WITHOUT_INFO))
    dlm = Redlock([proxy.url if has_info else as_user(proxy).url])
    leases = [take(dlm, f"r{number}", ttl=LONG_TTL) for number in range(20)]
    start = time.monotonic()
    while time.monotonic() < start + 1.2:
        if fault == "flaps":
            proxy.refuse()
        proxy.close()
        time.sleep(0.01)
        proxy.accept()
        time.sleep(0.01)
    reconnections = 1 + (time.monotonic() - start) / 0.4
    if caplog.messages:  # an outage counted as a restart, so the leases sent a check, and resent it once
        reconnections += 2
    assert len(proxy.links) <= 1 + 5 * reconnections  # a handshake that is cut short is retried with fewer commands
    assert len(log_without_stalls(caplog)) <= 2
    for lease in leases:
        lease.release()


@pytest.mark.timing
def test_surplus_idle_connections_are_closed_while_lease_is_held(server):
    dlm = Redlock([server.url])

    def count_connections():
        dlm.unlock(dlm.lock("trim", TTL_MS))
        time.sleep(0.1)
        return len(server.connections())

    def count_after_burst():
        server.admin.client_pause(50)  # the calls overlap, but a longer wait would make them share connections
        with ThreadPoolExecutor(6) as threads:
            list(threads.map(lambda number: dlm.unlock(dlm.lock(f"r{number}", TTL_MS)), range(6)))
        return count_connections()

    with dlm.mutex("r", ttl=LONG_TTL):
        wait_until(lambda: count_after_burst() > 2, what="surplus connections")
        wait_until(lambda: count_connections() <= 2, 30)
