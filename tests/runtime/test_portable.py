"""Tests that run on every platform. The other Python tests need fork and signals, so they do not run on Windows.

`make test-windows` passes the addresses of real servers in `TEST_MASTERS`. Without that variable, the masters are
fakeredis servers in threads of this process, because no real server runs on Windows. This file does not use fixtures
from other files::

    python -m pytest --noconftest tests/runtime/test_portable.py
"""

import _thread
import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import sysconfig
import threading
import time
from pathlib import Path

import pytest
from fakeredis import TcpFakeServer

from redlock import AsyncRedlock, LockContended, LockLost, QuorumUnavailable, Redlock

pytestmark = pytest.mark.two_pythons

TTL_MS = 20_000
TTL_SECONDS = TTL_MS / 1000
SHORT_TTL_MS = 1000
REAL_MASTERS = os.environ.get("TEST_MASTERS", "").split()
IS_WINDOWS = sys.platform == "win32"


class LoopWithoutReaders(asyncio.SelectorEventLoop):
    """Lacks ``add_reader``, like the default event loop on Windows."""

    def add_reader(self, *_):
        raise NotImplementedError


LOOPS = [asyncio.SelectorEventLoop, asyncio.ProactorEventLoop if IS_WINDOWS else LoopWithoutReaders]


@pytest.fixture(scope="module")
def urls():
    if REAL_MASTERS:
        yield [f"redis://{address}" for address in REAL_MASTERS]
        return
    pytest.importorskip("lupa", reason="fakeredis runs no scripts without it, and it has no wheel for Python 3.15")
    servers = [TcpFakeServer(("127.0.0.1", 0)) for _ in range(3)]
    for server in servers:
        server.daemon_threads, server.block_on_close = True, False
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
    yield [f"redis://127.0.0.1:{server.server_address[1]}" for server in servers]
    for server in servers:
        server.shutdown()
        server.server_close()


def for_redis_py(urls):
    """redis-py itself cannot connect under wine 8, which lacks the options of TCP keep-alive."""
    return [f"{url}?socket_keepalive=no" for url in urls]


def test_lock_is_exclusive_until_released(urls):
    dlm, other = Redlock(urls), Redlock(urls)
    for _ in range(20):
        lock = dlm.lock("r", TTL_MS)
        assert lock
        assert not other.mutex("r", ttl=TTL_SECONDS).acquire(blocking=False)
        dlm.unlock(lock)


def test_platform_keepalive_options_are_native(urls):
    """Each system has its own numbers for them. redis-py 8 sets them by default."""
    names = ("TCP_KEEPALIVE" if sys.platform == "darwin" else "TCP_KEEPIDLE", "TCP_KEEPINTVL", "TCP_KEEPCNT")
    options = {getattr(socket, name): 9 for name in names}
    port = int(urls[0].rpartition(":")[2])
    dlm = Redlock([{"port": port, "socket_keepalive": True, "socket_keepalive_options": options}])
    assert not dlm._redlock_state.server_set.delegated
    assert dlm.lock("keepalive", TTL_MS)


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["dead", "hung"])
def test_lock_needs_only_majority(urls, fault):
    with socket.socket() as broken:
        broken.bind(("127.0.0.1", 0))
        if fault == "hung":
            broken.listen()
        url = f"redis://127.0.0.1:{broken.getsockname()[1]}"
        with Redlock([url, *urls[:2]]).mutex(fault, ttl=TTL_SECONDS, timeout=60, renew=False):
            pass
        assert not Redlock([url, urls[0]], 1).lock(fault, SHORT_TTL_MS)


def test_thread_mutual_exclusion(urls):
    dlm, holders, seen = Redlock(urls), [], []

    def work(number):
        with dlm.mutex("crowd", ttl=TTL_SECONDS, timeout=60, renew=False):
            holders.append(number)
            time.sleep(0.01)
            seen.append(list(holders))
            holders.remove(number)

    with dlm.mutex("crowd", ttl=TTL_SECONDS, renew=False):
        threads = [threading.Thread(target=work, args=(number,)) for number in range(8)]
        for thread in threads:
            thread.start()
        time.sleep(0.3)
        assert not seen
    for thread in threads:
        thread.join()
    assert sorted(seen) == [[number] for number in range(8)]


@pytest.mark.timing
def test_renewal_outlasts_ttl(urls):
    dlm = Redlock(urls)
    with dlm.mutex("lease", ttl=SHORT_TTL_MS / 1000) as lease:
        time.sleep(3 * SHORT_TTL_MS / 1000)
        lease.ensure()
        with pytest.raises(LockContended):
            dlm.mutex("lease", ttl=TTL_SECONDS, timeout=0).acquire()
    assert not lease.lost


@pytest.mark.slow
def test_lost_lease_calls_on_lost(urls):
    dlm, lost = Redlock(for_redis_py(urls)), threading.Event()
    with pytest.raises(LockLost), dlm.mutex("lost", ttl=3, on_lost=lambda _: lost.set()):
        for server in dlm.servers:
            server.set("lost", "another holder")
        assert lost.wait(30)


@pytest.mark.slow
def test_renewal_does_not_block_exit(urls):
    program = f"import redlock; mutex = redlock.Redlock({urls}).mutex('exit', ttl=3, timeout=30); mutex.acquire()"
    subprocess.run([sys.executable, "-c", program], check=True, timeout=90)
    with Redlock(urls).mutex("exit", ttl=TTL_SECONDS, timeout=30):
        pass


@pytest.mark.timing
def test_ctrl_c_interrupts_wait(urls):
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job starts with this signal ignored
    dlm = Redlock(urls)
    with dlm.mutex("taken", ttl=TTL_SECONDS, renew=False):
        threading.Timer(0.3, _thread.interrupt_main).start()
        start = time.monotonic()
        with pytest.raises(KeyboardInterrupt):
            dlm.mutex("taken", ttl=TTL_SECONDS, timeout=60).acquire()
        assert time.monotonic() - start < 5


@pytest.mark.parametrize("make_loop", LOOPS)
def test_task_mutual_exclusion(urls, make_loop):
    async def main():
        adlm = AsyncRedlock(urls)
        held = 0

        async def work():
            nonlocal held
            async with adlm.mutex("tasks", ttl=TTL_SECONDS, timeout=60, renew=False):
                held += 1
                assert held == 1
                await asyncio.sleep(0.01)
                held -= 1

        await asyncio.gather(*(work() for _ in range(8)))

    with contextlib.closing(make_loop()) as loop:
        loop.run_until_complete(main())


@pytest.mark.timing
@pytest.mark.parametrize("make_loop", LOOPS)
def test_async_renewal_outlasts_ttl(urls, make_loop):
    async def main():
        async with AsyncRedlock(urls).mutex("lease", ttl=SHORT_TTL_MS / 1000) as lease:
            await asyncio.sleep(3 * SHORT_TTL_MS / 1000)
            lease.ensure()

    with contextlib.closing(make_loop()) as loop:
        loop.run_until_complete(main())


def redlock(urls, *arguments):
    command = [Path(sysconfig.get_path("scripts"), "redlock"), *arguments]
    environment = {**os.environ, "REDLOCK_URLS": " ".join(urls)}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


@pytest.mark.slow
def test_cli_lock_and_unlock(urls):
    key = redlock(urls, "lock", "shell", str(TTL_MS)).stdout.strip()
    assert key
    assert redlock(urls, "lock", "--retry-count=0", "shell", str(TTL_MS)).returncode == 1
    assert redlock(urls, "unlock", "shell", key).returncode == 0


@pytest.mark.skipif(not REAL_MASTERS, reason="fakeredis lacks commands that these need")
@pytest.mark.parametrize(
    "words, shown",
    [
        ("status seen-ł", "seen-"),
        ("list seen*", "seen-"),
        ("doctor", "ok test-lock"),
    ],
)
def test_cli_reporting_commands(urls, words, shown):
    """On Windows, a pipe has an encoding that lacks most letters."""
    with Redlock(urls).mutex("seen-ł", ttl=5 * TTL_SECONDS, renew=False):
        done = redlock(for_redis_py(urls), *words.split())
    assert not done.stderr
    assert shown in done.stdout.lower()


@pytest.mark.skipif(not IS_WINDOWS, reason="works on other systems")
def test_unsupported_features_fail_on_windows(urls):
    for arguments in (["run", "name", "--", "cmd"], ["demo"]):
        refused = redlock(urls, *arguments)
        assert refused.returncode == 2
        assert "works only on" in refused.stderr
    with pytest.raises(QuorumUnavailable, match="Unix sockets are not supported on Windows"):
        Redlock(["unix:///tmp/redis"]).mutex("r").acquire(blocking=False)


def test_locks_can_be_inspected(urls):
    """fakeredis replies to GET and GETRANGE with simple strings, where Redis sends bulk strings."""
    dlm = Redlock(urls, prefix="inspected:")
    assert (dlm.locked("r"), dlm.status("r")) == (False, None)
    with dlm.mutex("r", owner="me") as lease:
        assert (dlm.locked("r"), lease.owned(), dlm.status("r").owner) == (True, True, "me")
        assert [each.name for each in dlm.locks()] == ["r"]
        assert asyncio.run(AsyncRedlock(urls, prefix="inspected:").locked("r"))
    assert dlm.lock("forced", TTL_MS)
    assert dlm.force_release("forced")
    assert not dlm.locked("forced")
