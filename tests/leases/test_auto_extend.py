"""Leases with `auto_extend`: they are extended while their holder works, and reported as lost in time if this fails."""

from __future__ import annotations

import contextlib
import gc
import os
import signal
import sys
import textwrap
import threading
import time
import tracemalloc
from unittest import mock

import pytest

from redlock import LockLost, Redlock
from redlock._redlock import now
from support.locks import PROMPT, TTL, held, manager, nothing_left, warm
from support.programs import Program, run
from support.servers import wait_until

SHORT = 600  # ms: short enough for several extensions within a test
LONG = 1000  # ms: short enough to wait for its end, long enough to survive a stall of the machine


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


def renewers():
    return [thread for thread in threading.enumerate() if thread.name == "redlock-events"]


def wait_for_no_renewer():
    wait_until(lambda: not renewers(), what="the end of the renewer")


def wait_for_one_renewer():
    wait_until(lambda: len(renewers()) == 1, what="one renewer")


# -- extending ---------------------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_a_slow_holder_keeps_its_lease(servers, dlm):
    other = manager(servers, retry_count=1)
    with dlm.acquire(["r", "s"], SHORT, auto_extend=True) as lease:
        end = now() + 3 * SHORT / 1000
        while now() < end:
            assert other.lock("r", TTL) is False
            lease.ensure()
            time.sleep(0.02)
        assert lease.lost.is_set() is False
    assert lease.released_in_time is True
    assert dlm.stats().lost == 0
    nothing_left(servers)


def test_one_renewer_thread_runs_and_only_while_it_is_needed(servers, dlm):
    wait_for_no_renewer()
    with dlm.acquire("r", TTL):
        assert renewers() == []
    leases = [dlm.acquire(f"r{number}", SHORT, auto_extend=True) for number in range(20)]
    wait_for_one_renewer()
    assert renewers()[0].daemon
    time.sleep(3 * SHORT / 1000)
    assert [lease.lost.is_set() for lease in leases] == [False] * 20
    for lease in leases:
        assert len(renewers()) == 1
        lease.release()
    wait_for_no_renewer()
    with dlm.acquire("r", SHORT, auto_extend=True):
        wait_for_one_renewer()
        time.sleep(2 * SHORT / 1000)
    assert dlm.stats().lost == 0
    wait_for_no_renewer()


def test_holder_can_also_extend_a_lease_with_auto_extend(servers, dlm):
    with dlm.acquire("r", SHORT, auto_extend=True) as lease:
        for _ in range(50):
            lease.extend()
        lease.extend(2 * SHORT)
        time.sleep(3 * SHORT / 1000)
        lease.ensure()
        assert lease.ttl == 2 * SHORT


def test_lease_with_auto_extend_survives_an_outage_shorter_than_its_ttl(servers, dlm):
    with dlm.acquire("r", 4 * LONG, auto_extend=True) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        for server in servers[1:]:
            server.freeze()
        wait_until(lambda: lease.remaining < 2 * LONG)
        for server in servers[1:]:
            server.thaw()
        wait_until(lambda: lease.remaining > 2 * LONG)
    assert lease.released_in_time is True


def test_lease_with_auto_extend_needs_little_memory(servers, dlm):
    first = dlm.acquire("first", TTL, auto_extend=True)  # allocates what all leases share
    tracemalloc.start()
    try:
        before, _ = tracemalloc.get_traced_memory()
        leases = [dlm.acquire(f"r{number}", TTL, auto_extend=True) for number in range(600)]
        gc.collect()  # or reference cycles left by the calls would count too
        after, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    for lease in [first, *leases]:
        lease.release()
    assert (after - before) / len(leases) < 1800, "bytes of Python memory per lease"
    nothing_left(servers)


# -- losing ------------------------------------------------------------------------------------------------------------


def stop(server):
    server.kill()


def hang(server):
    server.freeze()


@pytest.mark.parametrize("fail", [stop, hang])
def test_holder_is_told_of_an_outage_before_the_validity_ends(servers, dlm, fail):
    told = []

    def on_lost(lost):
        told.append((lost, lost.lost.is_set(), lost._state.expires_at - now()))

    with pytest.raises(LockLost) as caught, dlm.acquire("r", LONG, auto_extend=True, on_lost=on_lost) as lease:
        for server in servers[1:]:
            fail(server)
        assert lease.lost.wait(PROMPT)
        assert lease._state.expires_at - now() > 0
        assert lease.remaining == 0
        wait_until(lambda: told)
    assert caught.value.reason == lease.lost.reason == "unavailable"
    ((who, was_set, left),) = told
    assert who is lease
    assert was_set
    assert left > 0
    assert lease.released_in_time is False
    assert dlm.stats().lost == 1
    wait_for_no_renewer()


def test_lease_taken_over_by_another_client_is_lost_at_once(servers, dlm):
    with pytest.raises(LockLost, match="another client"), dlm.acquire("r", LONG, auto_extend=True) as lease:
        for server in servers:
            server.admin.set("r", "another", px=TTL)
        assert lease.lost.wait(PROMPT)
        assert lease.lost.reason == "taken over"
    assert held(servers) == [b"another"] * 3


def test_lease_deleted_by_flushall_is_lost_at_once(servers, dlm):
    with pytest.raises(LockLost), dlm.acquire("r", LONG, auto_extend=True) as lease:
        for server in servers:
            server.admin.flushall()
        assert lease.lost.wait(PROMPT)
        assert lease.lost.reason == "expired"
    nothing_left(servers)


def test_loss_of_a_lease_does_not_affect_other_leases(servers, dlm):
    with dlm.acquire("b", LONG, auto_extend=True) as other, pytest.raises(LockLost):
        with dlm.acquire("a", LONG, auto_extend=True, on_lost=lambda _: threading.Event().wait(PROMPT)) as lease:
            for server in servers:
                server.admin.delete("a")
            assert lease.lost.wait(PROMPT)
        time.sleep(2 * LONG / 1000)
        other.ensure()


def test_short_lease_is_reported_lost_while_the_extension_of_a_long_one_hangs(servers, dlm):
    """No quorum answers. The long lease is extended first, which must not take longer than the short lease lasts."""
    told, long_told = threading.Event(), threading.Event()
    long = dlm.acquire("long", 5 * SHORT, auto_extend=True, on_lost=lambda _: long_told.set())
    time.sleep(5 * SHORT / 3000 - 0.15)  # until just before its extension; that of the short one comes later
    short = dlm.acquire("short", SHORT, auto_extend=True, on_lost=lambda _: told.set())
    for server in servers[1:]:
        server.freeze()
    assert told.wait(PROMPT)
    assert short.lost.reason == "unavailable"  # not "expired": its validity had not ended yet
    assert not long_told.is_set()
    for server in servers[1:]:
        server.thaw()
    wait_until(lambda: long.remaining > 4 * SHORT)
    for lease in (short, long):
        lease.release()


def test_lease_ends_after_max_hold_even_if_its_ttl_is_longer(servers, dlm):
    with pytest.raises(LockLost) as caught, dlm.acquire("r", 6 * TTL, auto_extend=True, max_hold=0.5) as lease:
        assert lease.remaining <= 500
        assert lease.lost.wait(PROMPT)
        nothing_left(servers)
    assert caught.value.reason == "expired"
    assert dlm.stats().lost == 1


def test_last_extension_does_not_exceed_max_hold(servers, dlm):
    with pytest.raises(LockLost), dlm.acquire("r", SHORT, auto_extend=True, max_hold=1.5) as lease:
        assert lease.lost.wait(PROMPT)
        assert lease.lost.reason == "expired"
        assert max(server.admin.pttl("r") for server in servers) < SHORT / 2
        nothing_left(servers)


# Limit the address space, so that the stack of another thread does not fit in.
NO_THREADS = """
        import resource
        size = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
        resource.setrlimit(resource.RLIMIT_AS, (size + (4 << 20), -1))
        threading.stack_size(64 << 20)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="limits are the system's own")
def test_acquire_releases_the_lock_if_the_renewer_thread_cannot_start(servers):
    """No thread can be started, as when the limit of processes is reached."""
    said = run(
        """
        dlm = Redlock(sys.argv[1:])
        dlm.unlock(dlm.lock("r", 20_000))
        """
        + NO_THREADS
        + """
        try:
            dlm.acquire("r", 20_000, auto_extend=True, on_lost=print)
        except RuntimeError as error:
            say(error)
        say(dlm.stats().held)
        with dlm.acquire("r", 20_000) as lease:
            say(lease.lost.is_set())
        """,
        *(server.url for server in servers),
    )
    assert said.splitlines() == ["can't start new thread", "0", "False"]
    nothing_left(servers)


@pytest.mark.skipif(sys.platform != "linux", reason="limits are the system's own")
def test_loss_is_reported_without_starting_another_thread(servers):
    with Program(
        """
        dlm = Redlock(sys.argv[1:])
        lease = dlm.acquire("r", 600, auto_extend=True, on_lost=lambda lost: say(lost.lost.reason))
        time.sleep(0.3)
        """
        + NO_THREADS
        + """
        say("held")
        hear()
        """,
        *(server.url for server in servers),
    ) as program:
        assert program.hear() == "held"
        for server in servers:
            server.admin.set("r", "another", px=TTL)
        assert program.hear() == "taken over"
        program.say()
        assert program.finish() == (0, "", "")


def test_exit_handler_can_hold_a_lease_with_auto_extend(servers):
    """Since Python 3.12, exit handlers cannot start threads. The lease then lasts for its TTL."""
    said = run(
        """
        import atexit
        dlm = Redlock(sys.argv[1:])

        @atexit.register
        def at_exit():
            with dlm.acquire("r", 20_000, auto_extend=True) as lease:
                lease.ensure(10_000)
                lease.extend()
                say(dlm.stats().held)
            say(lease.released_in_time, dlm.stats().held)
        """,
        *(server.url for server in servers),
    )
    assert said == "1\nTrue 0\n"
    nothing_left(servers)


# -- exceptions and releases in signal handlers ------------------------------------------------------------------------

LIMIT = """
import contextlib
from redlock import LockLost

class Limit(Exception):
    pass

def strike(*_):
    raise Limit

signal.signal(signal.SIGALRM, strike)
"""


@pytest.mark.parametrize("auto_extend", [True, False])
def test_release_interrupted_while_it_waits_for_an_extension_is_completed(servers, through, auto_extend):
    proxies = [through(server) for server in servers]
    with Program(
        LIMIT
        + textwrap.dedent("""
            dlm = Redlock(sys.argv[2:])
            dlm.unlock(dlm.lock("r", 20_000))
            lease = dlm.acquire("r", 20_000, auto_extend=sys.argv[1] == "True")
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
                say("struck")
            hear()
            say(dlm.stats().held, lease.lost.is_set(), lease.remaining)
            """),
        str(auto_extend),
        *(proxy.url for proxy in proxies),
    ) as program:
        assert program.hear() == "held"
        for proxy in proxies:
            proxy.delay = 0.15
        program.say()
        assert program.hear() == "struck"
        nothing_left(servers)
        program.say()
        assert program.hear() == "0 False 0"
        assert program.finish() == (0, "", "")


def test_exception_from_a_signal_handler_during_an_extension_leaves_no_keys(servers, through):
    proxies = [through(server) for server in servers]
    for proxy in proxies:
        proxy.delay = 0.05
    said = run(
        LIMIT
        + textwrap.dedent("""
            dlm = Redlock(sys.argv[1:])
            struck = 0
            for turn in range(6):
                try:
                    with dlm.acquire(f"r{turn}", 900, auto_extend=True):
                        signal.setitimer(signal.ITIMER_REAL, 0.3 + 0.06 + turn / 50)
                        time.sleep(0.36)  # in the middle of its extension
                    time.sleep(0.5)
                except Limit:
                    struck += 1
            say(struck, dlm.stats().held)
            """),
        *(proxy.url for proxy in proxies),
    )
    assert int(said.split()[0]) > 0
    assert said.split()[1] == "0"
    nothing_left(servers)


@pytest.mark.parametrize("auto_extend", [True, False])
def test_release_is_completed_if_a_signal_handler_raises_in_any_of_its_calls(servers, dlm, auto_extend):
    """The interpreter runs handlers when a function begins. `release` itself is left out: it has done nothing yet."""

    def strike(_frame, event, _argument):
        nonlocal calls
        calls += event == "call"
        if calls == moment:
            raise KeyError

    before, moment, calls = sys.gettrace(), 1, 1
    while calls >= moment:
        moment, calls = moment + 1, 0
        lease = dlm.acquire("r", TTL, auto_extend=auto_extend)
        sys.settrace(strike)
        try:
            lease.release()
        except KeyError:
            pass
        finally:
            sys.settrace(before)
        nothing_left(servers)
        assert dlm.stats().held == 0
    assert moment > 5


def test_signal_handler_can_release_a_lease_while_its_thread_waits_for_the_loss(servers):
    """The handler runs in the waiting thread, at any moment of the wait."""
    said = run(
        """
        signal.signal(signal.SIGALRM, lambda *_: lease.release())
        dlm = Redlock(sys.argv[1:])
        rng = random.Random(1)
        for turn in range(200):
            lease = dlm.acquire("r", 20_000, auto_extend=turn % 2 == 0)
            signal.setitimer(signal.ITIMER_REAL, 1e-6 + rng.random() ** 2 * 40e-6)
            lost = lease.lost.wait(0.2)  # a signal just before the wait does not interrupt it
            assert (lost, lease.released_in_time, dlm.stats().held) == (False, True, 0), turn
        say("done")
        """,
        *(server.url for server in servers),
    )
    assert said == "done\n"
    nothing_left(servers)


def test_signal_handler_can_release_a_lease_during_its_extension_and_raise(servers, through):
    """One master has replied that it lost the lock. The extension would restore it there once a quorum has agreed."""
    proxies = [through(server) for server in servers]

    def strike(*_):
        for proxy in proxies:
            proxy.delay = 0.0
        lease.release()
        raise KeyError

    before = signal.signal(signal.SIGALRM, strike)
    try:
        dlm = Redlock([proxy.url for proxy in proxies])
        warm(dlm, servers)
        lease = dlm.acquire("r", 20_000)
        wait_until(lambda: held(servers) == [lease.key] * 3, what="the lock at all masters")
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


# -- dropped without being released ------------------------------------------------------------------------------------


def drop(lease):
    """Drop a lease and return its warnings. The list must hold the only reference to it: `drop([lease])`."""
    with mock.patch("redlock._lease.logger.warning") as warning:
        lease.clear()
        gc.collect()
    return [call for call in warning.call_args_list if "dropped" in call.args[0]]


def test_lease_dropped_during_its_extension_expires(servers, through):
    proxies = [through(server) for server in servers]
    dlm = manager(proxies)
    warm(dlm, servers)
    leases = [dlm.acquire("r", 3 * LONG, auto_extend=True)]
    for proxy in proxies:
        proxy.delay = 0.1
    time.sleep(LONG / 1000 + 0.05)
    drop(leases)
    wait_until(lambda: dlm.stats().held == 0)
    nothing_left(servers, 6 * LONG / 1000)
    wait_for_no_renewer()


def test_dropped_leases_do_not_stop_the_extension_of_others(servers, dlm):
    with dlm.acquire("r", LONG, auto_extend=True) as lease:
        for number in range(20):
            drop([dlm.acquire(f"r{number}", LONG, auto_extend=True)])
        time.sleep(2 * LONG / 1000)
        lease.ensure()
        assert dlm.stats().held == 1
        assert set().union(*(server.keys() for server in servers)) <= {"r", b"r"}


def test_dropping_a_released_lease_gives_no_warning(servers, dlm):
    with dlm.acquire("r", TTL, auto_extend=True) as lease:
        leases = [lease]
    del lease
    assert drop(leases) == []


def test_dropping_a_lost_lease_gives_no_warning(servers, dlm):
    leases = [dlm.acquire("r", LONG, auto_extend=True)]
    for server in servers:
        server.admin.set("r", "another", px=TTL)
    assert leases[0].lost.wait(PROMPT)
    assert drop(leases) == []
    assert held(servers) == [b"another"] * 3
    assert dlm.stats().held == 0


# -- no extension after the release ------------------------------------------------------------------------------------


def test_lease_is_not_extended_after_its_release(servers, dlm):
    """The holder releases the lease just before, during and just after an automatic extension."""

    def work(name):
        for turn in range(60):
            lease = dlm.acquire(name, 60 + turn, auto_extend=True)
            time.sleep((60 + turn) / 3000 + (turn % 9 - 4) / 10_000)  # until it is due, or a little before or after
            lease.release()

    threads = [threading.Thread(target=work, args=(f"r{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(server.keys() for server in servers)
    assert dlm.stats().extended > 0
    wait_for_no_renewer()


@pytest.mark.parametrize("auto_extend", [True, False])
def test_release_waits_for_an_extension_in_progress(servers, through, auto_extend):
    proxies = [through(server) for server in servers]
    dlm = manager(proxies)
    warm(dlm, servers)
    lease = dlm.acquire("r", TTL, auto_extend=auto_extend)
    for proxy in proxies:
        proxy.delay = 0.1

    def extend():
        with contextlib.suppress(LockLost):  # "released", if the release comes first
            lease.extend()

    extending = threading.Thread(target=extend)
    extending.start()
    time.sleep(0.05)
    lease.release()
    extending.join(PROMPT)
    nothing_left(servers)
    assert lease.released_in_time is True


# -- processes ---------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_has_its_own_renewer_thread(servers):
    said = run(
        """
        import warnings
        warnings.simplefilter("ignore", DeprecationWarning)  # this test forks with threads on purpose
        dlm = Redlock(sys.argv[1:])
        lease = dlm.acquire("parent's", 600, auto_extend=True)
        time.sleep(0.5)
        for _ in range(5):
            child = os.fork()
            if not child:
                assert lease.lost.reason == "forked"
                with dlm.acquire("child's", 600, auto_extend=True) as own:
                    time.sleep(0.7)
                    own.ensure()
                os._exit(0)
            assert os.waitpid(child, 0)[1] == 0
        lease.release()
        say(lease.released_in_time)
        """,
        *(server.url for server in servers),
    )
    assert said == "True\n"
    nothing_left(servers)


def test_process_stopped_for_longer_than_the_ttl_sees_the_loss_when_it_resumes(servers):
    """The first check after it resumes already reports the loss."""
    with Program(
        """
        from redlock import LockLost
        dlm = Redlock(sys.argv[1:])
        try:
            with dlm.acquire("r", 500, auto_extend=True) as lease:
                say("held")
                hear()
                say(lease.lost.is_set(), lease.remaining, lease.lost.reason)
        except LockLost as error:
            say(error.reason)
        """,
        *(server.url for server in servers),
    ) as program:
        assert program.hear() == "held"
        os.kill(program.pid, signal.SIGSTOP)
        time.sleep(1.5)
        program.say()
        os.kill(program.pid, signal.SIGCONT)
        assert program.hear() == "True 0 expired"
        assert program.hear() == "expired"
        assert program.finish()[0] == 0


def test_interpreter_exit_does_not_wait_for_the_renewer_thread(servers):
    run(
        """
        dlm = Redlock(sys.argv[1:])
        lease = dlm.acquire("r", 300, auto_extend=True)
        time.sleep(0.7)
        lease.ensure()
        """,
        *(server.url for server in servers),
        timeout=20,
    )
    nothing_left(servers)
