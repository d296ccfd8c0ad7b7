"""Leases must be checked immediately after a system suspend, during which the clock advances but timers stop.

The tests simulate a suspend by advancing the package's clock, but not the clock that measures waits.
"""

from __future__ import annotations

import asyncio
import contextlib
import subprocess
import sys
import threading
import time

import pytest

from redlock import AsyncRedlock, LockLost, Redlock
from support.locks import amanager, atake, take

TTL_MS = 90_000
TTL_SECONDS = TTL_MS / 1000
SOON = 8.0  # seconds: a hang limit; the loss is normally reported within one


def suspend(lease):
    """Expire the lease by the engine's clock, without firing any timer."""
    lease._state.advance(3600)


def url_list(servers):
    return [server.url for server in servers]


@pytest.mark.linux("time namespaces")
def test_clock_includes_suspended_time():
    """In this time namespace, the machine appears to have been suspended for an hour."""
    unshare = "unshare --map-root-user --time --boottime=3600 --fork"
    if subprocess.getstatusoutput(f"{unshare} true")[0] != 0:
        pytest.skip("cannot create a time namespace")
    source = "import time; from redlock._redlock import now; print(now() - time.clock_gettime(time.CLOCK_BOOTTIME))"
    output = subprocess.check_output([*unshare.split(), sys.executable, "-c", source], timeout=60)
    assert abs(float(output)) < 60


def test_suspend_wakes_thread_waiting_on_lost(servers):
    lease = take(Redlock(url_list(servers)), "r", ttl=TTL_SECONDS, renew=False)
    waiter = threading.Thread(target=lease.lost.wait, daemon=True)
    waiter.start()
    time.sleep(0.2)
    suspend(lease)
    waiter.join(SOON)
    assert not waiter.is_alive()


def test_suspend_cancels_async_block(servers):
    async def main():
        begin = time.monotonic()
        with pytest.raises(LockLost):
            async with amanager(servers).mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
                await asyncio.sleep(0.2)
                suspend(lease)
                await asyncio.sleep(25)
        assert time.monotonic() - begin < SOON

    asyncio.run(main())


def test_suspend_wakes_task_waiting_on_lost(servers):
    async def main():
        lease = await atake(AsyncRedlock(url_list(servers)), "r", ttl=TTL_SECONDS, renew=False)
        waiting = asyncio.create_task(lease.lost.wait())
        await asyncio.sleep(0.2)
        suspend(lease)
        assert await asyncio.wait_for(waiting, SOON)

    asyncio.run(main())


@pytest.mark.slow
def test_event_loop_checks_engine_clock_every_second(servers):
    """The engine's deadlines are on its own clock, so the event loop's timers are set for at most one second."""

    async def main():
        loop = asyncio.get_running_loop()
        set_for, call_at = [], loop.call_at

        def record(when, callback, *args, **kwargs):
            if "redlock" in getattr(callback, "__module__", ""):
                set_for.append(when - loop.time())
            return call_at(when, callback, *args, **kwargs)

        loop.call_at = record
        # Without push messages, the next event is the next attempt.
        adlm = AsyncRedlock([f"{url}?protocol=2" for url in url_list(servers)], 1000, 600)
        assert await adlm.lock("r", TTL_MS)
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(adlm.lock("r", TTL_MS), 1.5)
        assert set_for
        assert max(set_for) <= 1.0

    asyncio.run(main())
