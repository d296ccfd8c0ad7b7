"""`LockStatus.waiters`: who is in a lock's wait queue, and since when."""

from __future__ import annotations

import os
import socket
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Redlock, Waiter
from support import programs
from support.locks import HANG_TIMEOUT, TTL_MS, manager, occupy, take
from support.servers import queue_key, wait_until

LOCK_VALUE = "k" * 22
UNKNOWN = Waiter(None, None, None)


def ticket(pid, host="web"):
    return f"w:50000:redlock/{host}/{pid}/1500/{LOCK_VALUE}"


def enqueue(server, tickets, name="r"):
    """Hold a lock, and fill its queue as the script does, but with tickets that do not expire."""
    occupy([server], name, LOCK_VALUE)
    members = {each: number - 10**15 for number, each in enumerate(tickets)}
    deadlines = {f"until:{each}": 10**12 for each in tickets}
    server.admin.zadd(queue_key(name), members | deadlines | {"clock": 10**6})


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("protocol", [2, 3])
def test_waiter_has_host_pid_and_time_of_joining(interface, masters, protocol):
    (server,) = masters(1)
    dlm = interface.redlock([f"{server.url}?protocol={protocol}"], prefix="app:")
    with ThreadPoolExecutor() as pool, Redlock([server.url], prefix="app:").mutex("r"):
        assert dlm.status("r").waiters == ()
        before = time.time()
        waiting = pool.submit(take, dlm, owner="a:redlock/b/1/{c}", timeout=HANG_TIMEOUT)
        wait_until(lambda: dlm.status("r").waiters)
        (waiter,) = dlm.status("r").waiters
        assert (waiter.host, waiter.pid, str(waiter)) == (
            socket.gethostname(),
            os.getpid(),
            f"{waiter.host}:{waiter.pid}",
        )
        assert before - 0.001 <= waiter.since.timestamp() <= time.time()
        assert 0 <= waiter.age <= time.time() - before + 0.001
        wait_until(lambda: dlm.locks()[0].waiters == (waiter,))
        assert not [key for key in server.keys() if b"{c}" in key]  # noqa: SIM118 - not a dict
    waiting.result().release()


@pytest.mark.skipif(not hasattr(os, "fork"), reason="no fork")
def test_forked_children_are_listed_in_order(masters):
    source = """
        import warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # of a fork beside threads
        dlm = Redlock(sys.argv[1:])
        mutex, lock, children = dlm.mutex("r"), dlm.lock("r", 60_000), []
        assert not mutex.acquire(timeout=0.01)
        for _ in range(3):
            children.append(os.fork())
            if not children[-1]:
                with mutex:
                    pass
                os._exit(0)
            while [each.pid for each in dlm.status("r").waiters] != children:
                time.sleep(0.005)
        dlm.unlock(lock)
        say([os.wait()[1] for _ in children])
    """
    assert programs.run(source, masters(1)[0].url) == "[0, 0, 0]\n"


def test_tickets_without_identity_keep_their_position(masters):
    (server,) = masters(1)
    others = [f"w:50000:{LOCK_VALUE}", "", "\x1b[2J", ticket(1, "\x1b"), ticket("9" * 5000), "x" * 100_000]
    enqueue(server, [ticket(2), *others, ticket(1)])
    status = manager([server]).status("r")
    assert [each.pid for each in status.waiters] == [2, *[None] * len(others), 1]
    assert (status.waiting, status.waiters[1], status.waiters[1].age) == (len(others) + 2, UNKNOWN, None)


def test_at_most_100_waiters_are_listed_for_each_lock(masters, caplog):
    (server,) = masters(1)
    for name in "abcde":  # together, more than a connection accepts by default
        enqueue(server, [ticket(pid, "h" * 255) for pid in range(150)], name)
    listed = [(each.waiting, [waiter.pid for waiter in each.waiters]) for each in manager([server]).locks()]
    assert listed == [(150, list(range(100)))] * 5
    assert not caplog.records


def test_waiters_come_from_longest_queue(servers):
    for server, pids in zip(servers, ([2], [1, 2, 3], [2, 1]), strict=True):
        enqueue(server, [ticket(pid) for pid in pids])
    dlm = manager(servers)
    assert [each.pid for each in dlm.status("r").waiters] == [1, 2, 3]
    servers[1].kill()
    assert [each.pid for each in dlm.status("r").waiters] == [2, 1]


def test_semaphore_has_waiters_without_its_first_permit(masters):
    (server,) = masters(1)
    enqueue(server, [ticket(1)])
    server.admin.rename("r", "r::rlpermit:2")
    dlm = manager([server])
    assert [status.waiters[0].pid for status in (dlm.status("r"), *dlm.locks())] == [1, 1]


def test_only_a_listing_of_waiters_sends_zrange(masters):
    (server,) = masters(1)
    dlm = manager([server])
    enqueue(server, [ticket(1)], "awaited")
    assert dlm.lock("r", TTL_MS)
    server.admin.config_resetstat()
    assert all([dlm.status("r"), dlm.locks("r"), dlm.locked("awaited"), dlm.mutex("awaited").locked()])
    assert "cmdstat_zrange" not in server.admin.info("commandstats")
    assert dlm.status("awaited").waiters
    assert server.admin.info("commandstats")["cmdstat_zrange"]["calls"] == 1


@pytest.mark.parametrize("denied, waiting", [("-zrange", 1), ("-zcount", 0)])
def test_status_works_without_permission_to_list_waiters(masters, caplog, denied, waiting):
    (server,) = masters(1)
    enqueue(server, [ticket(1)])
    server.admin.execute_command("ACL SETUSER u reset on >p ~* +@all", denied)
    dlm = Redlock([f"redis://u:p@{server.host}:{server.port}"])
    assert [(each.waiting, each.waiters) for each in (dlm.status("r"), *dlm.locks())] == [(waiting, ())] * 2
    assert not caplog.records
    assert dlm.stats().servers[0].errors == 0


def test_custom_client_does_not_read_the_queue(interface, masters):
    (server,) = masters(1)
    enqueue(server, [ticket(1)])
    status = interface.manager([server], delegates=True).status("r")
    assert (status.waiting, status.waiters) == (0, ())
