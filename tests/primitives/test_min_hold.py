"""`min_hold` keeps other clients out for at least that long after acquisition, even if the holder releases or exits."""

from __future__ import annotations

import threading
import time

import pytest

from redlock import Lease, Lock, LockContended, LockLost, Redlock
from redlock.testing import MemoryServers
from support.command import run_cli, urls
from support.locks import held, manager, nothing_left, take, warm
from support.programs import Program
from support.servers import wait_until


def left(servers):
    """Seconds until the lock expires on a majority."""
    return sorted(server.admin.pttl("r") for server in servers)[len(servers) // 2] / 1000


@pytest.mark.parametrize("ttl", [3, 600])
def test_release_keeps_remaining_min_hold(servers, interface, ttl):
    dlm, start = interface.manager(servers), time.monotonic()
    lease = take(dlm, ttl=ttl, min_hold=100)
    lease.extend()
    time.sleep(0.1)
    lease.release()
    assert not lease.lost
    assert 99.91 >= left(servers) >= 99.99 - (time.monotonic() - start)
    assert dlm.force_release("r")
    assert not dlm.locked("r")


@pytest.mark.timing
def test_outage_during_release_does_not_lengthen_min_hold(masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    with manager([proxy]).mutex("r", min_hold=100):
        end = time.monotonic() + 100
        time.sleep(0.3)
        proxy.refuse()
        proxy.reset()
        (back := threading.Timer(1.5, proxy.accept)).start()
    back.join()
    wait_until(lambda: server.get("r").endswith(b":released"))
    assert time.monotonic() + left([server]) < end + 1


def test_force_release_clears_concurrent_min_hold(servers):
    dlm, operator = manager(servers), manager(servers)
    warm(dlm, servers)
    lease = take(dlm, "r", min_hold=100)
    wait_until(lambda: all(held(servers)))
    operator.hooks = [lambda _: lease.release()]
    assert operator.force_release("r")
    nothing_left(servers)


def test_force_release_spares_next_holder(servers):
    mutex, operator = manager(servers).mutex("r"), manager(servers)
    mutex.acquire()

    def reacquire(_):
        mutex.release()
        mutex.acquire()

    operator.hooks = [reacquire]
    assert operator.force_release("r")
    mutex.release()


def test_renewal_after_release_has_no_effect(servers):
    with manager(servers).mutex("r", min_hold=100) as lease:
        pass
    assert manager(servers).extend(Lock(0, "r", lease.key), 600_000) is False
    assert 80 < left(servers) <= 100


@pytest.mark.timing
def test_renewal_follows_ttl_and_keeps_min_hold(servers):
    dlm = manager(servers)
    with dlm.mutex("r", ttl=0.3, min_hold=100):
        wait_until(lambda: dlm.stats().extended > 1)
        assert left(servers) > 80


@pytest.mark.parametrize(
    "ttl, end",
    [
        (3, "os.kill(os.getpid(), 9)"),
        pytest.param(3, "", marks=pytest.mark.slow),
        (600, ""),
    ],
)
def test_min_hold_survives_process_exit(servers, ttl, end):
    source = f"mutex = Redlock(sys.argv[1:]).mutex('r', ttl={ttl}, min_hold=100)\nmutex.acquire()\n{end}"
    with Program(source, *(server.url for server in servers)) as program:
        program.finish()
    assert 80 < left(servers) < 102


def test_release_detects_loss(masters):
    (server,) = masters(1)
    with pytest.raises(LockLost), manager([server]).mutex("r", min_hold=100):
        server.admin.set("r", "another", px=600_000)
    assert left([server]) > 500


def test_aborted_acquisition_ignores_min_hold(servers, monkeypatch):
    monkeypatch.setattr(Lease, "_activate", lambda *_: 1 / 0)
    with pytest.raises(ZeroDivisionError):
        manager(servers).mutex("r", min_hold=100).acquire()
    nothing_left(servers)


def test_job_runs_once_per_period_in_memory():
    masters = MemoryServers()
    dlm = Redlock(masters)
    job = dlm.mutex("r", timeout=0, min_hold=100)(masters.advance)
    job(60)
    masters.advance(30)
    with pytest.raises(LockContended):
        job(0)
    masters.advance(11)
    job(101)
    assert not dlm.locked("r")


@pytest.mark.parametrize("min_hold, result", [(100, "ran"), (None, None)])
def test_job_is_retried_after_split_without_winner(monkeypatch, min_hold, result):
    """Without `min_hold`, a winner could have finished before the retry, and the job would run twice."""
    masters = MemoryServers()
    masters[2].set("r", "leftover")  # on the server that settles the splits of "r"
    masters[1].set("r", "rival")  # the rival releases its vote when this caller does
    monkeypatch.setattr(masters[1], "eval", lambda *_: (monkeypatch.undo(), masters[1].delete("r"))[1])
    assert Redlock(masters).skip_if_locked("r", min_hold=min_hold)(lambda: "ran")() == result


@pytest.mark.slow
def test_cli_min_hold_blocks_second_run(servers):
    assert [run_cli(*urls(servers), "run", "--min-hold", "5m", "r", "--", "true")[0] for _ in range(2)] == [0, 75]
