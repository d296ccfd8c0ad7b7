"""A lock or permit is released only through the handle that acquired it, and the release takes effect immediately."""

from __future__ import annotations

import _thread
import asyncio
import contextlib
import contextvars
import gc
import logging
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor, as_completed

import pytest

from redlock import AsyncRedlock, CannotObtainLock, LockContended, LockLost, QuorumUnavailable, Redlock
from redlock.testing import MemoryServers
from support.locks import HANG_TIMEOUT, amanager, awarm, held, log_without_stalls, manager, nothing_left, occupy
from support.loops import run
from support.programs import Program
from support.proxy import Mode
from support.servers import wait_until

pytestmark = pytest.mark.two_pythons

# -- which hold is released --------------------------------------------------------------------------------------------


def test_permit_is_released_through_its_lease(interface, servers):
    semaphore = interface.manager(servers).semaphore("r", 2)
    outer, inner = semaphore.acquire(), semaphore.acquire()
    inner.release()
    inner.release()
    assert outer.remaining
    assert held(servers, outer.name).count(outer.key) >= 2
    assert semaphore.acquire(blocking=False).name == inner.name
    assert not hasattr(semaphore, "release")


def test_acquire_in_child_task_releases_own_hold(servers):
    dlm, events = amanager(servers), []
    mutex = dlm.mutex("r")

    async def second():
        await asyncio.create_task(mutex.acquire())
        events.append("second holds it")
        await mutex.release()

    async def main():
        await asyncio.create_task(mutex.acquire())
        first = mutex.lease
        await dlm.force_release("r")
        task = asyncio.create_task(second())
        await asyncio.wait([task], timeout=0.5)
        events.append("first releases")
        with pytest.raises(LockLost):
            await mutex.release()
        await task
        assert first.lost

    run(main())
    assert events == ["first releases", "second holds it"]
    assert dlm.stats().held == 0
    nothing_left(servers)


def test_exit_stacks_release_own_permits():
    semaphore = Redlock(MemoryServers()).semaphore("r", 3)
    stacks = [contextlib.ExitStack() for _ in range(3)]
    leases = [stack.enter_context(semaphore) for stack in stacks]
    stacks[1].close()
    assert [lease.remaining > 0 for lease in leases] == [True, False, True]
    del stacks
    gc.collect()
    assert leases[0].remaining, "a garbage-collected stack has not exited its block"


def test_async_exit_stacks_release_own_permits():
    semaphore = AsyncRedlock(MemoryServers()).semaphore("r", 3)

    async def main():
        stacks = [contextlib.AsyncExitStack() for _ in range(3)]
        leases = [await stack.enter_async_context(semaphore) for stack in stacks]
        await stacks[1].aclose()
        assert [lease.remaining > 0 for lease in leases] == [True, False, True]

    run(main())


@pytest.mark.parametrize("is_read", [False, True], ids=["semaphore", "read lock"])
def test_direct_exit_releases_own_tasks_lease(masters, is_read):
    dlm = amanager(masters(1))
    lock = dlm.rwlock("r").read if is_read else dlm.semaphore("r", 3)

    async def forward(entered, leave):
        lease = await lock.__aenter__()
        entered.set()
        await leave.wait()
        assert lease.remaining
        await lock.__aexit__(None, None, None)
        assert not lease.remaining

    async def main():
        leaves, tasks = [asyncio.Event() for _ in range(3)], []
        for leave in leaves:
            tasks.append(asyncio.create_task(forward(entered := asyncio.Event(), leave)))
            await asyncio.wait_for(entered.wait(), 30)
        for index in (1, 0, 2):
            leaves[index].set()
            await tasks[index]

    run(main())


def test_direct_exit_from_other_context_releases_oldest_permit(caplog):
    semaphore = Redlock(MemoryServers()).semaphore("r", 3)
    leases = [contextvars.Context().run(semaphore.__enter__) for _ in range(2)]
    semaphore.__exit__(None, None, None)
    assert [lease.remaining > 0 for lease in leases] == [False, True]
    semaphore.__exit__(None, None, None)
    assert caplog.text.count("oldest permit") == 1


def test_semaphore_rejects_second_direct_enter_by_same_caller():
    semaphore = Redlock(MemoryServers()).semaphore("r", 3)
    lease = semaphore.__enter__()
    with pytest.raises(RuntimeError, match=r"keep the lease that acquire\(\) returns"):
        semaphore.__enter__()
    other = semaphore.acquire()
    semaphore.__exit__(None, None, None)
    assert (lease.remaining, other.remaining > 0) == (0, True)
    with pytest.raises(RuntimeError, match="not entered"):
        semaphore.__exit__(None, None, None)


def test_exit_lookup_does_not_release():
    mutex = Redlock(MemoryServers()).mutex("r")
    leave = mutex.__exit__
    lease = mutex.__enter__()
    del leave
    assert lease.remaining


def test_pushed_exit_releases_matching_hold():
    dlm = Redlock(MemoryServers())
    pushed, other = dlm.mutex("r", reentrant=True), dlm.semaphore("s", 1)
    with pushed, contextlib.ExitStack() as stack:
        pushed.acquire()
        stack.push(pushed)
        other.__enter__()
    assert (dlm.locked("r"), dlm.locked("s")) == (False, True)
    other.__exit__(None, None, None)
    assert not dlm.locked("s")


def test_force_released_acquisition_spares_next_lease():
    dlm, leases = Redlock(MemoryServers()), []
    mutex = dlm.mutex("r")

    @contextlib.contextmanager
    def overtake(call):
        yield
        if not leases:
            dlm.hooks = []
            dlm.force_release("r")
            assert mutex.acquire(blocking=False)
            leases.append(mutex.lease)

    dlm.hooks = [overtake]
    assert not mutex.acquire(blocking=False)
    assert leases[0].remaining


def test_cached_exit_method_is_reusable():
    mutex = Redlock(MemoryServers()).mutex("r")
    leave = mutex.__exit__
    for _ in range(2):
        mutex.__enter__()
        leave(None, None, None)
        assert not mutex.locked()


# -- callers that share a thread ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("has_held_before", [False, True])
def test_requests_sharing_thread_do_not_reenter(has_held_before, caplog):
    """FastAPI runs each step of a dependency in any thread of a pool, and in a copy of the request's context."""
    mutex = Redlock(MemoryServers()).mutex("r", reentrant=True, timeout=0.05)
    if has_held_before:
        with mutex:
            pass

    def dependency():
        with mutex:
            yield

    first = dependency()
    contextvars.copy_context().run(next, first)
    with pytest.raises(LockContended, match=r"held by \S+, which acquired it"):
        contextvars.copy_context().run(next, dependency())
    with ThreadPoolExecutor(1) as pool:
        pool.submit(next, first, None).result()
    assert not mutex.locked()
    assert not caplog.records


def test_reentry_requires_same_thread_and_context():
    mutex, context = Redlock(MemoryServers()).mutex("r", reentrant=True), contextvars.Context()
    context.run(mutex.acquire)
    with ThreadPoolExecutor(1) as pool:
        assert not pool.submit(context.run, mutex.acquire, blocking=False).result()
    assert not context.copy().run(mutex.acquire, blocking=False)
    with pytest.raises(RuntimeError, match="another thread, task or context"):
        context.copy().run(mutex.release)
    assert context.run(mutex.acquire, blocking=False)


@pytest.mark.parametrize("reentrant", [False, True])
@pytest.mark.parametrize("name", ["a", ["b", "a"]])
def test_thread_self_deadlock_warns(servers, caplog, reentrant, name, timed):
    with manager(servers).mutex("a", reentrant=reentrant):
        start = time.time()
        with pytest.raises(LockContended, match="already holds the lock"):
            manager(servers).mutex(name, reentrant=reentrant, timeout=1.2 if timed else 0.05).acquire()
    (record,) = caplog.records
    assert (record.levelno, "already holds the lock" in record.message) == (logging.WARNING, True)
    if timed:
        assert record.created < start + 1


def test_task_self_deadlock_warns_only_holder(servers, caplog):
    dlm = amanager(servers)

    async def main():
        async with dlm.semaphore("r", 2), dlm.semaphore("r", 2):
            assert not await asyncio.create_task(dlm.semaphore("r", 2).acquire(timeout=0.05))
            assert log_without_stalls(caplog) == []
            with pytest.raises(LockContended, match="already holds the lock"):
                await dlm.semaphore("r", 2, timeout=0.05).acquire()

    run(main())
    assert "already holds the lock" in caplog.text


@pytest.mark.slow
def test_possible_deadlock_is_logged_once(servers, caplog, monkeypatch):
    monkeypatch.setattr("redlock._core.registry.DEADLOCK_WARNING_DELAY", 1)
    dlm = amanager(servers)

    async def take_in_task(name):
        async with dlm.mutex(name):
            pass

    async def main():
        async with contextlib.AsyncExitStack() as stack:
            await stack.enter_async_context(dlm.mutex("given up"))
            given_up = asyncio.create_task(dlm.mutex("given up", timeout=0.01).acquire())
            await asyncio.wait([given_up])
            assert isinstance(given_up.exception(), CannotObtainLock)
            await stack.enter_async_context(dlm.mutex("of a stranger"))
            tasks = [contextvars.Context().run(asyncio.create_task, take_in_task("of a stranger"))]
            await stack.enter_async_context(dlm.mutex("of a child"))
            await stack.enter_async_context(dlm.mutex("a later one"))
            tasks += [asyncio.create_task(take_in_task("of a child")) for _ in range(2)]
            await asyncio.to_thread(wait_until, lambda: caplog.text.count("a deadlock") >= 2)
        await asyncio.gather(*tasks)

    run(main())
    assert sorted(record.args for record in caplog.records) == [("'of a child'",), ("'of a stranger'",)]


@pytest.mark.slow
@pytest.mark.parametrize("permits", [1, 2])
def test_thread_pool_deadlock_is_logged(masters, caplog, monkeypatch, permits):
    """FastAPI runs each step of a synchronous dependency in a pool, so the holder needs a free thread to release."""
    monkeypatch.setattr("redlock._core.registry.DEADLOCK_WARNING_DELAY", 0.5)
    (server,) = masters(1)
    dlm, names = manager([server]), ["r", "r::rlpermit:2"][:permits]

    def dependency():
        with dlm.semaphore("r", permits) if permits > 1 else dlm.mutex("r"):
            yield

    for name in names:
        occupy([server], name)  # so the waits begin before this process holds anything
    requests = [dependency() for _ in range(4)]
    with ThreadPoolExecutor(4) as pool:
        steps = {pool.submit(contextvars.Context().run, next, request): request for request in requests}
        wait_until(lambda: dlm.stats().waiting == 4)
        server.admin.delete(names[-1])
        try:
            wait_until(lambda: "a deadlock" in caplog.text)
            assert len(caplog.records) == 1
        finally:
            for step in as_completed(steps):
                next(steps[step], None)


# -- callers that cannot send the release ------------------------------------------------------------------------------


@pytest.mark.parametrize("then", ["blocks", "stops"])
@pytest.mark.parametrize("renew", [True, pytest.param(False, marks=pytest.mark.slow)])
@pytest.mark.parametrize("handle", ["mutex", "lease"])
@pytest.mark.parametrize("in_memory", [False, True])
def test_unawaited_release_without_running_loop(servers, then, renew, handle, in_memory):
    memory = MemoryServers()
    dlm = AsyncRedlock(memory) if in_memory else amanager(servers)
    mutex, loop = dlm.mutex("r", renew=renew), asyncio.new_event_loop()

    async def main():
        await mutex.acquire()
        (mutex if handle == "mutex" else mutex.lease).release()
        loop.stop()
        if then == "blocks":
            nothing_left(servers)
            assert not any(server.get("r") for server in memory)

    task = loop.create_task(main())
    loop.run_forever()
    task.result()
    nothing_left(servers)
    assert not any(server.get("r") for server in memory)
    run(asyncio.sleep(0.1), loop)


def test_closing_loop_releases_lock(servers):
    mutex, loop = amanager(servers).mutex("r"), asyncio.new_event_loop()
    loop.set_exception_handler(lambda *_: None)  # the task is destroyed while it is pending

    async def block():
        async with mutex:
            loop.stop()
            await asyncio.sleep(60)

    task = loop.create_task(block())
    loop.run_forever()
    mutex.lease._on_event("check")  # as the event thread does each second
    assert mutex.lease.remaining  # a stopped loop may run again
    loop.close()
    wait_until(lambda: mutex.lease is None)
    wait_until(lambda: not manager(servers).locked("r"))
    task.get_coro().close()


@pytest.mark.slow
def test_block_outlives_acquiring_loop(servers):
    dlm, stack = amanager(servers), contextlib.AsyncExitStack()
    acquired = asyncio.run(dlm.semaphore("r", 1).acquire())
    entered = asyncio.run(stack.enter_async_context(dlm.mutex("s")))

    async def main():
        async with acquired, stack:
            await asyncio.sleep(2.2)  # the holders are checked each second
            assert acquired.remaining
            assert entered.remaining

    run(main())


def test_closing_acquire_coroutine_releases_lock(servers):
    async def main():
        acquiring = amanager(servers).mutex("r").acquire()
        await asyncio.wait([acquiring.send(None)])
        wait_until(lambda: any(held(servers)))
        acquiring.close()
        await asyncio.to_thread(nothing_left, servers)

    run(main())


def test_closing_acquire_coroutine_releases_later_grant(masters):
    (server,) = masters(1)

    async def main():
        server.admin.config_resetstat()
        acquiring = amanager([server]).mutex("r").acquire()
        round_end = acquiring.send(None)
        acquiring.close()
        await asyncio.wait([round_end], timeout=HANG_TIMEOUT)
        assert "cmdstat_set" in server.admin.info("commandstats")
        await asyncio.to_thread(nothing_left, [server])

    run(main())


DAEMONS = """
dlm = Redlock(sys.argv[2:])
shared, turns = dlm.mutex("r"), threading.Semaphore(0)
def work(number):
    while True:
        with dlm.mutex(f"r{number}") if sys.argv[1] == "own" else shared:
            turns.release()
            time.sleep({"long": 60, "short": 0.001, "own": 0}[sys.argv[1]])
for number in range(4):
    threading.Thread(target=work, args=(number,), daemon=True).start()
for _ in range(1 if sys.argv[1] == "long" else 20):
    turns.acquire()
while sys.argv[1] == "long" and dlm.stats().waiting < 3:
    time.sleep(0.01)
"""


@pytest.mark.parametrize(
    "blocks",
    [
        pytest.param("long", marks=pytest.mark.slow),
        pytest.param("short", marks=pytest.mark.timing),
        pytest.param("own", marks=pytest.mark.timing),
    ],
)
def test_daemon_threads_leak_no_lock_at_exit(servers, blocks):
    """Process exit waits only 100 ms for acquisitions that are in flight."""
    for _ in range(5):
        with Program(DAEMONS, blocks, *(server.url for server in servers)) as program:
            assert program.finish() == (0, "", "")
        assert not any(manager(servers).locked(name) for name in ("r", "r0", "r1", "r2", "r3"))


FROZEN = """
import asyncio
from redlock import AsyncRedlock
in_thread = lambda: take(Redlock(sys.argv[2:]))
in_loop = lambda: asyncio.run(atake(AsyncRedlock(sys.argv[2:])))
threading.Thread(target=in_thread if sys.argv[1] == "thread" else in_loop, daemon=True).start()
hear()
"""


@pytest.mark.parametrize("caller", ["thread", "loop"])
def test_in_flight_acquisition_is_released_at_exit(masters, make_proxy, caller, timed):
    """The interpreter stops a daemon thread permanently, so the thread never reads the reply."""
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.allowed_sets = 0
    # A real exit waits only one second for the release.
    source = FROZEN if timed else f"{FROZEN}from redlock._redlock import finish; finish({HANG_TIMEOUT})"
    with Program(source, caller, f"{proxy.url}?socket_timeout=600") as program:
        wait_until(lambda: proxy.sets)
        proxy.mode = Mode.SWALLOW_REPLIES
        proxy.allowed_sets = 1
        wait_until(lambda: server.get("r"))
        proxy.forget()
        proxy.mode = Mode.PASS
        assert program.finish() == (0, "", "")
    nothing_left([server])


class Interrupt(Exception):  # noqa: N818 - as KeyboardInterrupt
    pass


@pytest.fixture
def signaling():
    """An iterator that leaves a signal pending, whose handler raises. Unlike a call, `in` does not run handlers."""

    def interrupt(*_):
        raise Interrupt

    if threading.current_thread() is not threading.main_thread():
        pytest.skip("only the main thread runs signal handlers")
    before = signal.signal(signal.SIGUSR1, interrupt)
    gc.disable()  # the handler could run in Hypothesis's collector callback, where Python discards exceptions
    yield map(_thread.interrupt_main, [signal.SIGUSR1])
    gc.enable()
    signal.signal(signal.SIGUSR1, before)


@pytest.mark.parametrize("end", ["block of lease", "block of mutex"])
@pytest.mark.parametrize("in_memory", [False, True])
def test_signal_in_last_statement_releases_lock(servers, signaling, end, in_memory):
    dlm = Redlock(MemoryServers()) if in_memory else manager(servers)
    mutex = dlm.mutex("r")
    if end != "block of mutex":
        mutex.acquire()
    handle = mutex if "mutex" in end else mutex.lease
    with pytest.raises(Interrupt) as caught, handle:  # noqa: F841 - its traceback refers to everything
        _ = -1 in signaling
    assert mutex.lease is None
    wait_until(lambda: not dlm.locked("r"), 2)


@pytest.mark.parametrize("handle", ["lease", "mutex"])
def test_signal_in_last_async_statement_releases_lock(servers, signaling, handle):
    dlm = amanager(servers)

    async def main():
        lock = dlm.mutex("r") if handle == "mutex" else await dlm.semaphore("r", 1).acquire()
        with pytest.raises(Interrupt) as caught:  # noqa: F841
            async with lock:
                _ = -1 in signaling
        await asyncio.to_thread(nothing_left, servers)

    run(main())


# -- custom clients ----------------------------------------------------------------------------------------------------


def test_custom_client_gets_consistent_permit_names(interface, servers):
    clients = interface.clients(servers)
    for client in clients:  # a namespace, as a wrapper would add it
        own_set, own_eval = client.set, client.eval
        client.set = lambda name, *rest, own=own_set, **options: own(f"app:{name}", *rest, **options)
        client.eval = lambda script, count, name, *rest, own=own_eval: own(script, count, f"app:{name}", *rest)
    semaphore = interface.redlock(clients).semaphore("r", 2)
    leases = [semaphore.acquire(), semaphore.acquire()]
    wait_until(lambda: servers[0].keys() == {b"app:r", b"app:r::rlpermit:2"})
    for lease in leases:
        lease.release()
    nothing_left(servers)


@pytest.mark.timing
@pytest.mark.parametrize("end", ["cancelled", "returns", "release without await"])
def test_asyncio_run_waits_for_slow_client_release(servers, end):
    class Client:
        def __init__(self, server, delay=0):
            self.admin, self.delay = server.admin, delay

        async def set(self, *arguments, **options):
            return self.admin.set(*arguments, **options)

        async def eval(self, *arguments):
            await asyncio.sleep(self.delay)
            return self.admin.eval(*arguments)

    mutex = AsyncRedlock([Client(servers[0]), Client(servers[1]), Client(servers[2], 0.2)]).mutex("r")

    async def block():
        async with mutex:
            await asyncio.sleep(60 if end == "cancelled" else 0.05)

    async def main():
        task = asyncio.create_task(mutex.acquire() if end == "release without await" else block())
        await asyncio.to_thread(wait_until, lambda: all(held(servers)))
        if end != "cancelled":
            await task
        if end == "release without await":
            mutex.release()

    asyncio.run(main())
    assert held(servers) == [None] * 3


# -- a timeout bounds the whole call -----------------------------------------------------------------------------------


@pytest.mark.timing
def test_timeout_includes_pending_release(servers):
    dlm = amanager(servers)
    mutex = dlm.mutex("r")

    async def main():
        await awarm(dlm, servers)
        await mutex.acquire()
        for server in servers:
            server.freeze()
        mutex.release()  # waits for the servers for five seconds
        with pytest.raises(QuorumUnavailable):
            await asyncio.wait_for(mutex.acquire(timeout=0.6), 2)

    run(main())
