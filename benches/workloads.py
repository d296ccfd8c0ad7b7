"""The work that `scale.py` measures. Each workload is written once, as a coroutine, and runs through any interface."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import io
import itertools
import os
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

import redis

from redlock import AsyncRedlock, Redlock
from redlock.cli.dispatch import main
from support.clients import AsyncCustomClient, CustomClient

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine

TTL = 600  # seconds; no lease is renewed unless a workload asks for it
RENEWAL_TTL = 3  # seconds
REPEATS = 10  # of a workload that is too short to measure once
POLL_INTERVAL = 0.01  # seconds


class Shape(NamedTuple):
    """The kind of lock that a workload uses, and the sizes that a user controls."""

    kind: str = "mutex"
    leases: int = 1  # held at the same time; on a semaphore or a read lock, they all have one name
    waiters: int = 100
    permits: int = 1
    names: int = 1  # of one mutex
    length: int = 16  # of a name
    keys: int = 0  # unrelated to locks
    pattern: str = "job*"


class RedisPy:
    """The nearest equivalents in redis-py of the manager's methods."""

    def __init__(self, url: str) -> None:
        self._client: Any = redis.Redis.from_url(url, max_connections=10_000)

    def mutex(self, name: str, ttl: float = TTL) -> Any:
        """Create a lock."""
        return self._client.lock(name, timeout=ttl)

    def locked(self, name: str) -> Any:
        """Return whether a lock is held."""
        return self.mutex(name).locked()

    def status(self, name: str) -> object:
        """Return the value and the TTL of a lock."""
        return self._client.get(name), self._client.pttl(name)

    def locks(self, pattern: str) -> object:
        """Return the status of each matching lock."""
        return [self.status(name) for name in self._client.scan_iter(pattern, count=1000)]

    def force_release(self, name: str) -> Any:
        """Delete a lock."""
        return self._client.delete(name)


# Each function creates a manager from a URL.
INTERFACES: dict[str, Callable[[str], Any]] = {
    "threads": Redlock.from_url,
    "asyncio": AsyncRedlock.from_url,
    "custom": lambda url: Redlock([CustomClient.from_url(url, max_connections=10_000)]),
    "custom asyncio": lambda url: AsyncRedlock([AsyncCustomClient.from_url(url, max_connections=10_000)]),
    "memory": lambda _: Redlock.from_url("memory://"),
    "CLI": Redlock.from_url,  # holds the locks that a command finds
    "redis-py": RedisPy,
}


class Held(NamedTuple):
    """How to extend and how to release a lock, and its lease if it has one."""

    extend: Callable[[], object]
    release: Callable[[], object]
    lease: Any = None


class Workloads:
    """The workloads for one shape and one interface. Each raises if the library gives a wrong result."""

    def __init__(self, shape: Shape, interface: str, url: str) -> None:
        self._shape = shape
        self._dlm = INTERFACES[interface](url)
        self._is_async = isinstance(self._dlm, AsyncRedlock)
        self._held: list[Held] = []
        self._accounts = itertools.count()  # each transfer locks one shared name and one of its own
        os.environ["REDLOCK_URLS"] = url
        for server in self._dlm.servers if interface == "memory" else ():
            for number in range(shape.keys):
                server.set(f"key:{number}", "value")

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine. With a synchronous interface it never suspends, and needs no event loop."""
        if self._is_async:
            asyncio.run(work)
        else:
            with contextlib.suppress(StopIteration):
                work.send(None)

    # -- preparations, which are not measured --------------------------------------------------------------------------

    async def connect(self) -> None:
        """Open the connections, and load the scripts."""
        held = await self._acquire("warm")
        await _result(held.extend())
        await _result(held.release())

    async def fill(self, ttl: float = TTL) -> None:
        """Acquire the leases."""
        is_shared = self._shape.kind in {"semaphore", "read"}
        names = [self._name(0 if is_shared else number) for number in range(self._shape.leases)]
        self._held = [await self._acquire(name, ttl) for name in names]

    # -- workloads -----------------------------------------------------------------------------------------------------

    async def hold(self) -> None:
        """Acquire the leases, and then extend and release each."""
        await self.fill()
        for held in self._held:
            await _result(held.extend())
            await _result(held.release())

    async def cycle(self) -> None:
        """Do the same repeatedly."""
        for _ in range(REPEATS):
            await self.hold()

    async def renew(self) -> None:
        """Hold the leases for one TTL."""
        await self.fill(RENEWAL_TTL)
        await self._sleep(RENEWAL_TTL)
        if lost := sum(bool(held.lease.lost) for held in self._held):
            raise RuntimeError(f"{lost} leases were lost")

    async def wait(self) -> None:
        """Let the waiters queue for the held lock, and then serve them all. Readers wait for a writer."""
        started = []

        async def waiter() -> None:
            started.append(True)
            await _result((await self._acquire(self._name())).release())

        async def holder() -> None:
            while len(started) < self._shape.waiters:
                await self._sleep(POLL_INTERVAL)
            await self._sleep(REPEATS * POLL_INTERVAL)
            for held in self._held:
                await _result(held.release())

        if self._is_async:
            await asyncio.gather(holder(), *(waiter() for _ in range(self._shape.waiters)))
            return
        with ThreadPoolExecutor(self._shape.waiters) as pool:
            waiters = pool.map(lambda _: self.run(waiter()), range(self._shape.waiters))
            await holder()
            list(waiters)

    async def block(self) -> None:
        """Acquire what the waiters will wait for: every permit, or the write lock."""
        kind = "write" if self._shape.kind == "read" else self._shape.kind
        self._held = [await self._acquire(self._name(), kind=kind) for _ in range(self._shape.permits)]

    async def read_behind_writer(self) -> None:
        """Let as many readers wait behind a writer as there are readers that hold the lock, and then serve them all."""
        lock = self._dlm.rwlock(self._name(), ttl=TTL)
        count, may_exit, entered = self._shape.leases, asyncio.Event(), []

        async def use(side: Any) -> None:
            async with side:
                entered.append(True)
                await may_exit.wait()

        tasks = [asyncio.create_task(use(lock.read)) for _ in range(count)]
        while len(entered) < count:
            await self._sleep(POLL_INTERVAL)
        tasks.append(asyncio.create_task(use(lock.write)))
        await self._sleep(REPEATS * POLL_INTERVAL)
        tasks += [asyncio.create_task(use(lock.read)) for _ in range(count)]
        await self._sleep(REPEATS * POLL_INTERVAL)
        may_exit.set()
        await asyncio.gather(*tasks)

    async def skip(self) -> None:
        """Call a function under `skip_if_locked` for each held lock."""
        function = partial(asyncio.sleep, 0, "ran") if self._is_async else lambda: "ran"
        for number in range(self._shape.leases):
            if await _result(self._dlm.skip_if_locked(self._name(number))(function)()):
                raise RuntimeError("the function ran")

    async def owned(self) -> None:
        """Check each lease on the servers."""
        for held in self._held:
            await _expect(held.lease.owned())

    async def query(self, method: str) -> None:
        """Call a method of the manager that finds the held locks."""
        argument = self._shape.pattern if method == "locks" else self._name()
        for _ in range(REPEATS if method in {"locked", "status"} else 1):
            await _expect(getattr(self._dlm, method)(argument))

    async def command(self, *lines: str) -> None:
        """Run commands of the CLI. KEY stands for the output of the first one."""
        words = {"NAME": self._name(), "PATTERN": self._shape.pattern}
        for line in lines:
            output = io.TextIOWrapper(io.BytesIO())
            try:
                with contextlib.redirect_stdout(output), contextlib.redirect_stderr(io.TextIOWrapper(io.BytesIO())):
                    main([words.get(word, word) for word in line.split()])
            except SystemExit as end:
                if end.code and line != "doctor":  # which objects to a server without persistence
                    raise RuntimeError(f"`{line}` exited with {end.code}") from None
            output.seek(0)
            words.setdefault("KEY", output.readline().strip())

    # -- helpers -------------------------------------------------------------------------------------------------------

    def _name(self, number: int = 0) -> str:
        return f"job:{number}:".ljust(self._shape.length, "x")

    async def _acquire(self, name: str, ttl: float = TTL, kind: str = "") -> Held:
        dlm, shape = self._dlm, self._shape
        match kind or shape.kind:
            case "lock":
                lock = await _expect(dlm.lock(name, ttl * 1000))
                return Held(partial(dlm.extend, lock, ttl * 1000), partial(dlm.unlock, lock))
            case "semaphore":
                lock = dlm.semaphore(name, shape.permits, ttl=ttl)
            case "read" | "write" as side:
                lock = getattr(dlm.rwlock(name, ttl=ttl), side)
            case "transfer":
                lock = dlm.mutex([name, f"account:{next(self._accounts)}"], ttl=ttl)
            case "fenced":
                lock = dlm.mutex(name, ttl=ttl, fencing=True)
            case _:
                names = [f"{name}{number}" for number in range(shape.names)]
                lock = dlm.mutex(names if shape.names > 1 else name, ttl=ttl)

        result = await _expect(lock.acquire())
        if isinstance(dlm, RedisPy):
            return Held(lock.reacquire, lock.release)
        if result is True:
            return Held(lock.lease.extend, lock.release, lock.lease)
        return Held(result.extend, result.release, result)

    async def _sleep(self, seconds: float) -> None:
        await _result((asyncio.sleep if self._is_async else time.sleep)(seconds))


async def _result(value: Any) -> Any:
    return await value if inspect.isawaitable(value) else value


async def _expect(value: Any) -> Any:
    """Return the result of a call, which must be true."""
    if result := await _result(value):
        return result
    raise RuntimeError(f"a call returned {result!r}")
