"""Where no identity shows a restart, an outage counts as one. Nothing else does, and leases stay available."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockLost, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, log_without_stalls, take
from support.loops import run
from support.restarts import (
    ASSUMED_RESTART,
    GRACE_PERIOD,
    LONG_TTL,
    RESTART,
    USER_WITHOUT_INFO,
    as_user,
    cut_off,
    grace_periods,
    lock_once,
    stranger,
)
from support.scripted import Action
from support.servers import wait_until
from support.topology import GOSSIP

pytestmark = pytest.mark.two_pythons  # for its default server: tracking and promotion differ from Redis 7 on


@pytest.fixture
def server(spawn):
    return spawn(*USER_WITHOUT_INFO)


def restart_after_failed_attempt(server, dlm, name="other"):
    server.kill()
    assert dlm.lock(name, TTL_MS) is False
    server.start()


def assert_not_restored(lease, get):
    wait_until(lambda: lease.lost, what="a check of the lease")
    time.sleep(0.3)
    assert get(lease.name) is None


# -- a hidden identity -------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_outage_restores_key_and_delays_new_leases(server, caplog):
    dlm = Redlock([as_user(server).url], retry_count=1)
    with pytest.raises(LockLost, match=ASSUMED_RESTART), dlm.mutex("r", ttl=LONG_TTL) as lease:
        start = time.monotonic()
        restart_after_failed_attempt(server, dlm)
        wait_until(lambda: server.get("r") == lease.key, what="the restored key")
        lock_once(dlm, "new")
        assert time.monotonic() - start >= GRACE_PERIOD
    assert all(ASSUMED_RESTART in message for message in caplog.messages if "new leases wait" in message)
    assert "info" not in {entry["object"] for entry in server.admin.acl_log()}
    assert server.keys() == set()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["closes two connections", "has no run_id"])
def test_outage_counts_behind_proxy_that_hides_identity(scripted, make_proxy, caplog, fault):
    def script(command):
        if command.name == "EVAL" and b'"nx"' in command.words[1]:
            return b":1\r\n"  # the dry run finds no holder
        if fault == "closes two connections":
            return Action.CLOSE if command.connection <= 2 else None
        return b"$18\r\nredis_version:7.4\n\r\n" if command.name == "INFO" else None

    network = make_proxy(scripted(script))
    dlm = Redlock([network.url], retry_count=1)
    lock_once(dlm)
    network.refuse()
    network.reset()
    assert dlm.lock("r", TTL_MS) is False
    network.accept()
    assert lock_once(dlm) >= GRACE_PERIOD
    assert [ASSUMED_RESTART in message for message in caplog.messages if "new leases wait" in message] == [True]


@pytest.mark.slow
def test_lease_survives_outage_without_restart(server, make_proxy):
    network = make_proxy(server)
    dlm = Redlock([as_user(network).url], retry_count=1)
    with dlm.mutex("r", ttl=LONG_TTL) as lease:
        network.refuse()
        network.reset()
        assert dlm.lock("other", TTL_MS) is False
        network.accept()
        lock_once(dlm, "new")
        assert lease.owned()


def test_closed_connection_reveals_force_release_but_does_not_undo_it(server, caplog):
    dlm = Redlock([as_user(server).url])
    with pytest.raises(LockLost) as caught, dlm.mutex("r", ttl=LONG_TTL) as lease:
        stranger(server).force_release("r")
        server.admin.client_kill_filter(user="app")
        assert_not_restored(lease, server.get)
    assert ASSUMED_RESTART in str(caught.value)  # a very brief restart looks the same
    assert RESTART not in str(caught.value)
    lock_once(dlm)
    assert grace_periods(caplog) == 0


@pytest.mark.timing
def test_flaky_network_allows_leases(server, make_proxy, caplog):
    network = make_proxy(server)
    dlm = Redlock([as_user(network).url])

    def fail_repeatedly():
        for _ in range(5):
            network.refuse()
            network.reset()
            time.sleep(0.3)
            network.accept()
            time.sleep(1.2)

    acquired = 0
    with ThreadPoolExecutor() as threads:
        outages = threads.submit(fail_repeatedly)
        while not outages.done():
            with contextlib.suppress(QuorumUnavailable), dlm.mutex(f"r{time.monotonic()}", timeout=0):
                acquired += 1
            time.sleep(0.05)
    assert acquired > 50  # of about 120 without any grace period
    assert grace_periods(caplog) == 1


@pytest.mark.slow
@pytest.mark.parametrize("is_connected", [True, False])
@pytest.mark.parametrize(
    "fault, repair",
    [
        ("CONFIG SET maxclients 1", "CONFIG SET maxclients 100"),
        ("ACL SETUSER app resetpass >rotated", "ACL SETUSER app >secret"),
    ],
)
def test_rejected_connections_are_no_outage(server, caplog, fault, repair, is_connected):
    dlm = Redlock([as_user(server).url], retry_count=1)

    def lock_in_parallel():
        server.admin.client_pause(200)  # so that each call needs its own connection
        with ThreadPoolExecutor() as threads:
            return list(threads.map(lambda _: bool(dlm.lock(f"r{_}{time.monotonic()}", TTL_MS)), range(3)))

    lock_once(dlm)
    server.admin.execute_command(fault)
    if not is_connected:
        server.admin.client_kill_filter(user="app")
    assert lock_in_parallel() == [is_connected] * 3
    server.admin.execute_command(repair)
    assert lock_in_parallel() == [True] * 3
    lock_once(dlm)
    assert grace_periods(caplog) == 0


@pytest.mark.check
@pytest.mark.linux("twemproxy")
def test_restart_behind_twemproxy_goes_unnoticed(server, twemproxy, caplog):
    """The proxy keeps its clients' connections open."""
    dlm = Redlock([twemproxy(server)])
    caplog.clear()  # the proxy was unreachable while it started
    with pytest.raises(LockLost) as caught, dlm.mutex("r", ttl=LONG_TTL) as lease:
        server.restart()
        take(dlm, "other", timeout=HANG_TIMEOUT).release()
        assert not lease.owned()
        assert_not_restored(lease, server.get)
    assert RESTART not in str(caught.value)
    assert grace_periods(caplog) == 0


# -- a cluster ---------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_recovered_shard_gets_key_and_grace_period(make_cluster, caplog):
    cluster = make_cluster(2, node_timeout=60_000)
    healthy, failing = cluster.nodes
    held, wanted, spared = cluster.key_at(failing), cluster.key_at(failing, "wanted"), cluster.key_at(healthy)
    dlm = Redlock([cluster.url], retry_count=1)
    with (
        dlm.mutex(spared, ttl=LONG_TTL),
        pytest.raises(LockLost, match=ASSUMED_RESTART),
        dlm.mutex(held, ttl=LONG_TTL) as lease,
    ):
        failing.kill()
        assert dlm.lock(wanted, TTL_MS) is False
        lock_once(dlm, cluster.key_at(healthy, "new"))
        assert grace_periods(caplog) == 0

        failing.start()
        start = time.monotonic()
        lock_once(dlm, wanted)
        assert time.monotonic() - start >= GRACE_PERIOD * 1.5  # the node first rejects commands for two seconds
        wait_until(lambda: failing.get(held) == lease.key, what="the restored key")


@pytest.mark.slow
def test_slow_node_causes_no_wait(make_cluster, caplog):
    cluster = make_cluster(2, node_timeout=60_000)
    name = cluster.key_at(cluster.nodes[1])
    dlm = Redlock([f"{cluster.url}?socket_timeout=0.2"], retry_count=2)
    lock_once(dlm, name)
    cluster.nodes[1].freeze()
    assert dlm.lock(name, 100) is False
    cluster.nodes[1].thaw()
    lock_once(dlm, name)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_slot_migration_causes_no_wait(cluster, caplog):
    source, target, _ = cluster.nodes
    name = cluster.key_at(source, "migrating")
    dlm = Redlock([cluster.url])
    lock_once(dlm, name)
    cluster.begin_migration(name, target)
    lock_once(dlm, name)
    cluster.migrate(name, target)
    lock_once(dlm, name)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_first_contact_with_promoted_shard_causes_no_wait(make_cluster, caplog):
    cluster = make_cluster(replicas=1)
    failed, seed, _, replica = cluster.nodes
    name = cluster.key_at(failed)
    cut_off(replica)
    failed.kill()
    wait_until(lambda: replica.info("role") == "master" and cluster.owner(name) is replica, GOSSIP)
    cluster.wait_until_up()
    lock_once(Redlock([seed.url]), name)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_closed_connection_to_node_does_not_undo_force_release(cluster, caplog):
    node = cluster.nodes[1]
    name = cluster.key_at(node)
    with pytest.raises(LockLost) as caught, Redlock([cluster.url]).mutex(name, ttl=LONG_TTL) as lease:
        stranger(cluster).force_release(name)
        node.admin.client_kill_filter(_type="normal", skipme=True)
        assert_not_restored(lease, node.get)
    assert RESTART not in str(caught.value)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_outage_of_one_shard_does_not_restore_key_on_another(make_cluster):
    cluster = make_cluster(2, node_timeout=60_000)
    healthy, failing = cluster.nodes
    name, unserved = cluster.key_at(healthy), cluster.key_at(failing)
    dlm = Redlock([cluster.url], retry_count=1)
    with pytest.raises(LockLost) as caught, dlm.mutex(name, ttl=LONG_TTL) as lease:
        healthy.admin.delete(name)
        failing.kill()
        assert dlm.lock(unserved, TTL_MS) is False
        time.sleep(0.3)
        assert not lease.owned()
        assert_not_restored(lease, healthy.get)
    assert RESTART not in str(caught.value)


@pytest.mark.slow
def test_key_is_restored_on_replica_that_is_promoted_at_once(make_cluster):
    cluster = make_cluster(replicas=1, node_timeout=60_000)
    failing, seed, _, replica = cluster.nodes
    name = cluster.key_at(failing)
    cut_off(replica)
    with pytest.raises(LockLost, match=ASSUMED_RESTART), Redlock([seed.url]).mutex(name, ttl=LONG_TTL) as lease:
        failing.kill()
        replica.admin.execute_command("CLUSTER FAILOVER TAKEOVER")
        wait_until(lambda: replica.info("role") == "master" and replica.get(name) == lease.key, GOSSIP)


@pytest.mark.timing
def test_slot_that_recovers_late_fails_no_call_for_another(make_cluster):
    cluster = make_cluster(2, node_timeout=60_000)
    names = [cluster.key_at(node) for node in cluster.nodes]
    dlm = Redlock([cluster.url])

    def lock_after_outage(name):
        while True:
            with contextlib.suppress(QuorumUnavailable):
                start = time.monotonic()
                return take(dlm, name, timeout=0).release()
            assert time.monotonic() - start < GRACE_PERIOD / 2, "a call failed after it had waited"
            time.sleep(0.05)

    lock_once(dlm, names[1])
    for node in cluster.nodes:
        node.kill()
    with ThreadPoolExecutor() as threads:
        calls = threads.map(lock_after_outage, names)
        for node in cluster.nodes:
            node.start()
            time.sleep(0.7)
        assert list(calls) == [None, None]


@pytest.mark.timing
def test_closing_connection_to_another_shard_checks_no_lease(cluster):
    held, other = (cluster.key_at(node) for node in cluster.nodes[1:])

    async def lock_elsewhere():
        async with AsyncRedlock([cluster.url]).mutex(other):
            pass

    with Redlock([cluster.url]).mutex(held, ttl=LONG_TTL):
        cluster.nodes[1].admin.config_resetstat()
        run(lock_elsewhere())
        time.sleep(0.5)
        assert not any("eval" in name for name in cluster.nodes[1].admin.info("commandstats"))


@pytest.mark.slow
def test_outage_of_one_shard_is_logged_in_a_few_lines(make_cluster, caplog):
    caplog.set_level("INFO", "redlock")
    cluster = make_cluster(2, node_timeout=60_000)
    up, down = map(cluster.key_at, cluster.nodes)
    dlm = Redlock([cluster.url])
    lock_once(dlm, down)
    cluster.nodes[1].kill()
    for _ in range(20):
        with pytest.raises(QuorumUnavailable):
            take(dlm, down, timeout=0.02)
        lock_once(dlm, up)
    assert "cannot grant locks" in caplog.text
    assert "recovered" not in caplog.text
    assert len(log_without_stalls(caplog)) <= 4, caplog.messages
    cluster.nodes[1].start()
    cluster.wait_until_up()
    lock_once(dlm, down)
    assert caplog.text.count("recovered") == 1
