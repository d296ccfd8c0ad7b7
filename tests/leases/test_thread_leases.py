"""Leases of `Redlock`: threads, signals, forks and own hooks. `test_both_managers.py` has what asyncio has as well."""

from __future__ import annotations

import asyncio
import copy
import functools
import gc
import os
import pickle
import time
import weakref

import pytest
import redis

import redlock
from redlock import CannotObtainLock, LockContended, LockLost, MultipleRedlockException, QuorumUnavailable, Redlock
from redlock._redlock import now
from support.locks import PROMPT, TTL, held, manager, nothing_left, occupy, refusal, warm
from support.programs import Program, run
from support.servers import wait_until

SHORT = 500  # ms: a lease that expires within a test


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


# -- holding and releasing ---------------------------------------------------------------------------------------------


def test_exception_in_the_with_block_is_not_masked_by_a_failing_release(servers):
    class Own(Redlock):
        def unlock_instance(self, server, resource, val):
            raise redis.RedisError

    dlm = Own([server.url for server in servers])
    with pytest.raises(ZeroDivisionError), dlm.acquire("a", TTL):
        1 / 0  # noqa: B018
    with pytest.raises(MultipleRedlockException), dlm.acquire("b", TTL):
        pass


def test_releasing_an_expired_lease_logs_a_warning(servers, dlm, caplog):
    with pytest.raises(LockLost), dlm.acquire("r", SHORT) as lease:
        wait_until(lease.lost.is_set)
        occupy(servers)
    assert lease.released_in_time is False
    assert lease.lost.reason == "expired"
    assert "is lost" in caplog.text
    assert held(servers) == [b"another"] * 3


# -- waiting and failing -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("down", [0, 2])
def test_failed_acquire_keeps_no_reference_to_its_manager(servers, down):
    """Otherwise, its connections would stay open until the garbage collector runs."""
    occupy(servers)
    for server in servers[:down]:
        server.kill()
    dlm = manager(servers, retry_count=1)
    alive = weakref.ref(dlm)
    gc.disable()
    try:
        with pytest.raises(QuorumUnavailable if down else LockContended):
            dlm.acquire("r", TTL, timeout=0)
        del dlm
        assert alive() is None
    finally:
        gc.enable()


class OwnKeys(Redlock):
    """A manager with custom keys, which asks the engine for one attempt at a time."""

    def get_unique_id(self):
        return super().get_unique_id()


def test_timeout_ends_an_attempt_with_a_custom_key(servers):
    dlm = OwnKeys([f"{server.url}?socket_timeout=60" for server in servers])
    warm(dlm, servers)
    for server in servers:
        server.freeze()
    begin = now()
    assert refusal(dlm, timeout=0.1).reason == "unavailable"
    assert now() - begin < PROMPT


def test_timeout_with_custom_keys_is_not_reported_as_an_outage(servers, through):
    proxies = [through(server) for server in servers]
    dlm = OwnKeys([proxy.url for proxy in proxies])
    warm(dlm, servers)
    occupy(servers)
    for proxy in proxies:
        proxy.delay = 0.05
    assert refusal(dlm, timeout=1, retry_delay=0.001).reason == "timeout"


@pytest.mark.parametrize("error", [LockContended, QuorumUnavailable])
def test_outage_and_contention_are_subclasses_of_cannot_obtain_lock(error):
    assert issubclass(error, CannotObtainLock)
    assert error.__module__ == "redlock"


def test_cannot_obtain_lock_errors_can_be_pickled_and_copied(servers, dlm):
    occupy(servers)
    error = refusal(dlm, timeout=0)
    for made in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(made) is LockContended
        assert (str(made), made.resource, made.reason, made.masters) == (str(error), "r", "contended", error.masters)
    bare = pickle.loads(pickle.dumps(CannotObtainLock("no masters")))
    assert (str(bare), bare.resource, bare.reason, bare.masters) == ("no masters", None, None, ())


def test_acquire_rejects_an_async_on_lost(servers, dlm):
    with pytest.raises(TypeError):
        dlm.acquire("r", TTL, timeout=0, auto_extend=True, on_lost=asyncio.sleep)
    nothing_left(servers)


# -- extending ---------------------------------------------------------------------------------------------------------


def test_lock_lost_errors_can_be_pickled_and_copied(dlm):
    lease = dlm.acquire("r", TTL)
    lease.release()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    for made in (pickle.loads(pickle.dumps(caught.value)), copy.copy(caught.value)):
        assert (type(made), str(made)) == (LockLost, str(caught.value))
        assert (made.resource, made.reason) == ("r", "released")


def test_wait_for_the_lost_event_ends_at_its_timeout(dlm):
    with dlm.acquire("r", TTL) as lease:
        assert lease.lost.wait(0.001) is False


# -- functions ---------------------------------------------------------------------------------------------------------


def test_a_synchronized_function_holds_a_lease_while_it_runs(servers, dlm):
    @dlm.synchronized("r", TTL)
    def job(value, *, more=0):
        """Its own text."""
        assert dlm.locked("r")
        return value + more

    assert job(1, more=2) == 3
    assert (job.__name__, job.__doc__) == ("job", "Its own text.")
    nothing_left(servers)


def test_synchronized_can_compute_the_resource_from_the_arguments(servers, dlm):
    @dlm.synchronized(lambda order, **_: f"order:{order}", TTL, timeout=0)
    def ship(order, *, by="road"):
        return [server.keys() for server in servers], by

    keys, by = ship(7, by="sea")
    assert {b"order:7"} in keys
    assert by == "sea"
    occupy(servers, "order:8")
    with pytest.raises(LockContended):
        ship(8)
    ship(9)


def test_synchronized_rejects_generators_and_async_functions(dlm):
    async def asynchronous():
        yield

    async def coroutine():
        pass

    def generator():
        yield

    for function, hint in ((asynchronous, "AsyncRedlock"), (coroutine, "AsyncRedlock"), (generator, "in its body")):
        called = type("Called", (), {"__call__": function})()
        for each in (function, functools.partial(function), called):
            with pytest.raises(TypeError, match=hint):
                dlm.synchronized("r", TTL)(each)


def test_synchronized_rejects_a_function_that_returns_a_coroutine(servers, dlm):
    async def coroutine():
        pass

    hidden = functools.wraps(coroutine)(lambda: coroutine())  # noqa: PLW0108 - not an async function itself
    with pytest.raises(TypeError, match="AsyncRedlock"):
        dlm.synchronized("r", TTL)(hidden)()
    nothing_left(servers)
    run_through = functools.wraps(coroutine)(lambda: asyncio.run(coroutine()))
    assert dlm.synchronized("r", TTL)(run_through)() is None


# -- counting ----------------------------------------------------------------------------------------------------------


def test_stats_work_for_a_manager_made_without_its_constructor(dlm):
    other = Redlock.__new__(Redlock)
    other.servers, other.quorum, other.retry_count, other.retry_delay = dlm.servers, 2, 1, 0.1
    other.unlock(other.lock("r", TTL))
    assert other.stats().acquired == other.stats().released == 1


# -- processes ---------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
def test_forked_child_does_not_hold_the_leases_of_its_parent(servers):
    """Every method and attribute tells the child that it does not hold the lease, and the child cannot release it."""
    said = run(
        """
        from redlock import LockLost
        dlm = Redlock(sys.argv[1:])
        lease = dlm.acquire("r", 20_000)
        child = fork()
        if not child:
            facts = [lease.lost.is_set(), lease.lost.reason, lease.remaining, lease.lost.wait()]
            for call in (lease.extend, lease.ensure):
                try:
                    call()
                except LockLost as error:
                    facts.append(error.reason)
            lease.release()
            dlm.unlock(lease)
            try:
                with lease:
                    pass
            except LockLost as error:
                facts.append(error.reason)
            say(*facts)
            with dlm.acquire("child's", 20_000):
                say("own")
            os._exit(0)
        os.waitpid(child, 0)
        say(lease.lost.is_set(), dlm.locked("r"))
        lease.release()
        say(lease.released_in_time, dlm.locked("r"))
        """,
        *(server.url for server in servers),
    )
    assert said.splitlines() == [
        "True forked 0 True forked forked forked",
        "own",
        "False True",
        "True False",
    ]


def test_ctrl_c_ends_a_waiting_acquire_and_leaves_no_keys(servers):
    occupy(servers, ttl=TTL)
    with Program(
        """
        dlm = Redlock(sys.argv[1:])
        say("waiting")
        try:
            dlm.acquire("r", 20_000)
        except KeyboardInterrupt:
            say("interrupted")
        """,
        *(server.url for server in servers),
    ) as program:
        assert program.hear() == "waiting"
        time.sleep(0.2)
        program.interrupt()
        assert program.hear() == "interrupted"
        assert program.finish()[0] == 0
    assert held(servers) == [b"another"] * 3


def test_lazily_imported_names_are_available():
    assert all(hasattr(redlock, name) for name in redlock.__all__)
    assert not hasattr(redlock, "nonsense")
