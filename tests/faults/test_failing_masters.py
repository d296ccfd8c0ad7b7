"""The public API on real servers that crash, hang, start late, drop connections, return errors or disagree."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis

from redlock import Lock, QuorumUnavailable, Redlock
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    held,
    is_held,
    manager,
    nothing_left,
    take,
    warm,
    with_long_timeout,
)
from support.proxy import Mode, syn_black_hole
from support.scripted import DelayedReply
from support.servers import wait_until

SIZES = [1, pytest.param(2, marks=pytest.mark.slow), 3, pytest.param(5, marks=pytest.mark.slow)]


def minority(count: int) -> int:
    """Return how many of ``count`` masters may fail."""
    return count - (count // 2 + 1)


@contextlib.contextmanager
def assert_no_hang():
    """Fail if the block takes as long as a hang would."""
    start = time.monotonic()
    yield
    assert time.monotonic() - start < HANG_TIMEOUT


def assert_stays_free(servers, resource="r", seconds=0.3):
    """Assert that no key appears under ``resource`` while delayed requests arrive."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        assert held(servers, resource) == [None] * len(servers)
        time.sleep(0.01)


def short_lock(dlm, ttl):
    """Acquire a lock with a short TTL, retrying if a stall of the machine uses up its validity."""
    end = time.monotonic() + HANG_TIMEOUT
    while not (lock := dlm.lock("r", ttl)):
        assert time.monotonic() < end
    return lock


# -- healthy -----------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", SIZES)
def test_lock_and_unlock_reach_every_master(masters, count):
    servers = masters(count)
    dlm = manager(servers)
    warm(dlm, servers)
    lock = dlm.lock("r", TTL_MS)
    assert isinstance(lock, Lock)
    wait_until(lambda: held(servers) == [lock.key] * count)  # lock() returns at quorum, the other masters follow
    assert all(TTL_MS - 5000 < server.admin.pttl("r") <= TTL_MS for server in servers)
    assert dlm.unlock(lock) is None
    nothing_left(servers)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", SIZES)
def test_contended_lock_returns_false(masters, count):
    servers = masters(count)
    holder, other = manager(servers), manager(servers, retry_count=2)
    lock = holder.lock("r", TTL_MS)
    assert other.lock("r", TTL_MS) is False
    wait_until(lambda: is_held(servers, lock))
    holder.unlock(lock)
    assert other.lock("r", TTL_MS)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", SIZES)
def test_stale_unlock_keeps_next_holders_key(masters, count):
    """The first holder's lock expires, a second client acquires it, and then the first one unlocks."""
    servers = masters(count)
    first, second = manager(servers), manager(servers, retry_count=1000)
    expired = short_lock(first, 500)
    taken = second.lock("r", TTL_MS)
    assert taken
    wait_until(lambda: is_held(servers, taken))
    first.unlock(expired)
    first.unlock(expired)
    assert is_held(servers, taken)


def test_unlock_after_expiry_returns_none(masters):
    servers = masters(3)
    dlm = manager(servers)
    lock = short_lock(dlm, 100)
    wait_until(lambda: held(servers) == [None] * 3)
    assert dlm.unlock(lock) is None
    assert dlm.lock("r", TTL_MS)


def test_unlock_from_new_manager(masters):
    servers = masters(3)
    lock = manager(servers).lock("r", TTL_MS)
    manager(servers).unlock(lock)
    nothing_left(servers)


def test_ttl_within_drift_is_never_granted(masters):
    """Drift is int(ttl * 0.01) + 2 ms. A TTL of 2 ms leaves nothing, and 3 ms leave less than the elapsed time."""
    servers = masters(1)
    dlm = manager(servers, retry_count=1)
    assert [dlm.lock("r", ttl) for ttl in (0, 1, 2)] == [False, False, False]
    nothing_left(servers)


def test_validity_excludes_elapsed_time_and_drift(masters):
    lock = manager(masters(3)).lock("r", TTL_MS)
    assert TTL_MS - 5000 < lock.validity <= TTL_MS - (TTL_MS // 100 + 2)


# -- dead --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [3, pytest.param(5, marks=pytest.mark.slow)])
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_dead_minority_is_tolerated(masters, count, when, caplog):
    """`lock` returns a Lock immediately, without an exception, and no key remains on the live masters."""
    servers = masters(count)
    dlm = manager(servers, retry_count=1)
    if when == "warm":
        dlm.unlock(dlm.lock("r", TTL_MS))
    for server in servers[: minority(count)]:
        server.kill()
    with assert_no_hang():
        locks = []
        for _ in range(20):
            lock = dlm.lock("r", TTL_MS)
            assert lock
            dlm.unlock(lock)
            locks.append(lock)
    nothing_left(servers[minority(count) :])
    assert all(f":{server.port}" in caplog.text for server in servers[: minority(count)])


@pytest.mark.parametrize("count", SIZES)
def test_dead_majority_fails_and_leaves_no_key(masters, count, caplog):
    """The quorum is counted from the configured masters, not from those that respond."""
    servers = masters(count)
    dlm = manager(servers)
    dead, alive = servers[: count - minority(count)], servers[count - minority(count) :]
    for server in dead:
        server.kill()
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False
        assert dlm.unlock(Lock(0, "r", b"k" * 22)) is None
    nothing_left(alive)
    assert any(record.levelno >= logging.WARNING for record in caplog.records)


def test_two_masters_are_both_required(masters):
    """An even number of masters tolerates no more failures than the odd number below it."""
    servers = masters(2)
    dlm = manager(servers)
    assert dlm.lock("r", TTL_MS)
    servers[1].kill()
    assert dlm.lock("s", TTL_MS) is False
    wait_until(lambda: servers[0].keys() == {b"r"}, 2)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", [1, pytest.param(3, marks=pytest.mark.slow)])
def test_no_retry_needed_after_restart(masters, count):
    servers = masters(count)
    dlm = manager(servers, retry_count=1)
    for name in "abc":  # a master that missed a lock gets it later, and would refuse the same name
        assert dlm.lock(name, TTL_MS)
        for server in servers:
            server.restart()


def test_unlock_after_restart(spawn):
    server = spawn(aof=True)
    dlm = manager([server], retry_count=1)
    lock = dlm.lock("r", TTL_MS)
    server.restart()
    assert server.get("r") == lock.key
    dlm.unlock(lock)
    nothing_left([server])


def test_lock_survives_restart_with_aof(spawn):
    """With an append-only file, a lock survives kill -9 of its master."""
    servers = [spawn(aof=True)]
    assert manager(servers).lock("r", TTL_MS)
    servers[0].restart()
    assert manager(servers).lock("r", TTL_MS) is False


def test_unlock_after_flushall(masters):
    servers = masters(3)
    dlm = manager(servers)
    lock = dlm.lock("r", TTL_MS)
    for server in servers:
        server.admin.flushall()
    assert dlm.unlock(lock) is None
    assert dlm.lock("r", TTL_MS)


@pytest.mark.parametrize("late", [pytest.param(1, marks=pytest.mark.slow), 2, pytest.param(3, marks=pytest.mark.slow)])
def test_lock_while_masters_are_starting(spawn, late):
    servers = [spawn(wait=position >= late) for position in range(3)]
    dlm = manager(servers, retry_count=100, retry_delay=0.1)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    for server in servers:
        server.wait_ready()
    dlm.unlock(lock)
    nothing_left(servers)


def test_restarted_master_is_used_again(masters):
    servers = masters(3)
    dlm = manager(servers)
    servers[0].kill()
    assert dlm.lock("a", TTL_MS)
    servers[0].restart()
    servers[1].kill()
    wait_until(lambda: dlm.lock("b", 500), 10, "a lock with the restarted master")


# -- hung --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("count", [3, pytest.param(5, marks=pytest.mark.slow)])
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_hung_minority_does_not_delay_locks(masters, count, when):
    servers = masters(count)
    dlm = manager(map(with_long_timeout, servers), retry_count=1)
    if when == "warm":
        dlm.unlock(dlm.lock("r", TTL_MS))
    for server in servers[: minority(count)]:
        server.freeze()
    with assert_no_hang():
        for _ in range(100):  # this would take minutes if each iteration waited for one deadline
            lock = dlm.lock("r", TTL_MS)
            assert lock
            dlm.unlock(lock)
    nothing_left(servers[minority(count) :])


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_lock_times_out_if_all_masters_hang(masters, count, when):
    servers = masters(count)
    dlm = manager(servers)
    if when == "warm":
        dlm.unlock(dlm.lock("r", TTL_MS))
    for server in servers:
        server.freeze()
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False
    with assert_no_hang():
        dlm.unlock(Lock(0, "r", b"k" * 22))


def recovers_after(resumed, dlm, name="r"):
    """Keep attempting to lock until ``resumed`` is set. Return whether one of the next two attempts succeeds."""

    def attempt():
        try:
            take(dlm, name, ttl=TTL_SECONDS, timeout=0, renew=False).release()
        except QuorumUnavailable:
            return False
        return True

    while not resumed.wait(0.05):
        attempt()
    return attempt() or attempt()


@pytest.mark.slow
def test_lock_recovers_after_hung_masters_resume(masters):
    servers = masters(3)
    dlm = manager(servers, retry_count=1)
    dlm.unlock(dlm.lock("r", TTL_MS))
    for _ in range(2):
        for server in servers:
            server.freeze()
        end = time.monotonic() + 3
        while time.monotonic() < end:
            assert dlm.lock("r", TTL_MS) is False
            time.sleep(0.05)
        for server in servers:
            server.thaw()
        taken = dlm.lock("r", TTL_MS) or dlm.lock("r", TTL_MS)
        assert taken
        dlm.unlock(taken)


@pytest.mark.timing
def test_threads_recover_after_hung_masters_resume(masters):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    for server in servers:
        server.freeze()
    resumed = threading.Event()
    with ThreadPoolExecutor(20) as threads:
        calls = [threads.submit(recovers_after, resumed, dlm, f"r{number}") for number in range(20)]
        time.sleep(0.7)
        for server in servers:
            server.thaw()
        resumed.set()
        assert [each.result() for each in calls] == [True] * 20
    nothing_left(servers)


@pytest.mark.slow
@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_failed_lock_leaves_no_key_on_hung_masters(masters, count, when):
    """The release follows the SET on the same connection, so a master that resumes executes both or neither."""
    servers = masters(count)
    dlm = manager(servers)
    if when == "warm":
        dlm.unlock(dlm.lock("warm", TTL_MS))
    hung = servers[: count - minority(count)]
    for server in hung:
        server.freeze()
    assert dlm.lock("r", TTL_MS) is False
    for server in hung:
        server.thaw()
    nothing_left(servers)
    assert_stays_free(servers)
    assert dlm.lock("r", TTL_MS)


@pytest.mark.all_server_kinds
def test_unlock_leaves_no_key_on_hung_master(masters):
    """The other two masters granted the lock."""
    servers = masters(3)
    dlm = manager(servers)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    servers[0].freeze()
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    servers[0].thaw()
    nothing_left(servers)
    assert_stays_free(servers)


@pytest.mark.slow
def test_collected_manager_leaves_no_key_on_hung_master(masters):
    """The manager is garbage-collected while a master hangs."""
    servers = masters(3)
    dlm = manager(servers)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    servers[0].freeze()
    dlm.unlock(dlm.lock("r", TTL_MS))
    del dlm
    servers[0].thaw()
    nothing_left(servers)
    assert_stays_free(servers)


def test_resumed_master_is_used_again(masters):
    servers = masters(3)
    dlm = manager(servers)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    servers[0].freeze()
    for _ in range(3):
        dlm.unlock(dlm.lock("r", TTL_MS))
    servers[0].thaw()
    servers[1].freeze()
    wait_until(lambda: dlm.lock("b", 500), 10, "a lock with the resumed master")


@pytest.mark.timing
def test_release_does_not_overtake_set(masters, make_proxy):
    """A lock is released while its SET is still in flight to one master and another thread uses that connection."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]
    servers[2].admin.config_resetstat()
    dlm = manager(proxies, retry_count=1)
    warm(dlm, servers)
    proxies[2].delay_requests = 0.3
    lock = dlm.lock("r", TTL_MS)
    assert lock
    for proxy in proxies[:2]:
        proxy.delay = 0.05

    def lock_another() -> None:
        another = dlm.lock("other", TTL_MS)
        assert another
        dlm.unlock(another)

    other = threading.Thread(target=lock_another)
    other.start()
    wait_until(lambda: any(b"other" in link.sent for link in proxies[0].links))  # the key itself is soon gone again
    for proxy in proxies:
        proxy.delay = proxy.delay_requests = 0
    dlm.unlock(lock)
    other.join()

    def have_all_sets_arrived() -> bool:
        sent = sum(link.sent.count(b"$3\r\nSET\r\n") for link in proxies[2].links)
        return servers[2].admin.info("commandstats")["cmdstat_set"]["calls"] == sent

    wait_until(have_all_sets_arrived)
    nothing_left(servers)


@pytest.mark.timing
def test_network_jitter_leaves_no_key(masters, make_proxy):
    """Requests are delayed randomly, and rounds time out before the replies arrive."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies, retry_count=2, retry_delay=0.01)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    for proxy in proxies:
        proxy.delay_requests, proxy.jitter = 0.02, 0.1
    outcomes = Counter()
    for attempt in range(12):
        lock = dlm.lock(f"r{attempt}", 150)  # a round times out after 75 ms at the latest
        outcomes[bool(lock)] += 1
        if lock:
            dlm.unlock(lock)
        stale = dlm.lock(f"s{attempt}", TTL_MS)
        if stale:
            dlm.unlock(stale)
    assert outcomes[False], "the network was not slow enough for this test"
    nothing_left(servers)
    assert_stays_free(servers, "s0")


# -- time --------------------------------------------------------------------------------------------------------------


def test_connect_time_reduces_validity(spawn, make_proxy):
    """The time that connecting takes is subtracted from the validity."""
    server = spawn(password="secret")
    proxy = make_proxy(server)
    proxy.delay = 0.08
    url = f"redis://:secret@{proxy.host}:{proxy.port}"
    lock = Redlock([url], 1).lock("r", TTL_MS)
    assert lock
    assert lock.validity <= TTL_MS - 2 * 80 - (TTL_MS // 100 + 2)


def test_lock_fails_if_connecting_consumes_ttl(spawn, make_proxy):
    server = spawn(password="secret")
    proxy = make_proxy(server)
    proxy.delay = 0.6 * 0.5
    url = f"redis://:secret@{proxy.host}:{proxy.port}"
    assert Redlock([url], 1).lock("r", 500) is False
    nothing_left([server])


def test_slowest_quorum_reply_determines_validity(masters, make_proxy):
    """Replies are delayed by 0.1, 0.4 and 0.45 seconds. The second reply completes the quorum."""
    proxies = [make_proxy(server) for server in masters(3)]
    dlm = manager(proxies, retry_count=20)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    for proxy, delay in zip(proxies, (0.1, 0.4, 0.45), strict=True):
        proxy.delay = delay
    lock = dlm.lock("r", TTL_MS)
    assert lock
    assert lock.validity <= TTL_MS - 400 - (TTL_MS // 100 + 2)


def test_lock_fails_if_grants_arrive_after_expiry(masters, make_proxy):
    """Every master grants the lock, but only after 1.2 times the TTL."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    for proxy in proxies:
        proxy.delay = 0.24
    with assert_no_hang():
        assert dlm.lock("r", 200) is False
    nothing_left(servers)


@pytest.mark.slow
def test_trickled_reply_does_not_extend_deadline(scripted):
    """A timeout per read restarts with every byte. A deadline for the whole round does not."""
    text = b"-ERR " + b"x" * 1000 + b"\r\n"
    drops = [text[i : i + 1] for i in range(len(text))]

    def script(command):
        return [DelayedReply(0.02, drop) for drop in drops] if command.name == "SET" else None

    server = scripted(script)
    with assert_no_hang():
        assert manager([server], retry_count=2).lock("r", TTL_MS) is False


# -- network -----------------------------------------------------------------------------------------------------------


@pytest.fixture
def broken(make_proxy):
    """Puts a proxy that can simulate a broken network in front of each server."""
    return lambda servers: [make_proxy(server) for server in servers]


@pytest.mark.parametrize(
    "mode",
    [
        Mode.SWALLOW,
        pytest.param(Mode.SWALLOW_REPLIES, marks=pytest.mark.slow),
        pytest.param(Mode.HALF_OPEN, marks=pytest.mark.slow),
    ],
)
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_partitioned_minority_does_not_delay_locks(masters, broken, mode, when):
    """The connection to one of three masters is half-open or loses data."""
    servers = masters(3)
    proxies = broken(servers)
    dlm = manager(proxies, retry_count=1)
    if when == "warm":
        dlm.unlock(dlm.lock("warm", TTL_MS))
    proxies[0].mode = mode
    with assert_no_hang():
        for _ in range(50):
            lock = dlm.lock("r", TTL_MS)
            assert lock
            dlm.unlock(lock)
    nothing_left(servers[1:])


@pytest.mark.slow
@pytest.mark.parametrize("mode", [Mode.SWALLOW, Mode.SWALLOW_REPLIES, Mode.HALF_OPEN])
@pytest.mark.parametrize("when", ["cold", "warm"])
def test_lock_times_out_if_majority_is_partitioned(masters, broken, mode, when):
    """Two of three masters are cut off. No key remains, even if a SET was executed and its reply was lost."""
    servers = masters(3)
    proxies = broken(servers)
    dlm = manager(proxies)
    if when == "warm":
        dlm.unlock(dlm.lock("warm", TTL_MS))
    for proxy in proxies[:2]:
        proxy.mode = mode
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False
    nothing_left(servers)


@pytest.mark.slow
def test_master_is_used_again_after_partition(masters, broken):
    proxies = broken(masters(1))
    dlm = manager(proxies)
    proxies[0].mode = Mode.SWALLOW
    assert dlm.lock("r", TTL_MS) is False
    proxies[0].mode = Mode.PASS
    wait_until(lambda: dlm.lock("r", 500), 10, "a lock over the healed network")


class _Hole:
    def __init__(self, port):
        self.url = f"redis://127.0.0.1:{port}"


@pytest.mark.slow
def test_minority_dropping_syn_does_not_delay_locks(masters):
    servers = masters(2)
    with syn_black_hole() as port:
        dlm = manager([_Hole(port), *servers], retry_count=1)
        with assert_no_hang():
            for _ in range(50):
                lock = dlm.lock("r", TTL_MS)
                assert lock
                dlm.unlock(lock)
        nothing_left(servers)


@pytest.mark.slow
def test_lock_times_out_if_majority_drops_syn(masters):
    servers = masters(1)
    with syn_black_hole() as one, syn_black_hole() as two, assert_no_hang():
        assert manager([_Hole(one), _Hole(two), *servers]).lock("r", TTL_MS) is False
    nothing_left(servers)


def test_no_retry_needed_after_connection_reset(masters, broken):
    servers = masters(3)
    proxies = broken(servers)
    dlm = manager(proxies, retry_count=1)
    for _ in range(5):
        lock = dlm.lock("r", TTL_MS)
        assert lock
        for proxy in proxies:
            proxy.reset()
        dlm.unlock(lock)
        nothing_left(servers)


def test_fragmented_replies_are_reassembled(masters, broken):
    servers = masters(3)
    proxies = broken(servers)
    for proxy in proxies:
        proxy.mode, proxy.drip = Mode.DRIP, 0
    dlm = manager(proxies)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    assert manager(proxies, retry_count=1).lock("r", TTL_MS) is False
    dlm.unlock(lock)
    nothing_left(servers)


def test_lost_reply_does_not_block_retry(masters, broken):
    """The master executes the SET, but the connection is cut before the reply. The key must not block retries."""
    servers = masters(1)
    proxies = broken(servers)
    dlm = manager(proxies, retry_count=30, retry_delay=0.05)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    proxies[0].mode = Mode.SWALLOW_REPLIES

    def cut():
        wait_until(lambda: servers[0].get("r"))
        proxies[0].reset()
        proxies[0].mode = Mode.PASS

    thread = threading.Thread(target=cut)
    thread.start()
    lock = dlm.lock("r", TTL_MS)
    thread.join()
    assert lock
    assert servers[0].get("r") == lock.key


# -- idle connections --------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("count", [1, 3])
def test_no_retry_needed_after_client_kill(masters, count):
    servers = masters(count)
    dlm = manager(servers, retry_count=1)
    for _ in range(5):
        lock = dlm.lock("r", TTL_MS)
        assert lock
        for server in servers:
            server.admin.client_kill_filter(_type="normal", skipme=True)
        dlm.unlock(lock)
        nothing_left(servers)
        for server in servers:
            server.admin.client_kill_filter(_type="normal", skipme=True)


@pytest.mark.slow
def test_no_retry_needed_after_idle_timeout(masters):
    servers = masters(1)
    dlm = manager(servers, retry_count=1)
    lock = dlm.lock("r", TTL_MS)
    servers[0].admin.config_set("timeout", 1)
    wait_until(lambda: not servers[0].connections(), 10, "closed for idleness")
    dlm.unlock(lock)
    nothing_left(servers)
    servers[0].admin.config_set("timeout", 0)
    assert dlm.lock("r", TTL_MS)


# -- authentication ----------------------------------------------------------------------------------------------------


CANARY = "canary-3f9c"


def assert_fails_and_logs(dlm, caplog, words):
    """Assert that `lock` returns False in time, `unlock` returns None and the log has the reason but no password."""
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False
        assert dlm.unlock(Lock(0, "r", b"k" * 22)) is None
    assert words in caplog.text
    assert CANARY not in caplog.text
    assert CANARY not in repr(dlm)


def test_auth_with_password_and_acl_user(spawn):
    server = spawn(password=CANARY)
    server.admin.acl_setuser("locker", enabled=True, passwords=[f"+{CANARY}"], keys=["*"], commands=["+@all"])
    place = f"127.0.0.1:{server.port}"
    for url in (f"redis://:{CANARY}@{place}", f"redis://locker:{CANARY}@{place}"):
        dlm = Redlock([url], 1)
        lock = dlm.lock("r", TTL_MS)
        assert lock
        dlm.unlock(lock)
        nothing_left([server])


@pytest.mark.all_server_kinds
@pytest.mark.parametrize(
    "credentials,words",
    [("", "NOAUTH"), (f":{CANARY}@", "WRONGPASS"), (f"unknown:{CANARY}@", "WRONGPASS")],
    ids=["none", "wrong password", "unknown user"],
)
def test_auth_failure_is_logged(spawn, caplog, credentials, words):
    server = spawn(password="right")
    assert_fails_and_logs(Redlock([f"redis://{credentials}127.0.0.1:{server.port}"], 3, 0.02), caplog, words)


def test_invalid_db_is_logged(masters, caplog):
    (server,) = masters(1)
    assert_fails_and_logs(Redlock([f"{server.url}/99"], 3, 0.02), caplog, "DB index is out of range")


@pytest.mark.all_server_kinds
def test_key_is_set_in_configured_db(masters):
    (server,) = masters(1)
    dlm = Redlock([f"{server.url}/5"])
    lock = dlm.lock("r", TTL_MS)
    assert server.keys() == set()
    assert server.client(db=5).get("r") == lock.key
    dlm.unlock(lock)
    assert server.client(db=5).get("r") is None


ACLS = {"eval": ["+set", "+get", "+del", "+eval"], "evalsha": ["+set", "+get", "+del", "+eval", "+evalsha"]}


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("acl", ACLS)
def test_minimal_acl_permissions(masters, acl):
    """The user may run only the commands that a lock needs, on its own keys. Only a few others are even tried."""
    (server,) = masters(1)
    server.admin.acl_setuser("locker", enabled=True, passwords=["+pw"], keys=["lock:*"], commands=ACLS[acl])
    server.admin.acl_log_reset()
    dlm = Redlock([f"redis://locker:pw@127.0.0.1:{server.port}"], 1)
    for _ in range(3):
        lock = dlm.lock("lock:a", TTL_MS)
        assert lock
        dlm.unlock(lock)
        assert server.keys() == set()
    denied = {entry["object"] for entry in server.admin.acl_log()}
    assert denied <= {"delifeq", "evalsha", "info"}  # for cheaper releases, and to find duplicate masters


def test_lock_outside_acl_key_pattern_fails(masters, caplog):
    (server,) = masters(1)
    server.admin.acl_setuser("locker", enabled=True, passwords=["+pw"], keys=["lock:*"], commands=ACLS["eval"])
    dlm = Redlock([f"redis://locker:pw@127.0.0.1:{server.port}"], 1)
    assert dlm.lock("other", TTL_MS) is False
    assert "no permissions" in caplog.text.lower()


# -- error replies -----------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_oom_fails_lock_but_not_unlock(masters, caplog):
    (server,) = masters(1)
    dlm = manager([server])
    lock = dlm.lock("r", TTL_MS)
    server.admin.config_set("maxmemory", 1)
    assert dlm.lock("s", TTL_MS) is False
    assert "OOM" in caplog.text
    assert server.keys() == {b"r"}
    dlm.unlock(lock)
    nothing_left([server])


@pytest.mark.all_server_kinds
def test_noreplicas_fails_lock_and_unlock(masters, caplog):
    (server,) = masters(1)
    dlm = manager([server])
    lock = dlm.lock("r", TTL_MS)
    server.admin.config_set("min-replicas-to-write", 1)
    assert dlm.lock("s", TTL_MS) is False
    caplog.clear()
    assert dlm.unlock(lock) is None
    assert "NOREPLICAS" in caplog.text or "Not enough good replicas" in caplog.text
    assert server.get("r") == lock.key


@pytest.mark.all_server_kinds
def test_misconf_error_is_not_a_vote(spawn, caplog):
    """The snapshot cannot be written because a directory has the same name."""
    server = spawn("--save", "3600", "1")
    (server.directory / "dump.rdb").mkdir()
    dlm = manager([server])
    lock = dlm.lock("r", TTL_MS)
    server.admin.bgsave()
    wait_until(lambda: server.info("rdb_last_bgsave_status") == "err")
    assert dlm.lock("s", TTL_MS) is False
    assert "MISCONF" in caplog.text
    caplog.clear()
    assert dlm.unlock(lock) is None
    assert "MISCONF" in caplog.text or server.get("r") is None


@pytest.mark.all_server_kinds
def test_read_only_replica_has_no_vote(masters, caplog):
    """A replica replies to a release with 0 and no error. This must not be mistaken for a valid reply."""
    server, primary = masters(2)
    primary.admin.config_set("repl-diskless-sync-delay", 0)
    server.admin.replicaof("127.0.0.1", primary.port)
    wait_until(lambda: server.info("master_link_status") == "up", 20)
    dlm = manager([server])
    assert dlm.lock("r", TTL_MS) is False
    assert "replica" in caplog.text
    primary.admin.set("r", "k" * 22)
    wait_until(lambda: server.get("r"))
    assert dlm.unlock(Lock(0, "r", b"k" * 22)) is None
    assert primary.get("r") == b"k" * 22


def test_disconnected_replica_has_no_vote(masters, caplog):
    (server,) = masters(1)
    dlm = manager([server])
    lock = dlm.lock("r", TTL_MS)
    server.admin.config_set("replica-serve-stale-data", "no")
    server.admin.replicaof("127.0.0.1", 1)
    assert dlm.lock("s", TTL_MS) is False
    assert dlm.unlock(lock) is None
    assert "replica" in caplog.text or "MASTERDOWN" in caplog.text


@pytest.mark.all_server_kinds
def test_busy_master_has_no_vote(masters, caplog):
    (server,) = masters(1)
    dlm = manager([server])
    dlm.unlock(dlm.lock("warm", TTL_MS))
    server.admin.config_set("lua-time-limit", 10)
    busy = server.client(socket_timeout=30)
    thread = threading.Thread(target=_run_forever, args=(busy,))
    thread.start()
    try:
        wait_until(lambda: "BUSY" in _ping(server.admin))
        with assert_no_hang():
            assert dlm.lock("r", TTL_MS) is False
    finally:
        server.client().script_kill()
        thread.join()
    nothing_left([server])
    assert dlm.lock("r", TTL_MS)


def _run_forever(client):
    with pytest.raises(redis.ResponseError, match="killed"):
        client.eval("while true do end", 0)


def _ping(client):
    try:
        return str(client.ping())
    except redis.RedisError as error:
        return str(error)


@pytest.mark.all_server_kinds
def test_cluster_without_slots_has_no_vote(spawn, caplog):
    server = spawn("--cluster-enabled", "yes")
    assert manager([server]).lock("r", TTL_MS) is False
    assert "CLUSTERDOWN" in caplog.text


@pytest.mark.slow
@pytest.mark.all_server_kinds
def test_client_pause_times_out_and_leaves_no_key(masters):
    servers = masters(3)
    dlm = manager(servers, retry_count=2)
    dlm.unlock(dlm.lock("warm", TTL_MS))
    for server in servers[:2]:
        server.admin.execute_command("CLIENT", "PAUSE", 60_000, "WRITE")
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False
    for server in servers[:2]:
        server.admin.client_unpause()
    nothing_left(servers)
    assert_stays_free(servers)
    assert dlm.lock("r", TTL_MS)


@pytest.mark.all_server_kinds
def test_foreign_value_blocks_lock_and_is_kept(masters, caplog):
    """The foreign values are a list and a string without a TTL."""
    (server,) = masters(1)
    server.admin.rpush("list", "x")
    server.admin.set("string", "x")
    dlm = manager([with_long_timeout(server)], retry_count=1)
    for name in ("list", "string"):
        assert dlm.lock(name, TTL_MS) is False
        assert dlm.unlock(Lock(0, name, b"k" * 22)) is None
    assert "WRONGTYPE" in caplog.text
    assert dlm.stats().servers[0].errors == 0  # Redis 6.2 wraps a script's error in another
    assert server.keys() == {b"list", b"string"}


@pytest.mark.all_server_kinds
def test_unlock_after_script_flush(masters):
    servers = masters(3)
    dlm = manager(servers)
    for _ in range(3):
        lock = dlm.lock("r", TTL_MS)
        for server in servers:
            server.admin.script_flush()
        dlm.unlock(lock)
        nothing_left(servers)


def test_lock_recovers_after_maxclients_error(spawn, caplog):
    """The server sends its error on connect, before any command."""
    server = spawn("--maxclients", "1")
    wait_until(lambda: _ping(server.admin) == "True")  # after the probe has disconnected
    dlm = manager([server])
    assert dlm.lock("r", TTL_MS) is False
    assert "max number of clients" in caplog.text
    server.admin.config_set("maxclients", 100)
    wait_until(lambda: dlm.lock("r", TTL_MS))


@pytest.mark.all_server_kinds
def test_failing_minority_is_logged_and_outvoted(masters, caplog):
    servers = masters(3)
    servers[0].admin.config_set("maxmemory", 1)
    dlm = manager(servers, retry_count=1)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    nothing_left(servers)

    def is_logged_after_another_lock():
        another = dlm.lock("s", TTL_MS)
        assert another
        dlm.unlock(another)
        return "OOM" in caplog.text

    wait_until(is_logged_after_another_lock)


# -- addresses and protocols -------------------------------------------------------------------------------------------


def works(dlm, server):
    lock = dlm.lock("r", TTL_MS)
    return bool(lock) and server.get("r") == lock.key and dlm.unlock(lock) is None and server.get("r") is None


@pytest.mark.all_server_kinds
def test_ipv6(spawn):
    server = spawn(host="::1")
    assert works(manager([server]), server)
    assert works(Redlock([{"host": "::1", "port": server.port}]), server)


def test_host_name_falls_back_to_second_address(spawn):
    """``localhost`` may resolve to ::1 first, but the server listens only on 127.0.0.1."""
    server = spawn()
    assert works(Redlock([f"redis://localhost:{server.port}"], 1), server)


def test_unresolvable_minority_is_tolerated(masters, caplog):
    servers = masters(2)
    dlm = Redlock(["redis://does-not-exist.invalid", *(server.url for server in servers)], 2)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.all_server_kinds
def test_unix_socket(spawn):
    server = spawn()
    assert works(Redlock([f"unix://{server.socket_path}"]), server)
    assert works(Redlock([{"unix_socket_path": str(server.socket_path)}]), server)
    lock = Redlock([f"unix://{server.socket_path}?db=3"]).lock("r", TTL_MS)
    assert server.client(db=3).get("r") == lock.key


def test_unix_socket_reconnects_after_restart(spawn):
    server = spawn()
    dlm = Redlock([f"unix://{server.socket_path}"], 2, 0.01)
    assert works(dlm, server)
    server.kill()
    server.socket_path.unlink(missing_ok=True)
    assert dlm.lock("r", TTL_MS) is False
    server.restart()
    wait_until(lambda: works(dlm, server), 10)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("protocol", [2, 3])
def test_resp2_and_resp3(masters, protocol):
    (server,) = masters(1)
    assert works(Redlock([f"{server.url}?protocol={protocol}"]), server)


def test_client_name_is_set_on_connections(masters):
    (server,) = masters(1)
    dlm = Redlock([f"{server.url}?client_name=locker"])
    assert works(dlm, server)
    assert {client["name"] for client in server.connections()} == {"locker"}


# -- TLS ---------------------------------------------------------------------------------------------------------------


@pytest.fixture
def front(server, make_tls_proxy):
    """Puts TLS in front of the test's only server."""
    return lambda *arguments, **options: make_tls_proxy(server, *arguments, **options)


def test_tls_accepts_trusted_ca(front, server, authority):
    url = front(authority.server).url
    assert works(Redlock([f"{url}?ssl_ca_certs={authority.ca}"]), server)
    place = {"host": "127.0.0.1", "port": int(url.rpartition(":")[2])}
    assert works(Redlock([{**place, "ssl": True, "ssl_ca_certs": str(authority.ca)}]), server)
    assert works(Redlock([{**place, "ssl": True, "ssl_ca_data": authority.ca.read_text()}]), server)
    assert works(Redlock([f"{url.replace('127.0.0.1', 'localhost')}?ssl_ca_certs={authority.ca}"]), server)


def test_tls_over_ipv6(front, server, authority):
    tls = front(authority.server, host="::1")
    assert works(Redlock([f"rediss://[::1]:{tls.port}?ssl_ca_certs={authority.ca}"]), server)


@pytest.mark.parametrize("trust", ["system roots", "another CA"])
def test_tls_rejects_unknown_ca(front, authority, other_authority, caplog, trust):
    tls = front(authority.server)
    query = f"?ssl_ca_certs={other_authority.ca}" if trust == "another CA" else ""
    with assert_no_hang():
        assert Redlock([tls.url + query], 2, 0.01).lock("r", TTL_MS) is False
    assert "certificate" in caplog.text.lower()
    assert tls.accepted == 0


def test_tls_rejects_host_name_mismatch(front, server, authority, caplog):
    tls = front(authority.stranger)
    assert Redlock([f"{tls.url}?ssl_ca_certs={authority.ca}"], 2, 0.01).lock("r", TTL_MS) is False
    assert "certificate" in caplog.text.lower()
    assert tls.accepted == 0
    unchecked = f"{tls.url}?ssl_ca_certs={authority.ca}&ssl_check_hostname=false"
    assert works(Redlock([unchecked]), server)


def test_tls_verification_can_be_disabled(front, server, other_authority):
    tls = front(other_authority.server)
    assert works(Redlock([f"{tls.url}?ssl_cert_reqs=none&ssl_check_hostname=false"]), server)
    assert works(Redlock([f"{tls.url}?ssl_cert_reqs=none"]), server)


def test_tls_client_certificate(front, server, authority, other_authority, caplog):
    tls = front(authority.server, client_ca=authority.ca)
    trusting = f"{tls.url}?ssl_ca_certs={authority.ca}"
    own = f"&ssl_certfile={authority.client}&ssl_keyfile={authority.client_key}"
    assert works(Redlock([trusting + own]), server)
    assert Redlock([trusting], 2, 0.01).lock("r", TTL_MS) is False
    foreign = f"&ssl_certfile={other_authority.client}&ssl_keyfile={other_authority.client_key}"
    assert Redlock([trusting + foreign], 2, 0.01).lock("r", TTL_MS) is False


@pytest.mark.slow
def test_tls_to_plaintext_server_fails(masters):
    (server,) = masters(1)
    with assert_no_hang():
        assert Redlock([server.url.replace("redis:", "rediss:")], 2, 0.01).lock("r", TTL_MS) is False


def test_plaintext_to_tls_server_fails(front, authority):
    tls = front(authority.server)
    with assert_no_hang():
        assert Redlock([tls.url.replace("rediss:", "redis:")], 2, 0.01).lock("r", TTL_MS) is False


# -- timeouts of an endpoint -------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_short_url_timeouts_fail_fast(masters):
    """100 attempts at the default deadline of 500 ms would take 50 s."""
    (server,) = masters(1)
    server.freeze()
    dlm = Redlock([f"{server.url}?socket_timeout=0.01&socket_connect_timeout=0.01"], 100, 0.001)
    with assert_no_hang():
        assert dlm.lock("r", TTL_MS) is False


# -- contention --------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_mutual_exclusion_while_masters_fail(masters):
    """Five threads, each with its own manager, share a critical section while one master dies and another hangs."""
    servers = masters(5)
    inside, entered, overlaps = [], Counter(dict.fromkeys(range(5), 0)), []
    stop = threading.Event()

    def contend(name):
        dlm = manager(servers, retry_count=50, retry_delay=0.01)
        while not stop.is_set():
            lock = dlm.lock("r", TTL_MS)
            if lock:
                inside.append(name)
                overlaps.extend([tuple(inside)] if len(inside) > 1 else [])
                entered[name] += 1
                time.sleep(0.001)
                inside.remove(name)
                dlm.unlock(lock)

    threads = [threading.Thread(target=contend, args=(name,)) for name in range(5)]
    for thread in threads:
        thread.start()
    for fault in (servers[0].kill, servers[1].freeze, servers[1].thaw):
        before = entered.total()
        wait_until(lambda before=before: entered.total() > before + 20, 30, "progress")
        fault()
    stop.set()
    for thread in threads:
        thread.join()
    assert overlaps == []
    nothing_left(servers[1:], timeout=10)  # a queue entry on the master that hung expires after 6 s
