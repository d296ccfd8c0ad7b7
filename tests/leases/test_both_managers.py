"""Leases of both managers, `Redlock` and `AsyncRedlock`: they are held, extended, inspected and lost."""

from __future__ import annotations

import pickle
import threading
import time

import pytest

from redlock import Lease, Lock, LockContended, LockLost, MasterView, QuorumUnavailable
from redlock._redlock import now
from support.faces import Blocking
from support.locks import PROMPT, TTL, flush, held, manager, nothing_left, occupy, refusal, warm
from support.servers import Server, wait_until

SHORT = 500  # ms: a lease that expires within a test


@pytest.fixture
def dlm(servers, face):
    made = face(servers)
    warm(made, servers)
    return made


# -- holding and releasing ---------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_lease_is_held_in_the_with_block_and_released_at_its_end(servers, dlm):
    with dlm.acquire("r", ttl=TTL) as lease:
        assert isinstance(lease, (Lease, Blocking))
        assert held(servers).count(lease.key) >= 2
        wait_until(lambda: held(servers) == [lease.key] * 3)
        assert lease.resource == "r"
        assert 0 < lease.remaining <= lease.validity < TTL
        assert [vote for _, vote in lease.masters].count("granted") >= 2
        assert lease.released_in_time is None
        assert not lease.lost.is_set()
    assert held(servers).count(None) >= 2
    nothing_left(servers)
    assert lease.released_in_time is True
    assert lease.remaining == 0
    assert not lease.lost.is_set()


def test_lease_works_without_a_with_block(servers, dlm):
    lease = dlm.acquire("r", TTL)
    assert dlm.lock("r", TTL) is False
    lease.release()
    lease.release()
    assert held(servers).count(None) >= 2
    nothing_left(servers)
    assert dlm.unlock(dlm.lock("r", TTL)) is None
    nothing_left(servers)


def test_with_block_can_begin_after_acquire(servers, dlm):
    lease = dlm.acquire("r", TTL)
    with lease:
        assert dlm.locked("r")
    assert lease.released_in_time is True
    nothing_left(servers)


def test_unlock_accepts_a_lease(servers, dlm):
    lease = dlm.acquire(["a", "b"], TTL)
    dlm.unlock(lease)
    assert lease.released_in_time is True
    nothing_left(servers)


def test_exception_in_the_with_block_is_not_masked(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.acquire("r", TTL):
        1 / 0  # noqa: B018
    nothing_left(servers)


def test_exception_in_the_with_block_is_not_masked_by_a_lost_lease(servers, dlm):
    with pytest.raises(ZeroDivisionError), dlm.acquire("r", TTL) as lease:
        occupy(servers)
        with pytest.raises(LockLost):
            lease.extend()
        1 / 0  # noqa: B018
    flush(servers)
    nothing_left(servers)


def test_key_is_not_shown_in_reprs_errors_or_logs(servers, dlm, caplog):
    caplog.set_level("DEBUG")
    lease = dlm.acquire("r", TTL)
    occupy(servers)
    with pytest.raises(LockLost) as caught:
        lease.extend()
    lease.release()
    shown = f"{lease!r} {lease.lost!r} {caught.value!r} {dlm.inspect('r')!r} {dlm.stats()!r} {caplog.text}"
    assert lease.key.decode() not in shown


# -- waiting and failing -----------------------------------------------------------------------------------------------


def test_acquire_without_timeout_waits_until_the_lock_is_free(servers, dlm):
    occupy(servers, ttl=300)
    with dlm.acquire("r", TTL, retry_delay=0.01) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)


def test_a_timeout_of_zero_tries_once(servers, dlm):
    dlm.acquire("r", TTL, timeout=0).release()
    occupy(servers)
    error = refusal(dlm, timeout=0)
    assert type(error) is LockContended
    assert (error.resource, error.reason) == ("r", "contended")
    assert [vote for _, vote in error.masters].count("refused") >= 2
    assert [name for name, _ in error.masters] == [f"127.0.0.1:{server.port}/0" for server in servers]


def test_acquire_keeps_trying_until_its_timeout(servers, dlm):
    occupy(servers)
    begin = now()
    error = refusal(dlm, timeout=0.3, retry_delay=0.02)
    assert 0.3 <= now() - begin < PROMPT
    assert type(error) is LockContended
    assert error.reason == "timeout"


@pytest.mark.parametrize("timeout", [0.05, 0.1, 0.15])
def test_timeout_in_the_middle_of_a_round_is_not_reported_as_an_outage(servers, through, face, timeout):
    """The timeout ends the last round before any master has answered."""
    proxies = [through(server) for server in servers]
    dlm = face(proxies)
    warm(dlm, servers)
    occupy(servers)
    for proxy in proxies:
        proxy.delay = 0.02
    assert refusal(dlm, timeout=timeout, retry_delay=0.001).reason == "timeout"


def test_retry_count_limits_the_attempts(servers, dlm):
    occupy(servers)
    error = refusal(dlm, retry_count=2, retry_delay=0.01)
    assert error.reason == "contended"
    error = refusal(dlm, retry_count=2, retry_delay=0.01, timeout=PROMPT)
    assert error.reason == "contended"


def test_contention_is_reported_as_such_with_one_master_down(servers, dlm):
    occupy(servers)
    servers[2].kill()
    assert all(refusal(dlm, timeout=0).reason == "contended" for _ in range(20))


@pytest.mark.parametrize("count", [2, 4])
def test_contention_is_reported_as_such_with_an_even_number_of_masters(masters, face, count):
    servers = masters(count)
    dlm = face(servers)
    warm(dlm, servers)
    occupy(servers)
    assert all(refusal(dlm, timeout=0).reason == "contended" for _ in range(20))


def test_acquire_raises_quorum_unavailable_when_most_masters_are_down(servers, dlm):
    for server in servers[1:]:
        server.kill()
    error = refusal(dlm, timeout=0)
    assert [vote for _, vote in error.masters if "cannot connect" in vote or vote == "connection closed"]
    for each in (error, refusal(dlm, timeout=0.1)):
        assert (type(each), each.reason) == (QuorumUnavailable, "unavailable")
    nothing_left(servers[:1])


def test_acquire_raises_quorum_unavailable_when_most_masters_hang(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    for timeout in (0, 0.2):
        error = refusal(dlm, timeout=timeout)
        assert type(error) is QuorumUnavailable


@pytest.mark.parametrize("fail", [Server.kill, Server.freeze])
def test_outage_takes_precedence_over_contention(servers, dlm, fail):
    """With one master left, no client can get the lock. Later attempts, which know the failed masters, say the same."""
    occupy(servers[:1])
    for server in servers[1:]:
        fail(server)
    for terms in ({"timeout": 0}, {"timeout": 0}, {"retry_count": 4, "retry_delay": 0.01}):
        assert type(refusal(dlm, **terms)) is QuorumUnavailable


@pytest.mark.parametrize(
    "terms, error",
    [
        ({"ttl": 0}, ValueError),
        ({"ttl": -5}, ValueError),
        ({"ttl": True}, ValueError),
        ({"ttl": 2}, ValueError),
        ({"ttl": 10.5}, ValueError),
        ({"ttl": "10"}, TypeError),
        ({"ttl": None}, TypeError),
        ({"timeout": -1}, ValueError),
        ({"timeout": float("nan")}, ValueError),
        ({"timeout": "1"}, TypeError),
        ({"retry_count": 0}, ValueError),
        ({"retry_count": -1}, ValueError),
        ({"retry_delay": -0.1}, ValueError),
        ({"resource": None}, TypeError),
        ({"resource": True}, TypeError),
        ({"resource": []}, ValueError),
        ({"resource": ["a", b"a"]}, ValueError),
        ({"resource": ["a", None]}, TypeError),
        ({"resource": {"a", "b"}}, TypeError),
        ({"resource": bytearray(b"ab")}, TypeError),
        ({"max_hold": 5}, ValueError),
        ({"on_lost": print}, ValueError),
        ({"auto_extend": True, "on_lost": 5}, TypeError),
        ({"auto_extend": True, "max_hold": -5}, ValueError),
    ],
)
def test_acquire_rejects_invalid_arguments(servers, dlm, terms, error):
    with pytest.raises(error):
        dlm.acquire(**{"resource": "r", "ttl": TTL, "timeout": 0, **terms})
    nothing_left(servers)


# -- extending ---------------------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_extend_renews_the_ttl(servers, dlm):
    with dlm.acquire("r", TTL) as lease:
        before = lease.remaining
        lease.extend(2 * TTL)
        assert before < TTL < lease.remaining
        assert sum(server.admin.pttl("r") > TTL for server in servers) >= 2
        wait_until(lambda: all(server.admin.pttl("r") > TTL for server in servers))
        for server in servers:
            server.admin.pexpire("r", TTL)
        lease.extend()
        assert lease.ttl == 2 * TTL
        wait_until(lambda: all(server.admin.pttl("r") > TTL for server in servers))


def test_extend_raises_lock_lost_when_the_key_was_deleted(servers, dlm):
    with pytest.raises(LockLost) as at_the_end, dlm.acquire("r", TTL) as lease:
        flush(servers)
        with pytest.raises(LockLost, match="'r' is not held") as caught:
            lease.extend()
        assert (caught.value.reason, caught.value.resource) == ("expired", "r")
        assert lease.lost.reason == "expired"
        assert lease.lost.is_set()
        assert lease.remaining == 0
    assert at_the_end.value.reason == "expired"
    assert lease.released_in_time is False
    nothing_left(servers)


def test_extend_raises_lock_lost_when_another_client_has_the_lock(servers, dlm):
    lease = dlm.acquire("r", TTL)
    occupy(servers)
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == lease.lost.reason == "taken over"
    assert lease.remaining == 0
    lease.release()
    assert lease.released_in_time is False
    assert held(servers) == [b"another"] * 3


@pytest.mark.parametrize("known", [False, True])
def test_takeover_of_two_masters_is_detected_while_the_third_is_down(servers, dlm, known):
    lease = dlm.acquire("r", TTL, auto_extend=True)
    wait_until(lambda: held(servers) == [lease.key] * 3)
    servers[0].kill()
    if known:
        dlm.unlock(dlm.lock("another", TTL))
    occupy(servers[1:])
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == lease.lost.reason == "taken over"
    lease.release()


def test_lease_on_several_resources_is_lost_if_one_of_them_is(servers, dlm):
    """The answers about the other resources do not matter. Here, the user has no permission for them."""
    lease = dlm.acquire(["a", "b"], TTL)
    wait_until(lambda: held(servers, "a") == held(servers, "b") == [lease.key] * 3)
    for server in servers:
        server.admin.acl_setuser("default", reset=True, enabled=True, nopass=True, keys=["a"], categories=["+@all"])
        server.admin.delete("a")
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "expired"


def test_failed_extension_leaves_the_lease_unchanged(servers, dlm):
    with dlm.acquire("r", TTL) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        for server in servers[1:]:
            server.freeze()
        deadline = lease._state.expires_at
        with pytest.raises(LockLost) as caught:
            lease.extend()
        assert caught.value.reason == "unavailable"
        assert lease._state.expires_at == deadline
        assert not lease.lost.is_set()
        assert lease.remaining > 0
        for server in servers[1:]:
            server.thaw()

        def extended():
            try:
                lease.extend()
            except LockLost:
                return False
            return True

        wait_until(extended)
        assert lease._state.expires_at > deadline


def test_extension_fails_without_a_loss_when_most_masters_are_down(servers, dlm):
    lease = dlm.acquire("r", TTL)
    for server in servers[1:]:
        server.kill()
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "unavailable"
    assert lease.remaining > TTL / 2


def extend_in_vain(servers, lease, ttl):
    """Extend while most masters are frozen. They execute the command when they resume."""
    wait_until(lambda: held(servers) == [lease.key] * 3)
    for server in servers[1:]:
        server.freeze()
    with pytest.raises(LockLost) as caught:
        lease.extend(ttl)
    assert caught.value.reason == "unavailable"


def test_failed_extension_with_a_shorter_ttl_leaves_the_deadline(servers, dlm):
    with dlm.acquire("r", 6 * TTL) as lease:
        extend_in_vain(servers, lease, 3000)
        for server in servers[1:]:
            server.thaw()
        assert min(server.admin.pttl("r") for server in servers) >= lease.remaining > TTL


def test_expired_lease_cannot_be_extended(servers, dlm):
    lease = dlm.acquire("r", SHORT)
    wait_until(lease.lost.is_set)
    with pytest.raises(LockLost) as caught:
        lease.extend(TTL)
    assert caught.value.reason == "expired"
    wait_until(lambda: held(servers) == [None] * 3)


def test_extension_fails_if_the_answers_arrive_after_the_deadline(servers, through, face):
    """The extension reaches the masters in time, but their answers arrive after the old deadline."""
    proxies = [through(server) for server in servers]
    dlm = face(proxies)
    warm(dlm, servers)
    lease = dlm.acquire("r", SHORT)
    for proxy in proxies:
        proxy.delay = 1.0
    with pytest.raises(LockLost):
        lease.extend(TTL)
    wait_until(lease.lost.is_set, PROMPT)
    assert lease.lost.reason == "expired"


@pytest.mark.parametrize("ttl, error", [(0, ValueError), (-1, ValueError), (2, ValueError), ("9", TypeError)])
def test_extend_rejects_a_ttl_that_would_delete_the_key(servers, dlm, ttl, error):
    with dlm.acquire("r", TTL) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        with pytest.raises(error):
            lease.extend(ttl)
        with pytest.raises(error):
            dlm.extend(Lock(1, "r", lease.key), ttl)
        assert held(servers) == [lease.key] * 3


def test_a_plain_lock_is_extended_by_any_manager(servers, face, dlm):
    lock = dlm.lock("r", SHORT)
    other = face(servers)
    longer = other.extend(pickle.loads(pickle.dumps(lock)), TTL)
    assert isinstance(longer, Lock)
    assert (longer.resource, longer.key) == ("r", lock.key)
    assert SHORT < longer.validity < TTL
    assert sum(server.admin.pttl("r") > SHORT for server in servers) >= 2  # a new session may not reach all at first
    assert all(each.extend(lock, TTL).validity > TTL / 2 for each in (dlm, manager(servers)))
    other.unlock(longer)
    assert other.extend(longer, TTL) is False
    with pytest.raises(AttributeError, match="resource"):
        other.extend(False, TTL)


def test_a_lease_is_extended_by_the_extend_method_of_its_manager(servers, dlm):
    with pytest.raises(LockLost), dlm.acquire("r", TTL) as lease:
        assert dlm.extend(lease, 2 * TTL) == Lock(lease.validity, "r", lease.key)
        assert lease.remaining > TTL
        occupy(servers)
        assert dlm.extend(lease, TTL) is False
        with pytest.raises(LockLost):
            lease.ensure()
    released = dlm.acquire("s", TTL)
    released.release()
    assert dlm.extend(released, TTL) is False
    assert held(servers, "s") == [None] * 3


# -- remaining time ----------------------------------------------------------------------------------------------------


def test_ensure_succeeds_if_enough_time_is_left(dlm):
    with dlm.acquire("r", TTL) as lease:
        lease.ensure()
        lease.ensure(TTL / 2)


def test_ensure_raises_lock_lost_if_too_little_time_is_left(dlm):
    with dlm.acquire("r", TTL) as lease:
        with pytest.raises(LockLost) as caught:
            lease.ensure(TTL)
        assert caught.value.reason == "expired"
        assert not lease.lost.is_set()
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    assert caught.value.reason == "released"
    with pytest.raises(LockLost) as caught:
        lease.extend()
    assert caught.value.reason == "released"


def test_lost_event_is_set_when_the_lease_expires(dlm):
    lease = dlm.acquire("r", SHORT)
    assert lease.lost.wait() is True
    assert now() >= lease._state.expires_at
    assert lease.lost.is_set()
    assert (lease.lost.reason, lease.remaining) == ("expired", 0)


def test_release_ends_a_wait_for_the_lost_event(dlm):
    lease = dlm.acquire("r", TTL)
    heard = []
    waiter = threading.Thread(target=lambda: heard.append(lease.lost.wait()))
    waiter.start()
    lease.release()
    waiter.join(PROMPT)
    assert heard == [False]


def test_extension_postpones_the_lost_event(dlm):
    with dlm.acquire("r", SHORT) as lease:
        heard = []
        waiter = threading.Thread(target=lambda: heard.append(lease.lost.wait()))
        waiter.start()
        lease.extend(TTL)
        time.sleep(2 * SHORT / 1000)
        assert heard == []
    waiter.join(PROMPT)
    assert heard == [False]


# -- several resources -------------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_several_resources_are_held_with_one_key(servers, dlm):
    names = ["b", b"a", 3]
    with dlm.acquire(names, TTL) as lease:
        assert lease.resource is names
        assert all(held(servers, name).count(lease.key) >= 2 for name in "ab3")
        wait_until(lambda: {server.get(name) for server in servers for name in "ab3"} == {lease.key})
        lease.extend(2 * TTL)
        wait_until(lambda: all(server.admin.pttl(name) > TTL for server in servers for name in "ab3"))
    nothing_left(servers)


def test_acquire_takes_all_of_several_resources_or_none(servers, dlm):
    occupy(servers, "b")
    error = refusal(dlm, ("a", "b", "c"), timeout=0)
    assert error.resource == ("a", "b", "c")
    assert type(error) is LockContended
    assert all(server.keys() == {b"b"} for server in servers)


def test_acquiring_resources_in_opposite_orders_does_not_deadlock(servers, dlm):
    counter = [0]

    def work(names):
        for _ in range(10):
            with dlm.acquire(names, TTL, timeout=60, retry_delay=0.01):
                value = counter[0]
                time.sleep(0.001)
                counter[0] = value + 1

    orders = [("a", "b", "c"), ("c", "b", "a"), ("b", "c"), ("c", "a")]
    threads = [threading.Thread(target=work, args=(names,)) for names in orders]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert counter == [40]
    nothing_left(servers)


# -- inspecting --------------------------------------------------------------------------------------------------------


@pytest.mark.every_kind
def test_inspect_shows_the_holder_and_the_remaining_time(servers, dlm):
    assert dlm.locked("r") is False
    assert {(seen.holder, seen.ttl_ms, seen.error) for seen in dlm.inspect("r")} == {(None, None, None)}
    with dlm.acquire("r", TTL) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        assert dlm.locked("r") is True
        seen = dlm.inspect("r")
        assert all(isinstance(each, MasterView) for each in seen)
        assert [each.master for each in seen] == [name for name, _ in lease.masters]
        assert {each.holder for each in seen} == {lease.holder}
        assert all(0 < each.ttl_ms <= TTL for each in seen)
    assert dlm.locked("r") is False


def test_locked_is_true_only_if_a_majority_has_the_same_key(servers, dlm):
    occupy(servers[:1])
    assert dlm.locked("r") is False
    servers[1].admin.set("r", "yet another")
    assert dlm.locked("r") is False
    servers[2].admin.set("r", "yet another")
    assert dlm.locked("r") is True
    assert [seen.ttl_ms is None for seen in dlm.inspect("r")] == [False, True, True]


def test_locked_raises_quorum_unavailable_when_most_masters_are_down(servers, dlm):
    servers[0].kill()
    assert dlm.locked("r") is False
    servers[1].kill()
    with pytest.raises(QuorumUnavailable) as caught:
        dlm.locked("r")
    assert len(caught.value.masters) == 2
    assert [seen.error is None for seen in dlm.inspect("r")] == [False, False, True]


# -- counting ----------------------------------------------------------------------------------------------------------


def test_stats_count_the_results_of_calls(servers, dlm):
    before = dlm.stats()
    dlm.unlock(dlm.lock("r", TTL))
    with dlm.acquire("r", TTL) as lease:
        lease.extend()
        assert dlm.stats().held == 1
        assert dlm.lock("r", TTL) is False
        refusal(dlm, timeout=0)
    lapsed = dlm.acquire("r", SHORT)
    wait_until(lapsed.lost.is_set)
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
    assert after.wait.count == 2
    assert after.round_trip.count == 3
    assert after.round_trip.sum > 0
    assert [each.name for each in after.masters] == [f"127.0.0.1:{server.port}/0" for server in servers]
    assert [each.errors > 0 for each in after.masters] == [True, True, False]
    assert "cannot connect" in after.masters[0].failure
    assert after.masters[2].failure is None


def test_stats_count_the_timeouts_of_hanging_masters(servers, dlm):
    for server in servers[1:]:
        server.freeze()
    refusal(dlm, timeout=0)
    masters = dlm.stats().masters
    assert [each.timeouts > 0 for each in masters] == [False, True, True]
    assert masters[1].failure == "no answer"


def test_stats_count_a_loss_that_is_found_by_the_automatic_extension(servers, dlm):
    before = dlm.stats()
    lease = dlm.acquire("r", SHORT, auto_extend=True)
    flush(servers)
    wait_until(lambda: dlm.stats().lost > before.lost)
    lease.release()
    after = dlm.stats()
    assert (after.lost - before.lost, after.released - before.released, after.held) == (1, 0, 0)
