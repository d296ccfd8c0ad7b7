"""An overridden `get_unique_id` works at least as well as in redlock-py, even if it returns duplicate lock values."""

from __future__ import annotations

import asyncio
import time
import uuid

import pytest
import redis.asyncio

from redlock import AsyncRedlock, Lock
from support.clients import also_through_delegates
from support.locks import TTL_MS, held, manager, nothing_left, warm, with_long_timeout
from support.servers import wait_until

KEY = b"host:1"


def with_fixed_value(dlm):
    dlm.get_unique_id = lambda: KEY
    dlm.retry_count, dlm.retry_delay = 1, 0.001
    return dlm


def connected(places, servers):
    dlm = manager(places)
    warm(dlm, servers)
    return with_fixed_value(dlm)


def stays_locked(server):
    """Check that no release arrives, for longer than a repair waits before its first attempt."""
    time.sleep(0.4)
    assert server.get("r") == KEY


@also_through_delegates
def test_failed_attempt_does_not_release_holder(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    lock = with_fixed_value(dlm).lock("r", TTL_MS)
    for _ in range(3):
        assert not dlm.lock("r", TTL_MS)
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_extend_reaches_server_with_grant_in_flight(servers, make_proxy):
    proxy = make_proxy(servers[2])
    dlm = connected([*servers[:2], with_long_timeout(proxy)], servers)
    proxy.delay = 0.3
    lock = dlm.extend(dlm.lock("r", 2000), TTL_MS)
    time.sleep(2)
    assert held(servers) == [KEY] * 3
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
@pytest.mark.parametrize("through_copy", [False, True])
@also_through_delegates
def test_unlock_of_original_lock_after_extend(interface, delegates, servers, through_copy):
    dlm = interface.manager(servers[:1], delegates=delegates)
    lock = with_fixed_value(dlm).lock("r", 1000)
    assert dlm.extend(Lock(*lock) if through_copy else lock, TTL_MS)
    time.sleep(1)
    dlm.unlock(lock)
    nothing_left(servers)


def test_duplicate_lock_value_warns_once(masters, caplog):
    dlm = manager(masters(1))
    reports = []
    for key in "abbbcc":
        dlm.get_unique_id = lambda key=key: key
        dlm.unlock(dlm.lock("r", TTL_MS))
        reports.append(caplog.text.count("returned the same lock value twice"))
    assert reports == [0, 0, 1, 1, 1, 1]


@pytest.mark.parametrize("is_free", [True, False])
def test_grant_arriving_after_release_is_released(servers, make_proxy, is_free):
    proxy = make_proxy(servers[2])
    dlm = manager([*servers[:2], with_long_timeout(proxy)])
    warm(dlm, servers)
    for server in [] if is_free else servers[:2]:
        server.admin.set("r", "another", px=TTL_MS)
    proxy.delay = 0.3
    servers[2].admin.config_resetstat()
    if lock := with_fixed_value(dlm).lock("r", TTL_MS):
        dlm.unlock(lock)
    assert bool(lock) is is_free
    wait_until(lambda: "cmdstat_set" in servers[2].admin.info("commandstats") and not servers[2].get("r"))


class CustomClient(redis.asyncio.Redis):
    async def set(self, *args, **kwargs):
        return await super().set(*args, **kwargs)


@pytest.mark.parametrize("is_native", [True, False])
def test_cancelled_attempt_releases_grant(masters, make_proxy, is_native):
    (server,) = masters(1)
    proxy = make_proxy(server)

    async def main():
        url = with_long_timeout(proxy).url
        async with CustomClient.from_url(url) as client, AsyncRedlock([url if is_native else client]) as dlm:
            with_fixed_value(dlm)
            await dlm.unlock(await dlm.lock("r", TTL_MS))
            proxy.delay = 0.3
            call = asyncio.create_task(dlm.lock("r", TTL_MS))
            await asyncio.to_thread(wait_until, lambda: server.get("r"))
            if not call.cancel():
                await dlm.unlock(await call)
            await asyncio.to_thread(nothing_left, [server])

    asyncio.run(main())


@pytest.mark.timing
@also_through_delegates
def test_unlock_after_manual_pexpire(interface, delegates, masters):
    (server,) = masters(1)

    dlm = interface.manager([server], delegates=delegates)
    dlm.get_unique_id = lambda: uuid.uuid4().hex
    lock = dlm.lock("r", 500)
    assert type(lock) is Lock
    assert server.admin.pexpire("r", TTL_MS)
    time.sleep(0.6)
    dlm.unlock(lock)
    assert not server.get("r")


def test_failed_release_is_not_retried(masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = connected([proxy], [server])
    lock = dlm.lock("r", TTL_MS)
    proxy.stop()
    dlm.unlock(lock)
    proxy.accept()
    stays_locked(server)
