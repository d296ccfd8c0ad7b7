"""Mutexes and semaphores for asyncio."""

from __future__ import annotations

import asyncio
import itertools
import sys
import time
from unittest import mock

import pytest

from redlock import AsyncLease, AsyncMutex, AsyncRedlock, AsyncSemaphore, LockContended, LockLost
from redlock.testing import MemoryServers
from support.locks import amanager, nothing_left
from support.loops import run

pytestmark = pytest.mark.newest_python


def test_locked_sees_other_clients(interface, masters):
    servers = masters(1)
    mutex = interface.manager(servers).mutex("r")
    with interface.manager(servers).mutex("r"):
        assert mutex.locked() is True
    assert mutex.locked() is False


def test_unawaited_locked_has_no_truth_value():
    with pytest.raises(TypeError, match="await it"):
        bool(AsyncRedlock(MemoryServers()).mutex("r").locked())


def test_every_reentrant_level_raises_on_loss():
    masters = MemoryServers()
    mutex = AsyncRedlock(masters).mutex("r", reentrant=True)

    async def main():
        await mutex.acquire()
        await mutex.acquire()
        masters.lose("r")
        for call in (mutex.acquire, mutex.release, mutex.release):
            with pytest.raises(LockLost):
                await call()
        assert mutex.lease is None

    run(main())


def test_release_without_await(servers):
    mutex = amanager(servers).mutex("r", timeout=0)

    async def main():
        assert await mutex.acquire()
        assert (await mutex.locked(), await mutex.acquire(blocking=False)) == (True, False)
        with pytest.raises(LockContended):
            await mutex.acquire()
        mutex.release()
        assert (await mutex.locked(), await mutex.acquire(blocking=False)) == (False, True)
        await mutex.release()
        with pytest.raises(RuntimeError, match="not held"):
            mutex.release()
        await mutex.acquire()
        mutex.release()  # and the loop ends

    run(main())
    nothing_left(servers)


@pytest.mark.parametrize("permits", [1, 3])
@pytest.mark.parametrize("in_memory", [False, True])
def test_tasks_share_semaphore(servers, permits, in_memory):
    dlm = AsyncRedlock(MemoryServers(), retry_delay=0.01) if in_memory else amanager(servers)
    semaphore, inside, counts, full = dlm.semaphore("r", permits), set(), [], asyncio.Event()

    async def work():
        async with semaphore as lease:
            inside.add(lease)
            counts.append(len(inside))
            if len(inside) == permits:
                full.set()
            await full.wait()
            await asyncio.sleep(0.01)
            inside.remove(lease)

    async def main():
        await asyncio.gather(*(work() for _ in range(20)))

    run(main())
    assert (len(counts), max(counts)) == (20, permits)


def test_child_task_does_not_reenter(servers):
    mutex = amanager(servers).mutex("r", reentrant=True)

    async def main():
        async with mutex as outer:
            async with mutex as inner:
                assert inner is outer
            assert not await asyncio.create_task(mutex.acquire(blocking=False))

    run(main())
    nothing_left(servers)


def test_unawaited_inner_release_does_not_hide_loss(masters):
    (server,) = masters(1)
    mutex = amanager([server]).mutex("r", reentrant=True)

    async def main():
        async with mutex:
            await mutex.acquire()
            server.admin.set("r", "another")
            mutex.release()

    with pytest.raises(LockLost):
        run(main())


@pytest.mark.parametrize("is_nested", [False, True])
def test_loss_cancels_block(is_nested):
    masters = MemoryServers()
    mutex = AsyncRedlock(masters).mutex("r", reentrant=True)

    async def block():
        async with mutex, mutex:
            masters.lose("r")
            await asyncio.Event().wait()

    async def main():
        if is_nested:
            await mutex.acquire()
        with pytest.raises(LockLost):
            await block()
        with pytest.raises(LockLost if is_nested else RuntimeError):
            await mutex.release()

    run(main())


def test_loss_on_inner_exit_does_not_cancel_task(servers):
    mutex = amanager(servers).mutex("r", reentrant=True, ttl=0.3, renew=False)

    async def main():
        with pytest.raises(LockLost):
            async with mutex, mutex:
                time.sleep(0.3)  # noqa: ASYNC251 - so that the loop does not see the loss first
        await asyncio.sleep(0.01)

    run(main())


@pytest.mark.parametrize("permits", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_cancellation_at_any_step_leaks_no_permit(servers, permits):
    dlm = amanager(servers)
    semaphore = dlm.semaphore("r", permits)

    async def work():
        async with semaphore:
            await asyncio.sleep(0)

    async def main():
        await work()
        for step in itertools.count():
            task = asyncio.create_task(work())
            for _ in range(step + int(1.1**step)):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            await asyncio.to_thread(nothing_left, servers)
            assert dlm.stats().held == 0
            if not task.cancelled():
                return task.result()
        return None

    run(main())


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs inspect.markcoroutinefunction")
@pytest.mark.parametrize(
    "spec, methods",
    [(AsyncMutex, "acquire release locked owned"), (AsyncSemaphore, "acquire"), (AsyncLease, "release extend owned")],
)
def test_autospec_methods_are_awaitable(spec, methods):
    double = mock.create_autospec(spec, instance=True)

    async def main():
        async with double:
            for name in methods.split():
                await getattr(double, name)()
                getattr(double, name).assert_awaited_once()

    run(main())
