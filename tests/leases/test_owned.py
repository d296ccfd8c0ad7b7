"""`owned` asks the servers whether a majority has a lease."""

from __future__ import annotations

import pytest

from redlock import LockLost, QuorumUnavailable
from redlock.testing import MemoryServers
from support.locks import held, take, warm
from support.servers import wait_until


@pytest.mark.parametrize("in_memory", [False, True])
@pytest.mark.parametrize("side", ["read", "write"])
def test_a_loss_that_it_finds_makes_the_lease_lost(interface, masters, in_memory, side):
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


def test_answers_that_do_not_decide_are_no_loss(interface, servers):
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


def test_a_replica_confirms_nothing(interface, spawn, through):
    old, new = spawn(), spawn()
    proxy = through(old)
    lease = take(interface.redlock([proxy.url]))
    old.admin.replicaof("127.0.0.1", 1)
    proxy.target = new.host, new.port
    assert not lease.owned()
