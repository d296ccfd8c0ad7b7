"""A real Redis Cluster used as one master, alone or combined with other kinds of master."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import valkey.asyncio

from redlock import AsyncRedlock, LockLost, QuorumUnavailable, Redlock
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    held,
    is_native,
    manager,
    nothing_left,
    take,
    with_long_timeout,
)
from support.loops import run
from support.restarts import WITHOUT_LATENCY
from support.scripted import NIL, OK, Action, DelayedReply
from support.servers import queue_key, wait_until
from support.topology import SERVICE, SLOTS, Cluster

PATIENT = {"retry_count": 400, "retry_delay": 0.05}  # longer than a failover, which takes some seconds, but bounded


# -- a cluster ---------------------------------------------------------------------------------------------------------


def moved(server):
    """The number of MOVED replies that this node has sent."""
    found = server.admin.info("errorstats").get("errorstat_MOVED", {"count": 0})
    return int(found.removeprefix("count=")) if isinstance(found, str) else found["count"]  # text in redis-py 5.0


@pytest.mark.all_server_kinds
def test_lock_is_stored_on_slot_owner(cluster):
    dlm, other = manager([cluster]), manager(cluster.nodes[2:])
    for node in cluster.nodes:
        key = cluster.key_at(node)
        lock = dlm.lock(key, TTL_MS)
        assert node.get(key) == lock.key
        assert other.lock(key, TTL_MS) is False
        dlm.unlock(lock)
        taken = other.lock(key, TTL_MS)
        assert node.get(key) == taken.key
        other.unlock(taken)
    nothing_left(cluster.nodes)


@pytest.mark.all_server_kinds
def test_fence_key_shares_slot_with_lock(cluster):
    dlm, other = manager([cluster]), manager(cluster.nodes[2:])
    tokens = []
    for node in cluster.nodes:
        plain = cluster.key_at(node)
        for key, fence in [(plain, f"{plain}::rlfence{{{plain}}}"), (f"{{{plain}}}.x", f"{{{plain}}}.x::rlfence")]:
            for each in (dlm, other):
                with each.mutex(key, ttl=TTL_SECONDS, fencing=True, renew=False) as lease:
                    assert node.get(key) == lease.key
                    assert int(node.get(fence) or 0) == lease.token
                    tokens.append(lease.token)
        node.admin.flushall()
    assert tokens == sorted(set(tokens))


def test_fencing_fails_on_cross_slot_name(cluster):
    with pytest.raises(QuorumUnavailable, match="CROSSSLOT"):
        take(manager([cluster]), "a{b", ttl=TTL_SECONDS, timeout=0, fencing=True, renew=False)
    nothing_left(cluster.nodes)


def test_slot_owner_is_cached(cluster):
    """This includes keys with the same hash tag, which share one slot."""
    seed, node = cluster.nodes[:2]
    key, dlm, before = cluster.key_at(node), manager([cluster]), moved(seed)
    for name in (key, key, f"{{{key}}}.a", f"{{{key}}}.b"):
        lock = dlm.lock(name, TTL_MS)
        assert node.get(name) == lock.key
        dlm.unlock(lock)
    assert moved(seed) == before + 1


def test_one_connection_per_node(cluster):
    """On a single connection, a release cannot overtake its SET."""
    dlm = manager([cluster])
    others = [{client["id"] for client in node.connections()} for node in cluster.nodes]
    for number in range(30):
        dlm.unlock(dlm.lock(f"r{number}", TTL_MS))
    now = [{client["id"] for client in node.connections()} for node in cluster.nodes]
    assert [len(ours - before) for ours, before in zip(now, others, strict=True)] == [1, 1, 1]
    nothing_left(cluster.nodes)


def test_listing_several_nodes_of_one_cluster_is_an_error(interface, cluster, caplog):
    """The nodes share one vote, and would never reach a majority."""
    dlm = interface.redlock([node.url for node in cluster.nodes])
    start = time.monotonic()
    with pytest.raises(QuorumUnavailable, match="a cluster counts as one server, so list only one node"):
        dlm.mutex("r").acquire(timeout=HANG_TIMEOUT)
    assert time.monotonic() - start < HANG_TIMEOUT  # the call did not wait for its timeout
    assert dlm.lock("r", TTL_MS) is False
    assert "in the same cluster as" in caplog.text
    nothing_left(cluster.nodes)


def test_fencing_works_if_acl_denies_slot_map(cluster):
    for node in cluster.nodes:
        node.admin.execute_command(
            "ACL SETUSER fenced reset on >p ~lock:* +set +get +del +eval +evalsha +pexpire +time"
        )
    dlm = Redlock([f"redis://fenced:p@{cluster.nodes[0].host}:{cluster.nodes[0].port}"])
    for node in cluster.nodes:
        with dlm.mutex(cluster.key_at(node, "lock:"), timeout=0, fencing=True) as lease:
            assert lease.token


@pytest.mark.slow
@pytest.mark.parametrize("timeout", [0, 5])
def test_semaphore_uses_permits_of_responsive_shards(interface, kind, timeout):
    cluster = Cluster(kind, node_timeout=60_000)
    try:
        semaphore = interface.manager([cluster]).semaphore("r", 12)
        semaphore.acquire().release()
        cluster.nodes[1].freeze()
        for _ in range(10):
            semaphore.acquire(timeout=timeout).release()
    finally:
        cluster.stop()


def test_locked_does_not_read_each_possible_permit(cluster):
    dlm = manager([cluster])
    for node in cluster.nodes:
        node.admin.config_resetstat()
    assert not dlm.locked("r")
    counts = [node.admin.info("commandstats").get("cmdstat_pttl", {"calls": 0})["calls"] for node in cluster.nodes]
    assert sum(counts) == 1


@pytest.mark.parametrize("names", [["{app}:7"], ["r"], ["b", "f"]], ids="+".join)
def test_queue_is_on_shard_of_its_lock(cluster, names, caplog):
    owner = cluster.owner(names[0])
    others = [node for node in cluster.nodes if node is not owner]
    dlm = manager([with_long_timeout(owner)])
    try:
        for node in others:
            node.freeze()
        with ThreadPoolExecutor() as pool, dlm.mutex(names):
            waiter = pool.submit(take, dlm, names)
            wait_until(lambda: owner.admin.keys("*::rlqueue*"))
            assert dlm.locked(names[0])
        waiter.result().release()
    finally:
        for node in others:
            node.thaw()
    assert "timed out" not in caplog.text


@pytest.mark.parametrize("name", ["a{b", "a}b", "{}a", "}a", "a}{b"])
def test_name_with_stray_braces_has_queue(cluster, name, caplog):
    dlm = manager([cluster])
    with ThreadPoolExecutor() as pool, dlm.mutex(name):
        waiter = pool.submit(take, dlm, name)
        wait_until(lambda: dlm.status(name).waiting)
        wait_until(lambda: [each.host for each in dlm.status(name).waiters] == [dlm.status(name).holders[0].host])
    waiter.result().release()
    nothing_left(cluster.nodes)
    assert "unavailable" not in caplog.text


@pytest.mark.all_server_kinds
def test_waiter_does_not_duplicate_its_key_during_migration(cluster):
    """If a key exists on both nodes, MIGRATE fails with BUSYKEY, and the operator's resharding stops halfway."""
    target, source, _ = cluster.nodes
    name = cluster.key_at(source)
    dlm = manager([with_long_timeout(source)])

    def refreshes():
        return target.admin.info("commandstats").get("cmdstat_zrank", {"calls": 0})["calls"]

    with ThreadPoolExecutor() as pool, dlm.mutex(name):
        waiter = pool.submit(take, dlm, name)
        wait_until(lambda: len(source.keys()) == 3, what="the lock, its queue and a wake-up key")
        before = refreshes()
        cluster.begin_migration(name, target)
        try:
            source.admin.migrate(target.host, target.port, queue_key(name), 0, 5000)
            wait_until(lambda: refreshes() > before)
            assert source.keys() & target.keys() == set()
        finally:
            cluster.migrate(name, target)
    waiter.result().release()


# -- restart_guard -----------------------------------------------------------------------------------------------------


def test_restart_guard_rejects_cluster(cluster, caplog):
    dlm = Redlock([cluster.url], 1, restart_guard=0.1)
    for node in cluster.nodes:
        name = cluster.key_at(node)
        with pytest.raises(QuorumUnavailable, match=r"restart_guard cannot protect a cluster.*use min_replicas"):
            dlm.mutex(name).acquire()
        assert dlm.lock(name, 100) is False
        assert not node.admin.exists(name)
    assert "restart_guard cannot protect a cluster" in caplog.text


# -- topology changes --------------------------------------------------------------------------------------------------


def test_reconnects_after_nodes_close_idle_connections(cluster):
    dlm, key = manager([cluster], retry_count=1), cluster.key_at(cluster.nodes[1])
    assert dlm.lock(key, TTL_MS)
    for node in cluster.nodes:
        node.admin.client_kill_filter(_type="normal", skipme=True)
    cluster.owner(key).admin.delete(key)
    assert dlm.lock(key, TTL_MS)


def test_lock_follows_migrated_slot(cluster):
    """The lock moves with its slot. Its holder can release it there, and other clients stay locked out."""
    first, second, third = cluster.nodes
    dlm, key = manager([cluster]), cluster.key_at(second)
    lock = dlm.lock(key, TTL_MS)
    for target in (third, first, second):
        cluster.migrate(key, target)
        assert target.get(key) == lock.key
        assert manager([cluster], retry_count=1).lock(key, TTL_MS) is False
        dlm.unlock(lock)
        assert target.get(key) is None
        lock = dlm.lock(key, TTL_MS)
        assert target.get(key) == lock.key


@pytest.mark.all_server_kinds
def test_locks_work_on_both_sides_of_migrating_slot(interface, cluster, timed):
    """One key stays, one has moved, and one is new. Each is on one node only, and keeps other clients out."""
    target, source, _ = cluster.nodes
    tag, dlm, other = cluster.key_at(source), interface.manager([cluster]), manager([cluster], retry_count=1)
    names = [f"{{{tag}}}.{word}" for word in ("stays", "moved", "new")]
    ttl = 1.5 if timed else TTL_SECONDS
    leases = [take(dlm, name, ttl=ttl) for name in names[:2]]
    cluster.begin_migration(tag, target)
    try:
        source.admin.migrate(target.host, target.port, names[1], 0, 5000)
        leases.append(take(dlm, names[2], ttl=ttl, timeout=0))
        if timed:
            time.sleep(1.8)  # longer than the TTL, so the leases must be renewed
        else:
            for lease in leases:
                lease.extend()
        assert [other.lock(name, TTL_MS) for name in names] == [False] * 3
        assert target.keys() == {name.encode() for name in names[1:]}
        with ThreadPoolExecutor() as pool:
            waiter = pool.submit(lambda: take(manager([cluster]), names[1], timeout=10).release())
            wait_until(lambda: other.stats().waiting)
            for lease in leases:
                lease.release()
            waiter.result()
        nothing_left(cluster.nodes)
    finally:
        cluster.migrate(tag, target)
        cluster.migrate(tag, source)


def test_semaphore_with_hash_tag_works_during_migration(cluster, timed):
    target, source, _ = cluster.nodes
    tag = cluster.key_at(source)
    semaphore = manager([cluster]).semaphore(f"{{{tag}}}", 3, timeout=0.3 if timed else HANG_TIMEOUT)
    cluster.begin_migration(tag, target)
    try:
        for _ in range(2):
            semaphore.acquire().release()
    finally:
        cluster.migrate(tag, target)
        cluster.migrate(tag, source)


@pytest.mark.all_server_kinds
def test_rwlock_works_on_every_shard(cluster):
    """Redisson's was broken in a cluster in 2.2.4 and 3.5.5."""
    dlm, other = manager([cluster]), manager(cluster.nodes[2:])
    for name in (form.format(cluster.key_at(node)) for node in cluster.nodes for form in ("{}", "x.{{{}}}")):
        with ThreadPoolExecutor() as pool:
            with dlm.rwlock(name).read as lease:
                writer = pool.submit(other.rwlock(name, timeout=5).write(lambda: None))
                wait_until(lambda: not (read := other.rwlock(name).read.acquire(blocking=False)) or read.release())  # noqa: B023
                lease.extend()
                assert [each.name for each in dlm.locks()] == [name]
            writer.result()
    nothing_left(cluster.nodes)
    with pytest.raises(QuorumUnavailable, match="a name with a hash tag, or one without braces"):
        dlm.rwlock("a{b").read.acquire()


@pytest.mark.all_server_kinds
def test_last_reader_releases_during_migration(cluster):
    """A script must not touch a key that it has just deleted there."""
    target, source, _ = cluster.nodes
    key = cluster.key_at(source)
    try:
        with manager([cluster]).rwlock(key).read:
            cluster.begin_migration(key, target)
        nothing_left(cluster.nodes)
    finally:
        cluster.migrate(key, target)
        cluster.migrate(key, source)


@pytest.mark.timing
def test_late_redirect_is_followed(cluster):
    seed, owner, _ = cluster.nodes
    dlm, key = manager([seed], retry_count=1), cluster.key_at(owner)
    seed.admin.client_pause(700)
    assert dlm.lock(key, TTL_MS)


@pytest.mark.timing
def test_read_lock_survives_slot_migration(cluster):
    target, source, _ = cluster.nodes
    key, dlm = cluster.key_at(source), manager([cluster])
    with dlm.rwlock(key).read as lease:
        cluster.begin_migration(key, target)
        lease.extend()
        (closing := threading.Timer(0.7, cluster.migrate, (key, target))).start()
        with ThreadPoolExecutor() as pool:
            pool.submit(dlm.rwlock(key, timeout=0).read(lambda: None)).result()
        closing.join()
    nothing_left(cluster.nodes)
    cluster.migrate(key, source)


@pytest.mark.timing
def test_fenced_lock_waits_for_migration_to_finish(cluster):
    """A script with two keys gets TRYAGAIN, unless both exist on one side."""
    target, source, _ = cluster.nodes
    key, dlm = cluster.key_at(source), manager([cluster])
    with dlm.mutex(key, fencing=True) as first:
        cluster.begin_migration(key, target)
    (closing := threading.Timer(1.2, cluster.migrate, (key, target))).start()
    with dlm.mutex(key, fencing=True, timeout=0) as second:
        assert second.token > first.token
    closing.join()
    assert dlm.stats().servers[0].failure is None
    cluster.migrate(key, source)


@pytest.mark.slow
def test_lease_survives_seed_failover_without_prior_redirect(kind, round_trips):
    cluster = Cluster(kind, replicas=1, round_trips=round_trips)
    try:
        seed, *_, replica = cluster.nodes
        key = cluster.key_at(seed)
        with manager([seed]).mutex(key, ttl=20) as lease:
            wait_until(lambda: replica.admin.dbsize() == 1)
            seed.kill()
            survivors = cluster.nodes[1:]  # each redirects to the seed until it learns of the failover
            wait_until(lambda: all(cluster.owner(key, according_to=node) is replica for node in survivors), 30)
            wait_until(lambda: all(node.admin.cluster("INFO")["cluster_state"] == "ok" for node in survivors), 30)
            lease.extend()
        nothing_left([replica])
    finally:
        cluster.stop()


@pytest.mark.slow
@pytest.mark.parametrize("block", [pytest.param(0, marks=pytest.mark.timing), 0.3])
def test_lost_name_is_detected_while_other_shard_is_down(kind, block):
    """After a short block, the replies show the loss only if no resent release is unanswered at the deadline."""
    cluster = Cluster(kind)
    try:
        names = [cluster.key_at(node) for node in cluster.nodes[:2]]
        with pytest.raises(LockLost), manager([cluster]).mutex(names):
            cluster.nodes[0].admin.delete(names[0])
            cluster.nodes[1].kill()
            time.sleep(block)
    finally:
        cluster.stop()


@pytest.mark.slow
def test_clusterdown_costs_one_vote(kind, masters, caplog):
    cluster, servers = Cluster(kind), masters(2)
    try:
        alone, combined = manager([cluster], retry_count=1), manager([cluster, *servers])
        key = cluster.key_at(cluster.nodes[0])
        cluster.nodes[1].kill()
        wait_until(lambda: cluster.nodes[0].admin.cluster("INFO")["cluster_state"] == "fail")
        assert alone.lock(key, TTL_MS) is False
        assert "CLUSTERDOWN" in caplog.text
        assert combined.lock(key, TTL_MS)
    finally:
        cluster.stop()


@pytest.mark.timing
def test_frozen_node_does_not_delay_other_shards_after_failover(kind, round_trips):
    """A SET is pending on the frozen node, and all nodes briefly reply with CLUSTERDOWN."""
    cluster = Cluster(kind, replicas=1, round_trips=round_trips)
    frozen, healthy, _, replica = cluster.nodes
    stuck, name = cluster.key_at(frozen), cluster.key_at(healthy)

    async def main():
        adlm = AsyncRedlock([f"{healthy.url}?socket_timeout=60"], 1)
        await adlm.unlock(await adlm.lock(stuck, TTL_MS))
        await asyncio.to_thread(wait_until, lambda: replica.info("master_link_status") == "up")
        frozen.freeze()
        pending = asyncio.create_task(adlm.lock(stuck, 600_000))
        while cluster.owner(stuck) is frozen or healthy.admin.cluster("INFO")["cluster_state"] != "ok":
            with contextlib.suppress(QuorumUnavailable):
                async with adlm.mutex(f"{{{name}}}.{time.monotonic()}", timeout=0.1):
                    await asyncio.sleep(0.01)
        for _ in range(10):
            await adlm.unlock(await adlm.lock(name, TTL_MS))
            assert healthy.get(name) is None
            await asyncio.sleep(0.6)  # the map is refreshed
        assert not pending.done()

    try:
        run(asyncio.wait_for(main(), 30))
    finally:
        cluster.stop()


@pytest.mark.slow
def test_promoted_replica_is_discovered_through_seed(kind, round_trips):
    """The redirected connections need the password, too. The second manager's seed is the replica itself."""
    cluster = Cluster(kind, replicas=1, password="secret", round_trips=round_trips)
    try:
        dead, seed, _, replica = cluster.nodes
        key, dlm = cluster.key_at(dead), Redlock([seed.url], **PATIENT)
        through_replica = manager([replica], retry_count=1)
        lock = dlm.lock(key, TTL_MS)
        assert through_replica.lock(key, TTL_MS) is False
        assert through_replica.lock(cluster.key_at(seed), TTL_MS)  # a replica knows the owner of a key, too
        wait_until(lambda: replica.admin.dbsize() == 1)
        dead.kill()
        assert dlm.lock(f"{{{key}}}.after", TTL_MS)
        dlm.unlock(lock)
        assert replica.keys() == {f"{{{key}}}.after".encode()}
        assert through_replica.lock(key, TTL_MS)
    finally:
        cluster.stop()


# -- an address that leads to another server ---------------------------------------------------------------------------


@pytest.fixture(params=["real", "without HELLO", "closing on HELLO"])
def unrelated(request, spawn, scripted, make_proxy):
    """A proxy in front of a server that is not a cluster node."""
    hello = b"-ERR unknown command 'HELLO'\r\n" if request.param == "without HELLO" else Action.CLOSE
    fake = scripted(lambda command: hello if command.name == "HELLO" else None)
    return make_proxy(spawn() if request.param == "real" else fake)


@pytest.mark.all_server_kinds
def test_former_seed_does_not_grant_locks_while_cluster_is_down(kind, masters, make_proxy):
    """After CLUSTERDOWN from the remaining nodes, the seed's IP address is the only one left to try."""
    cluster, (standalone,) = Cluster(kind), masters(1)
    try:
        first, owner, failing = cluster.nodes
        seed, key = make_proxy(first), cluster.key_at(owner)
        dlm = manager([with_long_timeout(seed)])
        assert dlm.lock(key, 10 * TTL_MS)
        seed.repoint(standalone)
        failing.kill()
        wait_until(lambda: all(node.admin.cluster("INFO")["cluster_state"] == "fail" for node in (first, owner)), 30)
        assert dlm.lock(key, TTL_MS) is False
        assert len(seed.links) > 1
        assert standalone.keys() == set()
    finally:
        cluster.stop()


def test_unrelated_server_at_ip_address_of_seed_is_skipped(cluster, make_proxy, unrelated):
    """The client was never redirected, so it still sends everything to the seed."""
    seed, key = make_proxy(cluster.nodes[0]), cluster.key_at(cluster.nodes[0])
    dlm = manager([with_long_timeout(seed)])
    lock = dlm.lock(key, TTL_MS)
    seed.repoint(unrelated)
    assert dlm.lock(key, TTL_MS) is False
    dlm.unlock(lock)
    assert dlm.lock(key, TTL_MS).key == cluster.get(key)
    assert unrelated.links
    assert unrelated.sets == 0


@pytest.mark.slow
def test_cluster_node_without_hello_is_accepted(spawn):
    """As during an upgrade from Redis 5, only the seed identifies itself as a cluster node."""
    seed, owner = spawn("--cluster-enabled", "yes"), spawn("--cluster-enabled", "yes", "--rename-command", "HELLO", "")
    owner.admin.execute_command("CLUSTER", "ADDSLOTS", *range(SLOTS))
    seed.admin.execute_command("CLUSTER", "MEET", owner.host, owner.local_port)
    wait_until(lambda: all(node.admin.cluster("INFO")["cluster_state"] == "ok" for node in (seed, owner)), 30)
    lock = manager([seed]).lock("r", TTL_MS)
    assert lock
    assert owner.get("r") == lock.key


def test_dns_name_can_be_repointed_to_standalone_server(cluster, masters, make_proxy):
    (standalone,) = masters(1)
    seed, key = make_proxy(cluster.nodes[0]), cluster.key_at(cluster.nodes[0])
    dlm = Redlock([f"redis://localhost:{seed.port}?socket_timeout=5"])
    dlm.unlock(dlm.lock(key, TTL_MS))
    seed.repoint(standalone)
    assert dlm.lock(key, TTL_MS).key == standalone.get(key)


def test_standalone_server_listed_beside_cluster_can_reconnect(cluster, masters):
    (standalone,) = masters(1)
    dlm = manager([cluster, standalone])
    assert dlm.lock("earlier", TTL_MS)
    standalone.restart()
    lock = dlm.lock("r", TTL_MS)
    assert [cluster.get("r"), standalone.get("r")] == [lock.key] * 2


# -- one shard behind a mapped port ------------------------------------------------------------------------------------


def test_unrelated_server_at_announced_address_is_rejected(interface, spawn, make_proxy, unrelated):
    """As in a container, the node announces a port that leads to another server from the client's point of view."""
    node = spawn("--cluster-enabled", "yes", "--cluster-announce-port", str(unrelated.port))
    node.admin.execute_command("CLUSTER", "ADDSLOTS", *range(SLOTS))
    wait_until(lambda: node.admin.cluster("INFO")["cluster_state"] == "ok", 30)
    mapped = make_proxy(node)
    dlm = interface.manager([with_long_timeout(mapped)])
    lock = dlm.lock("r", TTL_MS)

    mapped.refuse()
    mapped.reset()
    assert dlm.lock("r", TTL_MS) is False
    assert unrelated.links
    assert unrelated.sets == 0

    mapped.accept()
    dlm.unlock(lock)
    nothing_left([node])
    assert dlm.lock("r", TTL_MS).key == node.get("r")


@pytest.mark.slow
def test_lease_survives_failover_of_only_shard(kind, round_trips):
    """The client was never redirected, and knows the replica only by its announced address."""
    cluster = Cluster(kind, shards=1, replicas=1, round_trips=round_trips)
    try:
        seed, replica = cluster.nodes
        wait_until(lambda: len(seed.admin.execute_command("CLUSTER SLOTS")[0]) == 4, 30, "the replica in the slot map")
        with manager([seed]).mutex("r", ttl=TTL_SECONDS) as lease:
            wait_until(lambda: replica.admin.dbsize() == 1)
            seed.kill()
            replica.admin.execute_command("CLUSTER", "FAILOVER", "TAKEOVER")  # no master is left to hold an election
            wait_until(lambda: cluster.owner("r") is replica and replica.admin.cluster("INFO")["cluster_state"] == "ok")
            lease.extend()
        nothing_left([replica])
    finally:
        cluster.stop()


# -- redirects that a real cluster does not send on demand -------------------------------------------------------------


def redirecting(scripted, reply):
    """A node that responds to every SET with ``reply``, or with the result of ``reply`` if that is a function."""

    def answer(command):
        if command.name != "SET":
            return None
        return reply(command) if callable(reply) else reply

    return scripted(answer)


def moved_to(host, port):
    return f"-MOVED 1 {host}:{port}\r\n".encode()


def test_redirect_without_host_uses_same_host(scripted):
    target = scripted()
    seed = redirecting(scripted, moved_to("", target.port))
    lock = manager([seed], retry_count=1).lock("r", TTL_MS)
    assert target.keys == {b"r": lock.key}


def test_redirect_is_followed_over_tls(scripted, add_tls_proxy, authority):
    target = scripted()
    seed = add_tls_proxy(redirecting(scripted, moved_to("127.0.0.1", add_tls_proxy(target).port)))
    lock = Redlock([f"{seed.url}?ssl_ca_certs={authority.ca}"], 1).lock("r", TTL_MS)
    assert target.keys == {b"r": lock.key}


@pytest.mark.timing
@pytest.mark.parametrize("is_known", [False, True], ids=["first call", "later call"])
def test_cluster_url_does_not_stay_on_redis_py_fallback(
    interface, scripted, add_tls_proxy, make_proxy, authority, caplog, is_known
):
    """A single-node client does not follow redirects."""
    target = scripted()
    seed = make_proxy(
        add_tls_proxy(redirecting(scripted, moved_to("127.0.0.1", (node := make_proxy(add_tls_proxy(target))).port)))
    )
    dlm = interface.redlock([f"rediss://127.0.0.1:{seed.port}?ssl_ca_certs={authority.ca}"], 20, 0.05)
    if is_known:
        assert dlm.lock("earlier", TTL_MS)
        seed.reset()
        node.reset()
    seed.alerts, node.alerts = 2, 2 * is_known
    assert dlm.lock("r", TTL_MS).key == target.keys[b"r"]
    assert not (is_known and "falling back to redis-py" in caplog.text)


def test_redirect_loop_stops_after_five_requests(scripted, caplog):
    first, second = scripted(), scripted()
    for one, other in [(first, second), (second, first)]:
        one.script = lambda command, port=other.port: moved_to("127.0.0.1", port) if command.name == "SET" else None
    assert manager([first], retry_count=1).lock("r", TTL_MS) is False
    assert len(first.named("SET") + second.named("SET")) == 5
    assert "MOVED" in caplog.text


@pytest.mark.parametrize("code", ["TRYAGAIN Multiple keys", "CLUSTERDOWN Hash slot not served", "MOVED 1", "ASK 1"])
def test_persistent_error_or_malformed_redirect_fails_lock(scripted, code):
    seed = redirecting(scripted, f"-{code}\r\n".encode())
    assert manager([seed], retry_count=1).lock("r", TTL_MS) is False


@pytest.mark.timing
def test_hung_node_is_not_retried_after_clusterdown(scripted):
    hanging = scripted()
    owner = redirecting(scripted, moved_to("127.0.0.1", hanging.port))
    dlm = Redlock([f"{owner.url}?socket_timeout=20"], 1, 0.01)
    assert dlm.lock("elsewhere", TTL_MS)
    healthy = redirecting(scripted, b"-CLUSTERDOWN The cluster is down\r\n")
    hanging.script = lambda command: moved_to("127.0.0.1", healthy.port) if b"r" in command.words else Action.SILENCE
    owner.script = lambda _: Action.SILENCE
    start = time.monotonic()
    assert dlm.lock("r", TTL_MS) is False
    assert time.monotonic() - start < 5


def test_ask_redirect_is_not_cached(scripted):
    target = scripted(lambda command: OK if command.name == "ASKING" else None)
    seed = scripted(lambda command: f"-ASK 1 127.0.0.1:{target.port}\r\n".encode() if b"r" in command.words else None)
    dlm = manager([seed], retry_count=1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    assert [command.name for command in target.commands][-4:] == ["ASKING", "SET", "ASKING", "EVAL"]
    assert [command.name for command in seed.commands][-2:] == ["SET", "EVAL"]


@pytest.mark.timing
def test_timed_out_set_after_ask_is_released_with_asking(scripted):
    target = scripted(lambda command: {"ASKING": OK, "SET": Action.SILENCE}.get(command.name))
    seed = redirecting(scripted, f"-ASK 1 127.0.0.1:{target.port}\r\n".encode())
    assert Redlock([f"{seed.url}?socket_timeout=0.2"], 1).lock("r", TTL_MS) is False
    wait_until(lambda: [command.name for command in target.commands][-3:] == ["SET", "ASKING", "EVAL"])


def test_redirect_to_dead_node_fails_lock(scripted, spawn, caplog):
    dead = spawn()
    dead.kill()
    seed = redirecting(scripted, moved_to(dead.host, dead.port))
    assert manager([seed], retry_count=2).lock("r", TTL_MS) is False
    assert "cannot connect" in caplog.text
    assert len(seed.named("SET")) == 2


@pytest.mark.timing
@WITHOUT_LATENCY
def test_redirect_is_ignored_after_round_is_decided(scripted, masters):
    """The round is over, so a late SET could leave a key behind."""
    servers, target = masters(2), scripted()
    seed = redirecting(scripted, DelayedReply(0.2, moved_to("127.0.0.1", target.port)))
    dlm = manager([seed, *servers])
    while not seed.named("SET"):  # the seed may not be connected in time for the first lock
        dlm.unlock(dlm.lock("warm", TTL_MS))
    lock = dlm.lock("r", TTL_MS)
    assert held(servers) == [lock.key] * 2
    wait_until(lambda: any(command.words[1] == b"r" for command in seed.named("SET")))
    time.sleep(0.3)
    dlm.unlock(dlm.lock("other", TTL_MS))  # makes the session read the replies that arrived in the meantime
    assert not [command for command in target.named("SET") if command.words[1] == b"r"]


@pytest.mark.timing
def test_failed_round_releases_on_redirect_target(scripted):
    """The release follows the SET on the same connection, so that no key is left behind."""
    target, held_late = scripted(), redirecting(scripted, DelayedReply(0.3, NIL))
    seed = scripted(lambda command: moved_to("127.0.0.1", target.port) if b"r" in command.words else None)
    assert manager([seed, held_late], retry_count=1).lock("r", TTL_MS) is False
    about = [command for command in target.commands if b"r" in command.words]
    assert [command.name for command in about] == ["SET", "EVAL"]
    assert len({command.connection for command in about}) == 1
    assert not target.keys


@pytest.mark.slow
def test_falls_back_to_seed_when_cached_node_hangs(scripted):
    target = scripted()
    seed = redirecting(scripted, moved_to("127.0.0.1", target.port))
    dlm = Redlock([seed.url], 20, 0.1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    target.script = lambda command: Action.SILENCE if command.name == "SET" else None
    seed.script = lambda _: None
    lock = dlm.lock("r", TTL_MS)
    assert seed.keys == {b"r": lock.key}


def test_falls_back_to_seed_immediately_when_cached_node_dies(scripted):
    target = scripted()
    seed = redirecting(scripted, moved_to("127.0.0.1", target.port))
    dlm = Redlock([seed.url], 1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    target.stop()
    seed.script = lambda command: OK if command.name == "SET" else None
    assert dlm.lock("r", TTL_MS)


# -- redis-py's own clients --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("library", [redis, redis.asyncio, valkey, valkey.asyncio], ids=lambda each: each.__name__)
def test_sentinel_and_cluster_clients_get_native_connections(sentinel_group, cluster, library):
    is_async = "asyncio" in library.__name__
    of_cluster = (getattr(library, "RedisCluster", None) or library.ValkeyCluster).from_url(cluster.url)
    dlm = (AsyncRedlock if is_async else Redlock)(
        [library.Sentinel(sentinel_group.places).master_for(SERVICE), of_cluster]
    )
    assert is_native(dlm)
    for key in map(cluster.key_at, cluster.nodes):
        lock = run(dlm.lock(key, TTL_MS)) if is_async else dlm.lock(key, TTL_MS)
        assert [sentinel_group.master.get(key), cluster.get(key)] == [lock.key] * 2
    if not is_async:
        of_cluster.close()


@pytest.mark.parametrize("library", [redis, redis.asyncio], ids=["threads", "asyncio"])
def test_sentinel_and_cluster_hosts_may_be_bytes(sentinel_group, cluster, library):
    is_async = library is redis.asyncio
    sentinel = library.Sentinel([(host.encode(), port) for host, port in sentinel_group.places])
    of_cluster = library.RedisCluster(host=cluster.nodes[0].host.encode(), port=cluster.nodes[0].port)
    dlm = (AsyncRedlock if is_async else Redlock)([sentinel.master_for(SERVICE), of_cluster])
    assert is_native(dlm)
    lock = run(dlm.lock("r", TTL_MS)) if is_async else dlm.lock("r", TTL_MS)
    assert [sentinel_group.master.get("r"), cluster.get("r")] == [lock.key] * 2
    dlm._redlock_route().server_set.update_seeds()  # as after an outage
    if not is_async:
        of_cluster.close()


def test_cluster_client_skips_dead_startup_node(cluster):
    places = [("127.0.0.1", 1), (cluster.nodes[0].host, cluster.nodes[0].port)]
    client = redis.asyncio.RedisCluster(startup_nodes=[redis.asyncio.cluster.ClusterNode(*each) for each in places])
    assert run(AsyncRedlock([client], 1).lock("r", TTL_MS)).key == cluster.get("r")


def test_cluster_client_follows_migrated_slot(cluster):
    client = redis.RedisCluster(host=cluster.nodes[0].host, port=cluster.nodes[0].port)
    try:
        dlm, key = Redlock([client]), cluster.key_at(cluster.nodes[1])
        lock = dlm.lock(key, TTL_MS)
        cluster.migrate(key, cluster.nodes[2])
        dlm.unlock(lock)
        assert cluster.get(key) is None
        lock = dlm.lock(key, TTL_MS)
        assert cluster.nodes[2].get(key) == lock.key
    finally:
        client.close()


@pytest.mark.slow
def test_client_of_dead_cluster_costs_one_vote(kind, masters):
    cluster, servers = Cluster(kind), masters(2)
    client = None
    try:
        client = redis.RedisCluster(host=cluster.nodes[0].host, port=cluster.nodes[0].port, socket_timeout=5)
        dlm = Redlock([client, *[server.client() for server in servers]])
        for node in cluster.nodes:
            node.kill()
        lock = dlm.lock("r", TTL_MS)
        assert held(servers) == [lock.key] * 2
        dlm.unlock(lock)
        assert held(servers) == [None] * 2
    finally:
        if client:
            client.close()
        cluster.stop()


class PrefixesKeys:
    """A mixin for a cluster client that adds a prefix to every key."""

    def execute_command(self, name, *args, **options):
        keys = range(0)
        if name in {"SET", "GET", "PTTL"}:
            keys = range(1)
        elif name == "MGET":
            keys = range(len(args))
        elif name == "EVAL":
            keys = range(2, 2 + int(args[1]))
        args = [f"app:{os.fsdecode(arg)}" if index in keys else arg for index, arg in enumerate(args)]
        return super().execute_command(name, *args, **options)


@pytest.fixture(params=["subclass", "address_remap"])
def custom_cluster_manager(request, interface, cluster):
    """A manager whose cluster client counts as a custom client."""
    base = redis.asyncio.RedisCluster if interface.is_async else redis.RedisCluster
    if request.param == "subclass":
        client = type("Prefixing", (PrefixesKeys, base), {}).from_url(cluster.url)
    elif "address_remap" in inspect.signature(base.__init__).parameters:
        client = base.from_url(cluster.url, address_remap=lambda address: address)
    else:
        pytest.skip(f"redis-py {redis.__version__} has no option address_remap")
    interface.close_later(client)
    return interface.redlock([client])


@pytest.mark.parametrize("name", ["r", "{r}"], ids=["many slots", "one slot"])
def test_custom_cluster_client_inspects_and_frees_semaphore(custom_cluster_manager, cluster, caplog, name):
    dlm = custom_cluster_manager
    leases = [dlm.semaphore(name, 3, ttl=600, renew=False).acquire() for _ in range(3)]  # each query takes seconds
    assert sorted(holder.permit for holder in dlm.status(name).holders) == [1, 2, 3]
    second = next(holder for holder in dlm.status(name).holders if holder.permit == 2)
    assert dlm.force_release(name, holder=second) is True
    assert sorted(holder.permit for holder in dlm.status(name).holders) == [1, 3]
    assert dlm.force_release(name) is True
    nothing_left(cluster.nodes)
    assert "cannot grant locks" not in caplog.text
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()


def test_custom_cluster_client_cannot_list_locks(custom_cluster_manager, caplog):
    with pytest.raises(NotImplementedError, match="cannot list locks through a custom cluster client"):
        custom_cluster_manager.locks()
    assert custom_cluster_manager.lock("r", TTL_MS)
    assert "cannot grant locks" not in caplog.text


# -- all together ------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_mutual_exclusion_across_mixed_master_types(cluster, sentinel_group, masters):
    """The masters are a cluster, a service and a plain server. The lock's slot keeps moving through the cluster."""
    (server,) = masters(1)
    sections, inside, overlaps, entered = 25, set(), [], []
    managers = [Redlock([cluster.url, server.url, sentinel_group.url], 1000, 0.01) for _ in range(2)]

    def work(me):
        while entered.count(me) < sections or moves < 3:
            lock = managers[me].lock("r", TTL_MS)
            if not lock:
                return
            inside.add(me)
            overlaps.extend(inside - {me})
            time.sleep(0.002)
            overlaps.extend(inside - {me})
            inside.discard(me)
            entered.append(me)
            managers[me].unlock(lock)

    moves = 0
    threads = [threading.Thread(target=work, args=(me,)) for me in range(2)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads) and moves < 60:
        cluster.migrate("r", cluster.nodes[moves % 3])
        moves += 1
        time.sleep(0.02)
    for thread in threads:
        thread.join(60)
    assert min(entered.count(0), entered.count(1)) >= sections
    assert overlaps == []
    nothing_left([server, sentinel_group.master, *cluster.nodes])


# -- waiting -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("place", ["sentinel_group", "cluster"])
def test_waiters_are_served_in_order(request, place, timed):
    places, order = [request.getfixturevalue(place)], []
    lock = manager(places).lock("r", TTL_MS)

    def wait(name):
        with manager(places).mutex("r", ttl=TTL_SECONDS, renew=False):
            order.append(name)
            time.sleep(0.05)  # the next waiters move up in the meantime

    threads = []
    for name in range(4):
        threads.append(threading.Thread(target=wait, args=[name]))
        threads[-1].start()
        wait_until(lambda count=name + 1: manager(places).stats().waiting == count)
    manager(places).unlock(lock)
    [thread.join() for thread in threads]
    assert sorted(order) == list(range(4))
    if timed:  # a stalled waiter is bypassed
        assert order == list(range(4))
    assert manager(places).lock("r", TTL_MS)
    assert manager(places).status("r").waiting == 0
