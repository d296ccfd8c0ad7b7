"""Every lock type serves waiters in turn on every kind of deployment, with or without client tracking."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
import time
from collections import Counter
from concurrent import futures
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, Redlock
from support.locks import HANG_TIMEOUT, occupy, take
from support.programs import Program
from support.servers import LOOPBACK, wait_until

pytestmark = pytest.mark.timing

WITH_TRACKING = ["one server", "three servers", "Sentinel", "Cluster"]
TWEMPROXY = pytest.param("twemproxy", marks=[pytest.mark.check, pytest.mark.linux("twemproxy")])
WITHOUT_TRACKING = ["ACL", "RESP2", "three servers over RESP2", TWEMPROXY]

# Each of these creates a lock that one caller can hold at a time.
LOCKS = {
    "mutex": lambda dlm: dlm.mutex("mutex"),
    "several names": lambda dlm: dlm.mutex(["a", "b"]),
    "fencing": lambda dlm: dlm.mutex("fenced", fencing=True),
    "semaphore": lambda dlm: dlm.semaphore("permits", 2),  # the test holds the other permit
    "writer": lambda dlm: dlm.rwlock("shared").write,
}


@pytest.fixture
def round_trips():
    """No server fails here, and many turns must fit into a few seconds."""
    return LOOPBACK


@pytest.fixture(params=WITH_TRACKING + WITHOUT_TRACKING)
def urls(request, masters):
    """The URLs of one deployment. Each ends in ``?`` or ``&``, so that a test can append an option."""
    match request.param:
        case "Sentinel":
            urls = [request.getfixturevalue("sentinel_group").url]
        case "Cluster":
            urls = [request.getfixturevalue("cluster").url]
        case "twemproxy":
            urls = [request.getfixturevalue("twemproxy")(*masters(1))]
        case "ACL":
            (server,) = masters(1)
            server.admin.execute_command("ACL SETUSER app on nopass ~* +@all -client")
            urls = [server.url.replace("//", "//app:any@")]
        case name:
            query = "?protocol=2" if "RESP2" in name else ""
            urls = [server.url + query for server in masters(3 if "three" in name else 1)]
    return [url + ("&" if "?" in url else "?") for url in urls]


def separate(urls, number):
    """Return URLs whose manager shares no connections with others, so that it waits like a separate process."""
    return [f"{url}socket_timeout={5 + number}" for url in urls]


LOOP = """
import asyncio
from redlock import AsyncRedlock
interface, turns = sys.argv[1], []

def count_turn():
    turns.append(time.monotonic())
    time.sleep(0.002)
    return turns[-1] < turns[0] + 3

def loop(dlm):
    while True:
        with dlm.mutex("r"):
            if not count_turn():
                return

async def async_loop(dlm):
    while True:
        async with dlm.mutex("r"):
            if not count_turn():
                return

asyncio.run(async_loop(AsyncRedlock(sys.argv[2:]))) if interface == "asyncio" else loop(Redlock(sys.argv[2:]))
say(*turns)
"""


def test_looping_processes_get_equal_shares(urls):
    dlm = Redlock(urls)
    with contextlib.ExitStack() as stack:
        with dlm.mutex("r"):
            processes = [stack.enter_context(Program(LOOP, name, *urls)) for name in ["threads", "asyncio"] * 3]
            wait_until(lambda: dlm.status("r").waiting == len(processes), timeout=30)
        turns = [list(map(float, process.hear().split())) for process in processes]
    begin, end = max(times[0] for times in turns), min(times[-1] for times in turns)  # while all of them were looping
    shares = [sum(begin <= at <= end for at in times) for times in turns]
    assert 5 <= max(shares) <= 1.2 * min(shares), shares


def test_staggered_waiters_are_served_in_order(urls):
    """The waiters alternate between threads and asyncio."""
    served = {name: [] for name in LOCKS}

    def wait(name, number):
        def use():
            served[name].append(number)
            time.sleep(0.02)

        async def wait_in_asyncio():
            async with AsyncRedlock(separate(urls, number)) as adlm, LOCKS[name](adlm):
                use()

        if number % 2:
            asyncio.run(wait_in_asyncio())
        else:
            with LOCKS[name](Redlock(separate(urls, number))):
                use()

    dlm, waiters = Redlock(urls), {name: [] for name in served}
    holds = {name: contextlib.ExitStack() for name in served}
    with LOCKS["semaphore"](dlm), ThreadPoolExecutor(4 * len(served)) as threads:
        for name, hold in holds.items():
            hold.enter_context(LOCKS[name](dlm))
        for number in range(4):
            for name in served:
                waiters[name].append(threads.submit(wait, name, number))
            time.sleep(0.25)
        for name, hold in holds.items():  # one lock at a time, because all waiters share the GIL
            hold.close()
            futures.wait(waiters[name])
    [waiter.result() for each in waiters.values() for waiter in each]
    assert served == {name: [0, 1, 2, 3] for name in served}


@pytest.mark.parametrize("callers", [["permit"] * 6, ["read"] * 4 + ["write"], ["read"] + ["write"] * 4], ids=" ".join)
def test_semaphore_and_rwlock_callers_do_not_starve(urls, callers):
    turns, done = Counter(), threading.Event()

    def loop(number):
        dlm = Redlock(separate(urls, number))
        lock = dlm.semaphore("r", 2) if callers[number] == "permit" else getattr(dlm.rwlock("r"), callers[number])
        while not done.is_set():
            with lock:
                turns[number] += 1
                time.sleep(0.005)

    with ThreadPoolExecutor(len(callers)) as threads:
        loops = threads.map(loop, range(len(callers)))
        try:
            wait_until(lambda: len(turns) == len(callers), HANG_TIMEOUT)
            turns.clear()
            wait_until(lambda: turns.total() >= 40 * len(callers), 4 * HANG_TIMEOUT)
        finally:
            done.set()
        list(loops)
    assert min(turns[number] for number in range(len(callers))) >= 15, turns


def test_waiters_poll_while_queue_slot_migrates(cluster, caplog):
    caplog.set_level(logging.WARNING, "redlock")
    dlm, source = Redlock([cluster.url]), cluster.owner("r")
    target = next(node for node in cluster.nodes if node is not source)
    occupy([source], ttl=1500)

    def use(number):
        take(Redlock(separate([f"{cluster.url}?"], number)), timeout=HANG_TIMEOUT).release()

    with ThreadPoolExecutor(4) as threads:
        waiters = [threads.submit(use, number) for number in range(2)]
        wait_until(lambda: dlm.status("r").waiting == 2)
        cluster.begin_migration("r", target)
        try:
            waiters += [threads.submit(use, number) for number in range(2, 4)]
            [waiter.result() for waiter in waiters]
        finally:
            cluster.migrate("r", target)
    assert caplog.text == ""
