"""The training run of `make dist`. Code that it does not reach is optimized for size, so it goes beyond free locks.

Usage: .ci/train.py [CALLS]
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from redlock import AsyncRedlock, Redlock
from support.servers import Server, ServerKind
from support.tls import Authority, TlsProxy

CALLS = int(sys.argv[1]) if sys.argv[1:] else 1500
CALLERS = 8


def use_free_locks(dlm: Redlock, calls: int, name: str = "free") -> None:
    """Acquire and release locks that nobody else wants."""
    for number in range(calls):
        lock = dlm.lock(f"{name}:{number % 10}", 10_000)
        if not lock:
            raise RuntimeError(f"{name} was not granted")
        dlm.unlock(lock)
        with dlm.mutex(name, timeout=10):
            pass


def use_other_calls(dlm: Redlock) -> None:
    """Make the less common calls, and attempts that fail."""
    with dlm.mutex("held", fencing=True) as lease:
        lease.extend()
        dlm.mutex("held").acquire(blocking=False)
        dlm.status("held")
        dlm.locks()
    with dlm.semaphore("permits", 3), dlm.rwlock("shared").read, dlm.mutex(["first", "second"]):
        pass


def contend(dlm: Redlock) -> None:
    """Wait for locks that other callers want too."""
    for _ in range(CALLS // 50):
        for lock in dlm.mutex("busy"), dlm.semaphore("few", 2), dlm.rwlock("both").read, dlm.rwlock("both").write:
            with lock:
                time.sleep(0)


def renew(dlm: Redlock) -> None:
    """Hold leases for long enough that each is renewed several times."""
    leases = [dlm.semaphore(f"renewed:{number}", 1, ttl=1.5).acquire() for number in range(200)]
    time.sleep(1.1)
    for lease in filter(None, leases):
        lease.release()


async def use_tasks(urls: list[str]) -> None:
    """Use free and contended locks from one task, and from many."""

    async def loop(name: str, calls: int) -> None:
        for _ in range(calls):
            async with dlm.mutex(name):
                await asyncio.sleep(0)

    async with AsyncRedlock(urls) as dlm:
        await loop("task", CALLS)
        await asyncio.gather(*(loop(f"task:{number}", 10) for number in range(100)))
        await asyncio.gather(*(loop("tasks", CALLS // 50) for _ in range(CALLERS)))


def train(urls: list[str], calls: int) -> None:
    """Run every workload on these servers."""
    dlm = Redlock(urls)
    # Other settings give a manager its own connections, so that locks are also handed over through the servers.
    managers = [dlm, Redlock([f"{url}&client_name=other" for url in urls])] * (CALLERS // 2)
    use_free_locks(dlm, calls)
    for _ in range(calls // 20):
        use_other_calls(dlm)
    with ThreadPoolExecutor(CALLERS) as pool:
        list(pool.map(lambda number: use_free_locks(dlm, calls // CALLERS, f"thread:{number}"), range(CALLERS)))
        list(pool.map(contend, managers))
    renew(dlm)
    asyncio.run(use_tasks(urls))


def main() -> None:
    """Start the servers, and train on one, on three, and over TLS."""
    logging.disable()
    with contextlib.ExitStack() as stack:
        servers = [Server(ServerKind.VALKEY91) for _ in range(3)]
        for server in servers:
            stack.callback(server.stop)
        authority = Authority(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        proxy = TlsProxy(servers[0], authority.server)
        # Valkey releases with a command of its own. Over RESP2, the engine uses the script that Redis needs, and polls.
        train([f"{servers[0].url}?db=0"], CALLS)
        train([f"{servers[0].url}?db=0", f"{servers[1].url}?db=0", f"{servers[2].url}?protocol=2"], CALLS // 2)
        train([f"{proxy.url}?ssl_ca_certs={authority.ca}"], CALLS // 2)


if __name__ == "__main__":
    main()
