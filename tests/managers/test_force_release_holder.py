"""`force_release(name, holder=...)` releases one acquisition, and nothing else."""

from __future__ import annotations

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import LockLost, QuorumUnavailable, Redlock
from redlock._core.types import digest
from redlock._redlock import READ_LOCK_MARKER
from redlock.testing import MemoryServer, MemoryServers
from support.locks import TTL_MS, held, manager, nothing_left, occupy, take, with_long_timeout


@pytest.fixture(params=["native", "delegates", "memory"])
def managers(request, interface, masters):
    """A manager that holds the locks, and an operator's manager for the same server."""
    if request.param == "memory":
        items = MemoryServers()
        return Redlock(items, prefix="app:"), interface.redlock(items, prefix="app:")
    servers = masters(1)
    operator = interface.manager(servers, delegates=request.param == "delegates", prefix="app:")
    return Redlock([servers[0].url], prefix="app:"), operator


def holder_of(dlm, owner=None, name="r"):
    (holder,) = [each for each in dlm.status(name).holders if each.owner == owner]
    return holder


def test_successor_keeps_its_lock(managers):
    dlm, operator = managers
    with dlm.mutex("r"):
        finished = holder_of(operator)
    assert operator.force_release("r", holder=finished) is False

    lease = take(dlm, renew=False)
    assert operator.force_release("r", holder=finished) is False
    assert lease.owned()
    assert operator.force_release("r", holder=holder_of(operator)) is True
    assert operator.status("r") is None
    with pytest.raises(LockLost):
        lease.release()


@pytest.mark.parametrize("stuck", ["a", "b"])
@pytest.mark.parametrize("lock_type", ["permit", "reader"])
def test_other_permits_and_readers_keep_their_locks(managers, lock_type, stuck):
    dlm, operator = managers
    leases = {}
    for owner in "ab":
        options = {"owner": owner, "renew": False}
        lock = dlm.semaphore("r", 2, **options) if lock_type == "permit" else dlm.rwlock("r", **options).read
        leases[owner] = lock.acquire()

    holder = holder_of(operator, stuck)
    assert [operator.force_release("r", holder=holder) for _ in range(2)] == [True, False]
    with pytest.raises(LockLost):
        leases.pop(stuck).release()
    assert [each.owner for each in operator.status("r").holders] == list(leases)
    (other,) = leases.values()
    assert other.owned()
    other.release()
    assert operator.status("r") is None


def test_plain_lock_and_min_hold_are_released(managers):
    dlm, operator = managers
    assert dlm.lock("plain", TTL_MS)
    with dlm.mutex("r", min_hold=60):
        before_release = holder_of(operator)
    assert not operator.force_release("plain", holder=before_release)
    assert operator.force_release("plain", holder=holder_of(operator, name="plain"))
    assert operator.force_release("r", holder=before_release)
    assert operator.locks() == []


def test_forced_release_does_not_count_as_released(managers):
    dlm, operator = managers
    leases = [take(dlm, name, renew=False) for name in "ab"]
    assert operator.force_release("a")
    assert operator.force_release("b", holder=holder_of(operator, name="b"))
    assert operator.stats().released == 0
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()
    operator.unlock(operator.lock("r", TTL_MS))
    assert operator.stats().released == 1


def test_other_names_of_a_mutex_stay_locked(masters):
    servers = masters(1)
    lease, operator = take(manager(servers), ["r", "s"], renew=False), manager(servers)
    assert operator.force_release("r", holder=holder_of(operator))
    assert held(servers, "r") + held(servers, "s") == [None, lease.key]
    with pytest.raises(LockLost):
        lease.release()


def test_only_matching_servers_are_changed(servers):
    operator = manager(servers)
    occupy(servers[:2], value="a" * 22)
    occupy(servers[2:], value="b" * 22)
    assert operator.force_release("r", holder=holder_of(operator))
    assert held(servers) == [None, None, b"b" * 22]


def test_needs_only_a_majority(servers):
    operator = manager(servers)
    occupy(servers, value="a" * 22)
    holder = holder_of(operator)
    servers[0].kill()
    assert operator.force_release("r", holder=holder)
    nothing_left(servers[1:])
    servers[1].kill()
    with pytest.raises(QuorumUnavailable):  # the holder is not known to be gone
        operator.force_release("r", holder=holder)


@pytest.mark.parametrize("write", [("HSET", "field", 1), ("SET", "data" * 1000)], ids=["hash", "long string"])
def test_foreign_keys_are_neither_deleted_nor_in_the_way(masters, write):
    (server,) = masters(1)
    operator = manager([server])
    occupy([server], "r::rlpermit:2", "a" * 22)
    server.admin.execute_command(write[0], "r", *write[1:])
    foreign, holder = operator.status("r").holders
    with pytest.raises(ValueError, match="no digest, because it is another program"):
        operator.force_release("r", holder=foreign)
    assert [operator.force_release("r", holder=holder) for _ in range(2)] == [True, False]
    assert server.keys() == {b"r"}


def test_orphaned_marker_does_not_stand_for_later_readers(masters):
    (server,) = masters(1)
    dlm = manager([server])
    server.admin.set("r", READ_LOCK_MARKER, px=TTL_MS)
    marker = holder_of(dlm)
    assert dlm.force_release("r", holder=marker)
    nothing_left([server])
    with dlm.rwlock("r").read:
        assert not dlm.force_release("r", holder=marker)


@pytest.mark.parametrize("is_followed_by_writer", [False, True])
def test_reader_that_leaves_during_query_leaves_no_holder(masters, make_proxy, is_followed_by_writer):
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.delay_requests = 0.002  # a read fits between the query's two round trips
    operator, rw, is_over = manager([proxy]), manager([server]).rwlock("r"), threading.Event()

    def read_repeatedly():
        while not is_over.is_set():
            with rw.read:
                time.sleep(0.002)
            with rw.write if is_followed_by_writer else contextlib.nullcontext():
                time.sleep(0.002)

    with ThreadPoolExecutor() as pool:
        reading = pool.submit(read_repeatedly)
        try:
            statuses = [operator.status("r") for _ in range(40)]
            released = [operator.force_release("r", holder=digest(READ_LOCK_MARKER)) for _ in range(20)]
        finally:
            is_over.set()
        reading.result()
    assert "readers" not in {str(holder) for status in statuses if status for holder in status.holders}
    assert not any(released)


@pytest.fixture(params=["native", "delegates", "memory"])
def takeover(request, interface, masters, make_proxy, monkeypatch):
    """An operator's manager, and a write lock that replaces a reader just before the operator lists the readers."""

    def take_over():
        if not writer.lease:
            reader.release()
            writer.acquire()

    def run_script(server, script, *words):
        if b"list" in words:
            take_over()
        return original(server, script, *words)

    async def forward(sink, data, *, up):
        if b"\r\nlist\r\n" in data:
            await asyncio.to_thread(take_over)
        await original(sink, data, up=up)

    if request.param == "memory":
        items, original = MemoryServers(1), MemoryServer.eval
        monkeypatch.setattr(MemoryServer, "eval", run_script)
        dlm, operator = Redlock(items), interface.redlock(items)
    else:
        (server,) = masters(1)
        proxy = make_proxy(server)
        original, proxy._write = proxy._write, forward
        dlm = manager([server])
        operator = interface.manager([with_long_timeout(proxy)], delegates=request.param == "delegates")
    reader, writer = dlm.rwlock("r").read.acquire(), dlm.rwlock("r", ttl=300, owner="writer").write
    yield operator, writer
    writer.release()


@pytest.mark.parametrize("query", ["status", "locks"])
def test_writer_that_takes_over_during_query_is_listed(takeover, query):
    operator, _ = takeover
    status = operator.status("r") if query == "status" else operator.locks()[0]
    (holder,) = status.holders
    assert (holder.state, holder.owner, holder.type, holder.servers) == ("held", "writer", "string", 1)
    assert 200 < holder.remaining <= 300
    assert holder.digest == holder_of(operator, "writer").digest


def test_writer_that_takes_over_during_forced_release_keeps_its_lock(takeover):
    operator, writer = takeover
    assert operator.force_release("r") is False
    assert writer.lease.owned()


def test_digest_may_be_pasted():
    dlm = Redlock(MemoryServers())
    assert dlm.lock("r", TTL_MS)
    assert dlm.force_release("r", holder=f" \t{holder_of(dlm).digest.upper()}\r\n")
    assert not dlm.locked("r")


def test_invalid_holder_releases_nothing(interface):
    dlm = interface.redlock(MemoryServers())
    lock = dlm.lock("r", TTL_MS)
    status = dlm.status("r")
    digest = status.holders[0].digest
    for holder in ("", " ", "*", digest[:8], f"{digest}0", f"{digest[:-1]}g", "\x1b[2J", lock.key.decode()):
        with pytest.raises(ValueError, match="16 hexadecimal digits") as caught:
            dlm.force_release("r", holder=holder)
        assert str(caught.value).isprintable()
    for holder in (None, False, 0, digest.encode(), [], status, status.holders):
        with pytest.raises(TypeError, match=f"holder must be a Holder .* not {type(holder).__name__}$"):
            dlm.force_release("r", holder=holder)
    assert dlm.locked("r")
