"""Extending and inspecting a lock when the masters disagree."""

import time

import pytest

from redlock import Lock, LockContended, LockLost
from support.locks import PROMPT, TTL, TTL_SECONDS, held, manager, nothing_left, refusal, take
from support.servers import wait_until


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    made.locked("r")  # connects to all masters
    return made


@pytest.mark.every_kind
def test_extending_renews_the_ttl_and_returns_the_new_validity(servers, dlm):
    lock, before = dlm.lock("r", TTL), time.monotonic()
    longer = dlm.extend(lock, 40_000)
    assert longer.key == lock.key
    assert 39_597 - (time.monotonic() - before) * 1000 <= longer.validity <= 39_598
    wait_until(lambda: all(server.admin.pttl("r") > TTL for server in servers))


@pytest.mark.every_kind
def test_extending_does_not_recreate_a_lock_that_a_quorum_has_lost(servers, dlm):
    lock = take(dlm, [b"r"], ttl=TTL_SECONDS, renew=False)
    for server in servers[:2]:
        server.admin.delete("r")
    with pytest.raises(LockLost):
        lock.extend()
    assert lock.lost.reason == "expired"
    assert held(servers)[:2] == [None, None]


@pytest.mark.every_kind
def test_extending_does_not_change_the_lock_of_another_holder(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=TTL)
    calls = []
    dlm.hooks = [calls.append]
    assert dlm.extend(Lock(0, "r", "mine"), 10 * TTL) is False
    assert [call.outcome for call in calls] == ["taken over"]
    assert all(server.admin.pttl("r") <= TTL for server in servers)


@pytest.mark.every_kind
def test_extending_restores_a_valid_lock_on_a_master_that_lost_it(servers, dlm):
    lock = take(dlm, [b"r"], ttl=TTL_SECONDS, renew=False)
    servers[0].admin.delete("r")
    # The master's answer may come too late, after those of the quorum. So the test asks until it comes in time.
    deadline = time.monotonic() + PROMPT
    while not held(servers)[0] and time.monotonic() < deadline:
        lock.extend()
    assert held(servers) == [lock.key] * 3


def test_extending_does_not_restore_a_lock_that_may_have_expired(servers, dlm):
    lock = take(dlm, [b"r"], ttl=TTL_SECONDS, renew=False)
    servers[0].admin.delete("r")
    for _ in range(50):
        dlm.extend(Lock(0, "r", lock.key), TTL)
    assert held(servers)[0] is None


def test_a_minority_that_is_down_does_not_stop_an_extension(servers, dlm):
    lock = take(dlm, [b"r"], ttl=TTL_SECONDS, renew=False)
    servers[2].kill()
    assert dlm.extend(Lock(0, "r", lock.key), TTL)
    servers[1].kill()
    assert not dlm.extend(Lock(0, "r", lock.key), TTL)


@pytest.mark.every_kind
def test_several_names_are_taken_together_and_released_together(servers, dlm):
    lock = take(dlm, [b"a", b"b", b"c"], ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: {server.get(name) for server in servers for name in "abc"} == {lock.key})
    lock.release()
    nothing_left(servers)


def test_several_names_are_taken_all_or_none(servers, dlm):
    for server in servers:
        server.admin.set("b", "another", px=TTL)
    with pytest.raises(LockContended):
        take(dlm, ["a", "b", "c"], ttl=TTL_SECONDS, renew=False, timeout=0)
    assert all(server.keys() == {b"b"} for server in servers)


def test_several_names_are_extended_all_or_not_at_all(servers, dlm):
    lock = take(dlm, [b"a", b"b"], ttl=TTL_SECONDS, renew=False)
    for server in servers:
        server.admin.delete("b")
    with pytest.raises(LockLost):
        lock.extend()
    assert lock.lost.reason == "expired"


@pytest.mark.timing
def test_a_timeout_bounds_the_rounds_and_the_pauses(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=TTL)
    begin = time.monotonic()
    assert refusal(dlm, timeout=0.3).reason == "timeout"
    assert 0.3 <= time.monotonic() - begin < PROMPT


def test_a_lock_that_becomes_free_within_the_timeout_is_taken(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=200)
    take(dlm, timeout=PROMPT).release()
