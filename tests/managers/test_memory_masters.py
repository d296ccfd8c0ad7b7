"""Tests of in-memory masters: they answer like real servers, and their clock can be moved without waiting."""

from __future__ import annotations

import asyncio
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
from redlock.testing import MemoryMaster, MemoryMasters
from support.locks import PROMPT, TTL
from support.loops import run
from support.servers import wait_until

AN_HOUR = 3600.0


@pytest.fixture(params=["in memory", "servers"])
def clients(request):
    """One client for each master, in memory or on a real server."""
    if request.param == "in memory":
        return MemoryMasters(3)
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
    run(asyncio.sleep(0), loop)  # ends the remaining tasks, and closes the loop


# -- the same as on real servers ---------------------------------------------------------------------------------------


def test_memory_masters_reply_like_real_servers(clients):
    client = clients[0]
    release, extend = Redlock.unlock_script, EXTEND_SCRIPT
    assert client.set("r", b"key", nx=True, px=TTL) is True
    assert client.set(b"r", "another", nx=True, px=TTL) is None
    assert client.get("r") == b"key"
    assert TTL - 5000 < client.pttl("r") <= TTL
    assert client.eval(extend, 1, "r", "another", 2 * TTL) == b"key"
    assert client.eval(extend, 1, "r", "key", 2 * TTL) == b"key"
    assert TTL < client.pttl("r") <= 2 * TTL
    assert client.eval(release, 1, "r", "another") == 0
    assert client.eval(release, 1, "r", "key") == 1
    assert client.eval(release, 1, "r", "key") == 0
    assert client.eval(extend, 1, "r", "key", TTL) is None
    assert (client.get("r"), client.pttl("r")) == (None, -2)
    assert client.set(7, 1.5) is True
    assert (client.get("7"), client.pttl("7")) == (b"1.5", -1)
    assert client.delete("7", "r") == 1
    with pytest.raises(redis.ResponseError, match="invalid expire time"):
        client.set("r", "key", px=0)


def test_keys_expire_by_themselves(clients):
    client = clients[0]
    client.set("r", "key", px=50)
    assert client.set("r", "another", nx=True, px=TTL) is None
    wait_until(lambda: client.get("r") is None)
    assert client.set("r", "another", nx=True, px=TTL) is True


# -- time --------------------------------------------------------------------------------------------------------------


def test_a_lock_expires_when_the_clock_is_moved(redlock_masters, manager, result):
    dlm = manager(redlock_masters, 1)
    assert result(dlm.lock("r", 10_000))
    redlock_masters.advance(9)
    assert result(dlm.lock("r", 10_000)) is False
    redlock_masters.advance(2)
    assert result(dlm.lock("r", 10_000))
    with pytest.raises(ValueError, match="seconds"):
        redlock_masters.advance(-1)


def test_remaining_time_of_a_lease_shrinks_when_the_clock_is_moved(redlock_masters, manager, result):
    lease = result(manager(redlock_masters).acquire("r", 10_000))
    redlock_masters.advance(4)
    assert 1000 < lease.remaining < 6000
    lease.ensure()
    result(lease.extend())
    assert lease.remaining > 6000
    redlock_masters.advance(10)
    assert lease.lost.reason == "expired"
    with pytest.raises(LockLost):
        lease.ensure()
    with pytest.raises(LockLost):
        result(lease.extend())
    result(lease.release())
    assert lease.released_in_time is False


@pytest.fixture
def _no_second_look(monkeypatch):
    """Otherwise, a wait for a loss checks the clock each second."""
    monkeypatch.setattr("redlock._sync.MAX_WAIT", AN_HOUR)
    monkeypatch.setattr("redlock.aio.MAX_WAIT", AN_HOUR)


@pytest.mark.usefixtures("_no_second_look")
def test_moving_the_clock_ends_a_wait_for_the_loss(redlock_masters):
    lease = Redlock(redlock_masters).acquire("r", 60_000)
    threading.Timer(0.05, redlock_masters.advance, (61,)).start()
    start = time.monotonic()
    assert lease.lost.wait(30)
    assert time.monotonic() - start < PROMPT


@pytest.mark.usefixtures("_no_second_look")
@pytest.mark.parametrize("auto_extend", [False, True])
def test_the_block_of_a_lost_lease_is_cancelled(redlock_masters, auto_extend, result):
    async def work():
        async with AsyncRedlock(redlock_masters).acquire("r", 60_000, auto_extend=auto_extend):
            for master in redlock_masters:
                master.fail()
            redlock_masters.advance(61)
            await asyncio.sleep(AN_HOUR)

    with pytest.raises(LockLost) as caught:
        result(asyncio.wait_for(work(), PROMPT))
    assert caught.value.reason == ("unavailable" if auto_extend else "expired")


def test_a_lease_is_renewed_while_the_clock_is_moved(redlock_masters, manager, result):
    dlm = manager(redlock_masters, 1)
    lease = result(dlm.acquire("r", 10_000, auto_extend=True))
    redlock_masters[0].fail()
    for _ in range(3):
        redlock_masters.advance(AN_HOUR)
        assert lease.remaining > 8000
        assert result(dlm.lock("r", 10_000)) is False
    result(lease.release())
    assert lease.released_in_time


@pytest.mark.parametrize("how", ["outage", "forgotten", "taken over"])
def test_a_holder_is_told_of_its_loss(redlock_masters, manager, how, result):
    lost = []
    lease = result(manager(redlock_masters).acquire("r", 10_000, auto_extend=True, on_lost=lost.append))
    if how == "outage":
        for master in redlock_masters[:2]:
            master.fail()
        redlock_masters.advance(11)
    elif how == "forgotten":
        redlock_masters.lose("r")
    else:
        for master in redlock_masters:
            master.set("r", "another", px=TTL)
        redlock_masters.advance(0)
    with pytest.raises(LockLost) as caught:
        lease.ensure()
    assert caught.value.reason == {"outage": "unavailable", "forgotten": "expired"}.get(how, how)
    wait_until(lambda: result(asyncio.sleep(0)) or lost == [lease])
    result(lease.release())


def test_lock_of_a_manager_with_a_prefix_can_be_lost(redlock_masters, manager, result):
    dlm = manager(redlock_masters, 1, prefix="app:")
    assert result(dlm.lock("r", TTL))
    redlock_masters.lose("r")
    assert result(dlm.lock("r", TTL))


def test_lease_without_auto_extend_finds_its_loss_when_it_is_extended(redlock_masters, manager, result):
    lease = result(manager(redlock_masters).acquire("r", 10_000))
    redlock_masters.lose("r")
    lease.ensure()
    with pytest.raises(LockLost):
        result(lease.extend())


# -- waiting -----------------------------------------------------------------------------------------------------------


def test_waits_can_be_skipped(redlock_masters, manager, result):
    redlock_masters.skip_waits = True
    dlm = manager(redlock_masters)
    result(dlm.acquire("r", 60_000))
    start = time.monotonic()
    assert result(dlm.lock("r", TTL)) is False
    with pytest.raises(LockContended) as caught:
        result(dlm.acquire("r", TTL, timeout=40))
    assert caught.value.reason == "timeout"
    assert result(dlm.acquire("r", TTL))  # after the other lease has expired
    assert time.monotonic() - start < 40


def test_auto_extended_lease_survives_skipped_waits(manager, result):
    dlm = manager(MemoryMasters(skip_waits=True))
    lease = result(dlm.acquire("r", 1000, auto_extend=True))
    with pytest.raises(LockContended):
        result(dlm.acquire("r", 1000, timeout=30))
    lease.ensure()
    result(lease.release())


def test_waiting_acquire_succeeds_after_the_release(redlock_masters):
    dlm = Redlock(redlock_masters, retry_delay=0.01)
    lease = dlm.acquire("r", TTL)
    threading.Timer(0.05, lease.release).start()
    assert dlm.acquire("r", TTL, timeout=PROMPT)


# -- masters that are down ---------------------------------------------------------------------------------------------


def test_locks_work_while_a_minority_of_masters_is_down(redlock_masters, manager, result):
    dlm = manager(redlock_masters, 1)
    redlock_masters[1].fail()
    assert result(dlm.lock("r", TTL))
    redlock_masters[2].fail(redis.TimeoutError("too slow"))
    assert result(dlm.lock("s", TTL)) is False
    with pytest.raises(QuorumUnavailable) as caught:
        result(dlm.acquire("s", TTL, timeout=0))
    assert caught.value.failed == [("memory-2", "connection refused"), ("memory-3", "too slow")]
    for master in redlock_masters:
        master.recover()
    assert result(dlm.lock("r", TTL)) is False
    assert result(dlm.lock("s", TTL))


def test_fencing_tokens_increase_from_holder_to_holder(redlock_masters, manager, result):
    tokens = []
    for down in (None, 0, 1, 2, None):
        if down is not None:
            redlock_masters[down].fail()
        lease = result(manager(redlock_masters).acquire("r", TTL, fencing=True))
        tokens.append(lease.token)
        for master in redlock_masters:
            master.recover()
        result(lease.release())
    assert tokens == sorted(set(tokens))
    assert result(manager(redlock_masters).acquire("r", TTL)).token is None


# -- what managers accept ----------------------------------------------------------------------------------------------


def test_settings_for_real_masters_are_accepted(redlock_masters, manager, result):
    dlm = manager(redlock_masters, restart_guard=True, clock_guard=True)
    assert result(dlm.lock("r", TTL))
    assert [master.name for master in dlm.stats().masters] == ["memory-1", "memory-2", "memory-3"]


def test_memory_master_refuses_unknown_scripts(redlock_masters):
    with pytest.raises(NotImplementedError, match="only the scripts of redlock"):
        redlock_masters[0].eval("return 1", 0)


def test_memory_masters_from_different_lists_give_no_fencing_tokens():
    dlm = Redlock([MemoryMasters(1)[0], MemoryMasters(1)[0]])
    assert dlm.lock("r", TTL)
    with pytest.raises(FencingUnavailable):
        dlm.acquire("s", TTL, fencing=True)


def test_fakeredis_is_accepted(manager, result):
    """Its scripts need `fakeredis[lua]`."""
    pytest.importorskip("lupa")
    kind = fakeredis.FakeRedis if manager is Redlock else fakeredis.FakeAsyncRedis
    dlm = manager([kind(server=fakeredis.FakeServer()) for _ in range(3)], 1)
    with pytest.raises(LockContended):
        lease = result(dlm.acquire("r", TTL))
        result(dlm.acquire("r", TTL, timeout=0))
    result(lease.extend())
    result(lease.release())
    assert lease.released_in_time
    assert result(dlm.lock("r", TTL))


# -- the plugin --------------------------------------------------------------------------------------------------------


def test_redlock_masters_fixture_is_new_for_each_test(redlock_masters):
    assert [type(master) for master in redlock_masters] == [MemoryMaster] * 3
    assert not any(master.get("r") for master in redlock_masters)


def test_unused_pytest_plugin_does_not_import_redis_py():
    """Every run of pytest imports it in an environment that has this package."""
    code = (
        "import pytest, sys; before = {*sys.modules}; import redlock._pytest; print(*sorted({*sys.modules} - before))"
    )
    loaded = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True).stdout.split()
    assert "redlock._pytest" in loaded
    assert "redis" not in loaded


def test_program_can_import_redlock_before_it_starts_pytest(tmp_path):
    """pytest warns about plugins that were imported too early. This can fail only with an installed wheel."""
    code = "import redlock, pytest; pytest.main(['-W', 'error', '--fixtures', '-p', 'no:cacheprovider'])"
    done = subprocess.run([sys.executable, "-c", code], cwd=tmp_path, check=True, capture_output=True, text=True)
    assert "redlock_masters" in done.stdout
