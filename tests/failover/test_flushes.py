"""A flush that deletes a lock is reported at once, and holds back queued waiters. Nobody else pays for it."""

from __future__ import annotations

import asyncio
import contextlib
import importlib.util
import itertools
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockContended, LockLost, Redlock
from support import programs
from support.command import command, urls
from support.locks import HANG_TIMEOUT, flush, held, log_without_stalls, occupy, take, warm
from support.loops import run
from support.restarts import (
    IDLE_SPELL,
    LONG_TTL,
    WITHOUT_LATENCY,
    as_user,
    flushing,
    grace_periods,
    lock_once,
    restart_until_restored,
    stranger,
)
from support.scripted import OK, Action
from support.servers import wait_until
from support.topology import SERVICE

pytestmark = pytest.mark.two_pythons  # for its default server: tracking and promotion differ from Redis 7 on

FLUSH_WAIT = 2.0  # seconds
FLUSHED = "after a FLUSHDB or FLUSHALL"  # part of the message of a loss
WATCH_TIME = 0.5  # seconds in which a holder would have turned tracking on, or restored a key


def wait_for_listeners(server, count=1):
    wait_until(lambda: server.info("tracking_clients") >= count, what="client tracking")


def calls(server, *names):
    stats = server.admin.info("commandstats")
    return sum(stat["calls"] for name, stat in stats.items() if name.removeprefix("cmdstat_").split("|")[0] in names)


@contextlib.contextmanager
def queued(server, lock, name="r"):
    """Wait for ``lock`` in a thread. Yields the future of the time at which that thread got it."""

    def enter():
        with lock:
            return time.monotonic()

    with ThreadPoolExecutor(1) as thread:
        entered = thread.submit(enter)
        wait_until(lambda: server.waiters(name) and server.info("tracking_total_keys") >= 2, what="a queued waiter")
        yield entered


# -- the holder --------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize(
    "words", ["FLUSHDB", *(pytest.param(each, marks=pytest.mark.slow) for each in ("FLUSHDB ASYNC", "FLUSHALL"))]
)
def test_holder_is_told_and_nothing_is_restored(interface, server, caplog, words):
    dlm = interface.manager([server])
    lease = take(dlm, ttl=LONG_TTL)
    wait_for_listeners(server)
    server.admin.execute_command(*words.split())
    wait_until(lambda: lease.lost, what="a check of the lease")
    with pytest.raises(LockLost, match=f"{FLUSHED}; keep locks out of"):
        lease.release()
    lock_once(dlm, "other")
    assert (server.keys(), grace_periods(caplog)) == (set(), 0)


def test_flushed_key_stays_away_after_second_restart(server):
    lease = take(Redlock([server.url]), ttl=LONG_TTL)
    restart_until_restored(server, lease)
    wait_for_listeners(server)
    time.sleep(IDLE_SPELL)
    flush([server])
    wait_until(lambda: not lease._state.is_restoring, what="a check of the lease")
    server.restart()
    time.sleep(WATCH_TIME)
    assert not server.keys()
    with pytest.raises(LockLost):
        lease.release()


@pytest.mark.slow
@pytest.mark.parametrize("route", ["tls", "sentinel"])
def test_holder_stops_before_waiter_enters(request, add_tls_proxy, authority, route):
    if route == "tls":
        server = request.getfixturevalue("server")
        url = f"{add_tls_proxy(server).url}?ssl_ca_certs={authority.ca}"
    else:
        group = request.getfixturevalue("sentinel_group")
        server, url = group.master, f"redis+sentinel://{group.sentinels[0].host}:{group.sentinels[0].port}/{SERVICE}"
    lease = take(Redlock([url]), ttl=LONG_TTL)
    wait_for_listeners(server)
    with queued(
        server, Redlock([f"{url}{'&' if '?' in url else '?'}client_name=rival"]).mutex("r", timeout=HANG_TIMEOUT)
    ) as entered:
        flushed_at = time.monotonic()
        flush([server])
        wait_until(lambda: lease.lost)
    assert entered.result() >= flushed_at + FLUSH_WAIT
    with pytest.raises(LockLost, match=FLUSHED):
        lease.release()


@pytest.mark.slow
def test_holder_is_told_under_gevent(server):
    if not importlib.util.find_spec("gevent"):
        pytest.skip("gevent is not installed")
    source = f"""
        from redlock import LockLost

        try:
            with Redlock([sys.argv[1]]).mutex("r", ttl={LONG_TTL}) as lease:
                while True:
                    lease.ensure(1)
                    time.sleep(0.01)
        except LockLost as error:
            say(error)
    """
    prelude = f"from gevent import monkey; monkey.patch_all()\n{programs.PRELUDE}"
    with programs.Program(source, server.url, prelude=prelude, timeout=HANG_TIMEOUT) as holder:
        wait_for_listeners(server)
        flush([server])
        assert FLUSHED in holder.hear()


def test_run_stops_job_that_clears_its_own_lock(server):
    job = "import sys, time; print('started'); time.sleep(600)"
    with command(
        "run", *urls([server]), "--ttl=10m", "r", "--", sys.executable, "-uc", job, stdin=subprocess.PIPE
    ) as cli:
        assert cli.stdout.readline() == "started\n"
        wait_for_listeners(server)
        flush([server])
        _, err = cli.communicate(timeout=HANG_TIMEOUT)
    assert cli.returncode == 76
    assert FLUSHED in err


@pytest.mark.slow
def test_holder_is_told_while_its_event_loop_is_blocked(server):
    async def main():
        async with AsyncRedlock([server.url]).mutex("r", ttl=LONG_TTL) as lease:
            await asyncio.to_thread(wait_for_listeners, server)
            await asyncio.sleep(0.1)
            flush([server])
            wait_until(lambda: lease.lost)

    with pytest.raises(LockLost, match="FLUSHDB"):
        run(main())


@pytest.mark.slow
def test_holder_listens_again_after_reconnecting(server):
    lease = take(Redlock([server.url]), ttl=LONG_TTL)
    wait_for_listeners(server)
    server.admin.client_kill_filter(_type="normal", skipme=True)
    wait_for_listeners(server)
    flush([server])
    wait_until(lambda: lease.lost)


def test_block_that_missed_the_announcement_still_suggests_flush(server):
    with pytest.raises(LockLost, match="as by FLUSHDB"), Redlock([f"{server.url}?protocol=2"]).mutex("r"):
        flush([server])


@pytest.mark.timing
def test_flush_is_noticed_early_in_a_block(server):
    dlm = Redlock([server.url])
    lock_once(dlm)
    time.sleep(0.6)  # the driver is now idle
    with pytest.raises(LockLost, match=FLUSHED), dlm.mutex("r") as lease:
        time.sleep(0.3)
        flush([server])
        assert lease.lost.wait(0.3)


@pytest.mark.timing
@pytest.mark.parametrize(
    "interface, is_announced_elsewhere",
    [("threads", False), ("asyncio", False), ("asyncio", True)],
    indirect=["interface"],
)
def test_each_flush_after_idle_spell_is_noticed_promptly(interface, server, is_announced_elsewhere):
    """The announcement of an earlier flush may still be unread, on the block's own connection or on another."""
    dlm = interface.manager([server])
    first_holder = Redlock([server.url]) if is_announced_elsewhere else dlm
    with first_holder.mutex("r", ttl=3):
        wait_for_listeners(server)
    for _ in range(2):
        server.client(db=1).flushdb()
        time.sleep(IDLE_SPELL)
        lease = take(dlm, ttl=LONG_TTL)
        time.sleep(0.25)
        flush([server])
        wait_until(lambda: lease.lost, 0.3)  # noqa: B023 - called in this iteration
        with pytest.raises(LockLost, match=FLUSHED):
            lease.release()


@pytest.mark.slow
def test_holder_listens_again_after_crash_during_first_request(interface, spawn, make_proxy):
    server = spawn(aof=True)
    network = make_proxy(server)
    lease = take(interface.manager([network]), ttl=LONG_TTL)
    server.freeze()
    wait_until(lambda: any(b"TRACKING" in link.sent for link in network.links), what="the request for tracking")
    server.restart()
    wait_for_listeners(server)
    flush([server])
    wait_until(lambda: lease.lost)


def test_tracking_is_requested_again_after_transient_error(interface, scripted):
    errors = [b"-BUSY Redis is busy running a script\r\n"]
    server = scripted(lambda command: (errors.pop() if errors else OK) if command.name == "CLIENT" else None)
    with interface.manager([server]).mutex("r", ttl=LONG_TTL):
        wait_until(lambda: len(server.named("CLIENT")) == 2, what="a second request")


# -- queued waiters ----------------------------------------------------------------------------------------------------

LOCKS = {
    "mutex": lambda dlm, **options: dlm.mutex("r", **options),
    "semaphore": lambda dlm, **options: dlm.semaphore("r", 1, **options),
    "reader": lambda dlm, **options: dlm.rwlock("r", **options).read,
    "writer": lambda dlm, **options: dlm.rwlock("r", **options).write,
}


@pytest.mark.parametrize("lock", ["mutex", *(pytest.param(each, marks=pytest.mark.slow) for each in list(LOCKS)[1:])])
def test_queued_waiter_is_held_back(interface, server, lock):
    occupy([server], ttl=LONG_TTL * 1000)
    with queued(server, LOCKS[lock](interface.manager([server]), timeout=HANG_TIMEOUT)) as entered:
        flushed_at = time.monotonic()
        flush([server])
    assert entered.result() >= flushed_at + FLUSH_WAIT


@pytest.mark.timing
def test_flush_that_blocks_the_server_holds_back_every_waiter(interface, server):
    """The tickets are refreshed at different times, so that some are a second old when the server responds again."""
    dlm = interface.manager([server])
    with contextlib.ExitStack() as stack:
        waiters = []
        for name in map(str, range(8)):
            occupy([server], name)
            waiters.append(stack.enter_context(queued(server, dlm.mutex(name, timeout=HANG_TIMEOUT), name)))
            time.sleep(0.06)
        flushed_at = time.monotonic()
        server.freeze()
        thaw = threading.Timer(0.38, server.thaw)
        thaw.start()
        flush([server])
        thaw.join()
    assert min(entered.result() for entered in waiters) >= flushed_at + FLUSH_WAIT


@pytest.mark.slow
def test_waiter_whose_ticket_may_have_expired_is_held_back(server):
    async def main():
        occupy([server])
        waiter = asyncio.create_task(AsyncRedlock([server.url]).mutex("r", renew=False).acquire())
        await asyncio.to_thread(wait_until, lambda: server.waiters("r") and server.info("tracking_total_keys") >= 2)
        await asyncio.sleep(0.1)  # for the replies that are on their way
        flushed_at = time.monotonic()
        flush([server])
        time.sleep(1.1)  # noqa: ASYNC251 - blocks the event loop for longer than a ticket lives
        await waiter
        assert time.monotonic() >= flushed_at + FLUSH_WAIT

    run(main())


@pytest.mark.timing
def test_timeout_ends_wait_without_attempt(server):
    occupy([server])
    start = time.monotonic()
    with queued(server, Redlock([server.url]).mutex("r", timeout=1)) as entered:
        flush([server])
        sets = calls(server, "set")
    assert isinstance(entered.exception(), LockContended)
    assert time.monotonic() - start < 1.3
    assert calls(server, "set") == sets


@pytest.mark.timing
def test_each_flush_holds_back_every_queued_process(server):
    """A waiter that did not get the lock after one flush is held back by the next too."""
    entered = []

    def work(dlm):
        with contextlib.suppress(LockLost), dlm.mutex("r", timeout=HANG_TIMEOUT):
            entered.append(time.monotonic())
            time.sleep(0.3)
            flush([server])
            time.sleep(0.5)

    occupy([server])
    with ThreadPoolExecutor(3) as threads:
        threads.map(work, [stranger(server) for _ in range(3)])
        wait_until(lambda: server.waiters() == 3)
        server.admin.delete("r")
    assert min(later - earlier for earlier, later in itertools.pairwise(entered)) >= FLUSH_WAIT
    assert len(entered) == 3


@pytest.mark.timing
def test_constant_flushes_of_own_database_starve_nobody(server):
    occupy([server])
    with queued(server, Redlock([server.url]).mutex("r", timeout=HANG_TIMEOUT)) as entered, flushing(server, 0, 0.005):
        start = time.monotonic()
        assert isinstance(entered.exception(), LockLost | None)
    assert time.monotonic() - start < FLUSH_WAIT * 1.5


# -- nobody else pays --------------------------------------------------------------------------------------------------


@pytest.mark.timing
def test_suite_that_flushes_between_tests_never_waits(server):
    dlm = Redlock([server.url])
    leaked = []
    for _ in range(3):
        leaked.append(take(dlm, ttl=LONG_TTL, timeout=0))
        time.sleep(0.3)
        flush([server])
        assert lock_once(dlm) < 0.2
    time.sleep(1.2)
    assert all(lease.lost for lease in leaked)
    assert server.keys() == set()


@pytest.mark.slow
def test_flush_of_another_database_does_not_undo_force_release(server):
    with pytest.raises(LockLost), Redlock([server.url]).mutex("r", ttl=LONG_TTL) as lease:
        wait_for_listeners(server)
        stranger(server).force_release("r")
        server.client(db=1).flushdb()
        wait_until(lambda: lease.lost)
        time.sleep(WATCH_TIME)
        assert server.keys() == set()


@pytest.mark.slow
def test_check_does_not_backfill_flushed_minority(servers):
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    with dlm.mutex("r", ttl=LONG_TTL) as lease:
        wait_until(lambda: None not in held(servers))
        wait_for_listeners(servers[0])
        reads = calls(servers[1], "get")
        flush(servers[:1])
        wait_until(lambda: calls(servers[1], "get") > reads, what="a check of the lease")
        time.sleep(WATCH_TIME)
        assert held(servers) == [None, lease.key, lease.key]


@pytest.mark.timing
def test_flushes_of_another_database_check_each_lease_once_a_second(server):
    dlm = Redlock([server.url])
    leases = [take(dlm, f"r{number}", ttl=LONG_TTL) for number in range(10)]
    wait_for_listeners(server)
    before = calls(server, "get")
    with flushing(server, 1):
        time.sleep(2.5)
    assert 2 * len(leases) <= calls(server, "get") - before <= 3 * len(leases)
    for lease in leases:
        lease.release()


@pytest.mark.timing
@pytest.mark.parametrize("interval", [0.1, 0.002])
@WITHOUT_LATENCY
def test_queue_keeps_its_speed_beside_flushes_of_another_database(server, interval):
    def count_handoffs():
        def work(dlm):
            count, end = 0, time.monotonic() + 1.5
            while time.monotonic() < end:
                with dlm.mutex("r", timeout=HANG_TIMEOUT):
                    time.sleep(0.025)  # much longer than a handoff takes on a busy machine
                count += 1
            return count

        with ThreadPoolExecutor(4) as threads:
            return sum(threads.map(work, [stranger(server) for _ in range(4)]))

    usual = count_handoffs()
    with flushing(server, 1, interval):
        assert count_handoffs() > usual * 0.7


@pytest.mark.slow
def test_wait_is_logged(server, caplog):
    caplog.set_level("INFO", "redlock")
    occupy([server])
    with queued(server, Redlock([server.url]).mutex("r", timeout=HANG_TIMEOUT)):
        flush([server])
    assert log_without_stalls(caplog) == [
        "the database of lock 'r' may have been flushed; its queue waits 2s, so that the holder can stop"
    ]


@pytest.mark.timing
@WITHOUT_LATENCY
def test_checks_of_many_leases_delay_no_renewal(server, make_proxy):
    network = make_proxy(server)
    dlm = Redlock([network.url])
    leases = [take(dlm, f"r{number}", ttl=LONG_TTL) for number in range(5000)]
    with dlm.mutex("short", ttl=1.5) as short:
        wait_for_listeners(server)
        wait_until(lambda: dlm.stats().extended)
        network.delay = 0.1
        server.client(db=1).flushdb()
        assert not short.lost.wait(2)
        network.delay = 0
    for lease in leases:
        lease.release()


@pytest.mark.timing
def test_short_blocks_send_no_further_command(interface, server):
    dlm = interface.manager([server])
    for number in range(8):
        with dlm.mutex(f"r{number}"):
            time.sleep(0.05)
    assert server.info("tracking_clients") == 0


@pytest.mark.slow
def test_long_blocks_send_one_command_and_open_no_connection(interface, server, timed):
    dlm = interface.manager([server])
    lock_once(dlm)
    before = calls(server, "client"), server.info("total_connections_received")
    for number in range(2):
        with dlm.mutex(f"r{number}", ttl=LONG_TTL):
            connections = server.info("total_connections_received")
            wait_for_listeners(server)
            time.sleep(WATCH_TIME)
            assert server.info("total_connections_received") == connections
    if timed:  # if the reply to a release takes 50 ms, the engine opens a spare connection
        assert (calls(server, "client") - 1, server.info("total_connections_received")) == before


@pytest.mark.slow
def test_denied_tracking_is_requested_once(spawn, caplog):
    server = spawn("--user", "app", "on", ">secret", "~*", "+@all", "-client")
    with Redlock([as_user(server).url]).mutex("r", ttl=LONG_TTL):
        wait_until(server.admin.acl_log)
        time.sleep(WATCH_TIME)
        server.admin.client_kill_filter(user="app")
        time.sleep(2 * WATCH_TIME)
    assert [entry["count"] for entry in server.admin.acl_log()] == [1]
    assert log_without_stalls(caplog) == []


@pytest.mark.slow
def test_proxy_that_closes_on_client_is_asked_once(interface, scripted, caplog):
    proxy = scripted(lambda command: Action.CLOSE if command.name == "CLIENT" else None)
    with interface.manager([proxy]).mutex("r", ttl=LONG_TTL):
        wait_until(lambda: proxy.named("CLIENT"))
        time.sleep(3 * WATCH_TIME)
    assert (len(proxy.named("CLIENT")), caplog.messages) == (1, [])


@pytest.mark.slow
def test_resp2_and_cluster_are_not_asked(server, cluster):
    with Redlock([f"{server.url}?protocol=2"]).mutex("r"), Redlock([cluster.url]).mutex("r"):
        time.sleep(WATCH_TIME)
        assert [each.info("tracking_clients") for each in (server, *cluster.nodes)] == [0] * 4


@pytest.mark.slow
def test_idle_connection_survives_thousands_of_announcements(server):
    dlm = Redlock([server.url])
    with dlm.mutex("r", ttl=LONG_TTL):
        wait_for_listeners(server)
        (listener,) = [each["id"] for each in server.connections() if "t" in each["flags"]]
    pipeline = server.client(db=1).pipeline(transaction=False)
    for _ in range(5000):
        pipeline.flushdb()
    pipeline.execute()
    lock_once(dlm)
    assert listener in [each["id"] for each in server.connections()]
