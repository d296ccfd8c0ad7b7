"""Debugging stuck locks: who holds which lock and since when, and what a forced release may delete."""

from __future__ import annotations

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime, timezone
from types import SimpleNamespace

import pytest
import redis

from redlock import LockContended, LockLost, QuorumUnavailable, Redlock
from redlock.testing import MemoryServers
from support import programs
from support.locks import (
    TTL_MS,
    TTL_SECONDS,
    assert_refused,
    await_renewal,
    held,
    manager,
    nothing_left,
    occupy,
    take,
    warm,
)
from support.proxy import Mode
from support.servers import wait_until
from support.topology import Cluster

ME = f"{socket.gethostname()}:{os.getpid()}"


def hold(dlm, name="r", **options):
    return take(dlm, name, renew=False, **options)


def hold_permits(dlm, name, permits, keep):
    semaphore = dlm.semaphore(name, permits, timeout=0)
    leases = {lease.name: lease for lease in (semaphore.acquire() for _ in range(permits))}
    kept = [leases.pop(name if number == 1 else f"{name}::rlpermit:{number}") for number in keep]
    for lease in leases.values():
        lease.release()
    return kept


# -- status ------------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("fencing", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_status_reports_host_pid_and_acquisition_time(interface, servers, fencing):
    dlm = interface.manager(servers)
    warm(dlm, servers)
    assert dlm.status("r") is None
    before = time.time()
    with dlm.mutex("r", ttl=TTL_SECONDS, fencing=fencing) as lease:
        after = time.time()
        time.sleep(0.1)
        await_renewal(lease)  # a renewal does not change the timestamp
        status = dlm.status("r")
        (holder,) = status.holders
        assert (status.name, status.owner, status.waiting, status.servers) == ("r", ME, 0, 3)
        assert (holder.state, holder.owner, holder.host, holder.pid) == (
            "held",
            None,
            socket.gethostname(),
            os.getpid(),
        )
        assert before - 0.001 <= status.since.timestamp() <= after
        assert holder.age >= 0.1
        assert 0 < status.remaining <= TTL_SECONDS
        assert lease.key[-22:].decode() not in repr(status)
    assert dlm.status("r") is None


@pytest.mark.parametrize("owner", ["worker-7", "wörker: a/b", "x" * 256])
def test_status_reports_owner_and_process(interface, servers, owner):
    with interface.manager(servers).mutex("r", owner=owner):
        status = manager(servers).status("r")
        assert (status.owner, str(status.holders[0])) == (owner, f"{owner} ({ME})")


@pytest.mark.slow
def test_acquisition_time_excludes_wait(interface, servers):
    start = datetime.now(timezone.utc)
    occupy(servers, ttl=500)
    with interface.manager(servers).mutex("r"):
        assert (manager(servers).status("r").since - start).total_seconds() > 0.3


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork")
def test_forked_child_records_own_pid(servers):
    source = """
        import warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
        dlm = Redlock(sys.argv[1:])
        mutex = dlm.mutex("r")
        with mutex:
            pass
        if not os.fork():
            with mutex:
                print(dlm.status("r").holders[0].pid == os.getpid(), flush=True)
            os._exit(0)
        os.wait()
    """
    assert programs.run(source, *(server.url for server in servers)) == "True\n"


def test_plain_lock_has_unverified_holder(interface, servers):
    dlm = interface.manager(servers)
    assert len(dlm.lock("r", TTL_MS).key) == 22
    status = dlm.status("r")
    assert (status.owner, status.since, status.holders[0].state) == (None, None, "unverified")


def test_status_requires_possible_majority(interface, servers):
    dlm = interface.manager(servers)
    servers[0].admin.set("r", "k" * 22, px=TTL_MS)
    assert dlm.status("r") is None
    assert dlm.locks() == []
    servers[1].kill()
    assert [dlm.status("r").servers, dlm.locks()[0].servers] == [1, 1]
    servers[2].kill()
    for call in (dlm.status, dlm.locks):
        with pytest.raises(QuorumUnavailable):
            call("r")


def test_status_reports_blocking_minority_keys(servers, timed):
    for server, letter in zip(servers, "ab", strict=False):
        server.admin.set("r", letter * 22, px=TTL_MS)
    dlm = manager(servers)
    assert [dlm.status("r").servers, dlm.locks()[0].servers, dlm.locked("r")] == [1, 1, False]
    if timed:
        assert "it was held, or other waiters were ahead" in str(assert_refused(dlm, timeout=0.05))


def test_status_reports_majority_ttl(servers):
    for server, ttl in zip(servers, (10_000, 20_000, 30_000), strict=True):
        server.admin.set("r", "k" * 22, px=ttl)
    assert 15 < manager(servers).status("r").remaining <= 20
    servers[1].admin.persist("r")
    assert 20 < manager(servers).status("r").remaining <= 30


def test_waiting_threads_count_as_one_process(servers):
    dlm = manager(servers)
    with ThreadPoolExecutor(5) as pool, dlm.mutex("r"):
        for _ in range(5):
            pool.submit(lambda: take(dlm, timeout=20).release())
        wait_until(lambda: dlm.stats().waiting == 5 and dlm.status("r").waiting)
        assert [dlm.status("r").waiting, dlm.locks()[0].waiting] == [1, 1]


def test_status_reports_min_hold(interface, servers, timed):
    dlm = interface.manager(servers)
    with dlm.mutex("r", min_hold=60):
        assert dlm.status("r").holders[0].state == "held"
    assert [(each.owner, each.holders[0].state) for each in (dlm.status("r"), *dlm.locks())] == [(ME, "min_hold")] * 2
    if timed:  # the holder lookup has 100 ms
        assert f"the min_hold of {ME}" in str(assert_refused(dlm, timeout=0.05))


@pytest.mark.all_server_kinds
@pytest.mark.parametrize(
    "write, found",
    [
        (("HSET", "r", "redisson", 1), "hash"),
        (("SET", "r", "0f" * 16, "PX", TTL_MS), "string"),
        pytest.param(("SET", "r", ""), "string", marks=pytest.mark.slow),
        pytest.param(("SET", "r", "DE89370400440532013000", "PX", TTL_MS), "string", marks=pytest.mark.slow),
        pytest.param(
            ("SET", "r", '{"data": 1, "lock": "w:redlock/h/1/1798270000000/k"}', "PX", TTL_MS),
            "string",
            marks=pytest.mark.slow,
        ),
        pytest.param(("SET", "r", "data" * 500_000), "string", marks=pytest.mark.slow),
    ],
    ids=["Redisson", "redis-py", "empty", "IBAN", "mentions a key", "large"],
)
def test_foreign_key_blocks_but_is_not_listed_or_deleted(interface, servers, write, found):
    for server in servers:
        server.admin.execute_command(*write)
    dlm = interface.manager(servers)
    (holder,) = dlm.status("r").holders
    assert (holder.state, holder.type, holder.digest) == ("foreign", found, None)
    assert dlm.locked("r")
    assert dlm.locks() == []
    for fencing in (False, True):
        assert isinstance(assert_refused(dlm, timeout=0.05, fencing=fencing), LockContended)
    with pytest.raises(
        ValueError, match=f'not look like a lock .* it is a {found} that .*:{servers[0].port}/0.* DEL "r"$'
    ) as caught:
        dlm.force_release("r")
    assert "data" not in str(caught.value)
    assert all(server.admin.exists("r") for server in servers)


def test_key_without_ttl_is_not_a_lock(servers):
    for server in servers:
        server.admin.set("r", "k" * 22)
    with pytest.raises(ValueError, match="never expires"):
        manager(servers).force_release("r")
    assert manager(servers).locks() == []
    assert held(servers) == [b"k" * 22] * 3


# -- semaphores --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "permits, keep",
    [
        (3, [2, 3]),
        pytest.param(3, [1, 3], marks=pytest.mark.slow),
        pytest.param(200, [150, 200], marks=pytest.mark.slow),
    ],
)
def test_semaphore_is_listed_and_released_as_one(interface, servers, permits, keep):
    leases, dlm = hold_permits(manager(servers), "exports", permits, keep), interface.manager(servers)
    (listed,) = dlm.locks("exports")
    for status in (listed, dlm.status("exports")):
        assert (status.name, sorted(holder.permit for holder in status.holders)) == ("exports", keep)
    assert dlm.force_release("exports")
    nothing_left(servers)
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()


@pytest.mark.parametrize("permit", [1, 2])
def test_force_release_single_permit(servers, permit):
    dlm = manager(servers)
    leases = hold_permits(dlm, "exports", 2, [1, 2])
    assert dlm.force_release(f"exports::rlpermit:{permit}")
    assert [holder.permit for holder in dlm.status("exports").holders] == [3 - permit]
    leases[2 - permit].release()


@pytest.mark.slow
def test_unreadable_permits_raise(kind):
    cluster = Cluster(kind, node_timeout=60_000)
    try:
        dlm = manager([cluster.owner("s")])
        leases = hold_permits(dlm, "s", 9, range(1, 10))
        frozen = next(node for node in cluster.nodes if node is not cluster.owner("s"))
        reachable = [lease.name for lease in leases if cluster.owner(lease.name) is not frozen]
        owners = {name: cluster.owner(name) for name in reachable}
        frozen.freeze()
        for call in (dlm.status, dlm.force_release):
            with pytest.raises(QuorumUnavailable):
                call("s")
        assert not any(node.get(name) for name, node in owners.items())
    finally:
        cluster.stop()


def test_force_release_with_acl_limited_to_permits(masters):
    (server,) = masters(1)
    leases = hold_permits(manager([server]), "s", 3, [1, 2, 3])
    server.admin.execute_command("ACL SETUSER u on >p ~s ~s::rlpermit:[23] +@all")
    dlm = Redlock([f"redis://u:p@{server.host}:{server.port}"])
    assert len(dlm.status("s").holders) == len(leases)
    assert dlm.force_release("s")
    nothing_left([server])


# -- locks -------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.all_server_kinds
def test_locks_are_listed_oldest_first(interface, servers):
    for server in servers:
        pipeline = server.admin.pipeline(transaction=False)
        for number in range(2500):
            pipeline.set(f"cache:{number}", f"value {number}", px=600_000)
        pipeline.rpush("list", 1).execute()
    dlm, counts = interface.manager(servers), []
    assert dlm.lock("a plain one", TTL_MS)
    leases = [(time.sleep(0.002), hold(dlm, name, fencing=True)) for name in ("z", b"\xff", "a")]
    assert [each.name for each in dlm.locks(on_progress=counts.append)] == ["z", b"\xff", "a", "a plain one"]
    assert counts == sorted(counts)
    assert 7500 <= counts[-1] <= 12_000
    assert len(leases) == 3


@pytest.mark.parametrize(
    "pattern, names",
    [("a", ["a"]), ("a*", ["a", "a[1]", "ab"]), ("*b", ["ab", "b"]), ("?", ["a", "b"]), ("a[[]1]", ["a[1]"])],
)
@pytest.mark.parametrize("where", ["real", "memory"])
def test_pattern_matches_names_without_prefix(masters, where, pattern, names):
    items = MemoryServers() if where == "memory" else [server.url for server in masters(3)]
    dlm = Redlock(items, prefix="[app*]:")
    assert all(dlm.lock(name, TTL_MS) for name in ("a", "ab", "a[1]", "b"))
    assert Redlock(items, prefix="[apple]:").lock("a", TTL_MS)
    assert [each.name for each in dlm.locks(pattern)] == names


def test_invalid_pattern_type_is_rejected():
    with pytest.raises(TypeError, match=r"pattern must be a str.* not list"):
        Redlock(MemoryServers()).locks(["a"])


@pytest.mark.slow
def test_listing_tolerates_frozen_server(interface, servers):
    dlm = interface.manager(servers)
    warm(dlm, servers)
    with dlm.mutex("r"):
        wait_until(lambda: all(held(servers)))
        servers[0].freeze()
        assert [(each.name, each.servers) for each in dlm.locks()] == [("r", 2)]
        servers[0].thaw()


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 3])
def test_listing_covers_all_cluster_shards(interface, kind, shards):
    cluster = Cluster(kind, shards)
    try:
        dlm, names = (
            interface.manager([SimpleNamespace(url=cluster.add_nodes(1)[0].url)]),
            [f"r{number}" for number in range(20)],
        )
        assert all(manager([cluster]).lock(name, TTL_MS) for name in names)
        leases = hold_permits(manager([cluster]), "s", 5, [2, 5])
        assert {each.name: len(each.holders) for each in dlm.locks()} == {**dict.fromkeys(names, 1), "s": 2}
        assert len(dlm.status("s").holders) == len(leases)
    finally:
        cluster.stop()


@pytest.mark.parametrize("permission", ["+getrange", "+get"])
def test_listing_respects_acl(masters, permission):
    (server,) = masters(1)
    assert all(manager([server]).lock(name, TTL_MS) for name in ("lock:a", "other"))
    server.admin.execute_command("ACL SETUSER u on >p ~lock:* +set +eval +pttl", permission)
    dlm = Redlock([f"redis://u:p@{server.host}:{server.port}"])
    assert dlm.status("lock:a")
    with pytest.raises(QuorumUnavailable, match=r"NOPERM.*scan"):
        dlm.locks()
    server.admin.execute_command("ACL SETUSER u +scan")
    assert [each.name for each in dlm.locks()] == ["lock:a"]


def test_listing_with_memory_servers_and_custom_clients(interface, masters, timed):
    memory = interface.redlock(in_memory := MemoryServers())
    with memory.mutex("r", owner="me"):
        assert [each.owner for each in (memory.status("r"), *memory.locks())] == ["me", "me"]
        if timed:  # the holder lookup has 100 ms
            with ThreadPoolExecutor() as pool:
                assert "held by me" in str(pool.submit(assert_refused, Redlock(in_memory), timeout=0.01).result())

    class Own(redis.Redis):
        def set(self, *args, **kwargs):
            return super().set(*args, **kwargs)

    (server,) = masters(1)
    dlm = Redlock([Own(server.host, server.port, decode_responses=True)])
    server.admin.set("binary", b"\xff")
    server.admin.hset("hash", "a", 1)
    with dlm.mutex("r"):
        assert [each.owner for each in (dlm.status("r"), *dlm.locks())] == [ME, ME]
        assert dlm.locked("hash")


# -- LockContended -----------------------------------------------------------------------------------------------------


def test_contended_error_reports_holder_with_lowered_quorum(servers):
    for server in servers[1:]:
        server.kill()
    servers[0].admin.set("r", "worker-7:redlock/web/7/1500/k", px=60_000)
    dlm = Redlock([server.url for server in servers])
    dlm.quorum = 1
    assert dlm.status("r").owner == "worker-7"
    # The holder lookup has 100 ms, so a busy machine may need several attempts.
    wait_until(lambda: "is held by worker-7 (web:7)" in str(assert_refused(dlm, timeout=0.05)))


@pytest.mark.timing
@pytest.mark.parametrize("permits", [1, 3])
def test_contended_error_reports_holder_and_age(interface, servers, permits):
    semaphore = manager(servers).semaphore("r", permits, owner="worker-7")
    with ThreadPoolExecutor(1) as pool:  # otherwise the error would report a self-deadlock
        leases = [pool.submit(semaphore.acquire).result() for _ in range(permits)]
    others = ", and by others" * (permits > 1)
    text = rf"lock 'r' is held by worker-7 \({ME}\), which acquired it \d+\.\d s ago{others}$"
    with pytest.raises(LockContended, match=text), interface.manager(servers).semaphore("r", permits, timeout=0.2):
        pass
    for lease in leases:
        lease.release()


@pytest.mark.timing
def test_contended_error_skips_unresponsive_server(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = interface.manager([SimpleNamespace(url=f"{proxy.url}?socket_timeout=30")])
    with manager([server]).mutex("r"), ThreadPoolExecutor() as pool:
        error = pool.submit(assert_refused, dlm, timeout=0.9)
        wait_until(lambda: manager([server]).status("r").waiting)
        proxy.mode = Mode.SWALLOW
        assert "it was held, or other waiters were ahead" in str(error.result(timeout=10))
