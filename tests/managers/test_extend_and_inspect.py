"""Extending and inspecting a lock when the masters disagree."""

import time

import pytest

from redlock import Lock, LockContended, LockLost
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, assert_refused, held, manager, nothing_left, take
from support.servers import wait_until


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    made.locked("r")  # connects to all masters
    return made


def acquire_everywhere(dlm, servers, *names):
    """Acquire a lease without renewal, and wait until the minority has it too."""
    lease = take(dlm, list(names), ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: all(server.get(name) == lease.key for server in servers for name in names))
    return lease


@pytest.mark.all_server_kinds
def test_extend_updates_ttl_and_validity(servers, dlm):
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)
    before = time.monotonic()
    longer = dlm.extend(lock, 40_000)
    assert longer.key == lock.key
    assert 39_597 - (time.monotonic() - before) * 1000 <= longer.validity <= 39_598
    wait_until(lambda: all(server.admin.pttl("r") > TTL_MS for server in servers))


@pytest.mark.all_server_kinds
def test_extend_does_not_recreate_lost_lock(servers, dlm):
    lock = acquire_everywhere(dlm, servers, b"r")
    for server in servers[:2]:
        server.admin.delete("r")
    with pytest.raises(LockLost):
        lock.extend()
    assert lock.lost.reason == "expired"
    assert held(servers)[:2] == [None, None]


@pytest.mark.all_server_kinds
def test_extend_does_not_affect_other_holder(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=TTL_MS)
    calls = []
    dlm.hooks = [calls.append]
    assert dlm.extend(Lock(0, "r", "mine"), 10 * TTL_MS) is False
    assert [call.outcome for call in calls] == ["taken over"]
    assert all(server.admin.pttl("r") <= TTL_MS for server in servers)


@pytest.mark.all_server_kinds
def test_extend_restores_key_on_minority(servers, dlm):
    lock = acquire_everywhere(dlm, servers, b"r")
    servers[0].admin.delete("r")
    # Retry, because this master's reply may arrive after the quorum has decided.
    deadline = time.monotonic() + HANG_TIMEOUT
    while not held(servers)[0] and time.monotonic() < deadline:
        lock.extend()
    assert held(servers) == [lock.key] * 3


def test_extend_does_not_restore_possibly_expired_lock(servers, dlm):
    lock = acquire_everywhere(dlm, servers, b"r")
    servers[0].admin.delete("r")
    for _ in range(50):
        dlm.extend(Lock(0, "r", lock.key), TTL_MS)
    assert held(servers)[0] is None


def test_extend_tolerates_minority_failure(servers, dlm):
    lock = acquire_everywhere(dlm, servers, b"r")
    servers[2].kill()
    assert dlm.extend(Lock(0, "r", lock.key), TTL_MS)
    servers[1].kill()
    assert not dlm.extend(Lock(0, "r", lock.key), TTL_MS)


@pytest.mark.all_server_kinds
def test_multi_name_acquire_and_release(servers, dlm):
    lock = take(dlm, [b"a", b"b", b"c"], ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: {server.get(name) for server in servers for name in "abc"} == {lock.key})
    lock.release()
    nothing_left(servers)


def test_multi_name_acquire_is_all_or_nothing(servers, dlm, timed):
    for server in servers:
        server.admin.set("b", "another", px=TTL_MS)
    with pytest.raises(LockContended):
        take(dlm, ["a", "b", "c"], ttl=TTL_SECONDS, renew=False, timeout=0)
    wait_until(lambda: all(server.keys() == {b"b"} for server in servers), 0 if timed else HANG_TIMEOUT)


def test_multi_name_extend_is_all_or_nothing(servers, dlm):
    lock = acquire_everywhere(dlm, servers, b"a", b"b")
    for server in servers:
        server.admin.delete("b")
    with pytest.raises(LockLost):
        lock.extend()
    assert lock.lost.reason == "expired"


def test_timeout_bounds_retries(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=TTL_MS)
    begin = time.monotonic()
    assert assert_refused(dlm, timeout=0.3).reason == "timeout"
    assert 0.3 <= time.monotonic() - begin < HANG_TIMEOUT


def test_acquire_succeeds_if_lock_expires_in_time(servers, dlm):
    for server in servers:
        server.admin.set("r", "another", px=200)
    take(dlm, timeout=HANG_TIMEOUT).release()
