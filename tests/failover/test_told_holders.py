"""A restored key ends one TTL after its holder was told of the loss, and no sooner, while the block stays open.

Each holder below keeps its block open until the test sets `done`. They all run at the same time, through one restart.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from redlock import AsyncRedlock, LockLost, Redlock
from support.locks import HANG_TIMEOUT, take
from support.loops import run
from support.restarts import LONG_TTL, restart_until_restored
from support.servers import wait_until

TTL = 3  # seconds
POLL = 0.05
TOLD, WORKING = [], []


def told(holder):
    TOLD.append(holder)
    return holder


def working(holder):
    WORKING.append(holder)
    return holder


async def wait_for(event):
    while not event.is_set():  # noqa: ASYNC110 - a threading.Event
        await asyncio.sleep(POLL)


# -- holders that are told ---------------------------------------------------------------------------------------------


@told
def catches_ensure(test):
    with test.mutex() as lease:
        while not test.done.wait(POLL):
            with contextlib.suppress(Exception):
                lease.ensure()


@told
def polls_remaining(test):
    with test.mutex() as lease:
        while not test.done.wait(POLL):
            assert lease.remaining <= TTL


@told
def waits_for_lost(test):
    with test.mutex() as lease:
        lease.lost.wait()
        test.done.wait()


@told
def calls_owned(test):
    with test.mutex() as lease:
        test.restored.wait()
        assert not lease.owned()
        test.done.wait()


@told
def on_lost_returns(test):
    with test.mutex(on_lost=lambda _: None):
        test.done.wait()


@told
def inner_block_raises(test):
    mutex = test.mutex(reentrant=True)
    with mutex:
        with pytest.raises(LockLost), mutex:
            test.restored.wait()
        test.done.wait()


@told
async def async_on_lost_returns(test):
    async with test.mutex(on_lost=lambda _: asyncio.sleep(0)):
        with contextlib.suppress(asyncio.CancelledError):
            await wait_for(test.done)
        await wait_for(test.done)


@told
async def cancelled_task_ends(test):
    async def lead():
        await stack.enter_async_context(test.mutex())
        await wait_for(test.done)

    async with contextlib.AsyncExitStack() as stack:
        await asyncio.wait([asyncio.ensure_future(lead())])
        await wait_for(test.done)


@told
async def cancelled_task_returns(test):
    async def lead():
        await stack.enter_async_context(test.mutex())
        with contextlib.suppress(asyncio.CancelledError):
            await wait_for(test.done)

    async with contextlib.AsyncExitStack() as stack:
        await asyncio.ensure_future(lead())
        await wait_for(test.done)


# -- holders that may still be working ---------------------------------------------------------------------------------


@working
def never_looks(test):
    with test.mutex():
        test.done.wait()


@working
def only_observed(test):
    with test.mutex() as lease:
        while not test.done.wait(POLL):
            test.dlm.stats(), repr(lease), repr(lease.lost)


@working
def on_lost_waits_for_work(test):
    with test.mutex(on_lost=lambda lease: lease.lost.reason and test.done.wait()):
        test.done.wait()


@working
def inner_block_raises_its_own_error(test):
    mutex = test.mutex(reentrant=True)
    with mutex:
        with pytest.raises(KeyError), mutex:
            test.restored.wait()
            raise KeyError
        test.done.wait()


@working
async def swallows_cancellation(test):
    async with test.mutex():
        with contextlib.suppress(asyncio.CancelledError):
            await wait_for(test.done)
        await wait_for(test.done)


@working
async def async_on_lost_waits_for_work(test):
    async with test.mutex(on_lost=lambda lease: lease.lost.reason and wait_for(test.done)):
        try:
            await wait_for(test.done)
        finally:
            await wait_for(test.done)


@working
async def task_ended_before_loss(test):
    """As with an application's startup hook. The loss cancels nothing, so nobody has learned of it."""
    async with contextlib.AsyncExitStack() as stack:
        await asyncio.ensure_future(stack.enter_async_context(test.mutex()))
        await wait_for(test.done)


def hold(holder, url, **events):
    is_async = inspect.iscoroutinefunction(holder)
    dlm = (AsyncRedlock if is_async else Redlock)([url])
    test = SimpleNamespace(dlm=dlm, mutex=functools.partial(dlm.mutex, holder.__name__, ttl=TTL), **events)
    with pytest.raises(LockLost):
        run(holder(test)) if is_async else holder(test)


def test_only_told_holders_lose_their_restored_keys(spawn, timed):
    server = spawn()
    restored, done = threading.Event(), threading.Event()
    kept = {holder.__name__.encode() for holder in WORKING}
    holders = TOLD + WORKING
    with ThreadPoolExecutor(len(holders)) as threads:
        results = [threads.submit(hold, holder, server.url, restored=restored, done=done) for holder in holders]
        try:
            wait_until(lambda: len(server.keys()) == len(holders))
            time.sleep(0.2)  # for the inner blocks
            server.restart()
            wait_until(lambda: len(server.keys()) == len(holders), what="the restored keys")
            restored_at = time.monotonic()
            time.sleep(0.2)
            restored.set()
            if timed:
                time.sleep(TTL - 0.5)
                assert len(server.keys()) == len(holders)

            wait_until(lambda: server.keys() <= kept, 1 if timed else HANG_TIMEOUT, "the end of the told holders' keys")
            time.sleep(max(0, restored_at + TTL + 1.5 - time.monotonic()))
            assert server.keys() == kept
        finally:
            restored.set()
            done.set()
    for result in results:
        result.result()
    assert server.keys() == set()


@pytest.mark.slow
def test_log_says_how_long_key_is_kept(spawn, caplog):
    server = spawn()
    dlm = Redlock([server.url])
    acquired = take(dlm, "acquired", ttl=LONG_TTL)
    with pytest.raises(LockLost), dlm.mutex("block", ttl=LONG_TTL) as lease:
        restart_until_restored(server, lease)
        wait_until(lambda: caplog.text.count("is lost:") == 2)
    with pytest.raises(LockLost):
        acquired.release()
    first, second = sorted(message for message in caplog.messages if "is lost:" in message)
    assert first.endswith("kept until release() or the lease's deadline")
    assert second.endswith(
        f"kept until the block exits, but only for {LONG_TTL} s once the holder has noticed the loss"
        ", unless it was extended earlier"
    )
