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
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    assert_refused,
    flush,
    held,
    nothing_left,
    occupy,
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


@pytest.mark.all_server_kinds
def test_with_block_acquires_and_releases(servers, dlm):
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


def test_lease_without_with_block(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    assert dlm.lock("r", TTL_MS) is False
    lease.release()
    lease.release()
    assert held(servers).count(None) >= 2
    nothing_left(servers)
    assert dlm.unlock(dlm.lock("r", TTL_MS)) is None
    nothing_left(servers)


def test_enter_lease_after_acquire(servers, dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    with lease:
        assert dlm.locked("r")
    assert not lease.lost
    nothing_left(servers)


def test_exception_in_block_propagates(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.mutex("r", ttl=TTL_SECONDS, renew=False):
        1 / 0  # noqa: B018
    nothing_left(servers)


def test_loss_does_not_mask_exception(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        occupy(servers)
        with pytest.raises(LockLost):
            lease.extend()
        1 / 0  # noqa: B018
    flush(servers)
    nothing_left(servers)


def test_release_after_expiry_raises_and_warns(servers, dlm, caplog):
    with pytest.raises(LockLost), dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        lease._state.advance(TTL_SECONDS)
        assert lease.lost.is_set()
        occupy(servers)
    assert lease.lost
    assert lease.lost.reason == "expired"
    assert "lock 'r' is lost: the lease expired or the key is gone" in caplog.text
    assert held(servers) == [b"another"] * 3


def test_lock_value_is_not_in_reprs_errors_or_logs(servers, dlm, caplog):
    caplog.set_level("DEBUG")
    lease = take(dlm, "r", ttl=TTL_SECONDS)
    lease._state.advance(TTL_SECONDS / 2)  # renewal is now due
    wait_until(lambda: 'extend "r": extended' in caplog.text)
    status = dlm.status("r")
    occupy(servers)
    with pytest.raises(LockLost) as caught:
        lease.extend()
    with pytest.raises(LockLost):
        lease.release()
    shown = f"{lease!r} {lease.lost!r} {caught.value!r} {status!r} {dlm.stats()!r} {caplog.text}"
    random_part = lease.key.decode().rpartition("/")[2]
    assert random_part not in shown


# -- waiting and failing -----------------------------------------------------------------------------------------------


def test_acquire_without_timeout_waits(servers, dlm):
    occupy(servers, ttl=300)
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)


def test_zero_timeout_makes_one_attempt(servers, dlm):
    take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0).release()
    occupy(servers)
    error = assert_refused(dlm, timeout=0)
    assert type(error) is LockContended
    assert (error.name, error.reason) == ("r", "contended")
    # If a vote was not awaited, the votes may be split. The attempt's last round then queries one server first.
    votes = sorted(vote for _, vote in error.servers)
    assert votes.count("refused") >= 2 or votes == ["not asked", "not asked", "refused"]
    assert [name for name, _ in error.servers] == [f"127.0.0.1:{server.port}/0" for server in servers]


@pytest.mark.parametrize("error", [LockContended, QuorumUnavailable])
def test_acquire_errors_subclass_cannot_obtain_lock(error):
    assert issubclass(error, CannotObtainLock)
    assert error.__module__ == "redlock"


def test_cannot_obtain_lock_pickle_and_copy(servers, dlm):
    occupy(servers)
    error = assert_refused(dlm, timeout=0)
    for made in (pickle.loads(pickle.dumps(error)), copy.copy(error)):
        assert type(made) is LockContended
        assert (str(made), made.name, made.reason, made.servers) == (str(error), "r", "contended", error.servers)
    bare = pickle.loads(pickle.dumps(CannotObtainLock("no servers")))
    assert (str(bare), bare.name, bare.reason, bare.servers) == ("no servers", None, None, ())


@pytest.mark.timing
def test_acquire_retries_until_timeout(servers, dlm):
    occupy(servers)
    begin = now()
    error = assert_refused(dlm, timeout=0.3)
    assert 0.3 <= now() - begin < HANG_TIMEOUT
    assert type(error) is LockContended
    assert error.reason == "timeout"


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [0.05, 0.1, 0.15])
def test_mid_round_timeout_is_not_reported_as_outage(servers, make_proxy, interface, timeout):
    """The timeout elapses during the last round, before any server has responded."""
    proxies = [make_proxy(server) for server in servers]
    dlm = interface.manager(proxies)
    getattr(dlm, "_own", dlm).retry_delay = 0.001
    warm(dlm, servers)
    occupy(servers)
    for proxy in proxies:
        proxy.delay = 0.02
    assert assert_refused(dlm, timeout=timeout).reason == "timeout"


def test_contention_with_one_server_down(servers, dlm):
    occupy(servers)
    servers[2].kill()
    assert all(assert_refused(dlm, timeout=0).reason == "contended" for _ in range(20))


@pytest.mark.parametrize("count", [2, 4])
def test_contention_with_even_server_count(masters, interface, count):
    servers = masters(count)
    dlm = interface.manager(servers)
    warm(dlm, servers)
    occupy(servers)
    assert all(assert_refused(dlm, timeout=0).reason == "contended" for _ in range(20))


def test_acquire_raises_if_majority_is_down(servers, dlm):
    for server in servers[1:]:
        server.kill()
    error = assert_refused(dlm, timeout=0)
    assert [vote for _, vote in error.servers if "cannot connect" in vote or vote == "connection closed"]
    for each in (error, assert_refused(dlm, timeout=0.1)):
        assert (type(each), each.reason) == (QuorumUnavailable, "unavailable")
    nothing_left(servers[:1])


@pytest.mark.slow
def test_acquire_raises_if_majority_hangs(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    for timeout in (0, 0.2):
        error = assert_refused(dlm, timeout=timeout)
        assert type(error) is QuorumUnavailable


@pytest.mark.timing
@pytest.mark.parametrize("fail", [Server.kill, Server.freeze])
def test_outage_takes_precedence_over_contention(servers, dlm, fail):
    """With one server left, no client can acquire the lock, whether or not it is held."""
    occupy(servers[:1])
    for server in servers[1:]:
        fail(server)

    def are_both_failures_known():
        assert_refused(dlm, timeout=0)  # the refusal and one failure can decide this attempt, with either error
        return all(server.failure for server in dlm.stats().servers[1:])

    wait_until(are_both_failures_known)
    for timeout in (0, 0.2):
        assert type(assert_refused(dlm, timeout=timeout)) is QuorumUnavailable


@pytest.mark.parametrize(
    "options, error",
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
def test_mutex_rejects_invalid_arguments(interface, scripted, options, error):
    server = scripted()
    dlm = interface.manager([server])
    with pytest.raises(error):
        dlm.mutex(**{"name": "r", **options})
    assert not server.keys


# -- remaining time ----------------------------------------------------------------------------------------------------


def test_ensure_with_enough_validity(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        lease.ensure()
        lease.ensure(TTL_SECONDS / 2)


def test_ensure_with_insufficient_validity_raises(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        with pytest.raises(LockLost) as caught:
            lease.ensure(TTL_SECONDS)
        assert caught.value.reason == "expiring"
        assert not lease.lost.is_set()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    assert caught.value.reason == "released"
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "released"


def test_lock_lost_pickle_and_copy(dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    lease.release()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    for made in (pickle.loads(pickle.dumps(caught.value)), copy.copy(caught.value)):
        assert (type(made), str(made)) == (LockLost, str(caught.value))
        assert (made.name, made.reason) == ("r", "released")


def test_lost_is_set_on_expiry(dlm, timed):
    lease = take(dlm, "r", ttl=SHORT if timed else TTL_SECONDS, renew=False)
    if not timed:
        lease._state.advance(lease.remaining - 0.05)
    deadline = now() + lease.remaining
    assert lease.lost.wait() is True
    assert now() >= deadline
    assert lease.lost.is_set()
    assert (lease.lost.reason, lease.remaining) == ("expired", 0)


def test_release_wakes_lost_wait(dlm):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    results = []
    waiter = threading.Thread(target=lambda: results.append(lease.lost.wait()))
    waiter.start()
    lease.release()
    waiter.join(HANG_TIMEOUT)
    assert results == [False]


@pytest.mark.timing
def test_extend_postpones_lost_event(dlm):
    with dlm.mutex("r", ttl=SHORT, renew=False) as lease:
        results = []
        waiter = threading.Thread(target=lambda: results.append(lease.lost.wait()))
        waiter.start()
        lease.extend(TTL_SECONDS)
        time.sleep(2 * SHORT)
        assert results == []
    waiter.join(HANG_TIMEOUT)
    assert results == [False]


# -- several names -----------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_multiple_names_share_lock_value(servers, dlm):
    names = ["b", b"a", 3]
    with dlm.mutex(names, ttl=TTL_SECONDS, renew=False) as lease:
        assert lease.name is names
        assert all(held(servers, name).count(lease.key) >= 2 for name in "ab3")
        wait_until(lambda: {server.get(name) for server in servers for name in "ab3"} == {lease.key})
        lease.extend(2 * TTL_SECONDS)
        wait_until(lambda: all(server.admin.pttl(name) > TTL_MS for server in servers for name in "ab3"))
    nothing_left(servers)


def test_multiple_names_are_all_or_nothing(servers, dlm, timed):
    occupy(servers, "b")
    error = assert_refused(dlm, ["a", "b", "c"], timeout=0)
    assert error.name == ["a", "b", "c"]
    assert type(error) is LockContended
    if timed:  # the call does not wait for a slow minority
        assert all(server.keys() == {b"b"} for server in servers)
    wait_until(lambda: all(server.keys() == {b"b"} for server in servers))


def test_opposite_name_order_does_not_deadlock(servers, dlm):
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


def test_locked_requires_majority_with_same_value(servers, dlm):
    occupy(servers[:1])
    assert dlm.locked("r") is False
    servers[1].admin.set("r", "yet another")
    assert dlm.locked("r") is False
    servers[2].admin.set("r", "yet another")
    assert dlm.locked("r") is True


def test_locked_raises_if_majority_is_down(servers, dlm):
    servers[0].kill()
    assert dlm.locked("r") is False
    servers[1].kill()
    with pytest.raises(QuorumUnavailable) as caught:
        dlm.locked("r")
    assert [server for server, _ in caught.value.failed] == [f"127.0.0.1:{server.port}/0" for server in servers[:2]]


# -- counting ----------------------------------------------------------------------------------------------------------


def test_stats_count_outcomes(servers, dlm):
    before = dlm.stats()
    dlm.unlock(dlm.lock("r", TTL_MS))
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        lease.extend()
        assert dlm.stats().held == 1
        assert dlm.lock("r", TTL_MS) is False
        assert_refused(dlm, timeout=0)
    expired = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    expired._state.advance(TTL_SECONDS)
    assert expired.lost.is_set()
    with pytest.raises(LockLost):
        expired.release()
    for server in servers[:2]:
        server.kill()
    assert dlm.lock("r", TTL_MS) is False
    assert_refused(dlm, timeout=0)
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
def test_stats_count_server_timeouts(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    assert_refused(dlm, timeout=0)
    counts = dlm.stats().servers
    assert [each.timeouts > 0 for each in counts] == [False, True, True]
    assert counts[1].failure == "no answer"
