"""The work of a call is proportional to its job, and a large reply does not close the connection."""

from __future__ import annotations

import asyncio
import fnmatch
import itertools
import random
import sys
import tracemalloc
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockLost, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, occupy, take, with_long_timeout
from support.readers import add_readers
from support.servers import wait_until

PERMITS = ["r", *(f"r::rlpermit:{number}" for number in range(2, 1001))]
PLAIN_VALUE = "v" * 22


@pytest.fixture
def server(server):
    server.admin.config_resetstat()
    return server


@pytest.fixture
def dlm(server):
    return Redlock([with_long_timeout(server).url])


def calls(server, command):
    return server.admin.info("commandstats").get(f"cmdstat_{command}", {}).get("calls", 0)


def test_waiters_share_the_permits_and_their_read(server):
    server.admin.mset(dict.fromkeys(PERMITS, PLAIN_VALUE))
    adlm = AsyncRedlock([with_long_timeout(server).url])

    async def measure_waiters(permits):
        tracemalloc.start()
        tasks = [asyncio.ensure_future(adlm.semaphore("r", permits).acquire()) for _ in range(300)]
        while adlm.stats().waiting < len(tasks):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        memory, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        return memory

    assert asyncio.run(measure_waiters(1000)) < 2 * asyncio.run(measure_waiters(1))
    assert server.info("keyspace_hits") < 300 * 1000 / 2


def test_burst_gets_every_permit(server):
    semaphore = AsyncRedlock([with_long_timeout(server).url]).semaphore("r", 200, ttl=600, renew=False)

    async def main():
        leases = await asyncio.gather(*(semaphore.acquire(timeout=6 * HANG_TIMEOUT) for _ in range(200)))
        assert {lease.name for lease in leases} == {*PERMITS[:200]}
        await asyncio.gather(*(lease.release() for lease in leases))

    asyncio.run(main())


def test_long_name_is_sent_a_few_times(server, dlm):
    name = "r" * 100_000
    occupy([server], name, PLAIN_VALUE)
    assert dlm.locked(name)
    assert dlm.status(name)
    assert dlm.force_release(name)
    assert server.info("total_net_input_bytes") < 30 * len(name)


def test_listing_skips_long_unrelated_names(server, dlm):
    server.admin.mset({f"{number}".ljust(5000, "x"): "data" for number in range(1200)})
    occupy([server], "job", PLAIN_VALUE)
    assert [status.name for status in dlm.locks()] == ["job"]


@pytest.mark.parametrize("pattern", ["[jk]ob", "?ob", "job", "*b", "j??"])
def test_listing_reads_only_matches(server, dlm, pattern):
    server.admin.mset({f"job:{number}": "data" for number in range(3000)})
    occupy([server], "job", PLAIN_VALUE)
    assert [status.name for status in dlm.locks(pattern)] == ["job"]
    assert calls(server, "getrange") == 2


def test_listing_agrees_with_fnmatch(server, dlm):
    seeded = random.Random(1)
    names = {"".join(seeded.choices("ab[]!\\^-é", k=seeded.randint(1, 3))) for _ in range(150)}
    for name in names:
        occupy([server], name, PLAIN_VALUE, ttl=600_000)
    for _ in range(150):
        pattern = "".join(seeded.choices("ab[[]]!\\^é*?", k=seeded.randint(1, 5)))
        expected = {name for name in names if fnmatch.fnmatchcase(name, pattern)}
        assert {status.name for status in dlm.locks(pattern)} == expected, pattern


@pytest.mark.parametrize("per_deadline, pages", [(7, 4), (1500, 3)])
def test_readers_are_listed_in_pages(server, dlm, per_deadline, pages):
    add_readers(server, "r", 3500, per_deadline)
    assert dlm.locked("r")
    assert dlm.mutex("r").locked()
    assert calls(server, "zscore") == 0  # each run of the script sends one
    assert sorted(holder.pid for holder in dlm.status("r").holders) == [*range(3500)]
    assert calls(server, "zscore") == pages


@pytest.mark.parametrize("cursors", [[5], [1, 2, 3, 4, 5, 6, 7]])
def test_listing_ends_if_scan_repeats_a_cursor(scripted, cursors):
    replies = (b"*2\r\n+%d\r\n*0\r\n" % cursor for cursor in itertools.cycle(cursors))
    server = scripted(lambda command: next(replies) if command.name == "SCAN" else None)
    with pytest.raises(QuorumUnavailable, match="same cursor"):
        Redlock([with_long_timeout(server).url]).locks()
    assert len(server.named("SCAN")) < 20


@pytest.mark.parametrize(
    "filling", [b"+" * 300_000, pytest.param(b"_\r\n" * 2_200_000, marks=pytest.mark.slow)], ids=["line", "values"]
)
def test_endless_scan_reply_closes_connection(scripted, filling):
    """Both are far below the limit in bytes."""
    reply = b"*2\r\n+0\r\n*4000000000\r\n" + filling
    server = scripted(lambda command: reply if command.name == "SCAN" else None)
    with pytest.raises(QuorumUnavailable, match="connection closed"):
        Redlock([f"{server.url}?socket_timeout=100"]).locks()


def test_read_locks_are_listed_concurrently(scripted):
    lists = []

    def withhold_first_list(command):
        if b"list" in command.words:
            lists.append(command.connection)
            return b"" if len(lists) == 1 else b"*0\r\n*0\r\n"
        replies = {"SCAN": b"*2\r\n+0\r\n*2\r\n+a\r\n+b\r\n", "GETRANGE": b"+redlock/readers::rlshared\r\n"}
        return replies.get(command.name, b":9000\r\n" if command.name in {"PTTL", "ZCOUNT"} else None)

    server = scripted(withhold_first_list)
    assert len(Redlock([with_long_timeout(server).url]).locks()) == 2
    assert lists == [lists[0]] * 2


@pytest.mark.parametrize("waiter", ["reader", "semaphore"])
def test_waiting_on_large_value_keeps_connection(server, dlm, waiter):
    server.admin.mset({"r": "x" * 200_000, PERMITS[1]: PLAIN_VALUE})
    lock = dlm.rwlock("r").read if waiter == "reader" else dlm.semaphore("r", 2)
    assert not lock.acquire(timeout=0.3)
    assert server.info("total_connections_received") <= 2  # the caller's and the driver's


def test_extension_that_finds_large_value_reports_loss(server, dlm):
    lease = take(dlm, ttl=600, renew=False)
    server.admin.set("r", "x" * 200_000)
    with pytest.raises(LockLost):
        lease.extend(600)
    assert server.info("total_net_output_bytes") < 100_000


def test_notification_for_long_name_keeps_connection(server, dlm):
    name = "r" * 100_000
    occupy([server], name)
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(take, dlm, name, timeout=HANG_TIMEOUT)
        wait_until(lambda: server.info("tracking_total_keys"))
        connections = server.info("total_connections_received")
        server.admin.delete(name)
        waiter.result().release()
    assert server.info("total_connections_received") == connections


def test_tracking_of_many_names_ends_in_batches(server, dlm):
    occupy([server], "0")
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(take, dlm, [*range(250)], timeout=6 * HANG_TIMEOUT)
        wait_until(lambda: server.info("tracking_total_keys") >= 250)
        server.admin.config_set("slowlog-log-slower-than", 0)
        server.admin.config_set("slowlog-max-len", 100_000)
        server.admin.delete("0")
        waiter.result().release()

    def key_counts():
        commands = [entry[3] for entry in server.admin.execute_command("SLOWLOG", "GET", 100_000)]
        return {int(words[2]) for words in commands if words[0].startswith(b"EVAL")}

    wait_until(lambda: max(key_counts()) > 1)
    assert max(key_counts()) <= 100


def test_waiting_reader_costs_the_same_behind_many_readers(server):
    """Counts function calls, which do not depend on the machine's speed.

    Only the waiter's thread counts. cProfile would include the event thread, which checks every holder once a second.
    """

    async def count_calls_to_wait_behind(readers):
        lock = AsyncRedlock([with_long_timeout(server).url]).rwlock("r")
        may_exit, entered = asyncio.Event(), []

        async def use(side):
            async with side:
                entered.append(side)
                await may_exit.wait()

        tasks = [asyncio.create_task(use(lock.read)) for _ in range(readers)]
        await asyncio.to_thread(wait_until, lambda: len(entered) == readers)
        tasks.append(asyncio.create_task(use(lock.write)))
        await asyncio.to_thread(wait_until, lambda: server.admin.keys("*::rlqueue*"))
        events = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            assert not await lock.read.acquire(timeout=0.05)
        finally:
            sys.setprofile(None)
        may_exit.set()
        await asyncio.gather(*tasks)
        return events.count("call") + events.count("c_call")

    few, many = (asyncio.run(count_calls_to_wait_behind(readers)) for readers in (10, 1000))
    assert 0 < many < few + 1000
