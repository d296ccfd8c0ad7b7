"""Behavior that must be identical for every kind of master, with threads and with asyncio."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import FencingUnavailable, LockContended, LockLost, QuorumUnavailable
from redlock._core.types import digest
from redlock.testing import MemoryServers
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, assert_refused, held, is_native, take
from support.servers import wait_until

SHORT = 1.5  # seconds


@pytest.fixture(params=["URLs", "custom clients", pytest.param("mixed", marks=pytest.mark.slow), "memory"])
def how(request):
    return request.param


@pytest.fixture
def servers(how, masters):
    return masters(0 if how == "memory" else 3)


@pytest.fixture
def stores(how, servers):
    """A client of each master, with which the test reads and changes its keys."""
    return MemoryServers() if how == "memory" else [server.admin for server in servers]


@pytest.fixture
def dlm(how, servers, stores, interface):
    urls, custom = [server.url for server in servers], interface.clients(servers, decode_responses=how == "mixed")
    made = interface.redlock(
        {"URLs": urls, "custom clients": custom, "mixed": urls[:2] + custom[2:], "memory": stores}[how]
    )
    assert is_native(made) == (how == "URLs")
    return made


@pytest.fixture
def kill(how, servers, stores):
    return lambda index: stores[index].fail() if how == "memory" else servers[index].kill()


def all_have(stores, key, name="r"):
    wait_until(lambda: set(held(stores, name)) == {key})


def test_lock_is_exclusive_until_unlocked(dlm, stores):
    lock = dlm.lock("r", TTL_MS)
    all_have(stores, lock.key)
    assert assert_refused(dlm, timeout=0).reason == "contended"
    dlm.unlock(lock._replace(key=b"another"))
    assert dlm.locked("r")
    assert TTL_MS < dlm.extend(lock, 2 * TTL_MS).validity < 2 * TTL_MS
    dlm.unlock(lock)
    all_have(stores, None)
    stats = dlm.stats()
    assert (stats.acquired, stats.contended, stats.extended, stats.released) == (1, 1, 1, 1)
    calls = []
    dlm.hooks = [calls.append]
    assert dlm.extend(lock, TTL_MS) is False
    dlm.unlock(lock)
    assert [call.outcome for call in calls] == ["expired", "expired"]


def test_multi_name_lease_is_all_or_nothing(dlm, stores):
    with dlm.mutex(["a", "b"], ttl=TTL_SECONDS, renew=False) as lease:
        all_have(stores, lease.key, "b")
        assert dlm.status("b").holders[0].digest == digest(lease.key)
        lease.extend(2 * TTL_SECONDS)
        wait_until(lambda: all(store.pttl(name) > TTL_MS for store in stores for name in "ab"))
        with pytest.raises(LockContended):
            take(dlm, ["b", "c"], ttl=TTL_SECONDS, renew=False, timeout=0)
    for name in "abc":
        all_have(stores, None, name)


@pytest.mark.parametrize("value, reason", [(None, "expired"), (b"another", "taken over")])
def test_extend_does_not_restore_lost_lease(dlm, stores, value, reason):
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    all_have(stores, lease.key)
    for store in stores:
        store.set("r", value, px=TTL_MS) if value else store.delete("r")
    with pytest.raises(LockLost) as caught:
        lease.extend(2 * TTL_SECONDS)
    assert caught.value.reason == reason
    assert all(store.get("r") == value and store.pttl("r") <= TTL_MS for store in stores)


def test_only_minority_failure_is_tolerated(dlm, stores, kill, caplog):
    kill(0)
    for _ in range(3):
        dlm.unlock(dlm.extend(dlm.lock("r", TTL_MS), TTL_MS))
    assert caplog.text.count("it cannot grant locks") == 1
    kill(2)
    assert assert_refused(dlm, timeout=0).reason == "unavailable"
    with pytest.raises(QuorumUnavailable):
        dlm.locked("r")
    all_have(stores[1:2], None)
    assert [master.errors > 0 for master in dlm.stats().servers] == [True, False, True]


@pytest.mark.timing
def test_renewed_lease_survives_rolling_data_loss(dlm, how, stores):
    with dlm.mutex("r", ttl=SHORT) as lease:
        for store in stores:
            store.delete("r")
            all_have(stores, lease.key)
            if how == "mixed":
                time.sleep(SHORT / 2)  # the driver cannot call a custom client, so the next renewal is the check
    all_have(stores, None)


@pytest.mark.timing
def test_renewed_lease_is_lost_without_majority(dlm, how, stores, kill):
    lease = take(dlm, "r", ttl=SHORT)
    kill(0)
    kill(2)
    if how == "memory":
        stores.advance(3)
    wait_until(lambda: lease.lost)
    assert lease.lost.reason == "unavailable"


@pytest.mark.timing
def test_retry_delays_match_redlock_py(dlm, stores):
    all_have(stores, dlm.lock("r", TTL_MS).key)
    start = time.monotonic()
    assert dlm.lock("r", TTL_MS) is False
    assert time.monotonic() - start >= dlm.retry_count * dlm.retry_delay
    for store in stores:
        store.set("r", "another", px=380)  # the last attempt comes after 400 ms
    assert dlm.lock("r", TTL_MS)


def test_mutual_exclusion_between_waiters(dlm):
    def work(number):
        with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, timeout=HANG_TIMEOUT):
            steps.append(number)
            time.sleep(0.005)
            steps.append(number)

    steps = []
    dlm.retry_delay = 0.02
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(work, range(12)))
    assert steps[::2] == steps[1::2]


def test_fencing_tokens_increase_where_supported(dlm, how):
    def token():
        with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
            return lease.token

    if how in {"URLs", "memory"}:
        first = token()
        assert token() > first
    else:
        with pytest.raises(FencingUnavailable):
            token()


def test_custom_lock_value_and_unlock_script(dlm, how, stores, timed):
    dlm.get_unique_id = lambda: "mine"
    if how != "memory":
        # A release that stalls is sent twice, so the untimed script is idempotent.
        command = '"append", KEYS[1]' if timed else '"setrange", KEYS[1], #ARGV[1]'
        dlm.unlock_script = f'return redis.call({command}, " no more")'
    lock = dlm.lock("own", TTL_MS)
    all_have(stores, b"mine", "own")
    dlm.unlock(dlm.extend(lock, TTL_MS))
    all_have(stores, None if how == "memory" else b"mine no more", "own")
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        all_have(stores, lease.key)
        lease.extend()
    all_have(stores, None if how == "memory" else lease.key + b" no more")
