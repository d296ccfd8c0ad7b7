"""In-memory servers reply like real servers, and tests can advance their clock without sleeping."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import subprocess
import sys
import threading
import time

import fakeredis
import pytest
import redis

from redlock import (
    AsyncRedlock,
    FencingUnavailable,
    LockContended,
    LockLost,
    QuorumUnavailable,
    Redlock,
)
from redlock._redlock import EXTEND_SCRIPT
from redlock.testing import MemoryServer, MemoryServers
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, atake, take
from support.loops import run
from support.servers import wait_until

AN_HOUR = 3600.0


@pytest.fixture(params=["in memory", "servers"])
def clients(request):
    """One client for each master, in memory or on a real server."""
    if request.param == "in memory":
        return MemoryServers(3)
    return [server.admin for server in request.getfixturevalue("masters")(3)]


@pytest.fixture(params=[Redlock, AsyncRedlock])
def manager(request):
    return request.param


@pytest.fixture
def result():
    """Return a function that returns the result of a call, and awaits it if necessary."""
    loop = asyncio.new_event_loop()

    def wait(outcome):
        return loop.run_until_complete(outcome) if inspect.isawaitable(outcome) else outcome

    yield wait
    run(asyncio.sleep(0), loop)  # cancels the remaining tasks, and closes the loop


@pytest.fixture
def lease_of(result):
    """Return a function that acquires a mutex of either kind of manager, and returns its lease."""
    return lambda dlm, name, **options: result((take if isinstance(dlm, Redlock) else atake)(dlm, name, **options))


# -- the same as on real servers ---------------------------------------------------------------------------------------


def test_memory_servers_reply_like_real_servers(clients):
    client = clients[0]
    release, extend = Redlock.unlock_script, EXTEND_SCRIPT
    assert client.set("r", b"key", nx=True, px=TTL_MS) is True
    assert client.set(b"r", "another", nx=True, px=TTL_MS) is None
    assert client.get("r") == b"key"
    assert TTL_MS - 5000 < client.pttl("r") <= TTL_MS
    assert client.eval(extend, 1, "r", "another", 2 * TTL_MS) == b"key"
    assert client.eval(extend, 1, "r", "key", 2 * TTL_MS) == b"key"
    assert TTL_MS < client.pttl("r") <= 2 * TTL_MS
    assert client.eval(release, 1, "r", "another") == 0
    assert client.eval(release, 1, "r", "key") == 1
    assert client.eval(release, 1, "r", "key") == 0
    assert client.eval(extend, 1, "r", "key", TTL_MS) is None
    assert (client.get("r"), client.pttl("r")) == (None, -2)
    assert client.set(7, 1.5) is True
    assert (client.get("7"), client.pttl("7")) == (b"1.5", -1)
    assert client.delete("7", "r") == 1
    with pytest.raises(redis.ResponseError, match="invalid expire time"):
        client.set("r", "key", px=0)


def test_keys_expire_in_real_time(clients, timed):
    client = clients[0]
    client.set("r", "key", px=50)
    if timed:
        assert client.set("r", "another", nx=True, px=TTL_MS) is None
    wait_until(lambda: client.get("r") is None)
    assert client.set("r", "another", nx=True, px=TTL_MS) is True


# -- time --------------------------------------------------------------------------------------------------------------


def test_advance_expires_lock(redlock_servers, manager, result):
    dlm = manager(redlock_servers, 1)
    assert result(dlm.lock("r", 10_000))
    redlock_servers.advance(9)
    assert result(dlm.lock("r", 10_000)) is False
    redlock_servers.advance(2)
    assert result(dlm.lock("r", 10_000))
    with pytest.raises(ValueError, match="seconds"):
        redlock_servers.advance(-1)


def test_advance_reduces_remaining_time(redlock_servers, manager, result, lease_of):
    lease = lease_of(manager(redlock_servers), "r", ttl=10, renew=False)
    redlock_servers.advance(4)
    assert 1 < lease.remaining < 6
    lease.ensure()
    result(lease.extend())
    assert lease.remaining > 6
    redlock_servers.advance(10)
    assert lease.lost.reason == "expired"
    with pytest.raises(LockLost):
        lease.ensure()
    with pytest.raises(LockLost):
        result(lease.extend())
    with pytest.raises(LockLost):
        result(lease.release())
    assert lease.lost


@pytest.fixture
def _no_polling(monkeypatch):
    """Otherwise, a wait for a loss checks the clock each second."""
    monkeypatch.setattr("redlock._threads.lease.CHECK_INTERVAL", AN_HOUR)
    monkeypatch.setattr("redlock._asyncio.lease.CHECK_INTERVAL", AN_HOUR)


@pytest.mark.usefixtures("_no_polling")
def test_advance_wakes_loss_waiter(redlock_servers):
    lease = take(Redlock(redlock_servers), "r", ttl=60, renew=False)
    threading.Timer(0.05, redlock_servers.advance, (61,)).start()
    start = time.monotonic()
    assert lease.lost.wait(30)
    assert time.monotonic() - start < HANG_TIMEOUT


@pytest.mark.usefixtures("_no_polling")
@pytest.mark.parametrize("renew", [False, True])
def test_lost_lease_cancels_block(redlock_servers, renew, result):
    async def work():
        async with AsyncRedlock(redlock_servers).mutex("r", ttl=60, renew=renew):
            for server in redlock_servers:
                server.fail()
            redlock_servers.advance(61)
            await asyncio.sleep(AN_HOUR)

    with pytest.raises(LockLost) as caught:
        result(asyncio.wait_for(work(), HANG_TIMEOUT))
    assert caught.value.reason == ("unavailable" if renew else "expired")


def test_advance_renews_lease(redlock_servers, manager, result, lease_of):
    dlm = manager(redlock_servers, 1)
    lease = lease_of(dlm, "r", ttl=10)
    redlock_servers[0].fail()
    for _ in range(3):
        redlock_servers.advance(AN_HOUR)
        assert lease.remaining > 8
        assert result(dlm.lock("r", 10_000)) is False
    result(lease.release())
    assert not lease.lost


@pytest.mark.parametrize("how", ["outage", "data loss", "taken over"])
def test_holder_is_notified_of_loss(redlock_servers, manager, how, result, lease_of):
    lost = []
    lease = lease_of(manager(redlock_servers), "r", ttl=10, on_lost=lost.append)
    if how == "outage":
        for server in redlock_servers[:2]:
            server.fail()
        redlock_servers.advance(11)
    elif how == "data loss":
        redlock_servers.lose("r")
    else:
        for server in redlock_servers:
            server.set("r", "another", px=TTL_MS)
        redlock_servers.advance(0)
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    assert caught.value.reason == {"outage": "unavailable", "data loss": "expired"}.get(how, how)
    wait_until(lambda: result(asyncio.sleep(0)) or lost == [lease])
    with pytest.raises(LockLost):
        result(lease.release())


def test_lose_applies_to_prefixed_lock(redlock_servers, manager, result):
    dlm = manager(redlock_servers, 1, prefix="app:")
    assert result(dlm.lock("r", TTL_MS))
    redlock_servers.lose("r")
    assert result(dlm.lock("r", TTL_MS))


@pytest.mark.parametrize(
    "name, lost",
    [("r", [True, True, True]), ("r::rlpermit:1", [True, False, False]), ("r::rlpermit:3", [False, False, True])],
)
def test_lose_applies_to_all_permits_unless_one_is_named(redlock_servers, name, lost):
    dlm = Redlock(redlock_servers, prefix="app:")
    leases = sorted((dlm.semaphore("r", 3).acquire() for _ in range(3)), key=lambda lease: lease.name)
    with dlm.semaphore("r2", 3):  # raises if it is lost too
        redlock_servers.lose(name)
    assert [bool(lease.lost) for lease in leases] == lost
    for lease in leases:
        with contextlib.suppress(LockLost):
            lease.release()


def test_extend_detects_loss_of_unrenewed_lease(redlock_servers, manager, result, lease_of):
    lease = lease_of(manager(redlock_servers), "r", ttl=10, renew=False)
    redlock_servers.lose("r")
    lease.ensure()
    with pytest.raises(LockLost):
        result(lease.extend())


# -- waiting -----------------------------------------------------------------------------------------------------------


def test_waits_can_be_skipped(redlock_servers, manager, result, lease_of):
    redlock_servers.skip_waits = True
    dlm = manager(redlock_servers)
    lease_of(dlm, "r", ttl=60, renew=False)
    start = time.monotonic()
    assert result(dlm.lock("r", TTL_MS)) is False
    with pytest.raises(LockContended) as caught:
        lease_of(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=40)
    assert caught.value.reason == "timeout"
    assert lease_of(dlm, "r", ttl=TTL_SECONDS, renew=False)  # after the other lease has expired
    assert time.monotonic() - start < 40


@pytest.mark.timing
def test_renewed_lease_survives_skipped_waits(manager, result, lease_of):
    dlm = manager(MemoryServers(skip_waits=True))
    lease = lease_of(dlm, "r", ttl=1)
    with pytest.raises(LockContended):
        lease_of(dlm, "r", ttl=1, renew=False, timeout=30)
    lease.ensure()
    result(lease.release())


def test_waiter_acquires_after_release(redlock_servers):
    dlm = Redlock(redlock_servers, retry_delay=0.01)
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    threading.Timer(0.05, lease.release).start()
    assert take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=HANG_TIMEOUT)


# -- servers that are down ---------------------------------------------------------------------------------------------


def test_minority_failure_is_tolerated(redlock_servers, manager, result, lease_of):
    dlm = manager(redlock_servers, 1)
    redlock_servers[1].fail()
    assert result(dlm.lock("r", TTL_MS))
    redlock_servers[2].fail(redis.TimeoutError("too slow"))
    assert result(dlm.lock("s", TTL_MS)) is False
    with pytest.raises(QuorumUnavailable) as caught:
        lease_of(dlm, "s", ttl=TTL_SECONDS, renew=False, timeout=0)
    assert caught.value.failed == [("memory-2", "connection refused"), ("memory-3", "too slow")]
    for server in redlock_servers:
        server.recover()
    assert result(dlm.lock("r", TTL_MS)) is False
    assert result(dlm.lock("s", TTL_MS))


def test_fencing_tokens_increase(redlock_servers, manager, result, lease_of):
    tokens = []
    for down in (None, 0, 1, 2, None):
        if down is not None:
            redlock_servers[down].fail()
        lease = lease_of(manager(redlock_servers), "r", ttl=TTL_SECONDS, renew=False, fencing=True)
        tokens.append(lease.token)
        for server in redlock_servers:
            server.recover()
        result(lease.release())
    assert tokens == sorted(set(tokens))
    unfenced = lease_of(manager(redlock_servers), "r", ttl=TTL_SECONDS, renew=False)
    with pytest.raises(AttributeError, match="no fencing token"):
        _ = unfenced.token


# -- what managers accept ----------------------------------------------------------------------------------------------


def test_guard_settings_are_accepted(redlock_servers, manager, result):
    dlm = manager(redlock_servers, restart_guard=True, min_replicas=1)
    assert result(dlm.lock("r", TTL_MS))
    assert [server.name for server in dlm.stats().servers] == ["memory-1", "memory-2", "memory-3"]


def test_unknown_script_is_rejected(redlock_servers):
    with pytest.raises(NotImplementedError, match="only run redlock's own scripts"):
        redlock_servers[0].eval("return 1", 0)


def test_fencing_is_unavailable_across_server_lists():
    dlm = Redlock([MemoryServers(1)[0], MemoryServers(1)[0]])
    assert dlm.lock("r", TTL_MS)
    with pytest.raises(FencingUnavailable):
        take(dlm, "s", ttl=TTL_SECONDS, renew=False, fencing=True)


def test_fakeredis_is_accepted(manager, result, lease_of):
    """Its scripts need `fakeredis[lua]`."""
    pytest.importorskip("lupa")
    kind = fakeredis.FakeRedis if manager is Redlock else fakeredis.FakeAsyncRedis
    dlm = manager([kind(server=fakeredis.FakeServer()) for _ in range(3)], 1)
    lease = lease_of(dlm, "r", ttl=TTL_SECONDS, renew=False)
    with pytest.raises(LockContended):
        lease_of(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0)
    result(lease.extend())
    result(lease.release())
    assert not lease.lost
    assert result(dlm.lock("r", TTL_MS))


# -- the plugin --------------------------------------------------------------------------------------------------------


def test_redlock_servers_fixture_is_reset_for_each_test(redlock_servers):
    assert [type(server) for server in redlock_servers] == [MemoryServer] * 3
    assert not any(server.get("r") for server in redlock_servers)


@pytest.mark.slow
def test_unused_pytest_plugin_does_not_import_redis_py():
    """Every run of pytest imports it in an environment that has this package."""
    code = (
        "import pytest, sys; before = {*sys.modules}; import redlock._pytest; print(*sorted({*sys.modules} - before))"
    )
    loaded = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout.split()
    assert "redlock._pytest" in loaded
    assert "redis" not in loaded


@pytest.mark.slow
def test_import_before_pytest_starts(tmp_path):
    """pytest warns about plugins that were imported too early. This can fail only with an installed wheel."""
    code = "import redlock, pytest; pytest.main(['-W', 'error', '--fixtures', '-p', 'no:cacheprovider'])"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, capture_output=True, text=True)
    assert "redlock_servers" in done.stdout


@pytest.mark.slow
def test_memory_url_is_reset_without_fixture(tmp_path):
    source = """if True:
        import pytest, redlock
        dlm = redlock.Redlock.from_url("memory://")
        @pytest.fixture(scope="module", autouse=True)
        def keeps_its_lock():
            with dlm.mutex("leader"):
                yield
        job = dlm.skip_if_locked("job", min_hold=60)(lambda: "done")
        def test_first(): assert job()
        def test_second(): assert job()
    """
    (tmp_path / "test_jobs.py").write_text(source)
    subprocess.run([sys.executable, "-m", "pytest", "-q"], cwd=tmp_path, check=True)


def test_memory_url_validates_connection_options(manager):
    assert manager.from_url("memory://", password="secret", ssl_cert_reqs="none").quorum == 2
    with pytest.raises(ValueError, match="prefx"):
        manager.from_url("memory://", prefx="app:")


@pytest.mark.parametrize("lock", ["plain", "fenced", "read"])
def test_expired_keys_are_freed(lock):
    (server,) = servers = MemoryServers(1)
    dlm = Redlock(servers)
    server.set("kept", "value")
    for number in range(200):
        if lock == "plain":
            assert dlm.lock(number, TTL_MS)
        elif lock == "fenced":
            take(dlm, number, fencing=True).release()
        else:
            assert dlm.rwlock(number, renew=False).read.acquire()
        servers.advance(48 * AN_HOUR)
    assert len(server._values) + len(server._readers) + len(server._fences) < 20
    assert server.get("kept") == b"value"
