"""Stateful Hypothesis tests of the public API: arbitrary call sequences against one lock, on real servers.

`Clients` uses three managers with one lease each. `Callers` uses threads or tasks that share one mutex or semaphore.
Unlike the simulation, which stops at the binding, these tests include the Python layer. Set ``STATEFUL_EXAMPLES=500``
to run more sequences, including new ones. Steps that don't apply are no-ops, because preconditions would make the
sequences timing-dependent.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from redlock import AsyncRedlock, CannotObtainLock, LockContended, LockLost, Redlock
from support.background import LoopThread
from support.interface import Blocking
from support.locks import held, take
from support.servers import wait_until

EXAMPLES = int(os.environ.get("STATEFUL_EXAMPLES", "0"))
NAMES = (f"r{number}" for number in itertools.count())

CLIENTS = st.integers(0, 2)
AGES = st.sampled_from([1, 1, 2, 3])  # 1 is the newest lease
TTLS = st.sampled_from([30, 0.3]) | st.integers(20, 60_000).map(lambda ms: ms / 1000)
PAUSES = st.sampled_from([0.02, 0.12, 0.35])
OPTIONS = {"client": CLIENTS, "ttl": TTLS, "renews": st.booleans(), "max_hold": st.sampled_from([None, 0.3, 20])}


@dataclass
class Holder:
    """A lease, and what the test knows about it."""

    lease: Any
    on_lost_calls: list[None] | None
    hold_until: float | None
    is_inside: bool = False
    is_released: bool = False
    is_forced: bool = False
    is_overtaken: bool = False  # another lease was acquired before this one was released


class Clients(RuleBasedStateMachine):
    def __init__(self, servers, routes, loop):
        super().__init__()
        self.servers, self.routes, self.loop, self.name = servers, routes, loop, next(NAMES)
        # With a long timeout, a client receives every reply, even on a busy machine.
        urls = [[f"{proxy.url}?socket_timeout=20" for proxy in route] for route in routes]
        self.managers = [Redlock(urls[0]), Blocking(AsyncRedlock(urls[1]), loop.run), Redlock(urls[2])]
        self.holders = []
        self.dropped_until = 0.0  # the holder of a dropped lease may rely on it until then

    def pick(self, age):
        return self.holders[-age:][0] if self.holders else None

    @initialize(**OPTIONS)
    def begin(self, **options):
        self.acquire(**options)

    @rule(**OPTIONS)
    def acquire(self, client, ttl, renews, max_hold):
        calls = [] if renews else None
        options = {"max_hold": max_hold, "on_lost": lambda _: calls.append(None)} if renews else {}
        try:
            lease = take(self.managers[client], self.name, ttl=ttl, timeout=0, renew=renews, **options)
        except CannotObtainLock:
            pass
        except LockLost:  # on a busy machine, a short lease can expire before `acquire` returns it
            assert min(ttl, options.get("max_hold") or ttl) < 2, "a healthy lease was lost on acquisition"
        else:
            assert time.monotonic() >= self.dropped_until, "a dropped lease was released"
            for holder in self.holders:
                holder.is_overtaken |= not holder.is_released
            self.holders.append(Holder(lease, calls, time.monotonic() + max_hold if renews and max_hold else None))

    @rule(age=AGES)
    def enter(self, age):
        if (holder := self.pick(age)) and not holder.is_inside:
            remaining = holder.lease.remaining
            try:
                holder.lease.__enter__()
            except LockLost:
                assert not holder.lease.remaining
            else:
                assert remaining, "a block began without its lock"
                holder.is_inside = True

    @rule(age=AGES)
    def leave(self, age):
        self.enter(age)
        if (holder := self.pick(age)) and holder.is_inside:
            start, remaining = time.monotonic(), holder.lease.remaining
            try:
                holder.lease.__exit__(None, None, None)
            except LockLost:
                assert holder.is_forced or remaining < 10, "a healthy block raised"
            else:
                assert remaining, "a block outlasted its lease without raising"
                # Replies after the deadline prove nothing, because the key may have expired after the block exited.
                if time.monotonic() < start + remaining:
                    assert not holder.is_overtaken, "another client had the lock, and the block did not raise"
            holder.is_inside, holder.is_released = False, True

    @rule(age=AGES, ttl=TTLS)
    def extend(self, age, ttl):
        if holder := self.pick(age):
            remaining = holder.lease.remaining
            with contextlib.suppress(LockLost):
                holder.lease.extend(ttl)
                assert remaining, "an invalid lease was extended"

    @rule(age=AGES)
    def release(self, age):
        if holder := self.pick(age):
            remaining = holder.lease.remaining
            try:
                holder.lease.release()
            except LockLost:
                assert holder.is_forced or remaining < 10, "the release of a healthy lease raised"
            holder.is_released = True
            assert not holder.lease.remaining

    @rule()
    def drop(self):
        if self.holders and not self.holders[-1].is_inside:
            holder = self.holders.pop()
            if not holder.is_forced:
                self.dropped_until = max(self.dropped_until, time.monotonic() + holder.lease.remaining)

    @rule(takes_over=st.booleans(), **OPTIONS)
    def force_release(self, takes_over, **options):
        self.dropped_until = 0.0
        for holder in self.holders:
            holder.is_forced = True
        self.managers[options["client"]].force_release(self.name)
        if takes_over:
            self.acquire(**options)

    @rule(other=CLIENTS, **OPTIONS)
    def take_over_during_a_block(self, other, **options):
        """A sequence that random steps rarely produce."""
        self.acquire(**options)
        self.enter(1)
        before = len(self.holders)
        self.force_release(takes_over=True, **options | {"client": other})
        self.leave(1 + len(self.holders) - before)

    @rule(seconds=PAUSES, ttl=st.none() | TTLS)
    def block_the_loop(self, seconds, ttl):
        """Time passes with the loop blocked, perhaps while an extension is in flight."""

        async def block_soon():
            asyncio.get_running_loop().call_later(0.005, time.sleep, seconds)

        self.loop.run(block_soon())
        if ttl:
            self.extend(1, ttl)
        self.loop.run(asyncio.sleep(0.01))

    @rule(client=CLIENTS, delays=st.tuples(*[st.sampled_from([0, 0.01, 0.06])] * 3), replies=st.booleans())
    def delay(self, client, delays, replies):
        for proxy, seconds in zip(self.routes[client], delays, strict=True):
            proxy.delay, proxy.delay_requests = (seconds, 0) if replies else (0, seconds)

    @invariant()
    def one_lease_is_valid_at_most(self):
        assert not any(each.is_overtaken and not each.is_forced and each.lease.remaining for each in self.holders)

    @invariant()
    def a_quorum_keeps_the_lock_for_the_remaining_time(self):
        for holder in self.holders:
            start, remaining = time.monotonic(), holder.lease.remaining
            if remaining and not holder.is_forced:
                found = [server.admin.pipeline().get(self.name).pttl(self.name).execute() for server in self.servers]
                ttls = sorted(ttl / 1000 if key == holder.lease.key else 0 for key, ttl in found)
                assert ttls[1] >= remaining - (time.monotonic() - start) - 0.001, "the key expires too early"
                assert start + remaining <= (holder.hold_until or float("inf")), "valid beyond max_hold"

    @invariant()
    def on_lost_is_called_once_for_each_loss(self):
        for holder in self.holders:
            if (calls := holder.on_lost_calls) is not None:
                if holder.lease.lost.is_set():
                    wait_until(calls.__len__, what="on_lost")
                assert len(calls) <= holder.lease.lost.is_set()

    def teardown(self):
        for proxy in itertools.chain(*self.routes):
            proxy.delay = proxy.delay_requests = 0
        for holder in self.holders:
            with contextlib.suppress(LockLost):
                holder.lease.release()


class Thread:
    """A thread that runs submitted calls."""

    def __init__(self):
        self._pool = ThreadPoolExecutor(1)

    def call(self, function):
        return self._pool.submit(function).result()

    def lease_of(self, mutex):
        return self.call(lambda: mutex.lease)

    def begin_block(self, lock):
        """Return the lease of a block, and the function that exits the block."""

        def block():
            with lock as lease:
                yield lease

        steps = block()
        return self.call(lambda: next(steps)), lambda: next(steps, None)

    def stop(self):
        self._pool.shutdown()


class PoolCaller:
    """A caller whose calls go to whichever thread of a shared pool is next, as under `run_in_executor`."""

    def __init__(self, threads):
        self._threads = threads

    def call(self, function):
        return next(self._threads).call(function)

    def stop(self):
        """Do nothing, because the threads belong to the pool."""


class CallCancelledError(Exception):
    """A task was canceled during a call. The call is not retried, since a canceled release has ended its hold."""


class Task:
    """A task that runs submitted calls. It outlives the cancellation that the loss of a block causes."""

    def __init__(self, loop):
        self._loop, self._calls = loop, asyncio.Queue()
        self._task = asyncio.run_coroutine_threadsafe(self._serve(), loop._started())

    async def _serve(self):
        while True:
            with contextlib.suppress(asyncio.CancelledError):
                function, result = await self._calls.get()
                if function is None:
                    return
                try:
                    result.set_result(await function())
                except asyncio.CancelledError:
                    result.set_exception(CallCancelledError())
                except Exception as error:  # noqa: BLE001 - the caller gets it
                    result.set_exception(error)

    def call(self, function):
        async def submit():
            self._calls.put_nowait((function, result := asyncio.get_running_loop().create_future()))
            return function and await result

        return self._loop.run(submit())

    def lease_of(self, mutex):
        async def look():
            return mutex.lease

        return self.call(look)

    def begin_block(self, lock):
        async def block():
            async with lock as lease:
                yield lease

        steps = block()
        return self.call(lambda: anext(steps)), lambda: anext(steps, None)

    def stop(self):
        self.call(None)
        self._task.result()


@dataclass(eq=False)
class Hold:
    """A block or a call of `acquire` that has not ended."""

    caller: Any
    lease: Any
    end: Any
    is_block: bool


class Callers(RuleBasedStateMachine):
    def __init__(self, servers, kind, loop):
        super().__init__()
        urls = [f"{server.url}?socket_timeout=20" for server in servers]
        self.servers, self.kind, self.operator = servers, kind, Redlock(urls)
        self.new_caller = (lambda: Task(loop)) if loop else Thread
        dlm, name = (AsyncRedlock if loop else Redlock)(urls), next(NAMES)
        self.permits = 2 if kind == "semaphore" else 1
        if kind == "semaphore":
            self.lock = dlm.semaphore(name, self.permits, timeout=0)
        else:
            self.lock = dlm.mutex(name, reentrant=kind == "reentrant", timeout=0)
        self.callers = [self.new_caller() for _ in range(3)]
        self.holds, self.lost = [], []

    def valid(self):
        return {hold.lease for hold in self.holds if hold.lease not in self.lost}

    def is_in_a_lost_block(self, caller):
        return any(hold.caller is caller and hold.is_block and hold.lease in self.lost for hold in self.holds)

    def acquire(self, caller):
        """Return the lease of a call of `acquire`, and the function that releases it."""
        if self.kind == "semaphore":
            lease = caller.call(self.lock.acquire)
            return lease, lambda: lease.release()  # noqa: PLW0108 - looked up by the caller
        caller.call(self.lock.acquire)
        # While a lost block is open, other threads may be working for it, so they must not see its successor.
        has_lost_block = any(self.is_in_a_lost_block(each) for each in self.callers)
        lease = caller.lease_of(self.lock) if has_lost_block else self.lock.lease
        return lease, lambda: self.lock.release()  # noqa: PLW0108

    @rule(caller=CLIENTS, how=st.sampled_from(["block", "call", "child"]))
    def take(self, caller, how):
        """A child is a thread or a task that only acquires for its parent, as under `asyncio.wait_for`."""
        caller, valid = self.callers[caller], self.valid()
        if how == "child" and self.kind == "mutex" and self.is_in_a_lost_block(caller):
            return  # a lost block can release nothing of its successor, not even of its own child
        if how == "child" and self.kind != "reentrant":
            self.callers.append(self.new_caller())
        worker = self.callers[-1] if how == "child" and self.kind != "reentrant" else caller
        outer = [hold.lease for hold in self.holds if self.kind == "reentrant" and hold.caller is caller]
        try:
            lease, end = caller.begin_block(self.lock) if how == "block" else self.acquire(worker)
        except LockContended:
            assert not outer, "the holder could not enter again"
            assert len(valid if self.kind == "semaphore" else self.holds) >= self.permits, "a free lock was refused"
        except LockLost:
            assert outer[0] in self.lost, "a healthy lease could not be entered again"
        except CallCancelledError:
            assert self.is_in_a_lost_block(worker), "a task was canceled without a loss"
        else:
            assert lease is outer[0] if outer else lease not in valid and len(valid) < self.permits, "too many holders"
            self.holds.append(Hold(caller, lease, end, is_block=how == "block"))

    @rule(loser=CLIENTS, successor=CLIENTS, how=st.sampled_from(["block", "call", "child"]))
    def release_after_owned_reports_loss(self, loser, successor, how):
        """Another caller tries to acquire between a loser's `owned()` and its `release()`, which must free nobody."""
        if self.kind == "semaphore" or self.holds:
            return
        self.take(loser, "call")
        self.lose(1, None, None)
        assert not self.callers[loser].call(self.lock.owned)
        self.take(successor, how)
        self.end(age=len(self.holds))
        self.each_hold_has_its_own_lock_until_it_ends()

    @rule(age=AGES)
    def end(self, age):
        if not self.holds:
            return
        hold = self.holds.pop(-min(age, len(self.holds)))
        is_last = all(other.lease is not hold.lease for other in self.holds)
        try:
            hold.caller.call(hold.end)
        except LockLost:
            assert hold.lease in self.lost, "a holder was notified of another holder's loss"
        except CallCancelledError:
            assert self.is_in_a_lost_block(hold.caller), "a task was canceled without a loss"
        else:
            assert hold.lease not in self.lost or not is_last, "releasing a lost hold did not raise"
        if is_last:
            assert not hold.lease.remaining, "the hold has ended, but its lease is still valid"
            wait_until(lambda: hold.lease.key not in held(self.servers, hold.lease.name), what="the release")

    @rule(age=AGES, caller=CLIENTS, how=st.sampled_from([None, "block", "call", "child"]))
    def lose(self, age, caller, how):
        if self.holds and (lease := self.holds[-age:][0].lease) not in self.lost:
            assert self.operator.force_release(lease.name if "::" in lease.name else f"{lease.name}::rlpermit:1")
            self.lost.append(lease)
            if how:
                self.take(caller, how)

    @invariant()
    def each_hold_has_its_own_lock_until_it_ends(self):
        for lease in self.valid():
            assert lease.remaining, "another hold has ended this lease"
            assert held(self.servers, lease.name).count(lease.key) >= 2

    @invariant()
    def a_bystander_sees_the_lease_of_the_oldest_hold(self):
        if self.kind != "semaphore":
            with self.operator.mutex("another lock"):
                assert self.lock.lease is (self.holds[0].lease if self.holds else None)

    def teardown(self):
        for hold in reversed(self.holds):
            with contextlib.suppress(LockLost, CallCancelledError):
                hold.caller.call(hold.end)
        for caller in self.callers:
            caller.stop()


class PoolCallers(Callers):
    """Callers that share pool threads, so that a thread does not identify a caller."""

    def __init__(self, servers, kind, size):
        super().__init__(servers, kind, loop=None)
        self.threads = self.callers
        rotation = itertools.cycle(self.threads[:size])
        self.callers = [PoolCaller(rotation) for _ in range(3)]

    @rule(caller=CLIENTS, how=st.just("call"))
    def take(self, caller, how):
        """Always call `acquire`, because a block stays in one thread."""
        super().take(caller, "call")

    def teardown(self):
        super().teardown()
        for thread in self.threads:
            thread.stop()


def explore(machine, loop):
    options = settings(
        max_examples=EXAMPLES or 20,
        stateful_step_count=20,
        derandomize=not EXAMPLES,
        database=None,
        deadline=None,
        phases=[Phase.generate],  # to shrink in real time would take minutes
        suppress_health_check=[HealthCheck.too_slow],
    )
    try:
        run_state_machine_as_test(machine, settings=options)
    finally:
        loop.stop()


@pytest.mark.slow
def test_lease_invariants(servers, make_proxy):
    routes, loop = [[make_proxy(server) for server in servers] for _ in range(3)], LoopThread()
    explore(lambda: Clients(servers, routes, loop), loop)


@pytest.mark.slow
@pytest.mark.parametrize("lock", ["mutex", "reentrant", "semaphore"])
@pytest.mark.parametrize("callers", ["threads", "tasks"])
def test_shared_lock_invariants(servers, lock, callers):
    loop = LoopThread()
    explore(lambda: Callers(servers, lock, loop if callers == "tasks" else None), loop)


@pytest.mark.slow
@pytest.mark.parametrize("threads", [1, 2])
def test_shared_lock_invariants_in_thread_pool(servers, threads):
    explore(lambda: PoolCallers(servers, "mutex", threads), LoopThread())
