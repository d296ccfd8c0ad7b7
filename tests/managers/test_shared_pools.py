"""Managers for the same masters share sessions, even when created sequentially. Other managers share nothing."""

from __future__ import annotations

import asyncio
import dataclasses
import os
import signal
import time
from pathlib import Path
from unittest import mock

import fakeredis
import pytest
import redis

from redlock import AsyncRedlock, Redlock
from redlock._redlock import close_unused
from support.locks import HANG_TIMEOUT, TTL_MS, held, manager, warm
from support.servers import wait_until


def ids(servers):
    """The ids of the connections to each server."""
    return [[each["id"] for each in server.connections()] for server in servers]


def sockets_of(pid):
    """The local and the remote port of each TCP socket that a process has open, by descriptor."""
    rows = [line.split() for line in Path(f"/proc/{pid}/net/tcp").read_text().splitlines()[1:]]
    ports = {f"socket:[{row[9]}]": [int(address.split(":")[1], 16) for address in row[1:3]] for row in rows}
    links = {each.name: Path(os.path.realpath(each)).name for each in Path(f"/proc/{pid}/fd").iterdir()}
    return {descriptor: ports[link] for descriptor, link in links.items() if link in ports}


def lock_and_unlock(dlm, resource="r"):
    lock = dlm.lock(resource, TTL_MS)
    assert lock
    dlm.unlock(lock)


@pytest.fixture
def three(masters):
    """Three servers, and the ids of the connections that a deleted manager has left."""
    servers = masters(3)
    warm(manager(servers), servers)
    # The driver may have connections of its own for a moment.
    wait_until(lambda: [len(each) for each in ids(servers)] == [1, 1, 1])
    return servers, ids(servers)


def test_manager_per_call_reuses_connections(three, timed):
    servers, first = three
    for _ in range(20):
        lock_and_unlock(manager(servers))
    wait_until(lambda: ids(servers) == first, 0 if timed else HANG_TIMEOUT)  # after a stall, the driver connects too


@pytest.mark.skipif(not redis.Connection().socket_keepalive, reason="this redis-py has no keepalive by default")
@pytest.mark.parametrize(
    "make",
    [
        lambda urls: Redlock([redis.Redis.from_url(url) for url in urls]),
        lambda urls: Redlock([dict(zip(("host", "port"), url[8:].split(":"), strict=True)) for url in urls]),
        lambda urls: Redlock([url.encode() for url in urls]),
    ],
    ids=["clients", "mappings", "bytes"],
)
def test_connections_are_shared_across_item_types(three, make, timed):
    servers, first = three
    lock_and_unlock(make([server.url for server in servers]))
    wait_until(lambda: ids(servers) == first, 0 if timed else HANG_TIMEOUT)  # after a stall, the driver connects too


def test_outage_is_logged_once_for_all_managers(masters, caplog):
    servers = masters(1)
    servers[0].kill()
    assert [manager(servers, 1).lock("r", TTL_MS) for _ in range(3)] == [False] * 3
    assert caplog.text.count("it cannot grant locks") == 1


@pytest.mark.parametrize("options", ["client_name=other", "socket_timeout=3", "db=1", "protocol=2"])
def test_different_settings_use_separate_connections(three, options):
    servers, first = three
    other = Redlock([f"{server.url}?{options}" for server in servers])
    warm(other, servers) if options != "db=1" else lock_and_unlock(other)
    wait_until(lambda: all(len(each) == 2 for each in ids(servers)))
    assert all(set(one) < set(both) for one, both in zip(first, ids(servers), strict=True))


def test_unverified_tls_connection_is_not_shared(masters, make_tls_proxy, authority):
    url = make_tls_proxy(masters(1)[0], authority.server).url
    lock_and_unlock(Redlock([f"{url}?ssl_cert_reqs=none"]))
    assert Redlock([url], 1).lock("r", TTL_MS) is False, "the system does not trust the test CA"


def test_connections_are_not_shared_between_users(three):
    servers, first = three
    for server in servers:
        server.admin.acl_setuser(
            "other", enabled=True, passwords=["+secret"], keys=["*"], commands=["+@all"], channels="*"
        )
    urls = [f"redis://other:secret@{server.host}:{server.port}" for server in servers]
    warm(Redlock(urls), servers)
    wait_until(lambda: all(len(each) == 2 for each in ids(servers)))
    wrong = Redlock([url.replace("secret", "guessed") for url in urls], 1)
    assert wrong.lock("r", TTL_MS) is False
    assert first == [each[:1] for each in ids(servers)]


def test_master_failure_is_shared_between_managers(masters):
    servers = masters(1)  # with a majority elsewhere, `lock` could return before it notices the failure
    one, other = manager(servers), manager(servers)
    warm(one, servers)
    servers[0].kill()
    assert one.lock("r", TTL_MS) is False
    failure = one.stats().servers[0].failure
    assert "cannot connect" in failure
    assert [dlm.stats().servers[0].failure for dlm in (other, manager(servers))] == [failure, failure]
    assert manager(servers).stats().servers[0].errors == 0, "a new manager counts its own errors"


def test_close_unused_spares_connections_in_use(three):
    servers, _ = three
    kept = Redlock([f"{server.url}?client_name=kept" for server in servers])
    warm(kept, servers)
    close_unused()
    wait_until(lambda: [[each["name"] for each in server.connections()] for server in servers] == [["kept"]] * 3)
    lock_and_unlock(kept)


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # fork warns about the tests' threads
@pytest.mark.linux("an inode for each TCP socket")
def test_forked_child_closes_unused_connections(three):
    servers, first = three
    reads, writes = os.pipe()
    pid = os.fork()
    if not pid:
        os.close(writes)
        os.read(reads, 1)
        os._exit(0)
    try:
        os.close(reads)
        try:
            wait_until(lambda: ids(servers) == [[], [], []])
        except TimeoutError:
            clients = {server: server.connections() for server in servers}
            pytest.fail(f"first: {first}\nnow: {clients}\nparent: {sockets_of(os.getpid())}\nchild: {sockets_of(pid)}")
        lock_and_unlock(manager(servers))
    finally:
        os.close(writes)
        os.waitpid(pid, 0)
    assert all(not set(one) & set(now) for one, now in zip(first, ids(servers), strict=True))


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # fork warns about the tests' threads
def test_forked_child_disconnects_on_manager_deletion(three):
    servers, _ = three
    dlm = manager(servers)
    lock_and_unlock(dlm)
    (child_in, parent_out), (parent_in, child_out) = os.pipe(), os.pipe()
    pid = os.fork()
    if not pid:
        lock_and_unlock(dlm)
        os.write(child_out, b"used")
        os.read(child_in, 1)
        del dlm
        time.sleep(60)  # the parent kills the child before that
        os._exit(0)
    try:
        os.read(parent_in, 4)
        assert any(len(each) > 1 for each in ids(servers))
        os.write(parent_out, b"!")
        wait_until(lambda: all(len(each) == 1 for each in ids(servers)))
    finally:
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        for end in (child_in, parent_out, parent_in, child_out):
            os.close(end)


# -- the clients of a manager ------------------------------------------------------------------------------------------


def test_clients_are_created_on_first_access(three):
    servers, _ = three
    dlm = manager(servers)
    lock_and_unlock(dlm)
    assert "servers" not in vars(dlm)
    with mock.patch("redlock._clients.servers.Engine", side_effect=AssertionError("the masters are the same")):
        assert [type(client) for client in dlm.servers] == [redis.Redis] * 3
        assert dlm.servers is dlm.servers
        lock_and_unlock(dlm)
    assert dlm.servers[0].get("r") is None
    for client in dlm.servers:
        client.close()


def test_patched_client_method_is_called(three):
    servers, _ = three
    dlm = manager(servers)
    dlm.servers[1].set = mock.Mock(return_value=True)
    assert dlm.lock("r", TTL_MS)
    dlm.servers[1].set.assert_called_once()
    for client in dlm.servers:
        client.close()


def test_patched_redis_class_is_used_for_cached_url(three):
    servers, _ = three
    with mock.patch("redis.StrictRedis") as fake:
        dlm = manager(servers)
    assert dlm.servers == [fake.from_url.return_value] * 3
    with mock.patch.object(redis.Redis, "from_url", return_value=fake):
        dlm = manager(servers)
    assert dlm.lock("r", TTL_MS)
    assert (dlm.servers, fake.set.called) == ([fake] * 3, True)


def test_lock_can_be_released_by_another_manager(three):
    servers, _ = three
    lock = manager(servers).lock("r", TTL_MS)
    manager(servers).unlock(lock)
    wait_until(lambda: held(servers) == [None] * 3)


def test_servers_can_be_replaced_and_restored(three):
    servers, _ = three
    dlm, fakes = manager(servers), [mock.Mock(), mock.Mock(), mock.Mock()]
    with mock.patch.object(dlm, "servers", fakes):
        assert dlm.lock("r", TTL_MS)
    assert fakes[0].set.called
    lock_and_unlock(dlm)
    dlm.servers = fakes
    assert dlm.lock("r", TTL_MS)
    del dlm.servers
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)
    dlm.unlock(lock)


def test_lazy_clients_ignore_later_changes(three):
    servers, _ = three
    options = [{"host": server.host, "port": server.port} for server in servers]
    manager(servers), Redlock(options)  # so that the masters are known
    by_url, by_mapping = manager(servers), Redlock(options)
    for each in options:
        each["db"] = 1
    with mock.patch("redis.StrictRedis"), mock.patch.object(redis.Redis, "from_url"):
        found = [*by_url.servers, *by_mapping.servers]
    assert [type(client) for client in found] == [redis.Redis] * 6
    assert [client.connection_pool.connection_kwargs.get("db", 0) for client in found] == [0] * 6


def test_reinitialized_manager_uses_new_masters(three, spawn):
    servers, _ = three
    dlm = manager(servers)
    assert len(dlm.servers) == 3
    dlm.__init__([spawn().url])
    assert (len(dlm.servers), dlm.quorum) == (1, 1)
    lock = dlm.lock("r", TTL_MS)
    assert (held(servers), dlm.servers[0].get("r")) == ([None] * 3, lock.key)
    dlm.servers[0].close()


class Before(Redlock):
    def __init__(self, urls):
        self.servers = []
        super().__init__(urls)


class InClass(Redlock):
    servers = ()


class ByProperty(Redlock):
    @property
    def servers(self):
        return self._own_servers

    @servers.setter
    def servers(self, servers):
        self._own_servers = servers


@pytest.mark.parametrize("subclass", [Before, InClass, ByProperty])
def test_subclass_can_define_servers(three, subclass):
    servers, _ = three
    urls = [server.url for server in servers]
    for _ in range(2):
        dlm = subclass(urls)
        assert len(dlm.servers) == 3
        lock_and_unlock(dlm)
        for client in dlm.servers:
            client.close()


@dataclasses.dataclass(frozen=True)
class Login(redis.CredentialProvider):
    """Two providers are equal even if their passwords differ."""

    name: str
    password: str = dataclasses.field(compare=False)

    def get_credentials(self):
        return self.name, self.password


def test_equal_credential_providers_do_not_share_connections(masters):
    (server,) = masters(1)
    server.admin.acl_setuser("someone", enabled=True, passwords=["+right"], keys=["*"], commands=["+@all"])

    def login(password):
        return Redlock(
            [{"host": server.host, "port": server.port, "credential_provider": Login("someone", password)}], 1
        )

    right = login("right")
    wait_until(lambda: right.lock("r", TTL_MS))
    assert login("wrong").lock("other", TTL_MS) is False


def test_custom_client_manager_logs_outage_separately(masters, caplog):
    pytest.importorskip("lupa")
    servers = masters(2)
    mixed = Redlock([servers[0].url, fakeredis.FakeRedis()], 1)
    alone = manager(servers[:1])
    lock_and_unlock(mixed)
    servers[0].kill()
    mixed.lock("r", TTL_MS)
    caplog.clear()
    assert alone.lock("r", TTL_MS) is False
    assert "it cannot grant locks" in caplog.text


@pytest.mark.slow
def test_event_loop_keeps_few_unused_connections(masters):
    (server,) = masters(1)

    async def main():
        for number in range(30):
            adlm = AsyncRedlock([f"{server.url}?client_name=tenant{number}"])
            assert await adlm.unlock(await adlm.lock("r", TTL_MS)) is None
            del adlm
        await asyncio.get_running_loop().run_in_executor(None, wait_until, lambda: len(server.connections()) <= 9)

    asyncio.run(main())


@pytest.mark.slow
def test_manager_deletion_during_slow_authentication(masters, make_proxy):
    """The destructor holds the GIL and must not block, because the driver may wait for the GIL to poll for replies."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]

    class Slow(redis.CredentialProvider):
        def get_credentials(self):
            time.sleep(0.05)
            return ("default", "")

    for _ in range(10):
        close_unused()
        dlm = Redlock([{"host": each.host, "port": each.port, "credential_provider": Slow()} for each in proxies], 1)
        proxies[0].delay = 0.2
        for number in range(3):
            if lock := dlm.lock(f"r{number}", TTL_MS):
                dlm.unlock(lock)
        del dlm, lock
        proxies[0].delay = 0.0


@pytest.mark.timing
def test_unreleased_locks_share_high_latency_connections(servers, make_proxy, interface):
    slow = make_proxy(servers[0])
    slow.delay = 0.1
    dlm, locks = interface.manager([slow, *servers[1:]]), []
    before = len(servers[1].connections())
    end = time.monotonic() + 4
    while time.monotonic() < end:
        locks.append(dlm.lock(f"r{len(locks)}", 10 * TTL_MS))
        time.sleep(0.002)
    assert len(servers[1].connections()) - before <= 5  # four sessions, and that of the driver
    for lock in reversed(locks):
        dlm.unlock(lock)
    wait_until(lambda: not any(server.keys() for server in servers))
