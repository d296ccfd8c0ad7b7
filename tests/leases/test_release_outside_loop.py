"""An asyncio lock can be released where no event loop is running, whether or not the caller awaits that later."""

from __future__ import annotations

import asyncio
import gc
import weakref

import pytest
import redis.asyncio

from redlock import AsyncRedlock, LockLost
from redlock.testing import MemoryServers
from support.clients import AsyncCustomClient
from support.locks import HANG_TIMEOUT, log_without_stalls, with_long_timeout
from support.restarts import LONG_TTL
from support.servers import wait_until

pytestmark = pytest.mark.newest_python


async def acquire_mutex(adlm, **options):
    mutex = adlm.mutex("r", ttl=LONG_TTL, **options)
    await mutex.acquire()
    return mutex.release, mutex.lease


async def acquire_permit(adlm):
    lease = await adlm.semaphore("r", 1, ttl=LONG_TTL).acquire()
    return lease.release, lease


async def acquire_read_lease(adlm):
    lease = await adlm.rwlock("r", ttl=LONG_TTL).read.acquire()
    return lease.release, lease


async def enter_block(adlm):
    mutex = adlm.mutex("r", ttl=LONG_TTL)
    lease = await mutex.__aenter__()
    return lambda: mutex.__aexit__(None, None, None), lease


every_kind = pytest.mark.parametrize(
    "adlm, acquire",
    [
        (client, acquire)
        for client in ("url", "custom", "memory")
        for acquire in (acquire_mutex, acquire_permit, acquire_read_lease, enter_block)
        if (client, acquire) != ("custom", acquire_read_lease)  # not supported
    ],
    indirect=["adlm"],
)


class ClientForAnyLoop(AsyncCustomClient):
    """Opens a connection for each command, because redis-py binds a connection to one event loop."""

    async def execute_command(self, *args, **options):
        address = self.connection_pool.connection_kwargs
        async with redis.asyncio.Redis(host=address["host"], port=address["port"]) as client:
            return await client.execute_command(*args, **options)


@pytest.fixture
def loop():
    loop = asyncio.new_event_loop()
    yield loop
    loop.close()


@pytest.fixture
def adlm(request, masters, loop):
    url = with_long_timeout(masters(1)[0]).url
    lists = {"url": [url], "custom": [ClientForAnyLoop.from_url(url)], "memory": MemoryServers()}
    adlm = AsyncRedlock(lists[request.param])
    yield adlm
    loop.run_until_complete(adlm.aclose())


async def wait_until_free(adlm):
    async with adlm.mutex("r", timeout=HANG_TIMEOUT):
        pass


def is_freed(reference):
    gc.collect()
    return reference() is None


def await_from_thread(loop, release):
    def wait():
        asyncio.run_coroutine_threadsafe(release(), loop).result()

    loop.run_until_complete(asyncio.to_thread(wait))


def await_in_same_loop(loop, release):
    loop.run_until_complete(release())


def await_in_second_loop(_, release):
    asyncio.run(release())


@every_kind
@pytest.mark.parametrize("is_kept", [True, False], ids=["kept", "dropped"])
def test_unawaited_release_frees_lock(adlm, loop, caplog, acquire, is_kept):
    objects = list(loop.run_until_complete(acquire(adlm)))
    lease = weakref.ref(objects[1])
    loop.run_until_complete(asyncio.to_thread(lambda: objects[0]().close()))
    if not is_kept:
        objects.clear()
        gc.collect()

    loop.run_until_complete(wait_until_free(adlm))
    objects.clear()
    wait_until(lambda: is_freed(lease), what="the lease to be freed")
    assert log_without_stalls(caplog) == []


@pytest.mark.parametrize("adlm", ["custom", "memory"], indirect=True)
def test_unawaited_release_does_not_leak_unrenewed_lease(adlm, loop):
    release, lease = loop.run_until_complete(acquire_mutex(adlm, renew=False))
    release().close()
    reference = weakref.ref(lease)
    del release, lease
    assert is_freed(reference)


@every_kind
@pytest.mark.parametrize("wait", [await_in_same_loop, await_from_thread, await_in_second_loop])
@pytest.mark.parametrize("is_lost", [False, True], ids=["held", "lost"])
def test_awaited_release_confirms_or_raises(adlm, loop, acquire, wait, is_lost):
    release, _ = loop.run_until_complete(acquire(adlm))
    if is_lost:
        loop.run_until_complete(adlm.force_release("r"))
        with pytest.raises(LockLost):
            wait(loop, release)
    else:
        wait(loop, release)
    assert not loop.run_until_complete(adlm.locked("r"))
