"""A connection that is dropped silently while it is busy must not cost a lease."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Redlock
from support.locks import occupy, take
from support.servers import wait_until

pytestmark = pytest.mark.timing


@pytest.mark.parametrize("interface", ["threads", "asyncio"], indirect=True)
@pytest.mark.parametrize("query", ["", "?socket_timeout=10"])
def test_leases_survive_loss_of_busy_connection(interface, masters, make_proxy, query):
    (server,) = masters(1)
    proxy = make_proxy(server)
    url = proxy.url + query
    dlm = interface.redlock([url])
    leases = [
        take(dlm, "mutex", ttl=2),
        dlm.semaphore("semaphore", 2, ttl=2).acquire(),
        dlm.rwlock("read", ttl=2).read.acquire(),
    ]
    occupy([server], ttl=3000)
    with ThreadPoolExecutor() as pool:
        # Waiting threads share the connection on which leases are renewed.
        waiter = pool.submit(Redlock([url], 1000, 0.01).lock, "r", 20_000)
        time.sleep(0.3)
        proxy.forget()
        time.sleep(2.5)
        assert [lease.lost.is_set() for lease in leases] == [False] * 3
    assert waiter.result()
    for lease in leases:
        lease.release()


@pytest.mark.parametrize("limit", [1, 3, 100])
def test_hung_server_gets_few_new_connections(masters, make_proxy, limit):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = Redlock([f"{proxy.url}?max_connections={limit}"])
    leases = [take(dlm, number, ttl=9 + number / 20) for number in range(50)]
    wait_until(lambda: dlm.stats().extended)
    before = len(proxy.links)
    server.freeze()
    time.sleep(2)
    assert len(proxy.links) - before <= (0 if limit == 1 else 1)
    server.thaw()
    for lease in leases:
        lease.release()
