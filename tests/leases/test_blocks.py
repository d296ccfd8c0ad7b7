"""A `with` block that exits without an exception held the lock from start to finish."""

from __future__ import annotations

import asyncio
import re
import threading
import time
from concurrent.futures import Future
from datetime import timedelta

import pytest
import valkey.asyncio

from redlock import AsyncRedlock, LockContended, LockLost, Redlock
from redlock.testing import MemoryServers
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    amanager,
    held,
    manager,
    nothing_left,
    occupy,
    take,
    with_long_timeout,
)
from support.programs import Program, run
from support.servers import wait_until

pytestmark = pytest.mark.newest_python

# -- entering and exiting ----------------------------------------------------------------------------------------------


def test_entering_released_lease_raises(interface, servers):
    lease = take(interface.manager(servers), "r", ttl=TTL_SECONDS, renew=False)
    with lease:
        pass
    with pytest.raises(LockLost) as caught, lease:
        pytest.fail("the block ran")
    assert caught.value.reason == "released"


def test_entering_expired_lease_raises(interface, servers):
    lease = take(interface.manager(servers), "r", ttl=TTL_SECONDS, renew=False)
    lease._state.advance(TTL_SECONDS)
    with pytest.raises(LockLost, match="ttl 20 s"), lease:
        pytest.fail("the block ran")


def test_entering_lease_twice_raises(interface, servers):
    with interface.manager(servers).mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        with pytest.raises(RuntimeError, match="already in a with block"), lease:
            pytest.fail("exiting would release the lock of the outer block")
        assert lease.remaining


@pytest.mark.timing
@pytest.mark.parametrize("is_async", [False, True], ids=["threads", "asyncio"])
def test_expiry_error_reports_ttl_and_block_duration(servers, is_async):
    """Only a real statement knows when its block began, so this does not use `interface`."""

    def block():
        with manager(servers).mutex("r", ttl=0.29, renew=False):
            time.sleep(0.5)

    async def async_block():
        async with amanager(servers).mutex("r", ttl=0.29, renew=False):
            time.sleep(0.5)  # noqa: ASYNC251 - otherwise the block is canceled sooner

    with pytest.raises(LockLost, match=r"ttl 0\.29 s") as caught:
        asyncio.run(async_block()) if is_async else block()
    assert 0.5 <= float(re.search(r"the block ran for ([\d.]+) s", str(caught.value))[1]) < HANG_TIMEOUT


def test_release_inside_block_raises_on_exit(interface, servers):
    with (
        pytest.raises(LockLost) as caught,
        interface.manager(servers).mutex("r", ttl=TTL_SECONDS, renew=False) as lease,
    ):
        lease.release()
    assert caught.value.reason == "released"


@pytest.mark.parametrize("count", [1, 3])
def test_loss_detected_on_release_is_reported(interface, masters, count, caplog):
    servers, notified = masters(count), []
    dlm, other = interface.manager(servers), manager(servers)
    with pytest.raises(LockLost), dlm.mutex("r", ttl=30, on_lost=notified.append) as lease:
        wait_until(lambda: all(held(servers)))
        assert other.force_release("r")
        assert other.lock("r", TTL_MS)
    assert (len(notified), lease.lost.is_set()) == (1, True)
    assert (dlm.stats().lost, dlm.stats().released) == (1, 0)
    assert caplog.text.count("is lost") == 1


def test_force_release_in_same_process_raises_on_exit(interface, servers):
    servers[2].kill()  # its pending repair keeps one state for both releases
    dlm = interface.manager(servers)
    with pytest.raises(LockLost), dlm.mutex("r", ttl=TTL_SECONDS, renew=False):
        assert dlm.force_release("r")
        assert manager(servers).lock("r", TTL_MS)


def test_release_waits_for_deciding_reply(interface, servers, make_proxy, timed):
    slow = make_proxy(servers[2])
    dlm = interface.manager([*servers[:2], slow if timed else with_long_timeout(slow)])
    with pytest.raises(LockLost), dlm.mutex("r", ttl=TTL_SECONDS, renew=False):
        wait_until(lambda: all(held(servers)))
        occupy(servers[1:])
        slow.delay = 0.1


def test_nil_from_unlock_script_does_not_lose_lease(servers):
    dlm = manager(servers)
    dlm.unlock_script = 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end'
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        pass
    assert not lease.lost


# -- reporting a loss --------------------------------------------------------------------------------------------------


def test_lost_is_truthy_only_after_loss(interface, servers):
    dlm = interface.manager(servers)
    healthy, expired = take(dlm, "r", ttl=TTL_SECONDS, renew=False), take(dlm, "s", ttl=TTL_SECONDS, renew=False)
    expired._state.advance(TTL_SECONDS)
    assert (bool(healthy.lost), bool(expired.lost)) == (False, True)
    healthy.release()
    assert not healthy.lost


def test_stats_count_unnoticed_expiry(interface, servers):
    dlm = interface.manager(servers)
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    lease._state.advance(TTL_SECONDS)
    assert (dlm.stats().held, dlm.stats().lost) == (0, 1)
    with pytest.raises(LockLost):
        lease.release()
    assert (dlm.stats().released, dlm.stats().lost) == (0, 1)


POLLING = {
    "threads": """
        from redlock import LockLost
        notified = []
        try:
            with Redlock(sys.argv[1:]).mutex("r", ttl=0.9, on_lost=notified.append) as lease:
                say("held")
                while not lease.lost.is_set():
                    pass
        except LockLost:
            say(len(notified))
    """,
    "asyncio": """
        import asyncio
        from redlock import AsyncRedlock, LockLost
        async def main(notified):
            try:
                async with AsyncRedlock(sys.argv[1:]).mutex("r", ttl=0.9, on_lost=notified.append) as lease:
                    say("held")
                    while not lease.lost.is_set():
                        pass
            except LockLost:
                say(len(notified))
        asyncio.run(main([]))
    """,
}


@pytest.mark.timing
@pytest.mark.parametrize("source", POLLING.values(), ids=POLLING)
def test_on_lost_is_called_if_holder_detects_loss_first(servers, source):
    with Program(source, *(server.url for server in servers)) as holder:
        assert holder.hear() == "held"
        holder.freeze()
        nothing_left(servers)
        holder.thaw()
        assert holder.finish() == (0, "1\n", "")


def test_on_lost_is_called_for_each_in_memory_loss():
    masters, notified = MemoryServers(), []
    for count in range(1, 21):
        with pytest.raises(LockLost), Redlock(masters).mutex("r", ttl=TTL_SECONDS, on_lost=notified.append):
            masters.lose("r")
        assert len(notified) == count


@pytest.mark.slow
def test_managers_share_event_thread(servers):
    before = threading.active_count()
    for _ in range(100):
        with manager(servers).mutex("r", ttl=TTL_SECONDS):
            pass
    assert threading.active_count() <= before + 3


@pytest.mark.timing
@pytest.mark.parametrize(
    "acquire", ["take(Redlock(urls), ttl=0.5, renew=False)", "asyncio.run(atake(Async(urls), ttl=0.5, renew=False))"]
)
def test_acquire_retries_if_lock_expires_during_stall(masters, acquire):
    (server,) = masters(1)
    source = f"""
        import asyncio, ctypes, redis
        from redlock import AsyncRedlock as Async
        from redlock._asyncio import loop_host
        urls, stall = sys.argv[1:], lambda: ctypes.PyDLL(None).usleep(1_500_000)  # holds the GIL
        redis.from_url(urls[0]).set("r", "another", px=800)
        if "asyncio" in {acquire!r}:  # the loop is blocked between the grant and the next step of the task
            def finish(call, outcome, finish=loop_host._Caller.finish):
                loop_host._Caller.finish = finish
                stall()
                finish(call, outcome)
            loop_host._Caller.finish = finish
        else:
            threading.Timer(0.5, stall).start()
        say({acquire}.remaining > 0)
    """
    assert run(source, server.url) == "True\n"


# -- truthy results that are not grants --------------------------------------------------------------------------------


def generator():
    yield


async def coroutine():
    pass


@pytest.mark.parametrize("make", [Redlock, AsyncRedlock])
@pytest.mark.parametrize(
    "url",
    [
        "redis://:secret@a/0 redis://b/0 redis://c/0",
        "redis://a/0,redis://b/0",
        b"redis://a/0;rediss://b/0",
        "redis://a/0?client_name=x\nredis://b/0",
        "redis://a:6379/0,b:6379/0",
        "redis://a,b,c",
        "unix:///a.sock unix:///b.sock",
    ],
)
def test_multiple_servers_in_one_url_are_rejected(make, url):
    with pytest.raises(Warning, match="one item per server") as caught:
        make([url])
    assert "secret" not in str(caught.value)


def test_multiple_hosts_in_one_dict_are_rejected():
    with pytest.raises(Warning, match="expected a hostname or IP address"):
        Redlock([{"host": "a,b"}])


def test_deferred_clients_are_rejected(servers):
    for client in (valkey.asyncio.Valkey(), servers[0].admin.pipeline()):
        with pytest.raises(Warning, match="cannot use"):
            Redlock([client])
    with pytest.raises(Warning, match="cannot use"):
        AsyncRedlock([valkey.asyncio.Valkey().pipeline()])


@pytest.mark.parametrize("reply", [coroutine, generator, Future, ConnectionError, lambda: b"QUEUED"])
def test_truthy_non_reply_is_rejected(servers, reply):
    class Client:
        def set(self, *args, **options):
            return reply()

        def eval(self, *args):
            return 0

    overridden = manager(servers)
    overridden.lock_instance = lambda *_: reply()
    for dlm in (Redlock([Client()]), overridden):
        with pytest.raises(TypeError, match="instead of a server reply"):
            dlm.lock("r", TTL_MS)


# -- units -------------------------------------------------------------------------------------------------------------


def test_durations_accept_timedelta(interface):
    dlm, second = interface.redlock(MemoryServers()), timedelta(seconds=1)
    lease = take(dlm, "r", ttl=20 * second, timeout=second, max_hold=60 * second)
    assert 15 < lease.remaining < 20
    lease.extend(40 * second)
    lease.ensure(30 * second)
    with pytest.raises(LockLost, match="50 s are needed"):
        lease.ensure(50 * second)
    lease.release()
    lock = dlm.lock("r", 10 * second)
    assert 5000 < lock.validity < 10_000
    assert 15_000 < dlm.extend(lock, 20 * second).validity < 20_000
    assert dlm.lock("t", TTL_MS)
    with pytest.raises(LockContended):
        take(dlm, "t", ttl=20 * second, renew=False, timeout=second / 20)
    with pytest.raises(ValueError, match="timeout"):
        take(dlm, "t", ttl=second, renew=False, timeout=-second)


def test_settings_and_waits_accept_timedelta():
    masters, second = MemoryServers(), timedelta(seconds=1)
    lease = take(Redlock(masters, retry_delay=second, restart_guard=second), "r", ttl=60 * second, renew=False)
    assert not lease.lost.wait(second / 100)
    masters.advance(60 * second)
    assert lease.lost.wait(second)
