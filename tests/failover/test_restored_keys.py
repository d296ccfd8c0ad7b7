"""A key that is restored after a restart has its old value, harms no other holder, and always goes away."""

from __future__ import annotations

import asyncio
import gc
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockContended, LockLost, Redlock
from support.locks import HANG_TIMEOUT, assert_refused, held, nothing_left, take, warm
from support.loops import run
from support.programs import Program
from support.restarts import LONG_TTL, RESTART, WITHOUT_LATENCY, restart_until_restored, stranger
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons  # for its default server: tracking and promotion differ from Redis 7 on

SETTLE = 0.5  # seconds in which a holder would have restored a key


@pytest.fixture
def server(spawn):
    """A server for this test only, because a later test would restart into its snapshot."""
    return spawn()


def expiry(server, name="r"):
    """When a key expires, on the monotonic clock."""
    return time.monotonic() + server.admin.pttl(name) / 1000


# -- the holder is told ------------------------------------------------------------------------------------------------


def test_holder_is_told_and_keeps_its_token(interface, server, caplog):
    called = threading.Event()
    mutex = interface.manager([server]).mutex("r", ttl=LONG_TTL, fencing=True, on_lost=lambda _: called.set())
    with pytest.raises(LockLost, match=RESTART), mutex as lease:
        token = lease.token
        restart_until_restored(server, lease)
        assert called.wait(HANG_TIMEOUT)
        assert (lease.remaining, lease.owned()) == (0, False)
        for call in (lease.ensure, lease.extend):
            with pytest.raises(LockLost, match=RESTART):
                call()
        assert server.get("r") == lease.key
        assert int(server.get("r::rlfence")) == token == lease.token
    with stranger(server).mutex("r", fencing=True, timeout=0) as successor:
        assert successor.token > token
    assert len([message for message in caplog.messages if "is lost" in message and RESTART in message]) == 1


def test_async_block_is_cancelled(server):
    async def main():
        async with AsyncRedlock([server.url]).mutex("r", ttl=LONG_TTL):
            server.restart()
            await asyncio.sleep(HANG_TIMEOUT)
            pytest.fail("not cancelled")

    with pytest.raises(LockLost, match=RESTART):
        run(main())
    nothing_left([server])


@pytest.mark.slow
@pytest.mark.parametrize("call", ["owned", "extend"])
def test_key_is_restored_if_caller_finds_loss_first(server, call):
    with pytest.raises(LockLost, match=RESTART), Redlock([server.url]).mutex("r", ttl=LONG_TTL) as lease:
        server.restart()
        if call == "owned":
            assert not lease.owned()
        else:
            with pytest.raises(LockLost, match=RESTART):
                lease.extend()
        wait_until(lambda: server.get("r") == lease.key)


@pytest.mark.slow
def test_another_holders_key_is_not_overwritten(server, make_proxy):
    network = make_proxy(server)
    with pytest.raises(LockLost, match=RESTART), Redlock([network.url]).mutex("r", ttl=LONG_TTL) as lease:
        network.refuse()
        server.restart()
        other = stranger(server).lock("r", 60_000)
        network.accept()
        assert lease.lost.wait(HANG_TIMEOUT)
        assert lease.lost.reason == "taken over"
        time.sleep(SETTLE)
    assert server.get("r") == other.key
    assert server.admin.pttl("r") <= 60_000


@pytest.mark.slow
def test_other_names_are_released_if_one_is_taken(server):
    with pytest.raises(LockLost, match=RESTART), Redlock([server.url]).mutex(["a", "b"], ttl=LONG_TTL) as lease:
        server.restart()
        wait_until(lambda: server.get("b") == lease.key)
        server.admin.set("b", "another")
        server.admin.save()
        server.restart()
        wait_until(lambda: server.keys() == {b"b"})
    assert server.get("b") == b"another"


@pytest.mark.slow
def test_key_is_restored_again_after_second_restart(server):
    with pytest.raises(LockLost, match=RESTART), Redlock([server.url]).mutex("r", ttl=LONG_TTL) as lease:
        restart_until_restored(server, lease)
        restart_until_restored(server, lease)
    nothing_left([server])


@pytest.mark.slow
def test_each_reader_is_restored(server):
    first, second = (stranger(server).rwlock("r", ttl=LONG_TTL).read.acquire() for _ in range(2))
    server.restart()
    wait_until(lambda: (status := Redlock([server.url]).status("r")) and len(status.holders) == 2)
    for lease in (first, second):
        assert not Redlock([server.url], retry_count=1).lock("r", 1000)
        with pytest.raises(LockLost, match=RESTART):
            lease.release()
    nothing_left([server])


# -- a restored key goes away ------------------------------------------------------------------------------------------


@pytest.mark.timing
def test_unreleased_acquire_expires_by_its_deadline(server):
    lease = take(Redlock([server.url]), ttl=1.5)
    restart_until_restored(server, lease)
    deadline = time.monotonic() + 1.5
    wait_until(lambda: not server.get("r"))
    assert time.monotonic() < deadline + 0.1


@pytest.mark.timing
def test_garbage_collection_stops_renewal(server):
    mutex = Redlock([server.url]).mutex("r", ttl=1.5)
    restart_until_restored(server, mutex.__enter__())
    del mutex
    gc.collect()
    nothing_left([server], 3)


@pytest.mark.slow
def test_closed_loop_releases_restored_key(server):
    loop = asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # the task is destroyed while pending
    entered = loop.create_future()

    async def hold():
        async with AsyncRedlock([server.url]).mutex("r", ttl=LONG_TTL) as lease:
            entered.set_result(lease)
            await loop.create_future()

    task = loop.create_task(hold())
    restart_until_restored(server, loop.run_until_complete(entered))
    loop.close()
    nothing_left([server], HANG_TIMEOUT)
    assert not task.done()


@pytest.mark.slow
def test_exit_releases_restored_key_but_forked_child_does_not(server):
    source = """
        lease = take(Redlock([sys.argv[1]]), ttl=120)
        say(lease.key.hex())
        hear()
        if os.fork() == 0:
            sys.exit()
        say(os.wait()[1])
        hear()
    """
    with Program(source, server.url) as holder:
        value = bytes.fromhex(holder.hear())
        server.restart()
        wait_until(lambda: server.get("r") == value)
        holder.say()
        assert holder.hear() == "0"
        assert server.get("r") == value
        holder.say()
        assert holder.finish()[0] == 0
    assert server.get("r") is None


@pytest.mark.slow
def test_force_release_after_restart_of_minority_is_final(servers):
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    with pytest.raises(LockLost) as caught, dlm.mutex("r", ttl=LONG_TTL) as lease:
        servers[0].restart()
        wait_until(lambda: held(servers) == [lease.key] * 3)
        assert stranger(*servers).force_release("r")
        nothing_left(servers)
        assert not lease.owned()
        time.sleep(SETTLE)
        assert held(servers) == [None] * 3
    assert RESTART not in str(caught.value)


@pytest.mark.slow
def test_force_release_before_holder_notices_restart_of_minority_is_final(servers, make_proxy):
    network = make_proxy(servers[0])
    dlm = Redlock([network.url, servers[1].url, servers[2].url])
    warm(dlm, servers)
    with pytest.raises(LockLost), dlm.mutex("r", ttl=LONG_TTL) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        network.refuse()
        servers[0].restart()
        assert stranger(*servers).force_release("r")
        nothing_left(servers)
        network.accept()
        assert lease.lost.wait(HANG_TIMEOUT)
        time.sleep(SETTLE)
        assert held(servers) == [None] * 3


@pytest.mark.timing
def test_force_release_of_restored_key_is_final(server):
    with pytest.raises(LockLost), Redlock([server.url]).mutex("r", ttl=1.5) as lease:
        restart_until_restored(server, lease)
        assert stranger(server).force_release("r")
        time.sleep(1.2)  # two renewals
        assert server.get("r") is None


@pytest.mark.slow
def test_release_after_loss_frees_lock_immediately(interface, server):
    """The releases race with the restorations."""
    dlm, other = interface.manager([server]), stranger(server)
    leases = [take(dlm, f"r{number}", ttl=LONG_TTL) for number in range(50)]
    server.restart()
    wait_until(lambda: leases[0].lost)
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()
        take(other, lease.name, timeout=0).release()
    nothing_left([server])


@pytest.mark.timing
def test_min_hold_and_max_hold_keep_their_deadlines(server):
    dlm = Redlock([server.url])
    with pytest.raises(LockLost), dlm.mutex("max", ttl=LONG_TTL, max_hold=30) as capped:
        with pytest.raises(LockLost), dlm.mutex("min", ttl=5, min_hold=40) as kept:
            start = time.monotonic()
            time.sleep(0.5)
            restart_until_restored(server, kept)
            wait_until(lambda: server.get("max") == capped.key)
        assert expiry(server, "max") == pytest.approx(start + 30, abs=0.45)
        assert expiry(server, "min") == pytest.approx(start + 40, abs=0.45)


# -- callers in the holder's process -----------------------------------------------------------------------------------


@pytest.mark.slow
def test_only_own_thread_gets_restored_lock_through_another_object(server):
    dlm = Redlock([server.url])
    mutex = dlm.mutex("r", ttl=LONG_TTL)
    with pytest.raises(LockLost), mutex as lease, ThreadPoolExecutor() as threads:
        restart_until_restored(server, lease)
        assert isinstance(threads.submit(assert_refused, dlm, timeout=0).result(), LockContended)
        assert not threads.submit(mutex.acquire, blocking=False).result()
        assert server.get("r") == lease.key
        successor = take(dlm, timeout=0)
    assert server.get("r") == successor.key
    successor.release()


@pytest.mark.slow
def test_only_own_task_gets_restored_lock_through_another_object(server):
    async def main():
        dlm = AsyncRedlock([server.url])
        async with dlm.mutex("r", ttl=LONG_TTL) as lease:
            restart_until_restored(server, lease)
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(HANG_TIMEOUT)
            assert not await asyncio.ensure_future(dlm.mutex("r").acquire(blocking=False))
            async with dlm.mutex("r", timeout=0) as successor:
                assert server.get("r") == successor.key

    with pytest.raises(LockLost, match=RESTART):
        run(main())


@pytest.mark.slow
def test_same_object_does_not_give_up_restored_key(server):
    mutex = Redlock([server.url]).mutex("r", ttl=LONG_TTL)
    with pytest.raises(LockLost), mutex as lease:
        restart_until_restored(server, lease)
        assert not mutex.acquire(blocking=False)
        assert server.get("r") == lease.key


@pytest.mark.slow
@pytest.mark.parametrize("host", ["threads", "asyncio"])
def test_on_lost_gets_restored_lock_through_another_object(server, host):
    results = []

    def retake(lease):
        wait_until(lambda: server.get("r") == lease.key)
        with Redlock([server.url]).mutex("r", timeout=0):
            results.append("acquired")

    async def aretake(lease):
        wait_until(lambda: server.get("r") == lease.key)
        async with AsyncRedlock([server.url]).mutex("r", timeout=0):
            results.append("acquired")

    async def hold():
        async with AsyncRedlock([server.url]).mutex("r", ttl=LONG_TTL, on_lost=aretake):
            server.restart()
            with pytest.raises(asyncio.CancelledError):
                await asyncio.sleep(HANG_TIMEOUT)
            await asyncio.to_thread(wait_until, lambda: results)

    with pytest.raises(LockLost, match=RESTART):
        if host == "asyncio":
            run(hold())
        with Redlock([server.url]).mutex("r", ttl=LONG_TTL, on_lost=retake):
            server.restart()
            wait_until(lambda: results)
    assert results == ["acquired"]


@pytest.mark.timing
@WITHOUT_LATENCY
def test_restoring_many_leases_costs_about_as_much_as_acquiring_them(server):
    """In CPU time, which other processes don't affect. test_restart_overlaps.py checks the duration."""
    source = """
        import time
        dlm = Redlock([sys.argv[1]])
        start = time.process_time()
        leases = [take(dlm, f"r{number}", ttl=120) for number in range(int(sys.argv[2]))]
        acquired = time.process_time()
        say("held")
        hear()
        say((time.process_time() - acquired) / (acquired - start))
    """
    count = 10_000
    with Program(source, server.url, str(count)) as holder:
        assert holder.hear() == "held"
        server.restart()
        wait_until(lambda: server.admin.dbsize() == count, HANG_TIMEOUT, "every key")
        holder.say()
        assert float(holder.hear()) < 1.5
