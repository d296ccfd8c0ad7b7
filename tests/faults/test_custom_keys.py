"""Callers whose `get_unique_id` returns the same key neither delete nor adopt each other's lock."""

from __future__ import annotations

import asyncio
import contextlib
import pickle
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio

from redlock import AsyncRedlock, Lock, Redlock
from support.locks import TTL, held, manager, nothing_left, patient, warm
from support.proxy import Mode
from support.servers import wait_until

pytestmark = pytest.mark.once

KEY = b"host:1"


def with_one_key(dlm):
    dlm.get_unique_id = lambda: KEY
    dlm.retry_count, dlm.retry_delay = 1, 0.001
    return dlm


def connected(places, servers):
    dlm = manager(places)
    warm(dlm, servers)
    return with_one_key(dlm)


def stays_locked(server):
    """Check that no release arrives, for longer than a repair waits before its first try."""
    time.sleep(0.4)
    assert server.get("r") == KEY


def test_a_refused_try_does_not_release_the_holders_lock(driver, servers):
    def calls(dlm):
        lock = yield with_one_key(dlm).lock("r", TTL)
        for _ in range(3):
            assert not (yield dlm.lock("r", TTL))
        yield dlm.unlock(lock)

    driver(servers, calls)
    nothing_left(servers)


@pytest.mark.parametrize("fault", ["timeout", "reset"])
def test_a_try_without_an_answer_neither_releases_nor_adopts_the_holders_lock(masters, through, fault):
    (server,) = masters(1)
    proxy = through(server)
    dlm = connected([proxy], [server])
    server.admin.set("r", KEY, px=TTL)
    proxy.mode, sent = Mode.SWALLOW_REPLIES, proxy.sent
    with ThreadPoolExecutor() as threads:
        call = threads.submit(dlm.lock, "r", 2000)
        if fault == "reset":
            wait_until(lambda: proxy.sent > sent)
            proxy.forget()
            proxy.mode = Mode.PASS
            proxy.reset()
        assert call.result() is False
    proxy.mode = Mode.PASS
    stays_locked(server)


def test_unlock_leaves_the_key_on_a_server_that_has_refused(servers):
    dlm = connected(servers, servers)
    servers[2].admin.set("r", KEY, px=TTL)
    lock = dlm.lock("r", TTL)
    assert not dlm.lock("r", TTL)
    stays_locked(servers[2])
    dlm.unlock(lock)
    stays_locked(servers[2])
    assert held(servers) == [None, None, KEY]


def test_extend_leaves_the_key_on_a_server_that_has_refused(servers, through):
    proxy = through(servers[2])
    dlm = connected([*servers[:2], patient(proxy)], servers)
    servers[2].admin.set("r", KEY, px=TTL)
    proxy.delay = 0.3  # the refusal arrives after the extension has begun
    lock = dlm.lock("r", TTL)
    assert dlm.extend(lock, 10 * TTL)
    stays_locked(servers[2])
    assert servers[2].admin.pttl("r") <= TTL


def test_extend_reaches_a_server_whose_grant_is_still_on_its_way(servers, through):
    proxy = through(servers[2])
    dlm = connected([*servers[:2], patient(proxy)], servers)
    proxy.delay = 0.3
    lock = dlm.extend(dlm.lock("r", 2000), TTL)
    time.sleep(2)
    assert held(servers) == [KEY] * 3
    dlm.unlock(lock)
    nothing_left(servers)


def test_unlock_leaves_the_key_on_a_server_that_has_forbidden_an_extension(masters, spawn):
    servers = [*masters(2), spawn()]
    dlm = connected(servers, servers)
    servers[2].admin.execute_command("ACL", "SETUSER", "default", "-pexpire")
    lock = dlm.extend(dlm.lock("r", 1000), TTL)
    wait_until(lambda: servers[2].admin.set("r", KEY, px=TTL, nx=True))
    dlm.unlock(lock)
    stays_locked(servers[2])


@pytest.mark.parametrize("end", ["released", "expired", "lost"])
def test_a_lock_that_has_ended_neither_releases_nor_extends_the_next_one(driver, masters, caplog, end):
    (server,) = masters(1)

    def calls(dlm):
        first = yield with_one_key(dlm).lock("r", 1000)
        extended = yield dlm.extend(first, 1000)
        if end == "released":
            yield dlm.unlock(extended)
        elif end == "lost":
            server.admin.delete("r")
            assert not (yield dlm.extend(extended, 1000))
        nothing_left([server])
        second = yield dlm.lock("r", TTL)
        for ended in first, extended:
            assert (yield dlm.extend(ended, 10 * TTL)) is False
            yield dlm.unlock(ended)
            assert 0 < server.admin.pttl("r") <= TTL
        yield dlm.unlock(second)

    driver([server], calls)
    nothing_left([server])
    assert caplog.text.count("after its validity") == (end == "expired")


@pytest.mark.parametrize("through_copy", [False, True])
def test_an_extension_counts_for_the_lock_that_was_extended(driver, servers, through_copy):
    def calls(dlm):
        lock = yield with_one_key(dlm).lock("r", 1000)
        assert (yield dlm.extend(Lock(*lock) if through_copy else lock, TTL))
        time.sleep(1)
        yield dlm.unlock(lock)

    driver(servers[:1], calls)
    nothing_left(servers)


def test_a_manager_of_other_connections_extends_a_lock_and_releases_it_once(masters, through):
    (server,) = masters(1)
    dlm, other = connected([server], [server]), connected([through(server)], [server])
    lock = dlm.lock("r", 1000)
    assert other.extend(lock, TTL)
    time.sleep(1)
    assert dlm.extend(lock, TTL)
    other.unlock(lock)
    assert dlm.lock("r", TTL)
    other.unlock(lock)
    dlm.unlock(lock)
    stays_locked(server)


def test_a_lock_that_another_manager_has_extended_during_an_outage_is_released_only_once(servers, through):
    proxy = through(servers[2])
    dlm, other = connected(servers, servers), connected([*servers[:2], proxy], servers)
    lock = dlm.lock("r", 1000)
    proxy.refuse()
    proxy.reset()
    assert other.extend(lock, TTL)
    time.sleep(1)
    dlm.unlock(Lock(*lock))
    for server in servers:
        server.admin.set("r", KEY, px=TTL)  # the next holder
    assert other.extend(lock, 10 * TTL) is False
    other.unlock(lock)
    stays_locked(servers[0])


def test_unlock_leaves_the_key_on_a_server_that_has_missed_an_extension(servers, through):
    proxy = through(servers[2])
    dlm = connected([*servers[:2], proxy], servers)
    lock = dlm.lock("r", 1000)
    stays_locked(servers[2])
    dlm.unlock(dlm.lock("other", TTL))  # this reads the third grant
    proxy.refuse()
    proxy.reset()
    assert dlm.extend(lock, TTL)
    wait_until(lambda: servers[2].admin.set("r", KEY, px=TTL, nx=True))
    proxy.accept()
    dlm.unlock(lock)
    time.sleep(1)  # the longest pause of a repair
    stays_locked(servers[2])


def test_unlock_in_another_event_loop_leaves_the_key_on_a_server_that_has_refused(servers):
    dlm = with_one_key(AsyncRedlock([server.url for server in servers]))
    servers[2].admin.set("r", KEY, px=TTL)
    asyncio.run(dlm.unlock(asyncio.run(dlm.lock("r", TTL))))
    stays_locked(servers[2])
    nothing_left(servers[:2])


def test_a_release_is_not_sent_if_the_lock_expires_while_another_client_is_called(servers):
    dlm = connected(servers, servers)

    def unlock_instance(client, resource, key):
        if client is dlm.servers[0]:
            wait_until(lambda: servers[2].admin.set("r", KEY, px=TTL, nx=True))
        Redlock.unlock_instance(dlm, client, resource, key)

    dlm.unlock_instance = unlock_instance
    dlm.unlock(dlm.lock("r", 1000))
    stays_locked(servers[2])
    for client in dlm.servers:
        client.close()


def test_an_extension_that_arrives_after_the_validity_does_not_adopt_the_next_lock(masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = connected([patient(proxy)], [server])
    lock = dlm.lock("r", 500)
    proxy.delay_requests = 1
    with ThreadPoolExecutor() as threads:
        call = threads.submit(dlm.extend, lock, TTL)
        wait_until(lambda: server.admin.set("r", KEY, px=TTL, nx=True))
        assert call.result() is False


def test_a_release_is_not_sent_if_the_lock_expires_while_it_connects(masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = connected([patient(proxy)], [server])
    lock = dlm.lock("r", 500)
    proxy.refuse()
    proxy.reset()
    assert not dlm.lock("other", TTL)  # now the manager knows that it has no connection
    proxy.delay = 1
    proxy.accept()
    dlm.unlock(lock)
    wait_until(lambda: server.admin.set("r", KEY, px=TTL, nx=True))
    proxy.delay = 0
    wait_until(lambda: dlm.lock("other", TTL))
    stays_locked(server)


def test_a_release_is_not_sent_if_the_lock_expires_in_a_hook(masters):
    (server,) = masters(1)
    dlm = connected([server], [server])

    @contextlib.contextmanager
    def take_over(_call):
        dlm.hooks = []
        wait_until(lambda: dlm.lock("r", TTL))
        yield

    lock = dlm.lock("r", 1000)
    dlm.hooks = [take_over]
    dlm.unlock(lock)
    stays_locked(server)


def test_a_copy_is_a_plain_lock_that_releases_by_key(masters):
    (server,) = masters(1)
    dlm = connected([server], [server])
    lock = dlm.lock("r", 500)
    assert server.admin.pexpire("r", TTL)
    for copy in pickle.loads(pickle.dumps(lock)), lock._replace(), Lock(*lock):
        assert (type(copy), copy, repr(copy)) == (Lock, lock, repr(lock))
    time.sleep(0.5)
    dlm.unlock(Lock(*lock))
    assert server.get("r") is None


def test_a_key_that_repeats_is_reported_once(masters, caplog):
    dlm = manager(masters(1))
    reports = []
    for key in "abbbcc":
        dlm.get_unique_id = lambda key=key: key
        dlm.unlock(dlm.lock("r", TTL))
        reports.append(caplog.text.count("has returned the same key twice"))
    assert reports == [0, 0, 1, 1, 1, 1]


@pytest.mark.parametrize("is_own", [True, False])
def test_a_release_without_an_answer_is_not_repeated_at_the_next_holder(masters, through, is_own):
    (server,) = masters(1)
    proxy = through(server)
    dlm = connected([proxy], [server])
    lock = (dlm if is_own else connected([server], [server])).lock("r", TTL)
    proxy.mode = Mode.SWALLOW_REPLIES
    with ThreadPoolExecutor() as threads:
        threads.submit(dlm.unlock, lock)
        wait_until(lambda: server.admin.set("r", KEY, px=TTL, nx=True))
        proxy.forget()
        proxy.mode = Mode.PASS
        proxy.reset()
    stays_locked(server)


@pytest.mark.parametrize("is_free", [True, False])
def test_a_grant_that_arrives_after_the_release_is_released_too(servers, through, is_free):
    proxy = through(servers[2])
    dlm = manager([*servers[:2], patient(proxy)])
    warm(dlm, servers)
    for server in [] if is_free else servers[:2]:
        server.admin.set("r", "another", px=TTL)
    proxy.delay = 0.3
    servers[2].admin.config_resetstat()
    if lock := with_one_key(dlm).lock("r", TTL):
        dlm.unlock(lock)
    assert bool(lock) is is_free
    wait_until(lambda: "cmdstat_set" in servers[2].admin.info("commandstats") and not servers[2].get("r"))


class OwnClient(redis.asyncio.Redis):
    async def set(self, *args, **kwargs):
        return await super().set(*args, **kwargs)


@pytest.mark.parametrize("is_native", [True, False])
def test_a_cancelled_try_releases_its_grant(masters, through, is_native):
    (server,) = masters(1)
    proxy = through(server)

    async def main():
        url = patient(proxy).url
        async with OwnClient.from_url(url) as client, AsyncRedlock([url if is_native else client]) as dlm:
            with_one_key(dlm)
            await dlm.unlock(await dlm.lock("r", TTL))
            proxy.delay = 0.3
            call = asyncio.create_task(dlm.lock("r", TTL))
            await asyncio.to_thread(wait_until, lambda: server.get("r"))
            if not call.cancel():
                await dlm.unlock(await call)
            await asyncio.to_thread(nothing_left, [server])

    asyncio.run(main())
