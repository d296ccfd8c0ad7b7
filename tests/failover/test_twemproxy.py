"""A master behind a real twemproxy, which returns error replies while the backend server is unreachable."""

from __future__ import annotations

import threading
import time

import pytest

from redlock import LockLost, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, nothing_left, take

pytestmark = [pytest.mark.check, pytest.mark.linux("twemproxy")]


def test_release_reaches_restarted_backend(spawn, twemproxy):
    server = spawn(aof=True)
    dlm = Redlock([twemproxy(server)])
    lock = dlm.lock("r", TTL_MS)
    server.kill()
    dlm.unlock(lock)
    server.start()
    nothing_left([server], HANG_TIMEOUT)


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["timeout", "close", "reset"])
def test_dropped_release_is_resent(spawn, make_proxy, twemproxy, fault):
    server = spawn()
    network = make_proxy(server)
    dlm = Redlock([twemproxy(network)])
    lock = dlm.lock("r", TTL_MS)
    network.forget()
    cut = threading.Timer(0.1, getattr(network, fault, lambda: None))
    cut.start()
    dlm.unlock(lock)
    cut.join()
    nothing_left([server], HANG_TIMEOUT)


@pytest.mark.timing
@pytest.mark.parametrize("stall", [0.15, 0.4])  # the proxy times out after 0.3 seconds
def test_backend_stall_on_release_does_not_lose_lease(spawn, twemproxy, stall):
    server = spawn()
    with Redlock([twemproxy(server)]).mutex("r") as lease:
        time.sleep(1.1)  # so that the lock is read before its release
        server.freeze()
        (thaw := threading.Timer(stall, server.thaw)).start()
    thaw.join()
    assert not lease.lost
    nothing_left([server], HANG_TIMEOUT)


@pytest.mark.timing
def test_backend_stall_on_release_does_not_hide_loss(spawn, twemproxy):
    server = spawn()
    with pytest.raises(LockLost), Redlock([twemproxy(server)]).mutex("r"):
        time.sleep(1.1)
        server.admin.delete("r")
        server.freeze()
        (thaw := threading.Timer(0.4, server.thaw)).start()  # the read times out in the proxy, but not the release
    thaw.join()


@pytest.mark.timing
def test_dead_backend_does_not_delay_exception(spawn, twemproxy):
    server = spawn()
    with pytest.raises(KeyError), Redlock([twemproxy(server)]).mutex("r"):
        time.sleep(0.3)
        server.kill()
        start = time.monotonic()
        raise KeyError
    assert time.monotonic() - start < 4  # a stalled server has five seconds


def test_min_replicas_reports_unsupported_wait(spawn, twemproxy):
    server = spawn()
    with pytest.raises(QuorumUnavailable, match="WAIT"):
        take(Redlock([twemproxy(server)], min_replicas=1), "r", ttl=TTL_SECONDS, timeout=0, renew=False)
    assert not server.keys()
