"""A master behind a real twemproxy, which returns error replies while the backend server is unreachable."""

from __future__ import annotations

import threading
import time

import pytest

from redlock import LockLost, QuorumUnavailable, Redlock
from support.locks import PROMPT, TTL, TTL_SECONDS, nothing_left, take

pytestmark = [pytest.mark.once, pytest.mark.check]


def test_a_release_reaches_a_server_that_restarts_with_its_data(spawn, twemproxy):
    server = spawn(aof=True)
    dlm = Redlock([twemproxy(server)])
    lock = dlm.lock("r", TTL)
    server.kill()
    dlm.unlock(lock)
    server.start()
    nothing_left([server], PROMPT)


@pytest.mark.timing
@pytest.mark.parametrize("fault", ["timeout", "close", "reset"])
def test_a_release_that_is_lost_behind_the_proxy_is_sent_again(spawn, through, twemproxy, fault):
    server = spawn()
    network = through(server)
    dlm = Redlock([twemproxy(network)])
    lock = dlm.lock("r", TTL)
    network.forget()
    cut = threading.Timer(0.1, getattr(network, fault, lambda: None))
    cut.start()
    dlm.unlock(lock)
    cut.join()
    nothing_left([server], PROMPT)


@pytest.mark.timing
@pytest.mark.parametrize("stall", [0.15, 0.4])  # the proxy gives up after 0.3 seconds
def test_a_stall_behind_the_proxy_at_the_release_is_no_loss(spawn, twemproxy, stall):
    server = spawn()
    with Redlock([twemproxy(server)]).mutex("r") as lease:
        time.sleep(1.1)  # so that the lock is read before its release
        server.freeze()
        (thaw := threading.Timer(stall, server.thaw)).start()
    thaw.join()
    assert not lease.lost
    nothing_left([server], PROMPT)


@pytest.mark.timing
def test_a_stall_behind_the_proxy_at_the_release_hides_no_loss(spawn, twemproxy):
    server = spawn()
    with pytest.raises(LockLost), Redlock([twemproxy(server)]).mutex("r"):
        time.sleep(1.1)
        server.admin.delete("r")
        server.freeze()
        (thaw := threading.Timer(0.4, server.thaw)).start()  # the proxy gives up the read, but not the release
    thaw.join()


@pytest.mark.timing
def test_a_dead_server_behind_the_proxy_does_not_hold_up_a_block_that_has_raised(spawn, twemproxy):
    server = spawn()
    with pytest.raises(KeyError), Redlock([twemproxy(server)]).mutex("r"):
        time.sleep(0.3)
        server.kill()
        start = time.monotonic()
        raise KeyError
    assert time.monotonic() - start < 4  # a stalled server has five seconds


def test_min_replicas_says_what_the_proxy_lacks(spawn, twemproxy):
    server = spawn()
    with pytest.raises(QuorumUnavailable, match="WAIT"):
        take(Redlock([twemproxy(server)], min_replicas=1), "r", ttl=TTL_SECONDS, timeout=0, renew=False)
    assert not server.keys()
