"""redis-py's idiom `if lock.owned(): lock.release()` never releases a lost lock. The mutex must stay usable."""

from __future__ import annotations

import asyncio
import contextvars
import inspect
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockLost, QuorumUnavailable, Redlock
from support.locks import manager

LOCKS = {
    "mutex": lambda dlm: dlm.mutex("r"),
    "reentrant": lambda dlm: dlm.mutex("r", reentrant=True),
    "writer": lambda dlm: dlm.rwlock("r").write,
}


@pytest.fixture
def server(masters):
    return masters(1)[0]


@pytest.fixture(params=[Redlock, AsyncRedlock])
def dlm(request, server):
    return request.param([f"{server.url}?socket_timeout=20"])


@pytest.fixture(params=LOCKS)
def lock(request, dlm):
    return LOCKS[request.param](dlm)


async def done(result):
    """Return the result of a call to either API."""
    return await result if inspect.isawaitable(result) else result


async def job(lock, work=lambda: None):
    assert await done(lock.acquire(blocking=False))
    try:
        work()
    finally:
        if await done(lock.owned()):
            await done(lock.release())


@pytest.mark.parametrize("runner", ["same task", "new task", "new thread"])
def test_job_runs_again_after_loss(server, lock, runner):
    async def run(coroutine):
        if runner == "new thread":
            await asyncio.to_thread(asyncio.run, coroutine)
        else:
            await (asyncio.create_task(coroutine) if runner == "new task" else coroutine)

    async def main():
        for _ in range(2):
            await run(job(lock, server.admin.flushall))
            assert not await done(lock.locked())
            await run(job(lock))
            assert server.get("r") is None

    asyncio.run(main())
    assert lock.lease is None


def test_late_release_does_not_free_successor(server, lock):
    async def successor(acquired, may_release):
        assert await done(lock.acquire(blocking=False))
        acquired.set_result(lock.lease)
        await may_release.wait()
        await done(lock.release())

    async def main():
        await job(lock, server.admin.flushall)
        for _ in range(2):
            acquired, may_release = asyncio.Future(), asyncio.Event()
            task = asyncio.create_task(successor(acquired, may_release))
            await asyncio.wait([acquired, task], return_when=asyncio.FIRST_COMPLETED)
            assert not await done(lock.owned())
            with pytest.raises(LockLost):
                await done(lock.release())
            assert contextvars.Context().run(lambda: lock.lease) is acquired.result()
            assert server.get("r") == acquired.result().key
            may_release.set()
            await task

    asyncio.run(main())


def test_bystander_cannot_give_up_hold_and_refusal_is_logged(server, caplog):
    mutex = manager([server]).mutex("r")
    mutex.acquire()
    server.admin.flushall()
    with ThreadPoolExecutor(1) as bystander:
        assert not bystander.submit(mutex.owned).result()
        for _ in range(2):
            assert not bystander.submit(mutex.acquire, blocking=False).result()
    assert caplog.text.count("its holder has not released it") == 1
    with pytest.raises(LockLost):
        mutex.release()


def test_job_runs_again_after_owned_raised(server):
    mutex = manager([server]).mutex("r")
    with pytest.raises(QuorumUnavailable):
        asyncio.run(job(mutex, server.kill))
    server.start()
    asyncio.run(job(mutex))


@pytest.mark.parametrize("how", ["in another thread", "through __exit__"])
def test_indirect_late_release_does_not_free_successor(server, how):
    mutex = manager([server]).mutex("r")
    mutex.acquire()
    server.admin.flushall()
    assert not mutex.owned()
    successor = contextvars.Context()
    successor.run(mutex.acquire)
    if how == "in another thread":
        with ThreadPoolExecutor() as pool, pytest.raises(LockLost):
            pool.submit(mutex.release).result()
    else:
        with pytest.raises(RuntimeError, match="this caller lost"):
            mutex.__exit__(None, None, None)
    assert successor.run(mutex.owned)
    successor.run(mutex.release)
