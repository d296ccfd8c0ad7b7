"""Callers whose `get_unique_id` returns the same key neither delete nor adopt each other's lock."""

from __future__ import annotations

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis.asyncio

from redlock import AsyncRedlock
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


def test_extend_leaves_the_key_on_a_server_that_has_refused(servers):
    dlm = connected(servers, servers)
    servers[2].admin.set("r", KEY, px=TTL)
    lock = dlm.lock("r", TTL)
    assert dlm.extend(lock, 10 * TTL)
    stays_locked(servers[2])
    assert servers[2].admin.pttl("r") <= TTL


def test_a_key_that_repeats_is_reported_once(masters, caplog):
    dlm = manager(masters(1))
    reports = []
    for key in "abbbcc":
        dlm.get_unique_id = lambda key=key: key
        dlm.unlock(dlm.lock("r", TTL))
        reports.append(caplog.text.count("has returned the same key twice"))
    assert reports == [0, 0, 1, 1, 1, 1]


def test_a_release_without_an_answer_is_not_repeated_at_the_next_holder(masters, through):
    (server,) = masters(1)
    proxy = through(server)
    dlm = connected([proxy], [server])
    lock = dlm.lock("r", TTL)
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
