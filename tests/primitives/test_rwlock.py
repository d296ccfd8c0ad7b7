"""The read-write lock, on real and in-memory servers. Issue numbers in docstrings refer to other libraries."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import copy
import gc
import itertools
import random
import sys
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from types import SimpleNamespace

import pytest
import redis

from redlock import AsyncRedlock, LockContended, LockLost, QuorumUnavailable, Redlock
from redlock._core import reads
from redlock._redlock import READ_LOCK_MARKER, READ_LOCK_SCRIPT
from redlock.testing import MemoryServers
from support.clients import CustomClient
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    amanager,
    await_renewal,
    held,
    log_without_stalls,
    manager,
    nothing_left,
    occupy,
    take,
    warm,
)
from support.loops import run
from support.programs import Program
from support.restarts import LONG_TTL
from support.servers import wait_until

GATE, READERS = "r::rlgate{r}", "r::rlreaders{r}"
NUMBERS = itertools.count()


@pytest.fixture(params=["real", "memory"])
def client(request, masters):
    """Creates managers for the same three servers. Each acts as another process."""
    if request.param == "memory":
        memory = MemoryServers()
        return lambda kind=Redlock: kind(memory, 3, 0.02)
    servers = masters(3)
    return lambda kind=Redlock: process(servers, kind)


def process(places, kind=Redlock):
    """A manager that shares neither its connections nor its queue position with another."""
    number = next(NUMBERS)
    return kind([f"{place.url}?client_name=process-{number}" for place in places], 3, 0.02)


class IsolatedPool(ThreadPoolExecutor):
    """Starts threads in an empty context. Without the GIL, they would inherit the context of the test's reads."""

    def submit(self, *arguments, **keywords):
        return contextvars.Context().run(super().submit, *arguments, **keywords)


@pytest.fixture
def pool():
    with IsolatedPool(32) as threads:
        yield threads


def can_read(dlm):
    """Whether a caller outside any `with` block can acquire the read lock."""
    lease = contextvars.Context().run(dlm.rwlock("r").read.acquire, blocking=False)
    return bool(lease) and not lease.release()


def can_write(dlm):
    write = dlm.rwlock("r").write
    return write.acquire(blocking=False) and not write.release()


def write(dlm, seconds=0.0, timeout=10):
    with dlm.rwlock("r", timeout=timeout).write:
        time.sleep(seconds)


def waiting_writer(pool, client, **terms):
    """Start a writer, and return its future once it blocks new readers."""
    writer, other = pool.submit(write, client(), **terms), client()
    wait_until(lambda: not can_read(other))
    return writer


# -- exclusion ---------------------------------------------------------------------------------------------------------


def test_readers_share_lock_and_exclude_writers(interface, servers):
    other = manager(servers)
    with interface.manager(servers).rwlock("r").read as first, interface.manager(servers).rwlock("r").read as second:
        assert (first.name, first._token) == ("r", None)
        assert first.key != second.key
        assert not can_write(other)
        assert not other.mutex("r").acquire(blocking=False)
        assert other.lock("r", TTL_MS) is False
        assert not any(server.admin.set("r", "x", nx=True) for server in servers if server.get("r"))
    nothing_left(servers)


def test_writer_excludes_readers_and_writers(client):
    """Symfony 65116: the in-memory store let a reader in."""
    with client().rwlock("r").write:
        assert not can_read(client())
        assert not can_write(client())
    assert can_read(client())
    assert can_write(client())


@pytest.mark.parametrize("command", [("SET", "r", "another"), ("HSET", "r", "redisson", 1)])
def test_foreign_lock_excludes_readers(masters, command, timed):
    (server,) = masters(1)
    server.admin.execute_command(*command)
    with pytest.raises(LockContended) as caught, manager([server]).rwlock("r", timeout=0.1).read:
        pass
    if timed:  # the holder lookup for the message gets only 100 ms
        caught.match("held by another program")
    assert held([server], READERS) == [None]


@pytest.mark.timing
@pytest.mark.all_server_kinds
@pytest.mark.parametrize("side", ["read", "write"])
def test_script_text_is_sent_once_per_connection(interface, masters, make_proxy, side):
    (server,) = masters(1)
    proxy = make_proxy(server)
    lock = getattr(interface.manager([proxy]).rwlock("r"), side)

    def texts_in_a_block():
        before = sum(link.sent.count(b"redis.call") for link in proxy.links)
        with lock as lease:
            lease.extend()
            assert lease.owned()
        return sum(link.sent.count(b"redis.call") for link in proxy.links) - before

    assert [bool(texts_in_a_block()) for _ in range(3)] == [True, False, False]
    server.admin.script_flush()
    assert [bool(texts_in_a_block()) for _ in range(2)] == [True, False]
    nothing_left([server])


def test_lock_is_free_only_after_last_reader(client):
    leases = [client().rwlock("r").read.acquire() for _ in range(3)]
    for index in (2, 0, 1):
        assert not can_write(client())
        leases[index].release()
    assert can_write(client())


def test_writers_are_exclusive_under_contention(client, pool):
    inside, snapshots, start, writers_done = [], [], threading.Barrier(8, timeout=HANG_TIMEOUT), threading.Event()

    def work(side, turns):
        lock = getattr(client().rwlock("r", timeout=HANG_TIMEOUT), side)
        start.wait()
        for _ in turns:
            with lock:
                inside.append(side)
                time.sleep(0.005)
                snapshots.append([*inside])
                inside.remove(side)
            if writers_done.wait(0.02 * (side == "write")):
                break

    readers = [pool.submit(work, "read", itertools.count()) for _ in range(6)]
    writers = [pool.submit(work, "write", range(5)) for _ in range(2)]
    wait(writers)
    writers_done.set()
    for worker in readers + writers:
        worker.result()
    assert [seen for seen in snapshots if "write" in seen] == [["write"]] * 10


@pytest.mark.timing
def test_every_caller_makes_progress_under_contention(client, pool):
    inside, most, end = [], [], time.monotonic() + 2

    def work(side):
        lock, turns = getattr(client().rwlock("r", timeout=10), side), 0
        while time.monotonic() < end:
            with lock:
                inside.append(side)
                time.sleep(0.005)
                most.append([*inside])
                inside.remove(side)
            turns += time.monotonic() < end
            time.sleep(0.02 * (side == "write"))
        return turns

    assert all(pool.map(work, ["read"] * 6 + ["write"] * 2))
    assert all(seen == ["write"] for seen in most if "write" in seen)
    assert max(map(len, most)) > 1


# -- deadlines ---------------------------------------------------------------------------------------------------------


def wait_for_renewal(lease, dlm):
    """Make a renewal of the only reader due, and wait until the servers have applied it."""
    for client in dlm.servers:
        client.expire("r", LONG_TTL // 2)
    await_renewal(lease)
    assert dlm.status("r").holders[0].remaining > LONG_TTL / 2


def test_read_lock_is_renewed(interface, servers):
    """Redisson 1604."""
    with interface.manager(servers).rwlock("r", ttl=LONG_TTL).read as lease:
        for _ in range(2):
            wait_for_renewal(lease, manager(servers))
        assert not can_write(manager(servers))


def test_short_read_does_not_shorten_long_read(client):
    """Redisson 3.11.1."""
    with client().rwlock("r", renew=False).read:
        short = client().rwlock("r", ttl=1, renew=False).read.acquire()
        with contextlib.suppress(LockLost):  # after a pause
            short.extend()
        time.sleep(1.1)
        assert not can_write(client())


def remaining_by_reader(client):
    """Return each reader's remaining time on the servers, in minutes, in ascending order."""
    return sorted(round(holder.remaining / 60) for holder in client().status("r").holders)


@pytest.mark.parametrize("others", [[], [2], [30]], ids=["alone", "shorter reader", "longer reader"])
def test_read_extension_lengthens_only_its_own_deadline(client, others):
    readers = [client().rwlock("r", ttl=60 * minutes, renew=False).read.acquire() for minutes in [10, *others]]
    readers[0].extend(60)
    assert remaining_by_reader(client) == sorted([10, *others])
    readers[0].extend(1200)
    assert remaining_by_reader(client) == sorted([20, *others])
    for reader in readers:
        reader.release()


@pytest.mark.parametrize("successor", [None, "read", "write"])
def test_read_extension_does_not_revive_deleted_lock(client, successor):
    lease = client().rwlock("r", renew=False).read.acquire()
    client().force_release("r")
    with getattr(client().rwlock("r"), successor) if successor else contextlib.nullcontext():
        with pytest.raises(LockLost):
            lease.extend()
        assert client().locked("r") == bool(successor)
    assert can_write(client())


@pytest.mark.timing
def test_dead_reader_expires_while_another_renews(client):
    """Redisson 7098, and DistributedLock."""
    with client().rwlock("r", ttl=0.6).read:
        dead = client().rwlock("r", ttl=0.3, renew=False).read.acquire()
        assert len(client().status("r").holders) == 2
        time.sleep(0.7)
        assert len(client().status("r").holders) == 1
    assert can_write(client())
    assert dead.lost


def test_dead_reader_does_not_inherit_longer_deadline(client):
    with client().rwlock("r").read:
        dead = client().rwlock("r", ttl=0.3, renew=False).read.acquire()
    write(client(), timeout=3)
    assert dead.lost


def test_expired_reader_cannot_extend_beside_another(masters):
    (server,) = masters(1)
    with process([server]).rwlock("r", ttl=600).read:
        expired = process([server]).rwlock("r", ttl=60, renew=False).read.acquire()
        server.admin.expire("r", 500)  # as if 100 seconds had passed on the server
        with pytest.raises(LockLost):
            expired.extend()


def test_reader_deadline_is_clock_independent(masters):
    """A cluster may migrate the keys, with their TTLs, to a server with a different clock."""
    (server,) = masters(1)
    with manager([server]).rwlock("r", ttl=20).read as lease:
        assert server.admin.zscore(READERS, lease.key) == 20_000


def test_in_memory_readers_renew_and_expire():
    servers = MemoryServers()
    with Redlock(servers).rwlock("r").read as renewed:
        other = Redlock(servers).rwlock("r", renew=False).read.acquire()
        servers.advance(3600)
        assert (bool(renewed.lost), bool(other.lost)) == (False, True)
        assert len(Redlock(servers).status("r").holders) == 1
    with pytest.raises(LockLost), Redlock(servers).rwlock("r").read:
        servers.lose("r")


@pytest.mark.slow
def test_in_memory_servers_match_lua_script(masters):
    """The TTLs are far apart, so that the duration of this test makes no difference."""
    (real,), (memory,), chance = masters(1), MemoryServers(1), random.Random(1)

    def step(client, action, key, ttl, waited):
        if action == b"write":
            reply = client.delete(b"r") or client.set(b"r", b"writer", px=ttl)
        else:
            keys = [b"r", READERS.encode(), GATE.encode()][: 2 + (action in {b"join", b"close", b"open"})]
            reply = client.eval(READ_LOCK_SCRIPT, len(keys), *keys, action, key, ttl, waited)
        if isinstance(reply, list):
            reply = Counter(round(each, -6) if isinstance(each, int) else each for each in reply)
        reply = True if reply == b"OK" else reply or None
        return reply, *((client.get(name), round(client.pttl(name), -6)) for name in (b"r", GATE.encode()))

    for _ in range(3000):
        action = chance.choice(b"join join join renew leave leave read list close open open write".split())
        waited = 1_000_000 * chance.randint(0, 3) + 500_000 * (action != b"close")
        ttl = 1_000_000 * chance.randint(1, 3) * (action != b"list")  # for a listing, 0 selects the first page
        words = action, chance.choice([b"a", b"b", b"c"]), ttl, waited
        assert step(real.admin, *words) == step(memory, *words), words


# -- fairness ----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_waiting_writer_blocks_new_readers_but_not_renewal(client, pool):
    """Redisson 5379, and Symfony."""
    with client().rwlock("r", ttl=LONG_TTL).read as lease:
        writer = waiting_writer(pool, client)
        lease._state.advance(LONG_TTL / 2)
        wait_until(lambda: lease.remaining > LONG_TTL / 2, what="a renewal")
        time.sleep(2)  # longer than the gate's TTL
        with pytest.raises(LockContended, match=r"'r' has (a|an active or) waiting writer"):
            pool.submit(client().rwlock("r", timeout=0).read.acquire).result()
    writer.result()
    assert can_read(client())


def test_writer_queued_behind_mutexes_blocks_new_readers(servers, pool, timed):
    with manager(servers).rwlock("r").read:
        ahead = [pool.submit(process(servers).mutex("r", timeout=10)(lambda: None)) for _ in range(2)]
        wait_until(lambda: manager(servers).status("r").waiting == 2)
        writer = pool.submit(write, process(servers))
        wait_until(lambda: manager(servers).status("r").waiting == 3)
        if timed:
            time.sleep(0.7)
        else:
            wait_until(lambda: all(held(servers, GATE)))
        assert not can_read(process(servers))
    for call in (*ahead, writer):
        call.result()


@pytest.mark.timing
def test_reads_handed_to_threads_do_not_starve_writer(client, pool):
    read, writer, end = client().rwlock("r").read, None, time.monotonic() + 5
    while not (writer and writer.done()):
        pool.submit(lambda lease: time.sleep(0.1) or lease.release(), read.acquire())
        writer = writer or pool.submit(write, client())
        time.sleep(0.02)
        assert time.monotonic() < end
    writer.result()


@pytest.mark.timing
@pytest.mark.parametrize("pause", [0, 0.02])
def test_reads_handed_to_tasks_do_not_starve_writer(client, pool, pause):
    async def work(lease):
        async with lease:
            await asyncio.sleep(0.1)

    async def main():
        read, writer, workers = client(AsyncRedlock).rwlock("r").read, None, []
        while not (writer and writer.done()):
            workers.append(asyncio.create_task(work(await read.acquire())))
            writer = writer or pool.submit(write, client(), timeout=5)
            if pause:
                await asyncio.sleep(pause)
        await asyncio.gather(*workers)
        writer.result()

    run(main())


@pytest.mark.timing
def test_writer_timeout_unblocks_readers(client, pool):
    with client().rwlock("r").read:
        writer = waiting_writer(pool, client, timeout=0.5)
        reader = pool.submit(client().rwlock("r").read.acquire, timeout=1.3)  # before the gate would expire
        assert isinstance(writer.exception(), LockContended)
        reader.result().release()


@pytest.mark.timing
def test_dead_waiting_writer_blocks_readers_briefly(servers):
    code = "import sys, redlock; redlock.Redlock(sys.argv[1:]).rwlock('r').write.acquire()"
    with manager(servers).rwlock("r").read:
        with Program(code, *(server.url for server in servers)) as writer:
            wait_until(lambda: all(held(servers, GATE)))
            writer.kill()
        manager(servers).rwlock("r").read.acquire(timeout=2.5).release()


@pytest.mark.timing
@pytest.mark.parametrize("processes", [1, 8])
def test_queued_readers_enter_together_before_later_writer(servers, pool, processes):
    """Redisson 1542 and 3891."""
    together, managers, order = threading.Barrier(8, timeout=5), [process(servers) for _ in range(processes)], []

    def enter(lock, side):
        with lock:
            order.append(side)
            if side == "read":
                together.wait()

    with process(servers).rwlock("r").write:
        calls = [pool.submit(enter, managers[index % processes].rwlock("r").read, "read") for index in range(8)]
        wait_until(lambda: managers[0].status("r").waiting == processes)
        wait_until(lambda: sum(dlm.stats().waiting for dlm in managers) == 8)
        calls.append(pool.submit(enter, process(servers).rwlock("r").write, "write"))
        wait_until(lambda: managers[0].status("r").waiting == processes + 1)
    for call in calls:
        call.result()
    assert order == ["read"] * 8 + ["write"]


@pytest.mark.timing
def test_readers_of_one_process_enter_in_few_round_trips(masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.delay = 0.02

    async def main():
        lock, writer = amanager([proxy]).rwlock("r"), take(manager([server]))
        waiting = asyncio.gather(*(lock.read.acquire() for _ in range(100)))
        await asyncio.sleep(0.5)
        writer.release()
        leases = await asyncio.wait_for(waiting, 100 * proxy.delay / 2)
        await asyncio.gather(*(lease.release() for lease in leases))

    run(main())
    nothing_left([server])


@pytest.mark.timing
@pytest.mark.parametrize(
    "busy, other, setting",
    [("write", "read", setting) for setting in ("queue", "fencing")]
    + [("read", "write", setting) for setting in ("queue", "fencing", "no tracking", "RESP2", "memory")],
)
def test_neither_side_starves(masters, pool, busy, other, setting):
    """Readers need the queue for that. Writers have their gate on each server."""
    (server,), memory, done = masters(1), MemoryServers(1), threading.Event()
    acl = ["-client"] if setting == "no tracking" else []
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", *acl)
    url = server.url.replace("//", "//app:secret@") + f"?protocol={2 if setting == 'RESP2' else 3}"

    def client():
        return Redlock(memory if setting == "memory" else [f"{url}&client_name={next(NUMBERS)}"])

    def side(dlm, name):
        return getattr(dlm.rwlock("r", timeout=5, fencing=(setting, name) == ("fencing", "write")), name)

    def work(dlm):
        while not done.is_set():
            with contextlib.suppress(LockContended), side(dlm, busy):
                time.sleep(0.1)

    workers = [pool.submit(work, dlm) for dlm in (*[client()] * 3, client())]
    try:
        for _ in range(3):
            time.sleep(0.15)
            with side(client(), other):
                pass
    finally:
        done.set()
    for worker in workers:
        worker.result()
    server.admin.delete("r::rlfence")
    nothing_left([server])


@pytest.mark.slow
@pytest.mark.all_server_kinds
@pytest.mark.parametrize("side", ["read", "write"])
def test_wait_leaks_no_tracking_entries(masters, side):
    (server,) = masters(1)
    dlm = manager([server])
    for name in map(str, range(10)):
        server.admin.set(name, "another", px=100)
        with getattr(dlm.rwlock(name), side):
            pass
    wait_until(lambda: server.info("tracking_total_keys") < 5, 3)


@pytest.mark.timing
def test_reader_behind_waiting_writer_does_not_poll(masters, pool):
    (server,) = masters(1)
    with manager([server]).rwlock("r").read:
        writer = waiting_writer(pool, lambda: manager([server]))
        reader = pool.submit(manager([server]).rwlock("r").read.acquire)
        time.sleep(0.3)
        server.admin.config_resetstat()
        time.sleep(1)
        stats = server.admin.info("commandstats")
        assert 0 < sum(stats[name]["calls"] for name in stats if name.startswith("cmdstat_eval")) < 15
    writer.result()
    reader.result().release()


# -- nesting -----------------------------------------------------------------------------------------------------------


def test_nested_read_bypasses_waiting_writer(client, pool):
    """Redisson 7251: renewal continued after nested reads."""
    dlm = client()
    with dlm.rwlock("r").read as outer:
        writer = waiting_writer(pool, client)
        blocked = pool.submit(can_read, dlm)
        with dlm.rwlock("r", timeout=5).read as inner, copy.copy(dlm).rwlock("r").read:
            assert inner is not outer
        assert not blocked.result()
        assert [holder.state for holder in dlm.status("r").holders] == ["shared"]
    writer.result()
    assert dlm.stats().held == 0


@pytest.mark.parametrize(
    "block",
    [
        "of a lease that was handed off",
        pytest.param("exit stack", marks=pytest.mark.slow),
        pytest.param("decorator", marks=pytest.mark.slow),
    ],
)
def test_read_nested_in_any_block_bypasses_writer(client, pool, block):
    read = client().rwlock("r").read
    pool.submit(lambda lease: time.sleep(0.3) or lease.release(), read.acquire()).result()

    def read_again():
        writer = waiting_writer(pool, client)
        read.acquire(blocking=False).release()
        return writer.result

    def within(lock):
        with contextlib.ExitStack() as stack:
            stack.enter_context(lock)
            return read_again()

    if block.startswith("of a lease"):
        pool.submit(within, read.acquire()).result()()
    else:
        (within(read) if block == "exit stack" else read(read_again)())()
    assert not reads.is_open(read._manager._redlock_route().server_set.scope, b"r")


@pytest.mark.parametrize("api", [Redlock, AsyncRedlock])
def test_read_stays_nested_after_client_moves(masters, pool, api):
    """redis-py changes a client's host when the server announces maintenance."""
    (server,) = masters(1)
    moving = redis.Redis(server.host, server.port)
    dlm = api([moving])

    async def main():
        async with contextlib.AsyncExitStack() as blocks:

            async def enter(dlm):
                read = dlm.rwlock("r", timeout=5).read
                return blocks.enter_context(read) if api is Redlock else await blocks.enter_async_context(read)

            await enter(dlm)
            writer = waiting_writer(pool, lambda: process([server]))
            moving.connection_pool.connection_kwargs["host"] = "localhost"
            await enter(dlm)
            await enter(api([moving]))
        return writer

    run(main()).result()


def test_read_outside_block_waits_for_writer_and_warns(client, pool, caplog):
    read = client().rwlock("r").read
    with read:
        outlives_block = contextvars.copy_context()
    bare = read.acquire()
    writer = waiting_writer(pool, client)
    assert not outlives_block.run(read.acquire, blocking=False)
    assert not read.acquire(timeout=0.05)
    assert "not after a bare acquire()" in caplog.text
    bare.release()
    writer.result()


@pytest.mark.timing
@pytest.mark.all_server_kinds
def test_read_lock_is_renewed_at_maxmemory(spawn):
    server = spawn("--maxmemory-policy", "noeviction")
    with manager([server]).rwlock("r", ttl=1.5).read as lease:
        server.admin.config_set("maxmemory", 1)
        time.sleep(2)
        assert not lease.lost.is_set()
    nothing_left([server])


def test_nested_read_in_child_task_bypasses_writer(client, pool):
    async def main():
        lock = client(AsyncRedlock).rwlock("r", timeout=5)

        async def read():
            async with lock.read:
                pass

        async with lock.read:
            writer = await asyncio.to_thread(waiting_writer, pool, client)
            await asyncio.gather(read(), read())
        await asyncio.wrap_future(writer)

    run(main())


def test_read_while_asyncio_is_partially_imported(client, monkeypatch):
    monkeypatch.setitem(sys.modules, "asyncio", SimpleNamespace())
    assert can_read(client())


def test_upgrade_raises(servers):
    """Redisson 4796 blocks forever, and Symfony deletes the read lock."""
    dlm = manager(servers)
    with dlm.rwlock("r").read:
        with pytest.raises(RuntimeError, match="cannot acquire write lock 'r': this thread or task holds a read lock"):
            dlm.rwlock("r").write.acquire()
        assert not any(held(servers, GATE))
        with dlm.rwlock("another").write:
            pass
    with dlm.rwlock("r").write:
        pass
    nothing_left(servers)


def test_write_after_handing_off_read(servers, caplog):
    rw, has_entered = manager(servers).rwlock("r", timeout=HANG_TIMEOUT), threading.Event()

    def work(lease):
        with lease:
            has_entered.set()
            time.sleep(0.2)

    threading.Thread(target=work, args=[rw.read.acquire()]).start()
    assert has_entered.wait(HANG_TIMEOUT)
    with rw.write:
        assert "already holds the lock" not in caplog.text


def test_child_task_of_reader_may_wait_to_write(client):
    async def main():
        lock = client(AsyncRedlock).rwlock("r", timeout=5)

        @lock.write
        async def update():
            return "written"

        async with lock.read:
            with pytest.raises(RuntimeError, match="holds a read lock"):
                await update()
            task = asyncio.create_task(update())
            await asyncio.sleep(0.1)
        return await task

    assert run(main()) == "written"


def test_reader_self_deadlock_detected_after_other_read(client, pool):
    dlm = client()
    with dlm.rwlock("r").read:
        assert pool.submit(can_read, dlm).result()
        with pytest.raises(LockContended, match="already holds the lock"):
            dlm.mutex("r", timeout=0).acquire()


@pytest.mark.parametrize("side", ["read", "write"])
def test_possible_deadlock_with_reader_is_logged(client, pool, caplog, monkeypatch, side):
    """FastAPI runs a plain dependency and its handler as two callers, so the library cannot see the nesting."""
    monkeypatch.setattr("redlock._core.registry.DEADLOCK_WARNING_DELAY", 0.1)
    monkeypatch.setattr("redlock._core.registry.CHECK_INTERVAL", 0.05)  # the interval between checks
    lock = client().rwlock("r")
    with lock.read:
        if side == "read":
            waiting_writer(pool, client)  # has a timeout, so it is not reported itself
        handler = pool.submit(getattr(lock, side)(lambda: "done"))
        wait_until(lambda: "deadlock" in caplog.text)
    assert handler.result() == "done"


def test_downgrade_reports_self_deadlock(client, caplog):
    """There is no downgrade, so no renewal can stop after one, as in Redisson 4217."""
    lock = client().rwlock("r", timeout=0.1)
    with lock.read, lock.read:
        assert log_without_stalls(caplog) == []
    with lock.write, pytest.raises(LockContended, match=r"already holds the lock \(a writer cannot"), lock.read:
        pass


def test_garbage_collected_read_expires(servers, caplog):
    manager(servers).rwlock("r", ttl=0.5).read.acquire()
    gc.collect()
    assert "garbage-collected without being released" in caplog.text
    nothing_left(servers)


# -- losses and repairs ------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("block", [0, pytest.param(0.3, marks=pytest.mark.slow)])
@pytest.mark.parametrize("then", ["nothing", "a writer", "another reader"])
def test_reader_detects_deleted_lock(interface, masters, then, block):
    (server,) = masters(1)
    with contextlib.ExitStack() as others, pytest.raises(LockLost), interface.manager([server]).rwlock("r").read:
        server.admin.delete("r")
        if then != "nothing":
            others.enter_context(
                getattr(manager([server]).rwlock("r", timeout=1), "write" if then == "a writer" else "read")
            )
        time.sleep(block)
    nothing_left([server])


@pytest.mark.timing
def test_reader_is_backfilled_despite_waiting_writer(servers, pool):
    dlm = manager(servers)
    warm(dlm, servers)
    with dlm.rwlock("r", ttl=1.5).read as lease:
        writer = waiting_writer(pool, lambda: manager(servers))
        servers[0].admin.delete("r", READERS)
        wait_until(lambda: servers[0].admin.zscore(READERS, lease.key))
    writer.result()


def test_minority_read_is_rolled_back(servers):
    occupy(servers[:2])
    assert not can_read(manager(servers))
    nothing_left(servers[2:])


def test_rwlock_works_with_minority_down(servers, pool):
    servers[0].kill()
    with manager(servers).rwlock("r").read:
        writer = waiting_writer(pool, lambda: manager(servers))
    writer.result()
    nothing_left(servers[1:])


# -- status and force_release ------------------------------------------------------------------------------------------


def test_status_and_locks_show_each_reader(client, pool, timed):
    dlm = client()
    with client().rwlock("r", owner="first").read, client().rwlock("r", owner="second", ttl=10).read:
        for status in (dlm.status("r"), *dlm.locks()):
            assert sorted((each.owner, each.state, round(each.remaining, -1)) for each in status.holders) == [
                ("first", "shared", 30),
                ("second", "shared", 10),
            ]
        assert [status.name for status in dlm.locks()] == ["r"]
        assert dlm.locked("r")
        with pytest.raises(LockContended) as caught:
            pool.submit(write, dlm, timeout=0.1).result()
        if timed:  # the holder lookup for the message gets only 100 ms
            caught.match("'r' is held by readers")


def test_force_release_removes_all_readers(servers):
    warm(dlm := manager(servers), servers)
    leases = [dlm.rwlock("r").read.acquire() for _ in range(3)]
    wait_until(lambda: all(server.admin.zcard(READERS) == 3 for server in servers))
    assert manager(servers).force_release("r")
    nothing_left(servers)
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()


def test_force_release_deletes_orphaned_marker(masters):
    (server,) = masters(1)
    server.admin.set("r", READ_LOCK_MARKER, px=TTL_MS)
    assert [str(holder) for holder in manager([server]).status("r").holders] == ["readers"]
    manager([server]).force_release("r")
    nothing_left([server])


# -- restrictions and misuse -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("option", [{"fencing": True}, {"min_hold": 0.1}])
def test_writer_only_options(interface, servers, option):
    lock = interface.manager(servers).rwlock("r", **option)
    with pytest.raises(ValueError, match=f"{next(iter(option))} is only for writers"):
        _ = lock.read
    with lock.write as lease:
        assert bool(lease._token) == ("fencing" in option)


@pytest.mark.parametrize("denied", ["-@scripting", "-@sortedset", "-zadd", "-set"])
def test_read_fails_fast_without_acl_permissions(masters, denied):
    (server,) = masters(1)
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", denied)
    with pytest.raises(QuorumUnavailable, match=r"needs scripts|NOPERM"):
        Redlock([server.url.replace("//", "//app:secret@")]).rwlock("r").read.acquire()
    nothing_left([server])


@pytest.mark.slow
def test_release_without_evalsha_reaches_frozen_server(masters):
    (server,) = masters(1)
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all", "-evalsha")
    code = """
        with Redlock(sys.argv[1:]).rwlock("r").read:
            say("held")
            hear()
        os._exit(0)
        """
    with Program(code, server.url.replace("//", "//app:secret@")) as reader:
        assert reader.hear() == "held"
        server.freeze()
        reader.say()
        reader.finish()
    server.thaw()
    nothing_left([server])


def test_acl_for_key_prefix_is_sufficient(masters, pool):
    (server,) = masters(1)
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~lock:*", "+@all", "-time")

    def client():
        return Redlock([server.url.replace("//", "//app:secret@")], prefix="lock:")

    with client().rwlock("r").read:
        writer = waiting_writer(pool, client)
    writer.result()


def test_custom_clients_are_rejected(masters):
    (server,) = masters(1)
    with pytest.raises(NotImplementedError, match="cannot create read-write lock 'r': custom clients are not"):
        Redlock([CustomClient(port=server.port)]).rwlock("r")


def test_writer_cannot_use_shared_marker(servers):
    """Symfony 65721."""
    dlm = manager(servers)
    dlm.get_unique_id = lambda: READ_LOCK_MARKER
    with pytest.raises(ValueError, match="must not return a value ending in"):
        dlm.lock("r", TTL_MS)
    with manager(servers).rwlock("r", owner=READ_LOCK_MARKER.decode()).write:
        assert not can_read(manager(servers))


def test_reader_values_differ_with_constant_unique_id(servers, pool, timed):
    def client():
        dlm = manager(servers)
        dlm.get_unique_id = lambda: "always the same"
        return dlm

    with client().rwlock("r").read:
        assert can_read(client())
        writer = waiting_writer(pool, client)
        assert not writer.done()
    writer.result()
    if timed:
        nothing_left(servers, timeout=0.5)  # before the gate would expire
    nothing_left(servers)


def test_misuse_is_rejected(client):
    with pytest.raises(TypeError, match="one name"):
        client().rwlock(["a", "b"])
    with pytest.raises(TypeError, match="tuple"):
        client().rwlock(("user", 7))
    with pytest.raises(TypeError, match=r"use \.read or \.write.* use `is not None`"):
        bool(client().rwlock("r"))
    assert not hasattr(client().rwlock("r").read, "release")
