"""`owned` queries the servers to check whether a majority still hold the lease."""

from __future__ import annotations

import time

import pytest

from redlock import LockLost, QuorumUnavailable
from redlock.testing import MemoryServers
from support.locks import held, take, warm
from support.scripted import NIL
from support.servers import wait_until


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize("side", ["read", "write"])
def test_owned_detects_loss(interface, masters, in_memory, side):
    (server,) = servers = MemoryServers(1) if in_memory else masters(1)
    client = server if in_memory else server.admin
    lock = getattr(interface.redlock(servers if in_memory else [server.url]).rwlock("r"), side)
    with lock as lease:
        before = client.pttl("r")
        assert lease.owned() is True
        assert client.pttl("r") <= before
    assert lease.owned() is False
    with pytest.raises(LockLost), lock as lease:
        client.delete("r")
        assert lease.owned() is False
        assert lease.lost


def test_inconclusive_owned_does_not_lose_lease(interface, servers):
    dlm = interface.redlock([server.url for server in servers])
    warm(dlm, servers)
    with dlm.mutex("r") as lease:
        wait_until(lambda: all(held(servers)))
        servers[0].kill()
        assert lease.owned()
        servers[1].admin.delete("r")
        with pytest.raises(QuorumUnavailable):
            lease.owned()
        assert not lease.lost


def test_owned_ignores_demoted_primary(interface, masters, spawn, make_proxy):
    old, new = spawn(), masters(1)[0]
    proxy = make_proxy(old)
    lease = take(interface.redlock([proxy.url]))
    old.admin.replicaof("127.0.0.1", 1)
    proxy.target = new.host, new.port
    assert not lease.owned()


def test_mutex_owned_checks_current_lease(interface, masters):
    (server,) = masters(1)
    mutex, other = interface.manager([server]).mutex("r"), interface.manager([server]).mutex("r")
    assert mutex.owned() is False
    with pytest.raises(LockLost), mutex:
        assert (mutex.owned(), other.owned()) == (True, False)
        server.admin.delete("r")
        assert mutex.owned() is False


def test_owned_ignores_stale_replica_read(interface, masters):
    (server,) = masters(1)
    (client,) = interface.clients([server])
    client.get = interface.mock(return_value=None)
    with interface.redlock([client]).mutex("r") as lease:
        assert lease.owned() is True
    with pytest.raises(LockLost), interface.redlock([client]).mutex("r") as lease:
        client.get.return_value = lease.key
        server.admin.delete("r")
        assert lease.owned() is False


def test_successful_release_overrides_stale_read(interface, scripted):
    server = scripted(lambda command: NIL if command.name == "GET" else None)
    with interface.redlock([server.url]).mutex("r"):
        time.sleep(0.3)  # so the lease is read before its release
    assert server.named("GET")
