"""Fast custom clients share a few background threads, and a slow call only stalls its own lease."""

from __future__ import annotations

import importlib.util
import itertools
import threading
import time

import pytest

from redlock import Redlock
from redlock._core.process import Workers
from redlock.testing import MemoryServers
from support import programs
from support.clients import custom_client
from support.locks import HANG_TIMEOUT, take
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons

THREADS = 32
LEASES = 100
TTL = 600  # seconds
SLOW_REPLY = 0.6  # seconds
PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


class Gate:
    """Makes the scripts of a client hang until `opened` is set, and records their threads and lock names.

    Scripts for the lock named `spared` pass unrecorded.
    """

    def __init__(self, client, spared=None):
        self.spared = spared
        self.opened = threading.Event()
        self.threads = set()
        self.names = set()
        self._eval, client.eval = client.eval, self

    def __call__(self, *arguments):
        if arguments[2] != self.spared:
            self.threads.add(threading.current_thread())
            self.names.add(arguments[2])
            self.opened.wait(HANG_TIMEOUT)
        return self._eval(*arguments)


def make_due(leases):
    for lease in leases:
        lease._state.advance(TTL / 2)


def wait_for_renewal(leases):
    wait_until(lambda: all(lease.remaining > TTL / 2 for lease in leases), HANG_TIMEOUT, what="renewals")


def release(leases):
    for lease in leases:
        lease.release()


@pytest.mark.parametrize("client", ["custom", "memory"])
def test_calls_that_have_not_blocked_share_threads(masters, monkeypatch, client):
    """Each lease has its own manager, as in a program that creates one per call."""
    monkeypatch.setattr("redlock._core.process.now", lambda: 1.0)  # however slow the machine
    (server,) = masters(1)
    busy, idle = (MemoryServers(1) if client == "memory" else [custom_client(server, is_async=False)] for _ in range(2))
    leases = [take(Redlock(busy), f"r{number}", ttl=TTL) for number in range(LEASES)]
    other = take(Redlock(idle), "other", ttl=TTL)
    gate = Gate(busy[0])

    make_due(leases)
    wait_until(lambda: len(gate.threads) >= THREADS, HANG_TIMEOUT)
    make_due([other])
    wait_for_renewal([other])
    assert len(gate.threads) == THREADS

    gate.opened.set()
    wait_for_renewal(leases)
    release([*leases, other])
    wait_until(lambda: not any(each.is_alive() for each in gate.threads - {threading.current_thread()}))


def test_hung_renewals_hold_up_no_other_lease(masters):
    """As when a client's open connections go silent, while new ones work."""
    client = custom_client(masters(1)[0], is_async=False)
    dlm = Redlock([client])
    later, *hung = (take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES))
    gate = Gate(client, spared="r0")
    make_due(hung)
    wait_until(lambda: len(gate.names) == len(hung), HANG_TIMEOUT / 2)

    make_due([later])
    wait_for_renewal([later])
    assert max(lease.remaining for lease in hung) < TTL / 2
    gate.opened.set()
    wait_for_renewal(hung)
    release([later, *hung])


def test_slow_server_gets_every_renewal_and_no_errors():
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES)]
    renewed, run_script = set(), servers[0].eval
    servers[0].eval = lambda *arguments: time.sleep(SLOW_REPLY) or renewed.add(arguments[2]) or run_script(*arguments)
    for _ in range(2):
        renewed.clear()
        make_due(leases)
        wait_for_renewal(leases)
        assert len(renewed) == LEASES
    del servers[0].eval
    assert [server.errors for server in dlm.stats().servers] == [0] * 3
    release(leases)


def test_queued_renewals_skip_failing_minority(monkeypatch):
    monkeypatch.setattr("redlock._core.process.now", lambda: 1.0)  # so that the pool does not grow
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES)]
    servers[0].fail()
    busy = Gate(servers[1])
    make_due(leases[:THREADS])
    wait_until(lambda: len(busy.threads) == THREADS, HANG_TIMEOUT)
    make_due(leases[THREADS:])
    other = take(Redlock(MemoryServers(1)), ttl=TTL)
    make_due([other])
    wait_for_renewal([other])  # so the other renewals are queued

    hung = Gate(servers[0])
    busy.opened.set()
    wait_until(lambda: sum(lease.remaining > TTL / 2 for lease in leases) >= LEASES - THREADS, HANG_TIMEOUT / 2)
    assert dlm.stats().servers[0].errors <= THREADS, "a skipped server has not failed"
    hung.opened.set()
    wait_for_renewal(leases)
    release([*leases, other])


@pytest.mark.slow
def test_hung_renewals_do_not_keep_recovered_server_from_being_asked():
    hanging, recovering, _ = servers = MemoryServers(3)
    dlm = Redlock(servers)
    later, *hung = (take(dlm, f"r{number}", ttl=TTL) for number in range(THREADS + 10))
    gate = Gate(hanging, spared="r0")
    make_due(hung)
    wait_until(lambda: len(gate.names) == len(hung), HANG_TIMEOUT / 2)

    recovering.fail()
    make_due([later])
    wait_for_renewal([later])
    recovering.recover()
    asked = Gate(recovering)
    asked.opened.set()
    make_due([later])
    wait_for_renewal([later])
    assert len(asked.names) == 1
    gate.opened.set()
    wait_for_renewal(hung)
    release([later, *hung])


@pytest.mark.timing
def test_brief_stall_does_not_take_a_thread_per_lease(server):
    client = custom_client(server, is_async=False, max_connections=1000)
    dlm = Redlock([client])
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(15 * THREADS)]
    gate = Gate(client)
    make_due(leases)
    time.sleep(2)
    stalled = len(gate.threads)
    gate.opened.set()
    wait_for_renewal(leases)
    assert THREADS <= stalled <= 5 * THREADS
    del client.eval
    release(leases)


@pytest.mark.timing
def test_slow_calls_among_fast_ones_add_no_threads():
    """As when some calls wait for the GIL. More threads would make that worse."""
    (server,) = servers = MemoryServers(1)
    dlm = Redlock(servers)
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(30 * THREADS)]
    run_script, delays, threads = server.eval, itertools.cycle([0, 0, 0.2]), []

    def delayed(*arguments):
        threads.append(threading.active_count())
        if delay := next(delays):
            time.sleep(delay)
        return run_script(*arguments)

    server.eval = delayed
    others = threading.active_count()
    make_due(leases)
    wait_for_renewal(leases)
    assert max(threads) - others <= 3 * THREADS
    del server.eval
    release(leases)


@pytest.mark.timing
def test_slow_calls_get_more_threads():
    """The delay is too short for a call to count as stuck, which would also add threads."""
    (server,) = servers = MemoryServers(1)
    dlm = Redlock(servers)
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(15 * THREADS)]
    run_script, threads = server.eval, set()

    def delayed(*arguments):
        threads.add(threading.current_thread())
        time.sleep(0.3)
        return run_script(*arguments)

    server.eval = delayed
    make_due(leases)
    wait_for_renewal(leases)
    assert len(threads) >= 4 * THREADS
    del server.eval
    release(leases)


def test_unconfirmed_releases_delay_no_renewal():
    (server,) = servers = MemoryServers(1)
    dlm = Redlock(servers)
    kept, *leases = (take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES))
    server.fail()
    release(leases)
    gate = Gate(server)
    wait_until(lambda: len(gate.names) == len(leases), HANG_TIMEOUT)

    del server.eval  # the retries that have entered the gate stay there
    server.recover()
    make_due([kept])
    wait_for_renewal([kept])
    assert len(server.scan()[1]) == LEASES
    gate.opened.set()
    wait_until(lambda: server.scan()[1] == [b"r0"], HANG_TIMEOUT)
    kept.release()


def test_release_is_retried_although_server_with_leftover_key_confirms_it():
    leftover, first, second = servers = MemoryServers(3)
    leftover.set("r", "another", px=TTL * 1000)
    lease = take(Redlock(servers), ttl=TTL)
    first.fail()
    second.fail()
    lease.release()
    for server in (first, second):
        server.recover()
        wait_until(lambda: not server.get("r"), HANG_TIMEOUT, what="the retry")  # noqa: B023
        time.sleep(0.1)


def test_unconfirmed_releases_do_not_queue_for_a_dead_minority():
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    servers[2].fail()
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES)]
    servers[0].fail()
    release(leases)
    servers[0].recover()
    wait_until(lambda: not servers[0].scan()[1], HANG_TIMEOUT, what="the retries")
    servers[2].recover()  # ends the retries


def test_pool_recovers_after_threads_could_not_be_started(monkeypatch):
    def cannot_start(*_):
        raise RuntimeError("can't start new thread")

    workers, done = Workers("test"), []
    with monkeypatch.context() as patch:
        patch.setattr("redlock._core.process.start_thread", cannot_start)
        for _ in range(THREADS):
            workers.submit("%r", None, lambda: done.append(None), may_block=False)
    workers.submit("%r", None, lambda: done.append(None), may_block=False)
    wait_until(lambda: len(done) == THREADS + 1, HANG_TIMEOUT)


def test_slow_on_lost_delays_no_renewal_and_no_other_callback():
    dlm = Redlock(MemoryServers(1))
    entered = threading.Barrier(THREADS + 2)
    lost = [take(dlm, number, ttl=TTL, on_lost=lambda _: entered.wait(HANG_TIMEOUT)) for number in range(THREADS + 1)]
    kept = take(dlm, ttl=TTL)
    for lease in lost:
        lease._state.advance(TTL)
    wait_until(lambda: entered.n_waiting == len(lost), HANG_TIMEOUT)
    make_due([kept])
    wait_for_renewal([kept])
    entered.wait(HANG_TIMEOUT)
    kept.release()


@pytest.mark.parametrize("library", [None, "gevent", pytest.param("eventlet", marks=pytest.mark.slow)])
def test_hung_renewals_stall_neither_a_forked_child_nor_exit(library):
    if library and not importlib.util.find_spec(library):
        pytest.skip(f"{library} is not installed")
    source = f"""
        from redlock.testing import MemoryServers

        (server,) = servers = MemoryServers(1)
        dlm = Redlock(servers)
        hung, run_script = set(), server.eval

        def hang(script, count, name, *arguments):
            if name != "r":
                hung.add(name)
                time.sleep({TTL})
            return run_script(script, count, name, *arguments)

        def renew(dlm):
            lease = take(dlm, ttl={TTL})
            lease._state.advance({TTL / 2})
            while lease.remaining < {TTL / 2}:
                time.sleep(0.005)
            say("renewed")

        server.eval = hang
        leases = [take(dlm, number, ttl={TTL}) for number in range({LEASES})]
        for lease in leases:
            lease._state.advance({TTL / 2})
        while len(hung) < {LEASES}:
            time.sleep(0.005)
        renew(Redlock(MemoryServers(1)))
        say(len(hung))

        if not os.fork():
            renew(dlm)
            os._exit(0)
        os.wait()
    """
    prelude = f"import warnings; warnings.simplefilter('ignore')\n{PATCHES.get(library, '')}\n{programs.PRELUDE}"
    with programs.Program(source, prelude=prelude) as program:
        code, out, _ = program.finish()
    assert (code, out.split()) == (0, ["renewed", str(LEASES), "renewed"])
