"""A `with` block that lost its lock does not block other callers, and never sees the next holder's lease."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import gc
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from redlock import AsyncRedlock, LockContended, LockLost, Redlock
from redlock.testing import MemoryServers
from support.locks import HANG_TIMEOUT, amanager, held, manager
from support.loops import run
from support.programs import Program
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons

KINDS = {
    "mutex": lambda dlm, **options: dlm.mutex("r", **options),
    "reentrant": lambda dlm, **options: dlm.mutex("r", reentrant=True, **options),
    "writer": lambda dlm, **options: dlm.rwlock("r", **options).write,
    "semaphore": lambda dlm, **options: dlm.semaphore("r", 1, **options),
}
CAUSES = {"max_hold": {"max_hold": 0.5}, "no renewal": {"ttl": 0.5, "renew": False}, "force_release": {}}
# The next holder has the same options, so its block must finish before the short lease expires.
every_cause = pytest.mark.parametrize(
    "cause", [pytest.param(cause, marks=pytest.mark.timing if options else ()) for cause, options in CAUSES.items()]
)


@contextlib.contextmanager
def hung_in(lock):
    """Keep another thread inside a `with` block. Yield its lease, and a function that runs code in that thread."""
    with ThreadPoolExecutor(1) as thread, contextlib.ExitStack() as block:

        def there(function):
            return thread.submit(function).result(HANG_TIMEOUT)

        yield there(partial(block.enter_context, lock)), there
        with pytest.raises(LockLost):
            there(block.close)


@every_cause
@pytest.mark.parametrize("lock", KINDS)
def test_next_thread_acquires_after_loss(masters, lock, cause):
    dlm = manager(masters(1))
    lock = KINDS[lock](dlm, timeout=3, **CAUSES[cause])
    with hung_in(lock) as (lost, _):
        if cause == "force_release":
            dlm.force_release("r")
        for _ in range(2):
            with lock as lease:
                assert lease is not lost


@every_cause
@pytest.mark.parametrize("lock", KINDS)
def test_next_task_acquires_when_lost_task_ignores_cancel(masters, lock, cause):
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
        hung = pool.submit(job, partial(may_end.wait, HANG_TIMEOUT))
        wait_until(lambda: server.get("r"))
        wait_until(lambda: job(lambda: "done"), 3)
        may_end.set()
        assert isinstance(hung.exception(), LockLost)


@pytest.mark.parametrize("reentrant", [False, True])
def test_lost_block_is_isolated_from_successor(masters, reentrant):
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
            with pytest.raises(RuntimeError, match="held by a with block"):
                in_first(mutex.release)
            with pytest.raises(LockLost if reentrant else LockContended):
                in_first(mutex.acquire)
            # A thread without the successor's context may work for a lost call.
            assert contextvars.Context().run(lambda: mutex.lease) is first
    assert held([server]) == [current.key]
    mutex.release()
    assert held([server]) == [None]


def test_lost_task_and_children_never_see_next_lease(masters):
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


def test_thread_outliving_lost_block_never_sees_next_lease(masters):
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


def test_lease_is_visible_after_lost_bare_acquire(masters):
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


def test_lost_block_keeps_own_context_out(masters, caplog):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r")
    with pytest.raises(LockLost), mutex as lost:
        dlm.force_release("r")
        assert not mutex.acquire(timeout=0.1)
        assert mutex.lease is lost
    assert caplog.text.count("its holder has not released it") == 1


# -- ownership is recorded, not inferred -------------------------------------------------------------------------------


def lose_a_block(dlm, mutex):
    """Enter a block, lose its lock and exit. Return a copy of the context inside the block."""
    with pytest.raises(LockLost), mutex as lease:
        inherited = contextvars.copy_context()
        dlm.force_release(mutex.name)
        assert not lease.owned()
    return inherited


@pytest.mark.parametrize("max_hold", [None, pytest.param(0.3, marks=pytest.mark.timing)])
def test_abandoned_generator_does_not_block_next_request(masters, max_hold):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r", max_hold=max_hold, timeout=3)

    def stream():
        with mutex as lease:
            yield lease

    def next_request():
        with dlm.mutex("another lock"), mutex as lease:
            assert mutex.lease is lease

    abandoned = stream()
    first = contextvars.Context().run(next, abandoned)
    if max_hold is None:
        dlm.force_release("r")
        assert not first.owned()
    assert first.lost.wait(HANG_TIMEOUT)
    contextvars.Context().run(next_request)


def test_health_check_sees_current_lease_after_loss(masters):
    dlm = manager(masters(1))
    leader = dlm.mutex("r")

    def check():
        with dlm.mutex("another lock"):
            return leader.lease, leader.owned()

    with ThreadPoolExecutor(1) as health_check:
        for _ in range(2):
            lose_a_block(dlm, leader)
            with leader as lease:
                assert health_check.submit(check).result() == (lease, True)


def test_health_check_task_sees_current_lease_after_loss(masters):
    dlm = amanager(masters(1))
    leader = dlm.mutex("r")

    async def check():
        async with dlm.mutex("another lock"):
            return leader.lease, await leader.owned()

    async def main():
        async with leader:
            healthy = contextvars.copy_context()
        with pytest.raises(LockLost):
            async with leader:
                await dlm.force_release("r")
        after_the_loss = contextvars.copy_context()
        async with leader as lease:
            for context in (contextvars.Context(), healthy, after_the_loss):
                assert await context.run(asyncio.create_task, check()) == (lease, True)

    run(main())


def test_caller_sees_current_lease_after_lost_block_exits(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r")
    lose_a_block(dlm, mutex)
    contextvars.Context().run(mutex.acquire)
    assert mutex.owned()
    mutex.release()


def test_context_of_lost_block_never_sees_later_lease(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r")
    inherited = [lose_a_block(dlm, mutex) for _ in range(3)]

    def use_locks():
        with dlm.mutex("another lock"), mutex as own:
            assert mutex.lease is own

    inherited[1].run(use_locks)
    gc.collect()
    with mutex:
        assert [context.run(lambda: (mutex.lease, mutex.owned())) for context in inherited] == [(None, False)] * 3


def test_context_of_lost_block_sees_other_mutex_lease(masters):
    dlm = manager(masters(1))
    inherited = lose_a_block(dlm, lost := dlm.mutex("r"))
    with (other := dlm.mutex(lost.name)) as lease:
        assert inherited.run(lambda: other.lease) is lease


@pytest.mark.parametrize("use", ["block", "acquire", "lost block", "lost acquire", "inherited", "new mutexes"])
@pytest.mark.slow
def test_ownership_record_is_bounded(use, caplog, monkeypatch):
    monkeypatch.setattr("redlock._core.queries.MAX_PERMITS", 2)  # or each force_release reads 1,000 keys
    caplog.set_level("ERROR", "redlock")
    dlm = Redlock(MemoryServers(1))
    mutex, context = dlm.mutex("r"), contextvars.Context()

    def once():
        if use == "block":
            with mutex:
                pass
        elif "acquire" in use:
            mutex.acquire()
            if use == "lost acquire":
                dlm.force_release("r")
            with contextlib.suppress(LockLost):
                contextvars.Context().run(mutex.release)
        else:
            inherited = lose_a_block(dlm, dlm.mutex("r") if use == "new mutexes" else mutex)
            if use != "lost block":
                return inherited  # as if each block started the task that runs the next one
        return None

    for _ in range(50):
        context = context.run(once) or context
    gc.collect()  # tracebacks refer to the mutexes
    context = context.run(once) or context
    (record,) = (value for variable, value in context.items() if variable.name == "redlock.holds")
    assert len(record) <= 3


@pytest.mark.timing
def test_unrenewed_task_is_canceled_when_successor_enters(masters):
    dlm = amanager(masters(1))
    mutex = dlm.mutex("r", renew=False)

    async def first(has_entered):
        async with mutex:
            has_entered.set()
            await asyncio.sleep(HANG_TIMEOUT)

    async def main():
        task = asyncio.create_task(first(has_entered := asyncio.Event()))
        await has_entered.wait()
        await dlm.force_release("r")
        async with mutex:
            await asyncio.wait([task], timeout=0.4)  # the periodic check would take a second
            assert task.done()
        assert isinstance(task.exception(), LockLost)

    run(main())


@pytest.mark.timing
def test_unrenewed_thread_is_notified_when_successor_enters(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r", renew=False)
    with hung_in(mutex) as (lost, _), ThreadPoolExecutor(1) as pool:
        is_lost = pool.submit(lost.lost.wait)
        wait_until(lambda: "_ended" in vars(lost))
        dlm.force_release("r")
        with mutex:
            assert is_lost.result(0.4)


def test_lost_manual_enter_blocks_next_caller_until_exit(interface, masters):
    """A manual `__exit__` cannot tell which hold is its own, so there must be only one candidate."""
    dlm = interface.manager(masters(1))
    mutex = dlm.mutex("r", timeout=0.1)
    contextvars.Context().run(mutex.__enter__)
    dlm.force_release("r")
    with pytest.raises(LockContended):
        contextvars.Context().run(mutex.__enter__)
    with pytest.raises(LockLost):
        contextvars.Context().run(mutex.__exit__, None, None, None)
    contextvars.Context().run(mutex.__enter__)
    contextvars.Context().run(mutex.__exit__, None, None, None)


def test_manual_exit_does_not_release_lost_with_block(masters):
    dlm = manager(masters(1))
    mutex = dlm.mutex("r", timeout=3)
    with hung_in(mutex):
        dlm.force_release("r")
        lease = contextvars.Context().run(mutex.__enter__)
        contextvars.Context().run(mutex.__exit__, None, None, None)
        assert (lease.remaining, lease.lost.is_set()) == (0, False)


# -- sys.exit() --------------------------------------------------------------------------------------------------------


class Shutdown(SystemExit):
    """Like Celery's `WorkerShutdown`, which its worker catches by class."""


def in_block(servers, body):
    with Redlock(servers).mutex("r"):
        body()


def in_exit_stack(servers, body):
    with contextlib.ExitStack() as stack:
        stack.enter_context(Redlock(servers).semaphore("r", 2).acquire())
        body()


def in_decorated(servers, body):
    Redlock(servers).skip_if_locked("r")(body)()


def in_async_block(servers, body):
    async def main():
        try:
            async with AsyncRedlock(servers).mutex("r"):
                body()
        except SystemExit as error:
            return error

    raise asyncio.run(main())


@pytest.mark.parametrize("enter", [in_block, in_exit_stack, in_decorated, in_async_block])
@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("args", [(), (None,), (0,), (False,), (3,), ("message",), ([],)], ids=str)
def test_successful_exit_fails_after_loss(enter, is_lost, args):
    servers = MemoryServers()

    def body():
        if is_lost:
            servers.lose("r")
        raise Shutdown(*args)

    with pytest.raises(Shutdown) as caught:
        enter(servers, body)
    if is_lost and args in [(), (None,), (0,), (False,)]:
        assert caught.value.code.startswith("lock 'r")
        assert " is not held: " in caught.value.code
        assert str(caught.value) == caught.value.code
    else:
        assert (caught.value.code, caught.value.args) == (SystemExit(*args).code, args)


def test_exit_after_early_release_succeeds():
    with pytest.raises(SystemExit) as caught, Redlock(MemoryServers()).mutex("r") as lease:
        sys.exit(lease.release())
    assert caught.value.code is None


EXITING_LEADER = """
from redlock import LockLost
dlm = Redlock([sys.argv[1]])
while True:
    try:
        with dlm.mutex("r", renew=False):
            if fork() == 0:
                sys.exit(0)
            say(os.wait()[1])
            dlm.force_release("r")
            sys.exit(0)
    except LockLost:
        say("ignored the shutdown")
"""


@pytest.mark.linux("fork")
def test_exit_code_reports_loss_but_not_in_forked_child(masters):
    with Program(EXITING_LEADER, masters(1)[0].url) as program:
        code, out, err = program.finish()
    assert (code, out) == (1, "0\n")
    assert err.startswith("lock 'r' is not held: ")
