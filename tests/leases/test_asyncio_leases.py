"""Leases of `AsyncRedlock`: tasks, cancellation, and blocks that are cancelled when their lease is lost.

`test_both_managers.py` has what `Redlock` has as well.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import gc
import itertools
import sys
import time
import tracemalloc

import pytest

from redlock import AsyncLease, AsyncRedlock, LockContended, LockLost
from redlock._redlock import now
from support.locks import PROMPT, TTL, amanager, awarm, flush, held, nothing_left, occupy
from support.loops import KINDS, Turns, new_loop, run
from support.programs import Program
from support.servers import wait_until

SHORT = 300  # ms: a lease that expires within a test

counts_cancellations = pytest.mark.skipif(sys.version_info < (3, 11), reason="tasks do not count cancellations")


@pytest.fixture(params=KINDS)
def loop(request):
    """An event loop that is not running; `run` closes it."""
    made = new_loop(request.param)
    yield made
    made.close()


@pytest.fixture
def adlm(servers):
    return amanager(servers)


def _in_time(call):
    return asyncio.wait_for(call, TTL)


# -- holding and releasing ---------------------------------------------------------------------------------------------


def test_exception_in_the_block_is_not_replaced_by_a_loss_that_its_task_found(servers, adlm, loop):
    async def main():
        with pytest.raises(ZeroDivisionError):
            async with adlm.acquire("r", TTL) as lease:
                occupy(servers)
                with pytest.raises(LockLost):
                    await lease.extend()
                1 / 0  # noqa: B018
        flush(servers)

    run(main(), loop)
    nothing_left(servers)


def test_acquire_that_is_never_awaited_causes_a_warning():
    adlm = AsyncRedlock(["redis://127.0.0.1:1"])
    with pytest.warns(RuntimeWarning, match="never awaited"):
        forget(adlm.acquire("r", TTL))


@pytest.mark.parametrize(
    "begin",
    [asyncio.ensure_future, lambda call: asyncio.get_running_loop().create_task(call), asyncio.gather, _in_time],
)
def test_acquire_returns_a_coroutine_that_can_run_as_a_task(adlm, servers, loop, begin):
    async def main():
        found = await begin(adlm.acquire("r", TTL))
        lease = found[0] if isinstance(found, list) else found
        assert isinstance(lease, AsyncLease)
        await lease.release()

    run(main(), loop)
    nothing_left(servers)


def test_cancelled_acquire_task_leaves_no_lock(adlm, servers, loop):
    async def main():
        held_by_us = await adlm.acquire("r", TTL)
        task = asyncio.get_running_loop().create_task(adlm.acquire("r", TTL))
        await asyncio.sleep(0.05)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        await held_by_us.release()
        await (await asyncio.wait_for(adlm.acquire("r", TTL), TTL)).release()

    run(main(), loop)
    nothing_left(servers)


def test_acquire_that_is_closed_causes_no_warning(adlm, recwarn):
    call = adlm.acquire("r", TTL)
    call.close()
    del call
    gc.collect()
    assert [str(warning.message) for warning in recwarn] == []


def forget(acquisition):
    del acquisition
    gc.collect()


# -- loss --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("harm", [flush, occupy, None], ids=["forgotten", "taken over", "outlived"])
def test_loss_cancels_the_block_and_is_raised_at_its_end(servers, adlm, loop, harm):
    """The block is cancelled while the lease is still valid, or just when its validity ends."""
    told = []

    async def main():
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", SHORT, auto_extend=harm is not None) as lease:
                if harm:
                    harm(servers)
                try:
                    await asyncio.sleep(60)
                finally:
                    told.append(now())
        assert caught.value.resource == "r"
        assert caught.value.reason == ("taken over" if harm is occupy else "expired")
        assert isinstance(caught.value.__cause__, asyncio.CancelledError)
        assert lease.lost.is_set()
        assert lease.released_in_time is False
        assert told[0] < lease._state.expires_at + 0.2
        flush(servers)
        await asyncio.sleep(0.01)  # no cancellation is pending any more
        return "and on"

    assert run(main(), loop) == "and on"


def test_holder_is_told_of_hanging_masters_before_validity_ends(servers, adlm, loop):
    async def main():
        await awarm(adlm, servers)
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", 900, auto_extend=True) as lease:
                await asyncio.sleep(0.05)
                for server in servers:
                    server.freeze()
                try:
                    await asyncio.sleep(60)
                finally:
                    assert now() < lease._state.expires_at
        assert caught.value.reason == "unavailable"
        for server in servers:
            server.thaw()

    run(main(), loop)


def test_loss_while_the_loop_is_blocked_is_raised_at_the_end_of_the_block(servers, adlm, loop):
    """The blocked loop cannot report the loss sooner. A block that has ended is not cancelled."""

    async def main():
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", SHORT) as lease:
                time.sleep(SHORT * 3 / 1000)  # noqa: ASYNC251 - this test needs a blocked loop
                assert lease.lost.is_set()
                with pytest.raises(LockLost):
                    lease.ensure()
        assert caught.value.reason == "expired"
        await asyncio.sleep(0.01)

    run(main(), loop)


@counts_cancellations
def test_another_cancellation_during_a_loss_is_not_swallowed(servers, adlm, loop):
    async def main():
        async def hold():
            async with adlm.acquire("r", SHORT) as lease:
                try:
                    await asyncio.sleep(60)
                finally:
                    assert lease.lost.is_set()
                    asyncio.get_running_loop().call_soon(task.cancel)
                    await asyncio.sleep(60)

        task = asyncio.ensure_future(hold())
        await asyncio.wait([task])
        assert task.cancelled()

    run(main(), loop)
    nothing_left(servers)


@counts_cancellations
def test_loss_leaves_the_cancellation_count_of_the_task_unchanged(servers, adlm, loop):
    async def main():
        for ending in ("cancelled", "swallowed", "error"):
            with pytest.raises(ZeroDivisionError if ending == "error" else LockLost):
                async with adlm.acquire("r", 100):
                    try:
                        await asyncio.sleep(60)
                    except asyncio.CancelledError:
                        if ending == "error":
                            1 / 0  # noqa: B018
                        if ending == "cancelled":
                            raise
            assert asyncio.current_task().cancelling() == 0
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.05), adlm.acquire("r", TTL):
                await asyncio.sleep(60)

    run(main(), loop)
    nothing_left(servers)


def test_block_is_not_cancelled_if_its_own_extend_raised_the_loss(servers, adlm, loop):
    async def main():
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", TTL) as lease:
                occupy(servers)
                try:
                    await lease.extend()
                except LockLost:
                    await asyncio.sleep(0.02)
                    raise
        assert caught.value.reason == "taken over"
        flush(servers)

    run(main(), loop)


def test_block_is_cancelled_if_its_extend_timed_out_before_finding_the_loss(servers, through, loop):
    proxies = [through(server) for server in servers]
    adlm = amanager(proxies)

    async def main():
        await awarm(adlm, servers)
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", TTL) as lease:
                occupy(servers)
                for proxy in proxies:
                    proxy.delay = 0.2
                with pytest.raises(asyncio.TimeoutError):
                    await asyncio.wait_for(lease.extend(), 0.05)
                await asyncio.sleep(PROMPT)
                pytest.fail("it was not cancelled")
        assert caught.value.reason == "taken over"
        flush(servers)

    run(main(), loop)


@pytest.mark.parametrize("is_told_first", [False, True])
def test_block_is_cancelled_if_the_loss_comes_as_its_extend_is_cancelled(servers, through, loop, is_told_first):
    """The task does not run between the two events."""
    proxies = [through(server) for server in servers]
    adlm = amanager(proxies)

    async def main():
        def strike():
            for step in (lose, task.cancel) if is_told_first else (task.cancel, lose):
                step()

        def lose():
            lease._state.advance(TTL)
            assert lease.lost

        task = asyncio.current_task()
        await awarm(adlm, servers)
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", TTL) as lease:
                for proxy in proxies:
                    proxy.delay = 0.2
                asyncio.get_running_loop().call_later(0.05, strike)
                with pytest.raises(asyncio.CancelledError):
                    await lease.extend()
                if hasattr(task, "uncancel"):
                    task.uncancel()  # as an expired timeout does
                await asyncio.sleep(PROMPT)
                pytest.fail("it was not cancelled")
        assert caught.value.reason == "expired"

    run(main(), loop)


def test_block_is_cancelled_if_the_loss_comes_as_its_extend_succeeds(servers, adlm, loop):
    """The task does not run between the two events."""

    async def main():
        def lose():
            lease._state.advance(TTL)
            assert lease.lost

        @contextlib.contextmanager
        def lose_after(call):
            yield
            if call.operation == "extend":
                asyncio.get_running_loop().call_soon(lose)

        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", TTL) as lease:
                adlm.hooks = [lose_after]
                await lease.extend()
                await asyncio.sleep(PROMPT)
                pytest.fail("it was not cancelled")
        assert caught.value.reason == "expired"

    run(main(), loop)


@pytest.mark.parametrize("auto_extend", [False, True])
@pytest.mark.parametrize("waits", [False, True])
def test_block_of_a_lease_that_is_already_lost_is_cancelled_at_once(servers, adlm, loop, auto_extend, waits):
    async def main():
        lease = await adlm.acquire("r", TTL, auto_extend=auto_extend)
        occupy(servers)
        with pytest.raises(LockLost):
            await lease.extend()
        with pytest.raises(LockLost) as caught:
            async with lease:
                if waits:
                    await asyncio.sleep(PROMPT)
                    pytest.fail("it was not cancelled")
        assert caught.value.reason == "taken over"
        await asyncio.sleep(0.01)  # no cancellation is pending any more
        flush(servers)

    run(main(), loop)


def test_wait_for_the_loss_can_be_cancelled_at_the_moment_it_ends(servers, adlm, loop):
    """`asyncio.wait_for` of Python 3.10 and 3.11 would return the result instead."""

    async def main():
        lease = await adlm.acquire("r", TTL)
        waiting = asyncio.ensure_future(lease.lost.wait())
        await asyncio.sleep(0.01)
        await lease.release()
        waiting.cancel()
        await asyncio.wait([waiting])
        assert waiting.cancelled()

    run(main(), loop)


# -- renewal -----------------------------------------------------------------------------------------------------------


def test_auto_extend_keeps_a_lease_for_longer_than_its_ttl(servers, adlm, loop):
    async def main():
        async with adlm.acquire("r", SHORT, auto_extend=True) as lease:
            for _ in range(12):
                await asyncio.sleep(SHORT / 3000)
                lease.ensure()
                assert await adlm.lock("r", TTL) is False
        assert lease.released_in_time

    run(main(), loop)
    nothing_left(servers)


def test_auto_extend_keeps_a_lease_without_a_block(servers, adlm, loop):
    async def main():
        lease = await adlm.acquire("r", SHORT, auto_extend=True)
        await asyncio.sleep(SHORT * 3 / 1000)
        lease.ensure()
        await lease.release()
        assert len(asyncio.all_tasks()) <= 2  # this task, and the one that waits for it

    run(main(), loop)
    nothing_left(servers)


def test_hundreds_of_leases_are_renewed_over_a_few_connections(servers, adlm, loop):
    async def main():
        leases = await asyncio.gather(*(adlm_acquire(adlm, f"r{number}") for number in range(300)))
        await asyncio.sleep(2.5)
        for lease in leases:
            lease.ensure()
        # One for the loop, one for renewals, and one for what finished calls left undone.
        assert max(len(server.connections()) for server in servers) <= 3
        await asyncio.gather(*(lease.release() for lease in leases))

    run(main(), loop)
    nothing_left(servers)


async def adlm_acquire(adlm, name):
    return await adlm.acquire(name, 2000, auto_extend=True)


def test_auto_extended_lease_takes_less_than_1800_bytes_of_python_memory(servers, adlm):
    async def main():
        first = await adlm.acquire("first", TTL, auto_extend=True)  # it also allocates what all leases share
        tracemalloc.start()
        try:
            before, _ = tracemalloc.get_traced_memory()
            leases = [await adlm.acquire(f"r{number}", TTL, auto_extend=True) for number in range(1000)]
            gc.collect()  # otherwise reference cycles left by the calls count, too
            after, _ = tracemalloc.get_traced_memory()
        finally:
            tracemalloc.stop()
        for lease in [first, *leases]:
            await lease.release()
        assert (after - before) / len(leases) < 1800, "bytes of Python memory per lease"

    run(main())
    nothing_left(servers)


def test_auto_extended_lease_survives_an_outage_shorter_than_its_ttl(servers, adlm, loop):
    async def main():
        await awarm(adlm, servers)
        async with adlm.acquire("r", 2000, auto_extend=True) as lease:
            for server in servers[1:]:
                server.freeze()
            await asyncio.sleep(1)
            for server in servers[1:]:
                server.thaw()
            await asyncio.sleep(2)
            lease.ensure()

    run(main(), loop)
    nothing_left(servers)


def test_holder_can_also_extend_an_auto_extended_lease(servers, adlm, loop):
    async def main():
        async with adlm.acquire("r", TTL, auto_extend=True) as lease:
            await lease.extend(SHORT)  # later renewals use this ttl
            await asyncio.sleep(SHORT * 3 / 1000)
            lease.ensure()
            assert lease.ttl == SHORT < lease.remaining

    run(main(), loop)
    nothing_left(servers)


def test_auto_extended_lease_expires_after_max_hold(servers, adlm, loop):
    async def main():
        start = now()
        with pytest.raises(LockLost) as caught:
            async with adlm.acquire("r", SHORT, auto_extend=True, max_hold=0.5):
                await asyncio.sleep(60)
        assert caught.value.reason == "expired"
        assert 0.4 < now() - start < 5

    run(main(), loop)
    nothing_left(servers)


def test_on_lost_can_be_a_function_or_async_and_may_raise(servers, adlm, loop, caplog):
    told = []

    async def later(lease):
        await asyncio.sleep(0.01)
        told.append(lease)

    async def main():
        leases = []
        for on_lost in (told.append, later, lambda _: 1 / 0):
            lease = await adlm.acquire(f"r{len(leases)}", SHORT, auto_extend=True, on_lost=on_lost)
            leases.append(lease)
        released = await adlm.acquire("r", SHORT, auto_extend=True, on_lost=told.append)
        await released.release()
        flush(servers)
        await asyncio.sleep(1)
        assert set(told) == set(leases[:2])
        assert all(lease.lost.is_set() for lease in leases)

    run(main(), loop)
    assert "ZeroDivisionError" in caplog.text


def test_on_lost_sees_the_context_variables_of_acquire(servers, adlm, loop):
    request = contextvars.ContextVar("request", default=None)

    async def main():
        seen = asyncio.Queue()

        async def later(_):
            seen.put_nowait(request.get())

        for number, on_lost in enumerate([lambda _: seen.put_nowait(request.get()), later]):
            request.set(number)
            lease = await adlm.acquire("r", SHORT, auto_extend=True, on_lost=on_lost)
            request.set(None)
            flush(servers)
            assert await asyncio.wait_for(seen.get(), PROMPT) == number
            await lease.release()

    run(main(), loop)


def test_extend_that_races_with_the_release_leaves_no_key(servers, adlm, loop):
    """The release comes at any moment of the extension, also if a master has lost the key and gets it again."""

    async def main():
        await awarm(adlm, servers)
        for turn in range(200):
            lease = await adlm.acquire("r", TTL)
            if turn % 2:
                servers[turn % 3].admin.delete("r")
            extending = asyncio.ensure_future(lease.extend())
            for _ in range(turn // 8):
                await asyncio.sleep(0)
            if turn % 5 == 0:
                extending.cancel()
            await lease.release()
            await asyncio.gather(extending, return_exceptions=True)
            assert held(servers).count(None) >= 2
            nothing_left(servers)

    run(main(), loop)
    nothing_left(servers)


def test_release_waits_for_an_extension_in_progress(servers, through, loop):
    proxies = [through(server) for server in servers]
    adlm = amanager(proxies)

    async def main():
        await awarm(adlm, servers)
        async with adlm.acquire("r", TTL) as lease:
            await asyncio.sleep(0.05)
            for proxy in proxies:
                proxy.delay = 0.1
            servers[0].admin.delete("r")
            extending = asyncio.ensure_future(lease.extend())
            await asyncio.sleep(0.02)
            extending.cancel()
            await asyncio.sleep(0)
            extending.cancel()
        assert held(servers) == [None] * 3
        await asyncio.sleep(0.3)

    run(main(), loop)
    nothing_left(servers)


def test_release_during_an_extension_ends_without_free_descriptors(servers, through):
    """The thread that extends the lease needs a descriptor to wake the loop."""
    proxies = [through(server) for server in servers]
    source = """
    import asyncio, resource
    from redlock import AsyncRedlock

    async def main():
        lease = await AsyncRedlock(sys.argv[1:]).acquire("r", 3000, auto_extend=True)
        say("held")
        hear()
        most = resource.getrlimit(resource.RLIMIT_NOFILE)
        resource.setrlimit(resource.RLIMIT_NOFILE, (3, most[1]))
        await asyncio.wait_for(lease.release(), 20)
        resource.setrlimit(resource.RLIMIT_NOFILE, most)
        say(lease.released_in_time)

    asyncio.run(main())
    """

    def wait_for_an_extension():
        before = [proxy.sent for proxy in proxies]
        wait_until(lambda: all(proxy.sent > sent for proxy, sent in zip(proxies, before, strict=True)))

    with Program(source, *(proxy.url for proxy in proxies)) as program:
        assert program.hear() == "held"
        wait_for_an_extension()  # the first one makes new connections
        time.sleep(0.3)
        for proxy in proxies:
            proxy.delay = 0.4
        wait_for_an_extension()
        program.say()
        assert program.hear() == "True"


# -- cancellation ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("scene", ["new", "connected"])
@pytest.mark.parametrize("after", [False, True], ids=["before", "after"])
def test_task_cancelled_at_any_suspension_point_leaves_no_lock(masters, loop, scene, after):
    """The task acquires, extends, holds and releases a lease."""
    servers = masters(3)

    async def hold(adlm):
        async with adlm.acquire(["r", "s"], TTL) as lease:
            await lease.extend()
            await asyncio.sleep(0)

    async def free(servers):
        for _ in range(40):  # a master that the round did not wait for takes a moment longer
            if held(servers) + held(servers, "s") == [None] * 6:
                return
            await asyncio.sleep(0.005)
        raise AssertionError

    async def main(turns):
        for turn in itertools.count(1):
            adlm = amanager(servers)
            if scene == "connected":
                await awarm(adlm, servers)
            reached = await turns.cancel_at(turn, hold(adlm), after=after)
            await free(servers)
            if not reached:
                return turn - 1
        return None

    with Turns() as turns:
        assert run(main(turns), loop) >= 6
    nothing_left(servers)


# -- the rest ----------------------------------------------------------------------------------------------------------


def test_a_synchronized_function_holds_a_lease_while_it_runs(servers, adlm, loop):
    @adlm.synchronized(lambda number, **_: f"job:{number}", TTL, timeout=0)
    async def job(number, *, wait=0.0):
        """Does it."""
        assert await adlm.locked(f"job:{number}")
        await asyncio.sleep(wait)
        return number

    async def main():
        assert (job.__name__, job.__doc__) == ("job", "Does it.")
        assert await asyncio.gather(job(1), job(2)) == [1, 2]
        running = asyncio.ensure_future(job(3, wait=0.1))
        await asyncio.sleep(0.05)
        with pytest.raises(LockContended):
            await job(3)
        assert await running == 3

    run(main(), loop)
    nothing_left(servers)
    with pytest.raises(TypeError, match=r"Redlock\.synchronized"):
        adlm.synchronized("r", TTL)(lambda: None)


def test_synchronized_accepts_decorated_functions_and_callable_objects(servers, adlm, loop):
    async def job():
        return await adlm.locked("r")

    class Job:
        async def __call__(self):
            return await job()

    decorated = functools.wraps(job)(lambda: job())  # noqa: PLW0108 - not an async function itself

    async def main():
        for each in (decorated, Job(), functools.partial(job)):
            assert await adlm.synchronized("r", TTL)(each)()

    run(main(), loop)
    nothing_left(servers)


@pytest.mark.skipif(sys.version_info >= (3, 14), reason="asyncio itself hangs if a child exits its parent's task")
def test_forked_child_does_not_hold_its_parents_lease(masters):
    servers = masters(3)
    source = """
    import asyncio
    from redlock import AsyncRedlock, LockLost
    adlm = AsyncRedlock(sys.argv[1:])

    async def main():
        async with adlm.acquire("r", 20000, auto_extend=True) as lease:
            pid = os.fork()
            if pid == 0:
                code = 0 if lease.lost.reason == "forked" and lease.remaining == 0 else 1
                try:
                    lease.ensure()
                    code = 2
                except LockLost:
                    pass
                sys.exit(code)  # leaves the block, which must not release the parent's lease
            say(os.waitpid(pid, 0)[1])
            lease.ensure()
            say(await adlm.locked("r"))

    asyncio.run(main())
    """
    with Program(source, *(server.url for server in servers)) as program:
        code, out, _ = program.finish()  # Python 3.12 and later warn about such forks
    assert (code, out.split()) == (0, ["0", "True"])
    nothing_left(servers)
    wait_until(lambda: not any(server.connections() for server in servers))


# -- tasks cancelled twice, and dropped leases -------------------------------------------------------------------------


def run_and_close(main):
    """Run `main` and close the loop, like a program that ignores all other tasks."""
    loop = asyncio.new_event_loop()
    loop.run_until_complete(main)
    loop.close()
    gc.collect()  # the tasks


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # from tasks of a closed loop
@pytest.mark.parametrize("ends", [asyncio.run, run_and_close], ids=["tasks are cancelled", "tasks are abandoned"])
@pytest.mark.parametrize("by_hand", [True, False], ids=["extended by hand", "kept"])
def test_task_cancelled_again_and_again_during_an_extension_leaves_no_lock(servers, through, by_hand, ends):
    proxies = [through(server) for server in servers]

    async def hold(adlm, entered):
        async with adlm.acquire("r", TTL if by_hand else 3000, auto_extend=not by_hand) as lease:
            entered.set()
            for proxy in proxies:
                proxy.delay = 0.15
            if by_hand:
                await lease.extend()
            await asyncio.sleep(60)

    async def main():
        adlm = amanager(proxies)
        await awarm(adlm, servers)
        entered = asyncio.Event()
        task = asyncio.create_task(hold(adlm, entered))
        await entered.wait()
        await asyncio.sleep(0.1 if by_hand else 1.1)  # an extension is in progress now
        for _ in range(3):  # the block, its release, and the wait for the release
            task.cancel()
            await asyncio.sleep(0.02)
        assert task.cancelled()

    ends(main())
    nothing_left(servers, 1.0)
