"""Only `release()` ends an `acquire()`, even after a loss. A late release can therefore never free a successor."""

from __future__ import annotations

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockLost, Redlock
from support.locks import manager, with_long_timeout
from support.servers import wait_until

LOCKS = {
    "mutex": lambda dlm: dlm.mutex("r"),
    "reentrant": lambda dlm: dlm.mutex("r", reentrant=True),
    "writer": lambda dlm: dlm.rwlock("r").write,
}


@pytest.fixture(params=[Redlock, AsyncRedlock])
def dlm(request, server):
    return request.param([f"{server.url}?socket_timeout=20"])


@pytest.fixture(params=LOCKS)
def lock(request, dlm):
    return LOCKS[request.param](dlm)


async def done(result):
    """Return the result of a call to either API."""
    return await result if inspect.isawaitable(result) else result


def test_lost_lock_keeps_others_out_until_release(server, lock, caplog):
    async def job():
        is_acquired = await done(lock.acquire(blocking=False))
        if is_acquired:
            await done(lock.release())
        return is_acquired

    async def main():
        await done(lock.acquire())
        server.admin.flushall()
        assert not await done(lock.owned())
        for _ in range(2):
            assert not await asyncio.create_task(job())
        with pytest.raises(LockLost):
            await done(lock.release())
        assert await asyncio.create_task(job())

    asyncio.run(main())
    assert caplog.text.count("its holder has not released it; call release()") == 1
    assert server.get("r") is None


@pytest.mark.parametrize("next_caller", ["same thread", "another thread"])
def test_any_thread_can_release_after_loss(server, next_caller):
    mutex = manager([with_long_timeout(server)]).mutex("r")
    with ThreadPoolExecutor(1) as first, ThreadPoolExecutor(1) as second:
        pool = first if next_caller == "same thread" else second
        first.submit(mutex.acquire).result()
        server.admin.flushall()
        assert not first.submit(mutex.owned).result()
        assert not pool.submit(mutex.acquire, blocking=False).result()
        with pytest.raises(LockLost):
            pool.submit(mutex.release).result()
        assert pool.submit(mutex.acquire, blocking=False).result()
    mutex.release()
    assert server.get("r") is None


def test_successor_waits_for_late_release(server, caplog):
    mutex = manager([with_long_timeout(server)]).mutex("r")
    with ThreadPoolExecutor(1) as pool:
        pool.submit(mutex.acquire).result()
        server.admin.flushall()
        assert not pool.submit(mutex.owned).result()
        successor = pool.submit(mutex.acquire, timeout=60)
        wait_until(lambda: successor.done() or "has not released it" in caplog.text)
        assert not successor.done()
        with pytest.raises(LockLost):
            mutex.release()
    assert successor.result()
    assert server.get("r") == mutex.lease.key
    mutex.release()
