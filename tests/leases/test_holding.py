"""Acquiring, holding, checking, inspecting, counting and releasing leases, with threads and with asyncio."""

from __future__ import annotations

import copy
import pickle
import threading
import time

import pytest

from redlock import CannotObtainLock, Lease, LockContended, LockLost, QuorumUnavailable
from redlock._redlock import now
from support.interface import Blocking
from support.locks import (
    PROMPT,
    TTL,
    TTL_SECONDS,
    flush,
    held,
    nothing_left,
    occupy,
    refusal,
    take,
    warm,
)
from support.servers import Server, wait_until

SHORT = 0.5  # seconds: a lease that expires within a test


@pytest.fixture
def dlm(servers, interface):
    made = interface.manager(servers)
    warm(made, servers)
    return made


# -- holding and releasing ---------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_lease_is_held_in_the_with_block_and_released_at_its_end(servers, dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        assert isinstance(lease, (Lease, Blocking))
        assert held(servers).count(lease.key) >= 2
        wait_until(lambda: held(servers) == [lease.key] * 3)
        assert lease.name == "r"
        assert 0 < lease.remaining < TTL_SECONDS
        assert not lease.lost.is_set()
    assert held(servers).count(None) >= 2
    nothing_left(servers)
    assert lease.remaining == 0
    assert not lease.lost.is_set()


def test_lease_works_without_a_with_block(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    assert dlm.lock("r", TTL) is False
    lease.release()
    lease.release()
    assert held(servers).count(None) >= 2
    nothing_left(servers)
    assert dlm.unlock(dlm.lock("r", TTL)) is None
    nothing_left(servers)


def test_with_block_can_begin_after_acquire(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    with lease:
        assert dlm.locked("r")
    assert not lease.lost
    nothing_left(servers)


def test_exception_in_the_with_block_is_not_masked(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.mutex("r", ttl=TTL_SECONDS, renew=False):
        1 / 0  # noqa: B018
    nothing_left(servers)


def test_exception_in_the_with_block_is_not_masked_by_a_lost_lease(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        occupy(servers)
        with pytest.raises(LockLost):
            lease.extend()
        1 / 0  # noqa: B018
    flush(servers)
    nothing_left(servers)


@pytest.mark.timing
def test_releasing_an_expired_lease_logs_a_warning(servers, dlm, caplog):
    with pytest.raises(LockLost), dlm.mutex("r", ttl=SHORT, renew=False) as lease:
        wait_until(lease.lost.is_set)
        occupy(servers)
    assert lease.lost
    assert lease.lost.reason == "expired"
    assert "is lost" in caplog.text
    assert held(servers) == [b"another"] * 3


def test_key_is_not_shown_in_reprs_errors_or_logs(servers, dlm, caplog):
    caplog.set_level("DEBUG")
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    occupy(servers)
    with pytest.raises(LockLost) as caught:
        lease.extend()
    with pytest.raises(LockLost):
        lease.release()
    shown = f"{lease!r} {lease.lost!r} {caught.value!r} {dlm.status('r')!r} {dlm.stats()!r} {caplog.text}"
    assert lease.key.decode() not in shown


# -- waiting and failing -----------------------------------------------------------------------------------------------


def test_acquire_without_timeout_waits_until_the_lock_is_free(servers, dlm):
    occupy(servers, ttl=300)
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)


def test_a_timeout_of_zero_tries_once(servers, dlm):
    take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0).release()
    occupy(servers)
    error = refusal(dlm, timeout=0)
    assert type(error) is LockContended
    assert (error.name, error.reason) == ("r", "contended")
    # If a vote was not awaited, the votes may be split. Then the try ends with a round that asks one server first.
    votes = sorted(vote for _, vote in error.servers)
    assert votes.count("refused") >= 2 or votes == ["not asked", "not asked", "refused"]
    assert [name for name, _ in error.servers] == [f"127.0.0.1:{server.port}/0" for server in servers]


@pytest.mark.parametrize("error", [LockContended, QuorumUnavailable])
def test_outage_and_contention_are_subclasses_of_cannot_obtain_lock(error):
    assert issubclass(error, CannotObtainLock)
    assert error.__module__ == "redlock"


def test_cannot_obtain_lock_errors_can_be_pickled_and_copied(servers, dlm):
    occupy(servers)
    error = refusal(dlm, timeout=0)
    for made in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(made) is LockContended
        assert (str(made), made.name, made.reason, made.servers) == (str(error), "r", "contended", error.servers)
    bare = pickle.loads(pickle.dumps(CannotObtainLock("no servers")))
    assert (str(bare), bare.name, bare.reason, bare.servers) == ("no servers", None, None, ())


@pytest.mark.timing
def test_acquire_keeps_trying_until_its_timeout(servers, dlm):
    occupy(servers)
    begin = now()
    error = refusal(dlm, timeout=0.3)
    assert 0.3 <= now() - begin < PROMPT
    assert type(error) is LockContended
    assert error.reason == "timeout"


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [0.05, 0.1, 0.15])
def test_timeout_in_the_middle_of_a_round_is_not_reported_as_an_outage(servers, through, interface, timeout):
    """The timeout ends the last round before any server has answered."""
    proxies = [through(server) for server in servers]
    dlm = interface.manager(proxies)
    getattr(dlm, "_own", dlm).retry_delay = 0.001
    warm(dlm, servers)
    occupy(servers)
    for proxy in proxies:
        proxy.delay = 0.02
    assert refusal(dlm, timeout=timeout).reason == "timeout"


def test_contention_is_reported_as_such_with_one_server_down(servers, dlm):
    occupy(servers)
    servers[2].kill()
    assert all(refusal(dlm, timeout=0).reason == "contended" for _ in range(20))


@pytest.mark.parametrize("count", [2, 4])
def test_contention_is_reported_as_such_with_an_even_number_of_servers(masters, interface, count):
    servers = masters(count)
    dlm = interface.manager(servers)
    warm(dlm, servers)
    occupy(servers)
    assert all(refusal(dlm, timeout=0).reason == "contended" for _ in range(20))


def test_acquire_raises_quorum_unavailable_when_most_servers_are_down(servers, dlm):
    for server in servers[1:]:
        server.kill()
    error = refusal(dlm, timeout=0)
    assert [vote for _, vote in error.servers if "cannot connect" in vote or vote == "connection closed"]
    for each in (error, refusal(dlm, timeout=0.1)):
        assert (type(each), each.reason) == (QuorumUnavailable, "unavailable")
    nothing_left(servers[:1])


@pytest.mark.slow
def test_acquire_raises_quorum_unavailable_when_most_servers_hang(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    for timeout in (0, 0.2):
        error = refusal(dlm, timeout=timeout)
        assert type(error) is QuorumUnavailable


@pytest.mark.timing
@pytest.mark.slow
@pytest.mark.parametrize("fail", [Server.kill, Server.freeze])
def test_outage_takes_precedence_over_contention(servers, interface, through, fail):
    """With one server left, no client can get the lock. Later attempts, which know the failed servers, say the same."""
    survivor = through(servers[0])
    dlm = interface.manager([survivor, *servers[1:]])
    warm(dlm, servers)
    survivor.delay = 0.15  # otherwise its refusal and one failure may decide a round before the other failure is known
    occupy(servers[:1])
    for server in servers[1:]:
        fail(server)
    for timeout in (0, 0, 0.2):
        assert type(refusal(dlm, timeout=timeout)) is QuorumUnavailable


@pytest.mark.parametrize(
    "terms, error",
    [
        ({"ttl": 0}, ValueError),
        ({"ttl": -5}, ValueError),
        ({"ttl": 0.002}, ValueError),
        ({"ttl": 10_000}, ValueError),
        ({"ttl": "10"}, TypeError),
        ({"ttl": None}, TypeError),
        ({"timeout": -1}, ValueError),
        ({"timeout": float("nan")}, ValueError),
        ({"timeout": "1"}, TypeError),
        ({"name": None}, TypeError),
        ({"name": True}, TypeError),
        ({"name": []}, ValueError),
        ({"name": ["a", b"a"]}, ValueError),
        ({"name": ["a", None]}, TypeError),
        ({"name": {"a", "b"}}, TypeError),
        ({"name": bytearray(b"ab")}, TypeError),
        ({"renew": False, "max_hold": 5}, ValueError),
        ({"renew": False, "on_lost": print}, ValueError),
        ({"on_lost": 5}, TypeError),
        ({"max_hold": -5}, ValueError),
    ],
)
def test_mutex_rejects_invalid_arguments(servers, dlm, terms, error):
    with pytest.raises(error):
        dlm.mutex(**{"name": "r", **terms})
    nothing_left(servers)


# -- remaining time ----------------------------------------------------------------------------------------------------


def test_ensure_succeeds_if_enough_time_is_left(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        lease.ensure()
        lease.ensure(TTL_SECONDS / 2)


def test_ensure_raises_lock_lost_if_too_little_time_is_left(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        with pytest.raises(LockLost) as caught:
            lease.ensure(TTL_SECONDS)
        assert caught.value.reason == "expired"
        assert not lease.lost.is_set()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    assert caught.value.reason == "released"
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "released"


def test_lock_lost_errors_can_be_pickled_and_copied(dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    lease.release()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    for made in (pickle.loads(pickle.dumps(caught.value)), copy.copy(caught.value)):
        assert (type(made), str(made)) == (LockLost, str(caught.value))
        assert (made.name, made.reason) == ("r", "released")


@pytest.mark.timing
def test_lost_event_is_set_when_the_lease_expires(dlm):
    lease = take(dlm, "r", ttl=SHORT, renew=False)
    deadline = now() + lease.remaining
    assert lease.lost.wait() is True
    assert now() >= deadline
    assert lease.lost.is_set()
    assert (lease.lost.reason, lease.remaining) == ("expired", 0)


def test_release_ends_a_wait_for_the_lost_event(dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    heard = []
    waiter = threading.Thread(target=lambda: heard.append(lease.lost.wait()))
    waiter.start()
    lease.release()
    waiter.join(PROMPT)
    assert heard == [False]


@pytest.mark.timing
def test_extension_postpones_the_lost_event(dlm):
    with dlm.mutex("r", ttl=SHORT, renew=False) as lease:
        heard = []
        waiter = threading.Thread(target=lambda: heard.append(lease.lost.wait()))
        waiter.start()
        lease.extend(TTL_SECONDS)
        time.sleep(2 * SHORT)
        assert heard == []
    waiter.join(PROMPT)
    assert heard == [False]


# -- several names -----------------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_several_names_are_held_with_one_key(servers, dlm):
    names = ["b", b"a", 3]
    with dlm.mutex(names, ttl=TTL_SECONDS, renew=False) as lease:
        assert lease.name is names
        assert all(held(servers, name).count(lease.key) >= 2 for name in "ab3")
        wait_until(lambda: {server.get(name) for server in servers for name in "ab3"} == {lease.key})
        lease.extend(2 * TTL_SECONDS)
        wait_until(lambda: all(server.admin.pttl(name) > TTL for server in servers for name in "ab3"))
    nothing_left(servers)


def test_acquire_takes_all_of_several_names_or_none(servers, dlm):
    occupy(servers, "b")
    error = refusal(dlm, ["a", "b", "c"], timeout=0)
    assert error.name == ["a", "b", "c"]
    assert type(error) is LockContended
    assert all(server.keys() == {b"b"} for server in servers)


def test_acquiring_names_in_opposite_orders_does_not_deadlock(servers, dlm):
    counter = [0]

    def work(names):
        for _ in range(10):
            with dlm.mutex(names, ttl=TTL_SECONDS, renew=False, timeout=60):
                value = counter[0]
                time.sleep(0.001)
                counter[0] = value + 1

    orders = [["a", "b", "c"], ["c", "b", "a"], ["b", "c"], ["c", "a"]]
    threads = [threading.Thread(target=work, args=(names,)) for names in orders]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert counter == [40]
    nothing_left(servers)


# -- inspecting --------------------------------------------------------------------------------------------------------


def test_locked_is_true_only_if_a_majority_has_the_same_key(servers, dlm):
    occupy(servers[:1])
    assert dlm.locked("r") is False
    servers[1].admin.set("r", "yet another")
    assert dlm.locked("r") is False
    servers[2].admin.set("r", "yet another")
    assert dlm.locked("r") is True


def test_locked_raises_quorum_unavailable_when_most_servers_are_down(servers, dlm):
    servers[0].kill()
    assert dlm.locked("r") is False
    servers[1].kill()
    with pytest.raises(QuorumUnavailable) as caught:
        dlm.locked("r")
    assert [server for server, _ in caught.value.failed] == [f"127.0.0.1:{server.port}/0" for server in servers[:2]]


# -- counting ----------------------------------------------------------------------------------------------------------


@pytest.mark.timing
def test_stats_count_the_results_of_calls(servers, dlm):
    before = dlm.stats()
    dlm.unlock(dlm.lock("r", TTL))
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        lease.extend()
        assert dlm.stats().held == 1
        assert dlm.lock("r", TTL) is False
        refusal(dlm, timeout=0)
    lapsed = take(dlm, "r", ttl=SHORT, renew=False)
    wait_until(lapsed.lost.is_set)
    with pytest.raises(LockLost):
        lapsed.release()
    for server in servers[:2]:
        server.kill()
    assert dlm.lock("r", TTL) is False
    refusal(dlm, timeout=0)
    after = dlm.stats()
    names = ("acquired", "contended", "unavailable", "extended", "lost", "released", "held")
    counts = {name: getattr(after, name) - getattr(before, name) for name in names}
    assert counts == {
        "acquired": 3, "contended": 2, "unavailable": 2, "extended": 1, "lost": 1, "released": 2, "held": 0,
    }  # fmt: skip
    assert [each.name for each in after.servers] == [f"127.0.0.1:{server.port}/0" for server in servers]
    assert [each.errors > 0 for each in after.servers] == [True, True, False]
    assert "cannot connect" in after.servers[0].failure
    assert after.servers[2].failure is None


@pytest.mark.slow
def test_stats_count_the_timeouts_of_hanging_servers(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    refusal(dlm, timeout=0)
    counts = dlm.stats().servers
    assert [each.timeouts > 0 for each in counts] == [False, True, True]
    assert counts[1].failure == "no answer"
