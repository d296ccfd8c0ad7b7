"""Tests of asyncio clients that the engine cannot replace: their own `set` and `eval` are called."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from textwrap import dedent
from types import SimpleNamespace
from unittest import mock

import fakeredis
import pytest
import redis
import redis.asyncio
from redis.asyncio.retry import Retry
from redis.backoff import NoBackoff

from redlock import (
    AsyncRedlock,
    CannotObtainLock,
    FencingUnavailable,
    Lock,
    LockContended,
    LockLost,
    QuorumUnavailable,
)
from support.locks import TTL, amanager, held, is_native, nothing_left
from support.loops import run
from support.programs import run as run_program
from support.servers import wait_until

DOWN = redis.ConnectionError("refused")


class Own(redis.asyncio.Redis):
    """A client subclass, which may override any method."""


@pytest.fixture
def fakes():
    """Three fakeredis clients of one event loop."""
    pytest.importorskip("lupa")
    return [fakeredis.FakeAsyncRedis(server=fakeredis.FakeServer()) for _ in range(3)]


def clients_of(servers):
    return [Own(host=server.host, port=server.port, retry=Retry(NoBackoff(), 0)) for server in servers]


async def close_all(clients):
    for client in clients:
        await client.aclose()


def test_fakeredis_clients_are_called(fakes):
    """They support EVAL only if another package is installed, too."""

    async def main():
        adlm = AsyncRedlock(fakes, 1)
        lock = await adlm.lock("r", TTL)
        assert isinstance(lock, Lock)
        assert [await fake.get("r") for fake in fakes] == [lock.key] * 3
        assert await adlm.locked("r")

    run(main())


def test_lock_extend_inspect_and_unlock_work_with_client_subclasses(masters):
    servers = masters(3)
    clients = clients_of(servers)

    async def main():
        adlm = AsyncRedlock(clients, 1)
        lock = await adlm.lock("r", TTL)
        await asyncio.to_thread(wait_until, lambda: held(servers) == [lock.key] * 3)
        assert await adlm.lock("r", TTL) is False
        assert await adlm.locked("r")
        assert 0 < (await adlm.inspect("r"))[0].ttl_ms <= TTL
        longer = await adlm.extend(lock, 2 * TTL)
        assert longer.validity > TTL
        assert sum(server.admin.pttl("r") > TTL for server in servers) >= 2
        await adlm.unlock(lock)
        await asyncio.to_thread(nothing_left, servers)
        assert await adlm.extend(lock, TTL) is False
        stats = adlm.stats()
        assert (stats.acquired, stats.contended, stats.released, len(stats.masters)) == (1, 1, 1, 3)
        await close_all(clients)

    run(main())


def test_any_async_client_is_called_with_set_and_eval():
    clients = [mock.AsyncMock(**{"set.return_value": True, "eval.return_value": 1}) for _ in range(3)]

    async def main():
        adlm = AsyncRedlock(clients)
        lock = await adlm.lock("r", TTL)
        await adlm.unlock(lock)
        for client in clients:
            client.set.assert_awaited_once_with("r", lock.key, nx=True, px=TTL)
            client.eval.assert_awaited_once_with(adlm.unlock_script, 1, "r", lock.key)

    run(main())


def test_leases_on_client_subclasses_are_held_extended_and_lost(masters):
    servers = masters(3)
    clients = clients_of(servers)

    async def main():
        adlm = AsyncRedlock(clients, 3, 0.02)
        async with adlm.acquire(["a", "b"], 300, auto_extend=True) as lease:
            await asyncio.sleep(0.6)
            assert held(servers, "b") == [lease.key] * 3
            with pytest.raises(LockContended):
                await adlm.acquire("a", TTL, timeout=0)
        await asyncio.to_thread(nothing_left, servers)
        with pytest.raises(LockLost):
            async with adlm.acquire("a", TTL) as lease:
                for server in servers:
                    server.admin.set("a", "another")
                await lease.extend()
        with pytest.raises(FencingUnavailable):
            await adlm.acquire("c", TTL, fencing=True)
        await close_all(clients)

    run(main())


def test_failing_minority_of_masters_only_causes_log_warnings(masters, caplog):
    servers = masters(3)
    clients = clients_of(servers)
    servers[0].kill()

    async def main():
        adlm = AsyncRedlock(clients, 1)
        for _ in range(3):
            lock = await adlm.lock("r", TTL)
            assert lock
            await adlm.unlock(lock)
        servers[1].kill()
        assert await adlm.lock("r", TTL) is False
        with pytest.raises(QuorumUnavailable):
            await adlm.acquire("r", TTL, timeout=0)
        await close_all(clients)

    with caplog.at_level(logging.WARNING, "redlock"):
        run(main())
    assert [record.message.count("no vote") for record in caplog.records].count(1) == 2
    nothing_left(servers[2:])


def test_cancelled_lock_call_leaves_no_key(masters, through):
    servers = masters(3)
    slow = through(servers[0])
    slow.delay = 0.3
    clients = clients_of([slow, *servers[1:]])

    async def main():
        adlm = AsyncRedlock(clients)
        for pause in (0.0, 0.01, 0.1):
            task = asyncio.ensure_future(adlm.lock("r", TTL))
            await asyncio.sleep(pause)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await adlm.unlock(await task)  # a slow machine may have acquired the lock already
        slow.delay = 0.0
        await asyncio.sleep(3)  # the slow master's handshakes
        await adlm.aclose()
        await close_all(clients)

    run(main())
    nothing_left(servers)


# The engine does not support the encoding, so redlock makes redis-py clients for these masters.
OWN_CLIENTS = """
import asyncio
from redlock import AsyncRedlock

masters = [{"host": "127.0.0.1", "port": int(port), "encoding": "latin-1"} for port in sys.argv[1:]]
"""


def test_manager_that_calls_clients_works_in_several_loops_one_after_another(masters):
    servers = masters(3)
    source = """
    adlm = AsyncRedlock(masters, 1)

    async def main():
        lock = await adlm.lock("r", 20000)
        await adlm.unlock(lock)
        return bool(lock)

    for turn in range(3):
        say(asyncio.run(main()))
    say(sum(master.errors for master in adlm.stats().masters))
    """
    said = run_program(OWN_CLIENTS + dedent(source), *(str(server.port) for server in servers))
    assert said.split() == ["True"] * 3 + ["0"]
    nothing_left(servers)


def test_release_that_has_begun_when_the_loop_ends_is_completed(masters):
    """The end of `asyncio.run` cancels all tasks, also those that protect a release from a cancellation."""
    servers = masters(3)
    source = """
    async def main(steps):
        adlm = AsyncRedlock(masters, 1)
        lock = await adlm.lock(f"a{steps}", 20000)
        leases = [await adlm.acquire(f"{kept}{steps}", 20000, auto_extend=kept) for kept in (False, True)]
        tasks = [asyncio.ensure_future(each) for each in (adlm.unlock(lock), *(lease.release() for lease in leases))]
        for _ in range(steps):
            await asyncio.sleep(0)

    for steps in range(1, 10):
        asyncio.run(main(steps))
    """
    assert run_program(OWN_CLIENTS + dedent(source), *(str(server.port) for server in servers)) == ""
    nothing_left(servers)


def test_clients_with_only_set_and_eval_cannot_be_inspected():
    client = SimpleNamespace(set=mock.AsyncMock(return_value=True), eval=mock.AsyncMock(return_value=1))

    async def main():
        adlm = AsyncRedlock([client])
        assert await adlm.lock("r", TTL)
        for call in (adlm.inspect, adlm.locked, adlm.force_release):
            with pytest.raises(NotImplementedError, match="SimpleNamespace has no get"):
                await call("r")

    run(main())


def test_client_that_must_be_called_works_beside_native_masters(masters):
    """The manager cannot call synchronous clients."""
    servers = masters(3)
    client = redis.asyncio.Redis(host=servers[1].host, port=servers[1].port)
    items = [servers[0].url, client, Own(host=servers[2].host, port=servers[2].port)]

    async def main():
        adlm = AsyncRedlock(items)
        lock = await adlm.lock("r", TTL)
        await asyncio.to_thread(wait_until, lambda: held(servers) == [lock.key] * 3)
        await adlm.unlock(lock)
        await close_all(items[1:])

    run(main())
    with pytest.raises(Warning, match=r"this Redis: .* must be asynchronous"):
        AsyncRedlock([redis.Redis(encoding="latin-1")])


@pytest.mark.parametrize("scheme", ["unix", "redis+unix"])
def test_both_unix_socket_schemes_work_for_clients_that_are_called(scheme):
    client = AsyncRedlock([f"{scheme}:///nowhere?encoding=latin-1"])._new_clients()[0]
    assert client.connection_pool.connection_kwargs["path"] == "/nowhere"


@pytest.mark.parametrize(
    "client",
    [
        redis.asyncio.Redis(redis_connect_func=print),
        redis.asyncio.RedisCluster(host="127.0.0.1"),
        redis.asyncio.Sentinel([("127.0.0.1", 1)]).master_for("service"),
        Own(),
    ],
    ids=lambda client: type(client).__name__,
)
def test_asyncio_clients_that_the_engine_cannot_replace_are_used_as_they_are(client):
    assert AsyncRedlock([client])._new_clients() == {0: client}


@pytest.mark.parametrize("method", ["execute_command", "set"])
def test_patched_client_methods_are_called(method):
    client = redis.asyncio.Redis()
    with mock.patch.object(redis.asyncio.Redis, method, mock.AsyncMock(return_value=True)) as patched:
        assert run(AsyncRedlock([client]).lock("r", TTL))
    assert patched.await_count == 1
    assert is_native(AsyncRedlock([client]))


def test_client_errors_that_are_not_from_redis_py_reach_the_caller(masters):
    servers = masters(3)
    clients = clients_of(servers)

    async def main():
        with (
            mock.patch.object(clients[1], "set", mock.AsyncMock(side_effect=OSError("odd"))),
            pytest.raises(OSError, match="odd"),
        ):
            await AsyncRedlock(clients).lock("r", TTL)
        await close_all(clients)

    run(main())
    nothing_left(servers)


def test_arguments_are_checked_as_strictly_as_by_the_engine(fakes):
    async def main():
        adlm = AsyncRedlock(fakes)
        for resource, ttl, error in [(None, TTL, TypeError), ("r", 1.5, ValueError)]:
            with pytest.raises(error):
                await adlm.lock(resource, ttl)
        with pytest.raises(TypeError):
            await adlm.unlock(Lock(0, "r", None))

    run(main())


def test_managers_with_and_without_the_engine_exclude_each_other(masters):
    servers = masters(3)
    clients = clients_of(servers)

    async def main():
        native, own = amanager(servers, 1), AsyncRedlock(clients, 1)
        for first, second in ((native, own), (own, native)):
            lock = await first.lock("r", TTL)
            assert await second.lock("r", TTL) is False
            await second.unlock(lock)
            await asyncio.to_thread(nothing_left, servers)
        await close_all(clients)

    run(main())


def test_guards_are_refused_without_the_engine(fakes):
    with pytest.raises(Warning, match="restart_guard"):
        AsyncRedlock(fakes, restart_guard=True)
    with pytest.raises(CannotObtainLock):
        AsyncRedlock([])
