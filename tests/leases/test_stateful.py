"""The public interface as a whole: Hypothesis lets three clients do anything to one lock, on real servers.

The simulation ends at the binding; this test includes the Python layer. ``STATEFUL_EXAMPLES=500`` runs more, and new,
sequences. A step that does not apply does nothing: preconditions would make the sequences depend on timing.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import os
import time
from dataclasses import dataclass
from typing import Any

from hypothesis import HealthCheck, Phase, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule, run_state_machine_as_test

from redlock import AsyncRedlock, CannotObtainLock, LockLost, Redlock
from support.faces import Blocking
from support.loop import LoopThread
from support.servers import wait_until

EXAMPLES = int(os.environ.get("STATEFUL_EXAMPLES", "0"))
NAMES = (f"r{number}" for number in itertools.count())

CLIENTS = st.integers(0, 2)
AGES = st.sampled_from([1, 1, 2, 3])  # 1 is the newest lease
TTLS = st.sampled_from([30_000, 300]) | st.integers(20, 60_000)
PAUSES = st.sampled_from([0.02, 0.12, 0.35])
TERMS = {"client": CLIENTS, "ttl": TTLS, "renews": st.booleans(), "max_hold": st.sampled_from([None, 0.3, 20])}


@dataclass
class Holder:
    """A lease, and what the test knows about it."""

    lease: Any
    on_lost_calls: list[None] | None
    hold_until: float | None
    is_inside: bool = False
    is_released: bool = False
    is_forced: bool = False
    is_overtaken: bool = False  # another lease was granted before this one was released


class Clients(RuleBasedStateMachine):
    def __init__(self, servers, routes, loop):
        super().__init__()
        self.servers, self.routes, self.loop, self.name = servers, routes, loop, next(NAMES)
        # With a long timeout, a client hears every answer, even on a busy machine.
        urls = [[f"{proxy.url}?socket_timeout=20" for proxy in route] for route in routes]
        self.managers = [Redlock(urls[0]), Blocking(AsyncRedlock(urls[1]), loop.run), Redlock(urls[2])]
        self.holders = []
        self.dropped_until = 0.0  # the holder of a dropped lease may rely on it until then

    def pick(self, age):
        return self.holders[-age:][0] if self.holders else None

    @initialize(**TERMS)
    def begin(self, **terms):
        self.acquire(**terms)

    @rule(**TERMS)
    def acquire(self, client, ttl, renews, max_hold):
        calls = [] if renews else None
        terms = {"auto_extend": True, "max_hold": max_hold, "on_lost": lambda _: calls.append(None)} if renews else {}
        with contextlib.suppress(CannotObtainLock):
            lease = self.managers[client].acquire(self.name, ttl, timeout=0, **terms)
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
            remaining = holder.lease.remaining
            try:
                holder.lease.__exit__(None, None, None)
            except LockLost:
                assert holder.is_forced or remaining < 10_000, "a healthy block raised"
            else:
                assert remaining, "a block outlasted its lease in silence"
                assert not holder.is_overtaken, "another client had the lock, and the block ended in silence"
            holder.is_inside, holder.is_released = False, True

    @rule(age=AGES, ttl=TTLS)
    def extend(self, age, ttl):
        if holder := self.pick(age):
            remaining = holder.lease.remaining
            with contextlib.suppress(LockLost):
                holder.lease.extend(ttl)
                assert remaining, "a lease came back"

    @rule(age=AGES)
    def release(self, age):
        if holder := self.pick(age):
            holder.lease.release()
            holder.is_released = True
            assert not holder.lease.remaining

    @rule()
    def drop(self):
        if self.holders and not self.holders[-1].is_inside:
            holder = self.holders.pop()
            if not holder.is_forced:
                self.dropped_until = max(self.dropped_until, time.monotonic() + holder.lease.remaining / 1000)

    @rule(takes_over=st.booleans(), **TERMS)
    def force_release(self, takes_over, **terms):
        self.dropped_until = 0.0
        for holder in self.holders:
            holder.is_forced = True
        self.managers[terms["client"]].force_release(self.name)
        if takes_over:
            self.acquire(**terms)

    @rule(other=CLIENTS, **TERMS)
    def take_over_during_a_block(self, other, **terms):
        """Steps that chance seldom puts in a row."""
        self.acquire(**terms)
        self.enter(1)
        before = len(self.holders)
        self.force_release(takes_over=True, **terms | {"client": other})
        self.leave(1 + len(self.holders) - before)

    @rule(seconds=PAUSES, ttl=st.none() | TTLS)
    def block_the_loop(self, seconds, ttl):
        """Time passes with the loop blocked, perhaps while an extension is on its way."""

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
                ttls = sorted(ttl if key == holder.lease.key else 0 for key, ttl in found)
                assert ttls[1] >= remaining - (time.monotonic() - start) * 1000, "the masters end the lock too early"
                assert start + remaining / 1000 <= (holder.hold_until or float("inf")), "valid beyond max_hold"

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
            holder.lease.release()


def test_no_sequence_of_calls_breaks_the_promises_of_a_lease(servers, through):
    routes, loop = [[through(server) for server in servers] for _ in range(3)], LoopThread()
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
        run_state_machine_as_test(lambda: Clients(servers, routes, loop), settings=options)
    finally:
        loop.stop()
