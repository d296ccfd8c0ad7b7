"""The synchronous mutex: behavior beyond that of a lease and of `threading.Lock`."""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import redlock
from redlock import LockContended, LockLost, QuorumUnavailable, Redlock
from redlock._core.registry import Registry
from redlock.testing import MemoryServers
from support.locks import HANG_TIMEOUT, TTL_MS, await_renewal, manager, nothing_left, occupy, with_long_timeout
from support.programs import run
from support.scripted import NIL, DelayedReply
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons


def in_thread(function, *arguments):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments).result()


def test_mutex_renews_and_accepts_lease_options(servers):
    dlm = manager(servers)
    with dlm.mutex("r", owner="me", fencing=True) as lease:
        assert (round(lease.remaining, -1), lease.key[:3], bool(lease.token)) == (30, b"me:", True)
        assert manager(servers).mutex("r").locked()
    with dlm.mutex("r") as lease:
        await_renewal(lease)
        wait_until(lambda: dlm.stats().extended)
    assert not dlm.locked("r")


def test_contention_returns_false_and_outage_raises(servers):
    mutex = manager(servers).mutex("r", timeout=0.05)
    occupy(servers)
    assert [mutex.acquire(blocking=False), mutex.acquire(timeout=1e-6)] == [False] * 2
    with pytest.raises(LockContended):
        mutex.acquire()  # nobody checks the result of this call
    with pytest.raises(LockContended), mutex:
        pass
    with pytest.raises(RuntimeError, match="not held"):
        mutex.release()
    for server in servers[:2]:
        server.kill()
    for call in (mutex.acquire, mutex.locked, lambda: mutex.acquire(blocking=False)):
        with pytest.raises(QuorumUnavailable):
            call()


@pytest.mark.parametrize("options", [{}, {"min_hold": 60, "renew": False}])
def test_split_vote_is_retried(monkeypatch, options):
    masters = MemoryServers()
    for rival, master in enumerate(masters[1:]):  # each rival releases its vote when this caller does
        master.set("r", rival)
        monkeypatch.setattr(master, "eval", lambda *_, master=master: master.delete("r"))
    with Redlock(masters).mutex("r", timeout=0, **options) as lease:
        assert lease.remaining


@pytest.mark.parametrize("options", [{"ttl": 0}, {"timeout": -2}, {"min_hold": -1}, {"min_hold": 2, "max_hold": 1}])
def test_invalid_options_are_rejected(options):
    with pytest.raises(ValueError, match=next(iter(options))):
        Redlock(MemoryServers()).mutex("r", **options)


def test_unknown_option_error_lists_valid_options():
    with pytest.raises(TypeError, match=r"'blocking_timeout'.* timeout"):
        Redlock(MemoryServers()).mutex("r", blocking_timeout=5)


def test_with_block_is_released_only_on_exit(servers):
    mutex = manager(servers).mutex("r")
    for release in (mutex.release, lambda: in_thread(mutex.release)):
        with mutex as lease:
            with pytest.raises(RuntimeError, match="held by a with block"):
                release()
            assert lease.remaining
    with contextlib.ExitStack() as stack:
        in_thread(stack.enter_context, mutex)
    with contextlib.ExitStack() as stack:
        mutex.acquire()
        stack.push(mutex)
    mutex.acquire()
    with mutex.lease:
        pass
    assert not mutex.locked()
    nothing_left(servers)


def test_garbage_collected_mutex_expires(caplog):
    masters = MemoryServers()
    dlm = Redlock(masters)
    assert dlm.mutex("r").acquire()
    assert "garbage-collected without being released" in caplog.text
    assert dlm.locked("r")
    masters.advance(31)
    assert not dlm.locked("r")


def test_every_reentrant_level_raises_on_loss():
    masters = MemoryServers()
    mutex = Redlock(masters).mutex("r", reentrant=True)
    mutex.acquire()
    with mutex as outer, mutex as inner:
        assert outer is inner is mutex.lease
    with pytest.raises(LockLost), mutex:
        masters.lose("r")
    for call in (mutex.acquire, mutex.release):
        with pytest.raises(LockLost):
            call()
    assert mutex.lease is None


def test_later_thread_or_other_greenlet_does_not_reenter():
    greenlet = pytest.importorskip("greenlet").greenlet
    mutex = Redlock(MemoryServers()).mutex("r", reentrant=True)
    with mutex:
        assert greenlet(mutex.acquire).switch(blocking=False) is False
    assert [in_thread(lambda: mutex.acquire(blocking=False)) for _ in range(2)] == [True, False]


def test_manual_exit_spares_other_greenlet_hold(monkeypatch):
    greenlet = pytest.importorskip("greenlet").greenlet
    masters, leases = MemoryServers(1), []
    mutex, release = Redlock(masters).mutex("r"), masters[0].eval

    def release_and_switch(*arguments):
        reply = release(*arguments)
        if arguments[0] == Redlock.unlock_script:  # and not the read before it
            monkeypatch.undo()
            leases.append(greenlet(mutex.__enter__).switch())
        return reply

    mutex.__enter__()  # as a wrapper does, such as threading.Condition
    monkeypatch.setattr(masters[0], "eval", release_and_switch)
    mutex.__exit__(None, None, None)
    assert leases[0].remaining


FORK = """
import warnings
from redlock import LockLost
warnings.simplefilter("ignore")
mutex = Redlock(sys.argv[2:]).mutex("r", reentrant=sys.argv[1] == "True")
try:
    with mutex:
        if child := os.fork():
            os.waitpid(child, 0)
            say(mutex.locked())
        else:
            try:
                mutex.release()
            except RuntimeError:
                say(mutex.acquire(blocking=False))
except LockLost as error:
    say(error.reason)
"""


@pytest.mark.parametrize("reentrant", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_forked_child_does_not_inherit_hold(servers, reentrant):
    assert run(FORK, str(reentrant), *(server.url for server in servers)).split() == ["False", "forked", "True"]


def is_in_finalizer(frame):
    """Whether Python may ignore an exception here. The lease of an earlier round can be collected at any moment."""
    callers = (each.f_code for each, _ in traceback.walk_stack(frame))
    return frame.f_code.co_name == "<genexpr>" or Registry._on_lease_freed.__code__ in callers


@pytest.mark.slow
@pytest.mark.parametrize("depth", [1, 2])
def test_interrupt_at_any_point_leaks_no_lock(masters, depth):
    servers = masters(1)
    mutex = manager(servers).mutex("r", reentrant=depth > 1, timeout=5)

    package = os.path.dirname(redlock.__file__)  # noqa: PTH120 - compared as text

    def nest(levels):
        with mutex as lease:
            if levels > 1:
                with contextlib.suppress(KeyboardInterrupt):
                    nest(levels - 1)
                assert lease.remaining

    def interrupt(frame, event, _):
        """Raise where the interpreter runs signal handlers."""
        nonlocal left
        # No handler runs between the return of `__enter__` and the body. `threading.Lock` relies on that, too.
        is_ours = frame.f_code.co_filename.startswith(package) and (event, frame.f_code.co_name) != (
            "return",
            "__enter__",
        )
        if event in {"call", "return", "c_return"} and is_ours and not is_in_finalizer(frame):
            left -= 1
            if left == 0:
                raise KeyboardInterrupt

    for moment in itertools.count(1):
        left = moment
        with contextlib.suppress(KeyboardInterrupt):
            sys.setprofile(interrupt)
            nest(depth)
        sys.setprofile(None)
        assert mutex.lease is None, moment
        nothing_left(servers)
        if left > 0:
            break
    assert moment > 20


def test_single_attempt_on_held_lock_takes_one_round(interface, servers):
    occupy(servers)
    mutex = interface.manager(servers).mutex("r")
    for server in servers:
        server.admin.config_resetstat()
    assert not any(mutex.acquire(timeout=0) for _ in range(30))
    assert max(each.admin.info("commandstats").get("cmdstat_set", {"calls": 0})["calls"] for each in servers) <= 30


SINGLE_ATTEMPTS = {
    "blocking=False": lambda dlm: dlm.mutex("r").acquire(blocking=False),
    "timeout=0": lambda dlm: dlm.rwlock("r").write.acquire(timeout=0),
    "lock": lambda dlm: dlm.lock("r", 100 * TTL_MS),
}


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("call", SINGLE_ATTEMPTS)
def test_failed_attempt_releases_without_awaiting_reply(interface, scripted, call, count):
    def script(command):
        return NIL if command.name == "SET" else DelayedReply(10 * HANG_TIMEOUT, NIL) if b"r" in command.words else None

    servers = [scripted(script) for _ in range(count)]
    dlm = interface.redlock([f"{server.url}?socket_timeout={10 * HANG_TIMEOUT}" for server in servers], 1, 0.01)
    start = time.monotonic()
    assert SINGLE_ATTEMPTS[call](dlm) is False
    assert time.monotonic() - start < HANG_TIMEOUT
    asked = [server for server in servers if server.named("SET")]
    wait_until(lambda: all(server.named("EVAL") and b"r" in server.named("EVAL")[-1].words for server in asked))


def test_failed_multi_name_attempt_waits_for_rollback(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.delay_requests = 0.05
    occupy([server])
    assert not interface.manager([with_long_timeout(proxy)]).mutex(["q", "r"]).acquire(blocking=False)
    assert server.keys() == {b"r"}


@pytest.mark.parametrize("convert", [float, lambda seconds: timedelta(seconds=seconds)], ids=["number", "timedelta"])
def test_very_long_timeout_is_accepted_up_to_threading_limit(convert):
    mutex = Redlock(MemoryServers()).mutex("r")
    with pytest.raises(OverflowError, match="timeout must be at most"):
        mutex.acquire(timeout=convert(1e13))
    assert mutex.acquire(timeout=convert(2e9))
    lost = mutex.lease.lost
    mutex.release()
    assert not lost.wait(convert(2e9))
