"""The results and reasons that both managers return from `try_lock`, `try_unlock` and `try_extend` on real servers."""

from __future__ import annotations

import dataclasses
import math
import pickle

import pytest

from redlock import Attempt, Lock, Redlock
from support.locks import TTL, held, nothing_left, occupy
from support.scripted import Late
from support.servers import wait_until


def names(servers):
    return [f"127.0.0.1:{server.port}/0" for server in servers]


def said(attempt):
    return [word for _, word in attempt.masters]


def test_successful_try_lock_returns_the_lock(driver, servers):
    def calls(dlm):
        attempt = yield dlm.try_lock("r", TTL)
        assert attempt
        assert (attempt.reason, attempt.failed) == (None, ())
        assert isinstance(attempt.lock, Lock)
        assert attempt.lock.resource == "r"
        assert 0 < attempt.lock.validity < TTL
        assert [master for master, _ in attempt.masters] == names(servers)
        assert said(attempt).count("granted") >= 2
        assert held(servers).count(attempt.lock.key) >= 2
        yield dlm.unlock(attempt.lock)
        assert (dlm.stats().acquired, dlm.stats().released) == (1, 1)

    driver(servers, calls)
    nothing_left(servers)


def test_try_lock_reports_a_lock_held_by_others_as_contended(driver, servers):
    occupy(servers)

    def calls(dlm):
        attempt = yield dlm.try_lock("r", TTL)
        assert not attempt
        assert (attempt.lock, attempt.reason, attempt.failed) == (None, "contended", ())
        assert said(attempt).count("refused") >= 2
        assert (dlm.stats().contended, dlm.stats().unavailable) == (1, 0)

    driver(servers, calls)


def test_try_lock_can_retry_until_the_lock_is_free(driver, servers):
    occupy(servers)

    def calls(dlm):
        assert not (yield dlm.try_lock("r", TTL, timeout=None, retry_count=2, retry_delay=0.001))
        for server in servers:
            server.admin.pexpire("r", 200)
        assert (yield dlm.try_lock("r", TTL, timeout=None, retry_count=math.inf, retry_delay=0.01))

    driver(servers, calls)


def test_attempts_during_an_outage_name_the_failed_masters(driver, servers):
    lock = Lock(0, "r", b"key")
    for server in servers[:2]:
        server.kill()

    def calls(dlm):
        for attempt in (
            (yield dlm.try_lock("r", TTL)),
            (yield dlm.try_unlock(lock)),
            (yield dlm.try_extend(lock, TTL)),
        ):
            assert not attempt
            assert (attempt.lock, attempt.reason) == (None, "unavailable")
            assert [master for master, _ in attempt.masters] == names(servers)
            assert [master for master, _ in attempt.failed] == names(servers)[:2]
            assert all(why for _, why in attempt.failed)
            assert set(attempt.failed) < set(attempt.masters)
        assert dlm.stats().unavailable == 1

    driver(servers, calls)
    nothing_left(servers[2:])


def test_attempts_succeed_and_report_a_minority_that_is_down(driver, servers):
    servers[0].kill()

    def calls(dlm):
        attempt = yield dlm.try_lock("r", TTL)
        assert attempt.lock
        wait_until(lambda: held(servers[1:]) == [attempt.lock.key] * 2)
        assert (yield dlm.try_extend(attempt.lock, TTL))
        attempt = yield dlm.try_unlock(attempt.lock)
        assert attempt
        # The lock was never sent to this master, but only the engine knows that.
        said = dict(attempt.masters)[names(servers)[0]]
        assert said == "not asked" or attempt.failed == ((names(servers)[0], said),)

    driver(servers, calls)


@pytest.mark.parametrize("driver", ["clients"], indirect=True)  # otherwise the engine stops waiting earlier
def test_try_lock_reports_a_quorum_that_grants_too_late_as_expired(driver, scripted):
    server = scripted(lambda command: Late(0.2, b"+OK\r\n") if command.name == "SET" else None)

    def calls(dlm):
        attempt = yield dlm.try_lock("r", 100)
        assert (attempt.lock, attempt.reason) == (None, "expired")

    driver([server], calls)


def test_try_unlock_reports_whether_the_lock_was_held(driver, servers):
    def calls(dlm):
        yield dlm.inspect("r")  # connects to all masters
        lock = (yield dlm.try_lock("r", TTL)).lock
        wait_until(lambda: held(servers) == [lock.key] * 3)
        assert not (yield dlm.try_unlock(lock._replace(key=b"wrong")))
        assert held(servers) == [lock.key] * 3
        attempt = yield dlm.try_unlock(lock)
        assert attempt
        assert (attempt.lock, attempt.reason, attempt.failed) == (None, None, ())
        assert said(attempt).count("released") >= 2
        nothing_left(servers)
        attempt = yield dlm.try_unlock(lock)
        assert not attempt
        assert (attempt.reason, said(attempt).count("absent") >= 2) == ("expired", True)
        assert dlm.stats().released == 1

    driver(servers, calls)


def test_try_unlock_succeeds_if_only_a_minority_had_the_lock(driver, servers):
    servers[0].admin.set("r", "key", px=TTL)
    servers[2].kill()  # the other two are now the quorum, so the release waits for both

    def calls(dlm):
        attempt = yield dlm.try_unlock(Lock(0, "r", "key"))
        assert attempt
        assert said(attempt)[:2] == ["released", "absent"]

    driver(servers, calls)
    nothing_left(servers[:2])


def test_try_extend_returns_the_lock_with_its_new_validity(driver, servers):
    def calls(dlm):
        lock = (yield dlm.try_lock("r", TTL)).lock
        attempt = yield dlm.try_extend(lock, 2 * TTL)
        assert attempt
        assert TTL < attempt.lock.validity < 2 * TTL
        assert (attempt.lock.resource, attempt.lock.key) == ("r", lock.key)
        assert said(attempt).count("extended") >= 2
        wait_until(lambda: sum(server.admin.pttl("r") > TTL for server in servers) >= 2)

    driver(servers, calls)


def test_try_extend_reports_whether_the_lock_expired_or_was_taken(driver, servers):
    def calls(dlm):
        attempt = yield dlm.try_extend(Lock(0, "r", b"key"), TTL)
        assert not attempt
        assert (attempt.lock, attempt.reason, attempt.failed) == (None, "expired", ())
        assert said(attempt).count("absent") >= 2
        occupy(servers)
        attempt = yield dlm.try_extend(Lock(0, "r", b"key"), TTL)
        assert (attempt.lock, attempt.reason, attempt.failed) == (None, "taken over", ())
        assert said(attempt).count("taken") >= 2

    driver(servers, calls)
    assert held(servers) == [b"another"] * 3


@pytest.mark.parametrize(
    "call, error, text",
    [
        (lambda dlm, lease: dlm.try_lock(None, TTL), TypeError, "resource must be"),
        (lambda dlm, lease: dlm.try_lock(["a", "b"], TTL), TypeError, "resource must be"),
        (lambda dlm, lease: dlm.try_lock("r", 100.0), ValueError, "not an integer"),
        (lambda dlm, lease: dlm.try_lock("r", "1"), TypeError, "ttl must be"),
        (lambda dlm, lease: dlm.try_lock("r", 2), ValueError, "validity"),
        (lambda dlm, lease: dlm.try_lock("r", TTL, timeout=-1), ValueError, "timeout must be"),
        (lambda dlm, lease: dlm.try_lock("r", TTL, retry_count=0), ValueError, "retry_count must be"),
        (lambda dlm, lease: dlm.try_unlock(False), AttributeError, "resource"),
        (lambda dlm, lease: dlm.try_unlock(Lock(0, "r", None)), TypeError, "key must be"),
        (lambda dlm, lease: dlm.try_unlock(lease), TypeError, r"release\(\)"),
        (lambda dlm, lease: dlm.try_extend(False, TTL), AttributeError, "resource"),
        (lambda dlm, lease: dlm.try_extend(Lock(0, "r", b"key"), 2), ValueError, "validity"),
        (lambda dlm, lease: dlm.try_extend(lease, TTL), TypeError, r"extend\(\)"),
    ],
)
def test_bad_input_raises_and_sends_nothing(driver, masters, call, error, text):
    servers = masters(1)

    def calls(dlm):
        lease = yield dlm.acquire("lease", TTL)
        with pytest.raises(error, match=text):
            yield call(dlm, lease)
        assert servers[0].keys() == {b"lease"}
        lease.ensure(TTL / 2)
        yield lease.release()

    driver(servers, calls)


def test_try_lock_uses_the_key_of_an_overridden_get_unique_id(servers):
    class Keyed(Redlock):
        def get_unique_id(self):
            return "own"

    dlm = Keyed([server.url for server in servers])
    attempt = dlm.try_lock("r", TTL)
    assert held(servers).count(b"own") >= 2
    assert dlm.try_unlock(attempt.lock)


def test_attempt_is_immutable_and_its_repr_hides_the_key(servers):
    dlm = Redlock([server.url for server in servers])
    attempt = dlm.try_lock("r", TTL)
    assert pickle.loads(pickle.dumps(attempt)) == attempt
    assert hash(attempt) == hash(dataclasses.replace(attempt))
    with pytest.raises(dataclasses.FrozenInstanceError):
        attempt.reason = None
    assert attempt.lock.key.decode() not in repr(attempt)
    assert isinstance(attempt, Attempt)
    dlm.unlock(attempt.lock)
