"""A restart that keeps the data costs an idle process's next call on a free lock one grace period, and nothing more."""

from __future__ import annotations

import contextlib
import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from support.interface import Interface
from support.locks import HANG_TIMEOUT, take
from support.restarts import GRACE_PERIOD, IDLE_SPELL, lock_once


@contextlib.contextmanager
def idle_callers(servers, timeouts, query=""):
    """Connect one manager with its own pool for each timeout, in threads and in asyncio.

    Yields a function that makes each of them acquire a lock of its own, and returns how long the slowest took.
    """
    interfaces = [Interface("threads"), Interface("asyncio")]
    callers = [
        (interface.redlock([f"{server.url}?client_name=c{number}{query}" for server in servers]), f"r{number}", timeout)
        for number, (interface, timeout) in enumerate(itertools.product(interfaces, timeouts))
    ]

    def call(dlm, name, timeout):
        start = time.monotonic()
        lease = take(dlm, name, timeout=timeout)
        elapsed = time.monotonic() - start
        lease.release()
        return elapsed

    try:
        with ThreadPoolExecutor(len(callers)) as threads:
            list(threads.map(lambda caller: lock_once(*caller[:2]), callers))
            yield lambda: max(threads.map(lambda caller: call(*caller), callers))
    finally:
        for interface in interfaces:
            interface.close()


def spawn_at(spawn, *milliseconds):
    servers = [spawn(aof=True) for _ in milliseconds]
    for server, round_trip in zip(servers, milliseconds, strict=True):
        server.set_round_trip(round_trip / 1000)
    return servers


def test_single_attempt_gets_free_lock(spawn, make_proxy):
    """With this much jitter, some of the calls have a dry run in flight when the grace period ends."""
    server = spawn(aof=True)
    network = make_proxy(server)
    network.jitter = 0.06
    with idle_callers([network], [0] * 12) as call:
        server.restart()
        assert call() >= GRACE_PERIOD


@pytest.mark.timing
@pytest.mark.parametrize(
    "distances, faults, query",
    [
        ((100,), "restart", ""),
        ((2, 25, 2), "restart restart kill", ""),
        ((2, 100, 2), "restart restart kill", ""),
        ((2, 25, 60), "restart restart restart", ""),
        ((5, 2, 20), "restart none freeze", ""),
        ((5, 2, 20), "restart none freeze", "&socket_timeout=5"),
    ],
)
def test_each_restart_costs_one_grace_period(spawn, distances, faults, query):
    servers = spawn_at(spawn, *distances)
    with idle_callers(servers, [0, 0.05, HANG_TIMEOUT], query) as call:
        for _ in range(2):
            time.sleep(IDLE_SPELL)
            for server, fault in zip(servers, faults.split(), strict=True):
                if fault != "none":
                    getattr(server, fault)()
            assert GRACE_PERIOD <= call() < GRACE_PERIOD + 1.2


@pytest.mark.timing
@pytest.mark.parametrize("query", ["", "&socket_timeout=0.2"])
def test_call_outlasts_stall_of_needed_server_in_grace_period(spawn, query):
    restarted, stalled, dead = servers = spawn_at(spawn, 2, 25, 2)
    with idle_callers(servers, [0, 0.05, 1], query) as call:
        dead.kill()
        restarted.restart()
        stalled.freeze()
        thaw = threading.Timer(1.5, stalled.thaw)
        thaw.start()
        try:
            assert call() < GRACE_PERIOD + 1
        finally:
            thaw.join()


@pytest.mark.timing
def test_frozen_server_is_not_awaited_between_the_ends_of_two_periods(interface, spawn):
    """A call that waited there would keep the first server's key, and use up the timeouts of the calls behind it."""
    near, far, frozen = servers = spawn_at(spawn, 2, 25, 2)
    dlm = interface.manager(servers)
    lock_once(dlm)
    frozen.freeze()
    near.restart()
    far.restart()
    with ThreadPoolExecutor(2) as threads:
        durations = list(threads.map(lambda name: lock_once(dlm, name), "ab"))
    assert max(durations) < GRACE_PERIOD + 0.45
