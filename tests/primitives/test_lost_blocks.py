"""A block that has lost its lock holds up nobody, and never sees the lease of its successor."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from redlock import LockContended, LockLost
from support.locks import PROMPT, amanager, held, manager
from support.loops import run
from support.servers import wait_until

KINDS = {
    "mutex": lambda dlm, **options: dlm.mutex("r", **options),
    "reentrant": lambda dlm, **options: dlm.mutex("r", reentrant=True, **options),
    "writer": lambda dlm, **options: dlm.rwlock("r", **options).write,
    "semaphore": lambda dlm, **options: dlm.semaphore("r", 1, **options),
}
CAUSES = {"max_hold": {"max_hold": 0.5}, "no renewal": {"ttl": 0.5, "renew": False}, "force_release": {}}


@contextlib.contextmanager
def hung_in(lock):
    """Have another thread stay in a block. Give its lease, and a function that runs code there."""
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as block:

        def there(function):
            return thread.submit(function).result(PROMPT)

        yield there(partial(block.enter_context, lock)), there
        with pytest.raises(LockLost):
            there(block.close)


@pytest.mark.timing
@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("lock", KINDS)
def test_the_next_thread_gets_the_lock(masters, lock, cause):
    dlm = manager(masters(1))
    lock = KINDS[lock](dlm, timeout=3, **CAUSES[cause])
    with hung_in(lock) as (lost, _):
        if cause == "force_release":
            dlm.force_release("r")
        for _ in range(2):
            with lock as lease:
                assert lease is not lost


@pytest.mark.timing
@pytest.mark.parametrize("cause", CAUSES)
@pytest.mark.parametrize("lock", KINDS)
def test_the_next_task_gets_the_lock_although_the_lost_one_ignores_its_cancellation(masters, lock, cause):
    dlm = amanager(masters(1))
    lock = KINDS[lock](dlm, timeout=3, **CAUSES[cause])

    async def hang(has_entered, may_end):
        async with lock:
            has_entered.set()
            while not may_end.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await may_end.wait()

    async def main():
        has_entered, may_end = asyncio.Event(), asyncio.Event()
        hung = asyncio.create_task(hang(has_entered, may_end))
        await has_entered.wait()
        if cause == "force_release":
            await dlm.force_release("r")
        try:
            async with lock:
                pass
        finally:
            may_end.set()
        with pytest.raises(LockLost):
            await hung

    run(main())


@pytest.mark.timing
def test_skip_if_locked_runs_again_after_max_hold(masters):
    (server,), may_end = masters(1), threading.Event()

    @manager([server]).skip_if_locked("r", max_hold=0.5)
    def job(work):
        return work()

    with ThreadPoolExecutor(1) as pool:
        hung = pool.submit(job, partial(may_end.wait, PROMPT))
        wait_until(lambda: server.get("r"))
        wait_until(lambda: job(lambda: "done"), 3)
        may_end.set()
        assert isinstance(hung.exception(), LockLost)


@pytest.mark.parametrize("reentrant", [False, True])
def test_a_lost_call_sees_and_releases_nothing_of_its_successor(masters, reentrant):
    (server,) = masters(1)
    dlm = manager([server])
    mutex = dlm.mutex("r", fencing=True, reentrant=reentrant, timeout=1)
    with hung_in(mutex) as (first, in_first):
        dlm.force_release("r")
        with hung_in(mutex) as (second, in_second):
            dlm.force_release("r")
            assert not in_second(mutex.owned)
            assert not mutex.locked()
            assert mutex.acquire()
            current = mutex.lease
            assert first.token < second.token < current.token
            assert (in_first(lambda: mutex.lease), in_second(lambda: mutex.lease)) == (first, second)
            assert (in_first(mutex.owned), in_second(mutex.owned), mutex.owned()) == (False, False, True)
            with pytest.raises(RuntimeError, match="a with block holds it"):
                in_first(mutex.release)
            with pytest.raises(LockLost if reentrant else LockContended):
                in_first(mutex.acquire)
            # A thread without the successor's context may work for a lost call.
            assert contextvars.Context().run(lambda: mutex.lease) is first
    assert held([server]) == [current.key]
    mutex.release()
    assert held([server]) == [None]


def test_a_lost_task_and_its_children_never_see_the_lease_of_their_successor(masters):
    dlm = amanager(masters(1))
    report = dlm.mutex("r", timeout=1)

    @report
    async def write(has_entered, may_end):
        own = report.lease
        has_entered.set()
        with contextlib.suppress(asyncio.CancelledError):  # the loss ends this wait
            await may_end.wait()
        seen.append((report.lease is own, await asyncio.to_thread(lambda: report.lease is own), await report.owned()))

    async def start():
        has_entered, may_end = asyncio.Event(), asyncio.Event()
        task = asyncio.create_task(write(has_entered, may_end))
        await asyncio.wait_for(has_entered.wait(), 3)
        return task, may_end

    async def main():
        hung, _ = await start()
        await dlm.force_release("r")
        successor, may_end = await start()
        with pytest.raises(LockLost):
            await hung
        may_end.set()
        await successor

    seen = []
    run(main())
    assert seen == [(True, True, False), (True, True, True)]


def test_a_thread_that_outlives_its_lost_call_never_sees_the_lease_of_the_successor(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r", timeout=3)
    with contextlib.suppress(LockLost), mutex as lease:
        outliving = contextvars.copy_context()  # as in `asyncio.to_thread`
        dlm.force_release("r")
        assert not lease.owned()
    for _ in range(2):
        with mutex as successor:
            assert outliving.run(lambda: (mutex.lease, mutex.owned())) == (None, False)
            assert mutex.lease is contextvars.copy_context().run(lambda: mutex.lease) is successor
            assert contextvars.Context().run(lambda: mutex.lease) is successor, "a new thread can help the successor"


def test_after_the_loss_of_a_bare_acquire_each_caller_still_sees_the_lease(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r", timeout=3)
    mutex.acquire()
    dlm.force_release("r")
    assert not mutex.owned()
    with pytest.raises(LockLost):
        mutex.release()
    contextvars.copy_context().run(mutex.acquire)  # as under `asyncio.wait_for` before Python 3.12
    assert mutex.owned()
    mutex.release()


def test_a_lost_block_keeps_its_own_caller_out_since_both_would_have_one_context(masters, caplog):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r")
    with pytest.raises(LockLost), mutex as lost:
        dlm.force_release("r")
        assert not mutex.acquire(timeout=0.1)
        assert mutex.lease is lost
    assert caplog.text.count("its holder has not released it") == 1
