"""How return values, exceptions and hooks report a call's outcome, for every kind of manager on real servers."""

from __future__ import annotations

import math

import pytest

from redlock import CannotObtainLock, Lock, LockContended, QuorumUnavailable
from support.clients import also_through_delegates
from support.locks import TTL_MS, TTL_SECONDS, held, nothing_left, occupy, take
from support.scripted import DelayedReply
from support.servers import wait_until


def names(servers):
    return [f"127.0.0.1:{server.port}/0" for server in servers]


def watch(dlm):
    """Return a list that records each subsequent call of this manager."""
    seen = []
    dlm.hooks = [seen.append]
    return seen


def summary(call):
    return call.outcome, list(call.failed)


@also_through_delegates
def test_successful_lock_is_reported_and_counted(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    seen = watch(dlm)
    lock = dlm.lock("r", TTL_MS)
    assert summary(seen[-1]) == ("acquired", [])
    assert isinstance(lock, Lock)
    assert lock.resource == "r"
    assert 0 < lock.validity < TTL_MS
    assert held(servers).count(lock.key) >= 2
    dlm.unlock(lock)
    assert (dlm.stats().acquired, dlm.stats().released) == (1, 1)
    nothing_left(servers)


@also_through_delegates
def test_held_lock_is_reported_as_contended(interface, delegates, servers):
    occupy(servers)

    dlm = interface.manager(servers, delegates=delegates)
    with pytest.raises(LockContended) as caught:
        dlm.mutex("r", timeout=0).acquire()
    error = caught.value
    assert (error.name, error.reason, list(error.failed)) == ("r", "contended", [])
    assert [server for server, _ in error.servers] == names(servers)
    votes = [vote for _, vote in error.servers]
    # If the votes may have been split, another round follows, which stops once its first server refuses.
    assert votes.count("refused") >= 2 or sorted(votes) == ["not asked", "not asked", "refused"]
    assert (dlm.stats().contended, dlm.stats().unavailable) == (1, 0)


@pytest.mark.slow
@also_through_delegates
def test_lock_retries_until_free(interface, delegates, servers):
    occupy(servers)

    dlm = interface.manager(servers, delegates=delegates)
    dlm.retry_count, dlm.retry_delay = 2, 0.001
    assert dlm.lock("r", TTL_MS) is False
    for server in servers:
        server.admin.pexpire("r", 200)
    dlm.retry_count, dlm.retry_delay = math.inf, 0.01
    assert dlm.lock("r", TTL_MS)


@also_through_delegates
def test_outage_reports_failed_servers(interface, delegates, servers):
    lock = Lock(0, "r", b"key")
    for server in servers[:2]:
        server.kill()

    dlm = interface.manager(servers, delegates=delegates)
    seen = watch(dlm)
    with pytest.raises(QuorumUnavailable) as caught:
        dlm.mutex("r", timeout=0).acquire()
    error = caught.value
    assert error.reason == "unavailable"
    assert [server for server, _ in error.servers] == names(servers)
    assert set(error.failed) < set(error.servers)
    dlm.unlock(lock)
    assert dlm.extend(lock, TTL_MS) is False
    assert [call.outcome for call in seen] == ["unavailable"] * 3
    for each in (error, *seen):
        assert [server for server, _ in each.failed] == names(servers)[:2]
        assert all(why for _, why in each.failed)
    assert dlm.stats().unavailable == 1
    nothing_left(servers[2:])


@also_through_delegates
def test_calls_tolerate_minority_failure(interface, delegates, servers):
    servers[0].kill()

    dlm = interface.manager(servers, delegates=delegates)
    seen = watch(dlm)
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers[1:]) == [lock.key] * 2)
    assert dlm.extend(lock, TTL_MS)
    dlm.unlock(lock)
    assert [call.outcome for call in seen] == ["acquired", "extended", "released"]
    # The lock was never sent to this server, but only the engine knows that.
    assert [server for server, _ in seen[-1].failed] in ([], names(servers)[:1])


@pytest.mark.timing
@pytest.mark.parametrize("interface", ["threads"], indirect=True)  # otherwise the engine stops waiting earlier
def test_grant_after_ttl_is_reported(interface, scripted):
    server = scripted(lambda command: DelayedReply(0.2, b"+OK\r\n") if command.name == "SET" else None)

    dlm = interface.manager([server], delegates=True)
    with pytest.raises(CannotObtainLock, match="the TTL elapsed before a majority replied"):
        dlm.mutex("r", ttl=0.1, renew=False, timeout=0).acquire()


@also_through_delegates
def test_unlock_reports_whether_the_lock_was_held(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    dlm.locked("r")  # connects to all servers
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)
    seen = watch(dlm)
    dlm.unlock(lock._replace(key=b"wrong"))
    assert held(servers) == [lock.key] * 3
    dlm.unlock(lock)
    nothing_left(servers)
    dlm.unlock(lock)
    assert list(map(summary, seen)) == [("expired", []), ("released", []), ("expired", [])]
    assert dlm.stats().released == 1


@also_through_delegates
def test_unlock_of_minority_lock_succeeds(interface, delegates, servers):
    servers[0].admin.set("r", "key", px=TTL_MS)
    servers[2].kill()  # the other two are now the majority, so the release waits for both

    dlm = interface.manager(servers, delegates=delegates)
    seen = watch(dlm)
    dlm.unlock(Lock(0, "r", "key"))
    assert [call.outcome for call in seen] == ["released"]
    nothing_left(servers[:2])


@also_through_delegates
def test_extend_returns_new_validity(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    lock = dlm.lock("r", TTL_MS)
    longer = dlm.extend(lock, 2 * TTL_MS)
    assert TTL_MS < longer.validity < 2 * TTL_MS
    assert (longer.resource, longer.key) == ("r", lock.key)
    wait_until(lambda: sum(server.admin.pttl("r") > TTL_MS for server in servers) >= 2)


@also_through_delegates
def test_extend_reports_expiry_or_takeover(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    seen = watch(dlm)
    assert dlm.extend(Lock(0, "r", b"key"), TTL_MS) is False
    occupy(servers)
    assert dlm.extend(Lock(0, "r", b"key"), TTL_MS) is False
    assert list(map(summary, seen)) == [("expired", []), ("taken over", [])]
    assert held(servers) == [b"another"] * 3


@pytest.mark.parametrize(
    "call, error, text",
    [
        (lambda dlm, lease: dlm.lock(None, TTL_MS), TypeError, "resource must be"),
        (lambda dlm, lease: dlm.lock(["a", "b"], TTL_MS), TypeError, "resource must be"),
        (lambda dlm, lease: dlm.lock("r", 100.0), ValueError, "not an integer"),
        (lambda dlm, lease: dlm.lock("r", "1"), TypeError, "ttl must be"),
        (lambda dlm, lease: dlm.mutex(None), TypeError, "name must be"),
        (lambda dlm, lease: dlm.mutex("r", ttl="1"), TypeError, "ttl must be"),
        (lambda dlm, lease: dlm.mutex("r", ttl=0.002), ValueError, "validity"),
        (lambda dlm, lease: dlm.mutex("r", timeout=-2), ValueError, "timeout must be"),
        (lambda dlm, lease: dlm.mutex("r", retry_count=1), TypeError, "retry_count"),
        (lambda dlm, lease: dlm.unlock(False), AttributeError, "resource"),
        (lambda dlm, lease: dlm.extend(Lock(0, "r", None), 1000), TypeError, "key must be"),
        (lambda dlm, lease: dlm.unlock(lease), AttributeError, "resource"),
        (lambda dlm, lease: dlm.extend(False, TTL_MS), AttributeError, "resource"),
        (lambda dlm, lease: dlm.extend(Lock(0, "r", b"key"), 2), ValueError, "validity"),
        (lambda dlm, lease: dlm.extend(lease, TTL_MS), AttributeError, "resource"),
    ],
)
@also_through_delegates
def test_bad_input_raises_and_sends_nothing(interface, delegates, masters, call, error, text):
    servers = masters(1)

    dlm = interface.manager(servers, delegates=delegates)
    lease = take(dlm, "lease", ttl=TTL_SECONDS, renew=False)
    with pytest.raises(error, match=text):
        call(dlm, lease)
    assert servers[0].keys() == {b"lease"}
    lease.ensure(TTL_SECONDS / 2)
    lease.release()
