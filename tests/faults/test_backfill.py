"""Backfill: an acquired lock, and later its release, reach every live master."""

from __future__ import annotations

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Redlock
from support.locks import TTL_MS, TTL_SECONDS, amanager, held, manager, nothing_left, take, warm, with_long_timeout
from support.programs import run
from support.proxy import Mode
from support.servers import wait_until


def stays_free(server, seconds=0.4):
    """Check that no key appears while commands in flight arrive."""
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        assert server.get("r") is None
        time.sleep(0.01)


def lock_everywhere(dlm, servers):
    """Return a lock that all masters have."""
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)
    return lock


@pytest.mark.all_server_kinds
def test_backfill_to_resumed_master(servers, timed):
    dlm = manager(servers)
    servers[2].freeze()
    lock = dlm.lock("r", TTL_MS)
    if timed:
        time.sleep(1)
    servers[2].thaw()
    wait_until(lambda: held(servers) == [lock.key] * 3)
    if timed:  # the master keeps the key only for the remaining TTL
        assert servers[2].admin.pttl("r") <= servers[0].admin.pttl("r") + 100
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.all_server_kinds
def test_backfill_to_restarted_master(servers):
    servers[1].kill()
    dlm = manager(servers)
    lock = dlm.lock("r", TTL_MS)
    servers[1].start()
    wait_until(lambda: held(servers) == [lock.key] * 3)
    dlm.unlock(lock)
    nothing_left(servers)


@pytest.mark.timing
def test_backfill_after_foreign_lock_expires(servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies)
    warm(dlm, servers)
    proxies[1].delay = proxies[2].delay = 0.1  # so that the refusal comes before the quorum
    servers[0].admin.set("r", "other", px=500)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    wait_until(lambda: held(servers) == [lock.key] * 3)
    dlm.unlock(lock)
    nothing_left(servers)


def test_backfill_includes_fencing_token(servers):
    dlm = manager(servers)
    servers[2].freeze()
    with dlm.mutex("r", ttl=TTL_SECONDS, fencing=True, renew=False) as lease:
        servers[2].thaw()
        wait_until(lambda: held(servers) == [lease.key] * 3)
        wait_until(lambda: held(servers, "r::rlfence") == [b"%d" % lease.token] * 3)
        servers[0].kill()
        lease.extend()  # this needs the vote of the resumed master


def test_async_backfill_to_resumed_master(servers):
    async def main():
        adlm = amanager(servers)
        servers[2].freeze()
        async with adlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
            servers[2].thaw()
            await asyncio.to_thread(wait_until, lambda: held(servers) == [lease.key] * 3)
        nothing_left(servers)

    asyncio.run(main())


def test_no_backfill_after_release(servers):
    dlm = manager(servers)
    servers[2].freeze()
    lock = dlm.lock("r", TTL_MS)
    dlm.unlock(lock)
    servers[2].thaw()
    stays_free(servers[2])


@pytest.mark.slow
@pytest.mark.all_server_kinds
def test_no_backfill_after_release_by_other_process(servers):
    servers[2].kill()
    lock = manager(servers).lock("r", TTL_MS)
    unlock = "Redlock(sys.argv[2:]).unlock(Lock(0, 'r', sys.argv[1].encode()))"
    run(unlock, lock.key.decode(), *(server.url for server in servers))
    assert held(servers[:2]) == [None] * 2
    servers[2].start()
    stays_free(servers[2], seconds=1.5)  # the longest retry delay is a second
    nothing_left(servers)


def test_release_after_server_list_changes(servers):
    servers[0].kill()
    dlm = manager(servers)
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    dlm.servers = dlm.servers[1:]
    lease.release()
    nothing_left(servers[1:])


def test_grant_is_ignored_once_release_is_sent(scripted):
    """An invalid reply closes the connection, and each `SET` without a reply is released."""

    def script(command):
        # Both replies arrive together.
        return {(b"SET", b"a"): [], (b"SET", b"b"): b":1\r\n+OK\r\n"}.get(command.words[:2])

    async def main():
        adlm = amanager([scripted(script)], retry_count=1)
        await adlm.unlock(await adlm.lock("warm", TTL_MS))
        return await asyncio.gather(adlm.lock("a", TTL_MS), adlm.lock("b", TTL_MS))

    assert asyncio.run(main()) == [False, False]


def test_extend_backfills_lost_key(servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(map(with_long_timeout, proxies))
    warm(dlm, servers)
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        wait_until(lambda: held(servers) == [lease.key] * 3)
        servers[2].admin.delete("r")
        proxies[2].delay = 0.2  # its reply arrives after those of a quorum
        lease.extend()
        wait_until(lambda: held(servers) == [lease.key] * 3)
    nothing_left(servers)


@pytest.mark.all_server_kinds
def test_release_reaches_resumed_master(servers):
    dlm = manager(servers)
    warm(dlm, servers)
    lock = lock_everywhere(dlm, servers)
    servers[2].freeze()
    dlm.unlock(lock)
    servers[2].thaw()
    nothing_left(servers)


def test_lost_release_is_resent(servers, make_proxy):
    """A NAT may drop an idle connection. Then nothing comes back, not even an error."""
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies)
    warm(dlm, servers)
    lock = lock_everywhere(dlm, servers)
    proxies[2].forget()
    dlm.unlock(lock)
    wait_until(lambda: held(servers) == [None] * 3)


@pytest.mark.slow
def test_release_after_client_kill(servers):
    dlm = manager(servers)
    warm(dlm, servers)
    for _ in range(20):
        lock = lock_everywhere(dlm, servers)
        servers[2].admin.client_kill_filter(_type="normal", skipme=True)
        dlm.unlock(lock)
        nothing_left(servers)


def test_locks_sharing_a_value_are_independent(servers):
    """A caller may use one value for all its locks. Pending commands for one lock must not affect another."""

    class Mine(Redlock):
        def get_unique_id(self):
            return b"host:1"

    servers[2].kill()
    dlm = Mine([server.url for server in servers])
    one, _ = dlm.lock("one", TTL_MS), dlm.lock("other", TTL_MS)
    dlm.unlock(one)
    assert [server.get("one") for server in servers[:2]] == [None] * 2
    assert [server.get("other") for server in servers[:2]] == [b"host:1"] * 2
    servers[2].start()
    wait_until(lambda: servers[2].get("other") == b"host:1")
    assert servers[2].get("one") is None


def test_failed_attempt_is_released_after_reconnect(servers, make_proxy):
    """The connections broke after the locks were set, and could not be restored immediately."""
    proxies = [make_proxy(server) for server in servers]
    dlm = manager(proxies, retry_count=1)
    warm(dlm, servers)
    for proxy in proxies:
        proxy.mode = Mode.SWALLOW_REPLIES
    with ThreadPoolExecutor() as threads:
        call = threads.submit(dlm.lock, "r", TTL_MS)
        wait_until(lambda: all(held(servers)))
        for proxy in proxies:
            proxy.refuse()
            proxy.reset()
        assert call.result() is False
    for proxy in proxies:
        proxy.mode = Mode.PASS
        proxy.accept()
    wait_until(lambda: held(servers) == [None] * 3)


def commands(server, *names):
    """Return how often the server got these commands, rejected or not."""
    stats = server.admin.info("commandstats")
    found = (stats.get(f"cmdstat_{name}", {}) for name in names)
    return sum(each.get("calls", 0) + each.get("rejected_calls", 0) for each in found)


@pytest.mark.timing
@pytest.mark.all_server_kinds
def test_backfill_rate_is_bounded(servers):
    """Each extension finds that this master does not have the lock."""
    dlm = manager(servers)
    warm(dlm, servers)
    servers[2].admin.config_set("min-replicas-to-write", 1)
    before, begin = commands(servers[2], "set"), time.monotonic()
    with dlm.mutex("r", ttl=0.6):
        time.sleep(5)
        sent, took = commands(servers[2], "set") - before, time.monotonic() - begin
    # The call itself, then attempts with retry delays of up to a second, and each extension if it is a `SET`.
    assert sent <= 15 + 2 * took + took / 0.1
    servers[2].admin.config_set("min-replicas-to-write", 0)
    nothing_left(servers)


@pytest.mark.timing
@pytest.mark.all_server_kinds
def test_rejected_releases_are_retried_sequentially(servers):
    dlm = manager(servers)
    names = [f"r{number}" for number in range(50)]
    locks = [dlm.lock(name, TTL_MS) for name in names]
    wait_until(lambda: all(servers[2].get(name) for name in names))
    servers[2].admin.config_set("min-replicas-to-write", 1)
    before = commands(servers[2], "eval", "evalsha", "delifeq")
    for lock in locks:
        dlm.unlock(lock)
    time.sleep(3)
    sent = commands(servers[2], "eval", "evalsha", "delifeq") - before
    # Once by `unlock`, once more by the first retry for each lock, and then sequentially.
    assert sent <= 3 * len(locks)
    servers[2].admin.config_set("min-replicas-to-write", 0)
    nothing_left(servers, 10)


TRANSIENT_ERRORS = {
    "too few replicas": (
        lambda admin: admin.config_set("min-replicas-to-write", 1),
        lambda admin: admin.config_set("min-replicas-to-write", 0),
    ),
    "a replica": (lambda admin: admin.replicaof("127.0.0.1", 1), lambda admin: admin.replicaof("NO", "ONE")),
}


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("error", TRANSIENT_ERRORS)
def test_release_is_retried_after_transient_error(servers, error):
    begin, end = TRANSIENT_ERRORS[error]
    dlm = manager(servers)
    lock = lock_everywhere(dlm, servers)
    begin(servers[2].admin)
    dlm.unlock(lock)
    assert held(servers) == [None, None, lock.key]
    end(servers[2].admin)
    wait_until(lambda: servers[2].get("r") is None)


@pytest.mark.slow
def test_release_does_not_wait_for_hung_health_check(servers):
    dlm = Redlock([f"{server.url}?health_check_interval=1&socket_timeout=20" for server in servers], 3, 0.02)
    lock = lock_everywhere(dlm, servers)
    time.sleep(1.5)
    servers[2].freeze()
    done = threading.Event()

    def unlock():
        dlm.unlock(lock)
        done.set()

    threading.Thread(target=unlock, daemon=True).start()
    assert done.wait(10)
    servers[2].thaw()
    nothing_left(servers)
