"""Custom clients are called in the background from a bounded number of threads, and only stall their own leases."""

from __future__ import annotations

import importlib.util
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

THREADS = 32
LEASES = 100
TTL = 600  # seconds
SLOW_REPLY = 0.6  # seconds
PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


class Gate:
    """Makes the scripts of a client hang until `opened` is set, and records the threads that have called one."""

    def __init__(self, client):
        self.opened = threading.Event()
        self.threads = set()
        self._eval, client.eval = client.eval, self

    def __call__(self, *arguments):
        self.threads.add(threading.current_thread())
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
def test_hung_client_uses_bounded_threads_and_stalls_no_other(masters, client):
    """Each lease has its own manager, as in a program that creates one per call."""
    (server,) = masters(1)
    hung, healthy = (
        MemoryServers(1) if client == "memory" else [custom_client(server, is_async=False)] for _ in range(2)
    )
    leases = [take(Redlock(hung), f"r{number}", ttl=TTL) for number in range(LEASES)]
    other = take(Redlock(healthy), "other", ttl=TTL)
    gate = Gate(hung[0])

    make_due(leases)
    wait_until(lambda: len(gate.threads) >= THREADS, HANG_TIMEOUT)
    make_due([other])
    wait_for_renewal([other])
    assert len(gate.threads) == THREADS

    gate.opened.set()
    wait_for_renewal(leases)
    release([*leases, other])
    wait_until(lambda: not any(each.is_alive() for each in gate.threads - {threading.current_thread()}))


@pytest.mark.parametrize("fault", ["failing", "slow"])
def test_renewals_do_not_queue_for_a_minority(fault):
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES)]
    if fault == "failing":
        servers[0].fail()
    else:
        run_script = servers[0].eval
        servers[0].eval = lambda *arguments: time.sleep(SLOW_REPLY) or run_script(*arguments)
    busy = Gate(servers[1])
    make_due(leases[:THREADS])
    wait_until(lambda: len(busy.threads) == THREADS, HANG_TIMEOUT)
    make_due(leases[THREADS:])
    other = take(Redlock(MemoryServers(1)), ttl=TTL)
    make_due([other])
    wait_for_renewal([other])  # so the other renewals are queued

    vars(servers[0]).pop("eval", None)
    hung = Gate(servers[0])
    busy.opened.set()
    wait_until(lambda: sum(lease.remaining > TTL / 2 for lease in leases) >= LEASES - THREADS, HANG_TIMEOUT / 2)
    hung.opened.set()
    wait_for_renewal(leases)
    release([*leases, other])


def test_unconfirmed_releases_use_bounded_threads_and_delay_no_renewal():
    (server,) = servers = MemoryServers(1)
    dlm = Redlock(servers)
    kept, *leases = (take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES))
    server.fail()
    release(leases)
    gate = Gate(server)
    wait_until(lambda: len(gate.threads) >= THREADS, HANG_TIMEOUT)

    del server.eval  # the retries that have entered the gate stay there
    server.recover()
    make_due([kept])
    wait_for_renewal([kept])
    assert (len(gate.threads), len(server.scan()[1])) == (THREADS, LEASES)
    gate.opened.set()
    wait_until(lambda: server.scan()[1] == [b"r0"], HANG_TIMEOUT)
    kept.release()


def test_unconfirmed_releases_do_not_queue_for_a_dead_minority():
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    servers[2].fail()
    leases = [take(dlm, f"r{number}", ttl=TTL) for number in range(LEASES)]
    servers[0].fail()
    release(leases)
    servers[0].recover()
    wait_until(lambda: not servers[0].scan()[1], HANG_TIMEOUT, what="the retries")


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
        hung, run_script = [], server.eval

        def hang(script, count, name, *arguments):
            if name != "r":
                hung.append(name)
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
        while len(hung) < {THREADS}:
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
    assert (code, out.split()) == (0, ["renewed", str(THREADS), "renewed"])
