"""Lease behavior specific to the synchronous `Redlock`: overridden methods, signal handlers and forks."""

from __future__ import annotations

import asyncio
import gc
import os
import signal
import sys
import textwrap
import time
import weakref

import pytest
import redis

import redlock
from redlock import LockContended, MultipleRedlockException, QuorumUnavailable, Redlock
from redlock._redlock import now
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    assert_refused,
    held,
    manager,
    nothing_left,
    occupy,
    take,
    warm,
)
from support.programs import Program, run
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


# -- holding and releasing ---------------------------------------------------------------------------------------------


def test_failed_release_does_not_mask_exception(servers):
    class Own(Redlock):
        def unlock_instance(self, server, resource, val):
            raise redis.RedisError

    dlm = Own([server.url for server in servers])
    with pytest.raises(ZeroDivisionError), dlm.mutex("a", ttl=TTL_SECONDS, renew=False):
        1 / 0  # noqa: B018
    with pytest.raises(MultipleRedlockException), dlm.mutex("b", ttl=TTL_SECONDS, renew=False):
        pass


# -- waiting and failing -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("down", [0, 2])
def test_failed_acquire_does_not_leak_manager(servers, down):
    """Otherwise, its connections would stay open until the garbage collector runs."""
    occupy([] if down else servers)  # a refusal and the first error would decide the attempt as a conflict
    for server in servers[:down]:
        server.kill()
    dlm = manager(servers, retry_count=1)
    alive = weakref.ref(dlm)
    gc.disable()
    try:
        with pytest.raises(QuorumUnavailable if down else LockContended):
            take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0)
        del dlm
        assert alive() is None
    finally:
        gc.enable()


def test_timeout_overrides_longer_socket_timeout(servers):
    dlm = Redlock([f"{server.url}?socket_timeout=60" for server in servers])
    warm(dlm, servers)
    for server in servers:
        server.freeze()
    begin = now()
    assert assert_refused(dlm, timeout=0.1).reason == "unavailable"
    assert now() - begin < HANG_TIMEOUT


@pytest.mark.timing
def test_slow_servers_are_not_reported_as_outage(servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    dlm = Redlock([proxy.url for proxy in proxies], retry_delay=0.001)
    warm(dlm, servers)
    occupy(servers)
    for proxy in proxies:
        proxy.delay = 0.05
    assert assert_refused(dlm, timeout=1).reason == "timeout"


def test_async_on_lost_is_rejected(servers, dlm):
    with pytest.raises(TypeError):
        take(dlm, "r", ttl=TTL_SECONDS, timeout=0, on_lost=asyncio.sleep)
    nothing_left(servers)


def test_lost_wait_times_out(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        assert lease.lost.wait(0.001) is False


# -- counting ----------------------------------------------------------------------------------------------------------


def test_stats_without_init(dlm):
    other = Redlock.__new__(Redlock)
    other.servers, other.quorum, other.retry_count, other.retry_delay = dlm.servers, 2, 1, 0.1
    other.unlock(other.lock("r", TTL_MS))
    assert other.stats().acquired == other.stats().released == 1


# -- exceptions and releases in signal handlers ------------------------------------------------------------------------

LIMIT = """
import contextlib
from redlock import LockLost

class Limit(Exception):
    pass

def interrupt(*_):
    raise Limit

signal.signal(signal.SIGALRM, interrupt)
"""


@pytest.mark.timing
@pytest.mark.parametrize("renew", [True, False])
def test_interrupted_release_during_extend_completes(servers, make_proxy, renew):
    proxies = [make_proxy(server) for server in servers]
    with Program(
        LIMIT
        + textwrap.dedent("""
            dlm = Redlock(sys.argv[2:])
            dlm.unlock(dlm.lock("r", 20_000))
            lease = take(dlm, "r", ttl=20, renew=sys.argv[1] == "True")
            say("held")
            hear()
            def extend():
                with contextlib.suppress(LockLost):
                    lease.extend()
            threading.Thread(target=extend).start()
            time.sleep(0.1)
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            try:
                lease.release()
            except Limit:
                say("interrupted")
            hear()
            say(dlm.stats().held, lease.lost.is_set(), lease.remaining)
            """),
        str(renew),
        *(proxy.url for proxy in proxies),
    ) as program:
        assert program.hear() == "held"
        for proxy in proxies:
            proxy.delay = 0.15
        program.say()
        assert program.hear() == "interrupted"
        nothing_left(servers)
        program.say()
        assert program.hear() == "0 False 0.0"
        assert program.finish() == (0, "", "")


@pytest.mark.timing
def test_signal_during_renewal_leaves_no_keys(servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    for proxy in proxies:
        proxy.delay = 0.05
    output = run(
        LIMIT
        + textwrap.dedent("""
            dlm = Redlock(sys.argv[1:])
            interrupted = 0
            for turn in range(6):
                try:
                    with dlm.mutex(f"r{turn}", ttl=0.9):
                        signal.setitimer(signal.ITIMER_REAL, 0.3 + 0.06 + turn / 50)
                        time.sleep(0.36)  # in the middle of its renewal
                    time.sleep(0.5)
                except Limit:
                    interrupted += 1
            say(interrupted, dlm.stats().held)
            """),
        *(proxy.url for proxy in proxies),
    )
    assert int(output.split()[0]) > 0
    assert output.split()[1] == "0"
    nothing_left(servers)


@pytest.mark.parametrize("renew", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_release_interrupted_at_any_call_completes(servers, dlm, renew):
    """The interpreter runs handlers when a function begins. At the first call, `release` itself has not begun."""

    def interrupt(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"
        if calls == moment:
            raise KeyError

    before, moment, calls = sys.gettrace(), 1, 1
    while calls >= moment:
        moment, calls = moment + 1, 0
        lease = take(dlm, "r", ttl=TTL_SECONDS, renew=renew)
        sys.settrace(interrupt)
        try:
            lease.release()
        except KeyError:
            pass
        finally:
            sys.settrace(before)
        nothing_left(servers)
        assert dlm.stats().held == 0
    assert moment > 5


@pytest.mark.slow
def test_signal_handler_can_release_during_lost_wait(servers):
    """The handler runs in the waiting thread, at any moment of the wait."""
    output = run(
        """
        signal.signal(signal.SIGALRM, lambda *_: lease.release())
        dlm = Redlock(sys.argv[1:])
        rng = random.Random(1)
        for turn in range(200):
            lease = take(dlm, "r", ttl=20, renew=turn % 2 == 0)
            signal.setitimer(signal.ITIMER_REAL, 1e-6 + rng.random() ** 2 * 40e-6)
            lost = lease.lost.wait(0.2)  # a signal just before the wait does not interrupt it
            assert (lost, lease._state.end_reason, dlm.stats().held) == (False, "released", 0), turn
        say("done")
        """,
        *(server.url for server in servers),
    )
    assert output == "done\n"
    nothing_left(servers)


@pytest.mark.timing
def test_signal_handler_can_release_during_extend(servers, make_proxy):
    """One server has replied that it lost the lock. The extension would restore it there once a majority has agreed."""
    proxies = [make_proxy(server) for server in servers]

    def interrupt(*_):
        for proxy in proxies:
            proxy.delay = 0.0
        lease.release()
        raise KeyError

    before = signal.signal(signal.SIGALRM, interrupt)
    try:
        dlm = Redlock([proxy.url for proxy in proxies])
        warm(dlm, servers)
        lease = take(dlm, "r", ttl=20, renew=False)
        wait_until(lambda: held(servers) == [lease.key] * 3, what="the lock at all servers")
        servers[0].admin.delete("r")
        for proxy in proxies[1:]:
            proxy.delay = 0.4
        signal.setitimer(signal.ITIMER_REAL, 0.1)
        with pytest.raises(KeyError):
            try:
                lease.extend()
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
    time.sleep(0.5)
    nothing_left(servers)


# -- processes ---------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_does_not_inherit_lease(servers):
    """Every method and attribute reports the lease as lost in the child, and the child cannot release it."""
    output = run(
        """
        from redlock import LockLost
        dlm = Redlock(sys.argv[1:])
        lease = take(dlm, "r", ttl=20, renew=False)
        child = fork()
        if not child:
            facts = [lease.lost.is_set(), lease.lost.reason, lease.remaining, lease.lost.wait()]
            for call in (lease.extend, lease.ensure):
                try:
                    call()
                except LockLost as error:
                    facts.append(error.reason)
            lease.release()
            try:
                with lease:
                    pass
            except LockLost as error:
                facts.append(error.reason)
            say(*facts)
            with dlm.mutex("child's", ttl=20, renew=False):
                say("own")
            os._exit(0)
        os.waitpid(child, 0)
        say(lease.lost.is_set(), dlm.locked("r"))
        lease.release()
        say(not lease.lost, dlm.locked("r"))
        """,
        *(server.url for server in servers),
    )
    assert output.splitlines() == [
        "True forked 0.0 True forked forked forked",
        "own",
        "False True",
        "True False",
    ]


def test_ctrl_c_interrupts_acquire(servers):
    occupy(servers, ttl=3 * TTL_MS)
    with Program(
        """
        dlm = Redlock(sys.argv[1:])
        try:
            take(dlm, "r", ttl=20, renew=False)
        except KeyboardInterrupt:
            say("interrupted")
        """,
        *(server.url for server in servers),
    ) as program:
        wait_until(lambda: any(server.waiters() for server in servers), 3 * HANG_TIMEOUT)
        program.interrupt()
        assert program.hear() == "interrupted"
        assert program.finish()[0] == 0
    assert held(servers) == [b"another"] * 3


def test_lazy_imports():
    assert all(hasattr(redlock, name) for name in redlock.__all__)
    assert not hasattr(redlock, "nonsense")
