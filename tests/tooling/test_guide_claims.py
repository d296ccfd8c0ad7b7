"""Check what the documentation's pages say beyond their examples."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from redlock import AsyncRedlock, CannotObtainLock, LockContended, LockLost, QuorumUnavailable, Redlock
from redlock.testing import MemoryServers
from support.locks import HANG_TIMEOUT, manager
from support.pages import blocks
from support.programs import Program
from support.servers import wait_until

pytestmark = pytest.mark.check

DOCS = Path(__file__).parents[2] / "docs"


@pytest.fixture
def dlm(server):
    return manager([server])


# -- from-redis-py.md --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds", [10, 30, 1800, 86400])
def test_max_hold_does_not_raise_ttl(server, dlm, seconds):
    with dlm.mutex("r", max_hold=seconds, timeout=5):
        assert 0 < server.admin.pttl("r") <= min(seconds, 30) * 1000


def test_mutex_honors_redis_py_lock(server, dlm):
    async def locked():
        return await AsyncRedlock.from_url(server.url).mutex("r").locked()

    mutex = dlm.mutex("r")
    with server.admin.lock("r"):
        assert mutex.locked()
        assert asyncio.run(locked())
        assert not mutex.owned()
        assert not mutex.acquire(timeout=0.1)
        with pytest.raises(LockContended):
            dlm.mutex("r", timeout=0.1).acquire()
        with pytest.raises(ValueError):
            dlm.force_release("r")


def test_mutex_has_no_truth_value(dlm):
    with pytest.raises(TypeError, match="is not None"):
        bool(dlm.mutex("r"))


def test_ownership_is_per_object(dlm):
    mutex = dlm.mutex("r")
    assert mutex.acquire()
    with ThreadPoolExecutor() as threads:
        assert threads.submit(mutex.owned).result()
        threads.submit(mutex.release).result()
    with pytest.raises(RuntimeError):
        mutex.release()


def test_lock_error_for_expiry_becomes_lock_lost(server, dlm):
    for lock, error in [(server.admin.lock("r"), redis.exceptions.LockError), (dlm.mutex("r"), LockLost)]:
        with pytest.raises(error), lock:
            server.admin.delete("r")
        assert lock.acquire()
        server.admin.delete("r")
        with pytest.raises(error):
            lock.release()


def test_exceptions_are_not_redis_errors():
    assert not any(issubclass(each, redis.RedisError) for each in (CannotObtainLock, LockLost))


def test_outage_raises_only_with_timeout(server):
    async def main():
        mutex = AsyncRedlock.from_url(server.url).mutex("r")
        with pytest.raises(QuorumUnavailable):
            await mutex.acquire(timeout=0.1)
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(mutex.acquire(), 2)

    server.kill()
    asyncio.run(main())


def test_max_hold_cancels_task_but_not_thread(server, dlm):
    async def main():
        async with AsyncRedlock.from_url(server.url).mutex("task", max_hold=0.5):
            await asyncio.sleep(HANG_TIMEOUT)
            pytest.fail("the task was not canceled")

    with pytest.raises(LockLost):
        asyncio.run(main())
    with pytest.raises(LockLost), dlm.mutex("thread", max_hold=0.5) as lease:
        assert lease.lost.wait(HANG_TIMEOUT)


def test_extend_does_not_add_time(server, dlm):
    with dlm.mutex("r") as lease:
        lease.extend(5)
        assert 5 < server.admin.ttl("r") <= 30


# -- index.md and migrating.md -----------------------------------------------------------------------------------------


def test_tutorial_finds_evicting_server(server, monkeypatch):
    (command,) = (block.code for block in blocks(DOCS / "index.md") if "doctor" in block.code)
    monkeypatch.setenv("REDIS_URL", server.url)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    server.admin.config_set("maxmemory", "1gb")
    server.admin.config_set("maxmemory-policy", "volatile-lru")
    doctor = subprocess.run(command, shell=True, capture_output=True, text=True, check=False)
    assert (doctor.returncode, "volatile-lru" in doctor.stdout, "noeviction" in doctor.stdout) == (2, True, True)


def test_star_import_shadows_semaphore():
    names = {}
    exec("from threading import Semaphore\nfrom redlock import *", names)
    assert names["Semaphore"].__module__.startswith("redlock")


# -- primitives.md -----------------------------------------------------------------------------------------------------


def test_larger_semaphore_is_the_limit_in_rolling_deploy(dlm):
    smaller, larger = dlm.semaphore("r", 2, timeout=0), dlm.semaphore("r", 3, timeout=0)
    with smaller, smaller:
        assert not smaller.acquire(blocking=False)
        with larger:
            assert not larger.acquire(blocking=False)


def crash_reader(server, ttl):
    source = f"lease = Redlock([sys.argv[1]]).rwlock('r', ttl={ttl}).read.acquire(); say('reading'); hear()"
    with Program(source, server.url) as reader:
        assert reader.hear() == "reading"


def test_crashed_reader_stops_reads_while_writer_waits(server, dlm):
    async def can_read():
        if lease := await catalog.read.acquire(blocking=False):
            await lease.release()
        return bool(lease)

    async def main():
        assert await can_read()
        writer = asyncio.create_task(catalog.write.acquire())
        await asyncio.to_thread(wait_until, lambda: dlm.status("r").waiting)
        assert not await can_read()
        writer.cancel()
        await asyncio.wait([writer])

        assert not await catalog.write.acquire(timeout=0.1)
        async with catalog.read:
            pass

    crash_reader(server, ttl=600)
    catalog = AsyncRedlock.from_url(server.url).rwlock("r", timeout=HANG_TIMEOUT)
    asyncio.run(main())


def test_ttl_of_crashed_reader_limits_the_stop(server, dlm):
    with dlm.rwlock("r", ttl=600).read:
        crash_reader(server, ttl=1)
    with dlm.rwlock("r", ttl=600, timeout=HANG_TIMEOUT).write:
        pass


def test_fenced_writer_excludes_readers_of_second_object(dlm):
    fenced = dlm.rwlock("r", fencing=True)
    with pytest.raises(ValueError, match="only for writers"):
        fenced.read.acquire()
    with fenced.write, ThreadPoolExecutor() as threads:
        assert not threads.submit(dlm.rwlock("r").read.acquire, blocking=False).result()


@pytest.mark.parametrize("role", ["mutex", "permit", "reader"])
def test_restored_lock_is_held_for_other_callers(server, dlm, role):
    mutex, semaphore, rwlock = dlm.mutex("r"), dlm.semaphore("r", 1), dlm.rwlock("r")
    holder, rival = {
        "mutex": (mutex, mutex),
        "permit": (semaphore, semaphore),
        "reader": (rwlock.read, rwlock.write),
    }[role]
    with ThreadPoolExecutor() as threads, pytest.raises(LockLost), holder as lease:
        server.restart()
        assert lease.lost.wait(HANG_TIMEOUT)
        wait_until(lambda: dlm.locked("r"))
        assert not threads.submit(rival.acquire, blocking=False).result()
    assert not dlm.locked("r")


# -- internals/failover-details.md -------------------------------------------------------------------------------------


def test_holder_can_acquire_its_restored_lock_again(server, dlm):
    with pytest.raises(LockLost), dlm.mutex("r") as lease:
        server.restart()
        assert lease.lost.wait(HANG_TIMEOUT)
        wait_until(lambda: dlm.locked("r"))
        with dlm.mutex("r", timeout=HANG_TIMEOUT) as second:
            assert server.get("r") == second.key != lease.key


# -- testing.md --------------------------------------------------------------------------------------------------------


def test_release_during_simulated_outage_does_not_raise():
    servers = MemoryServers(3)
    dlm = Redlock(servers)
    with dlm.mutex("r"):
        for each in servers:
            each.fail()
    assert dlm.stats().unanswered_releases == 1
