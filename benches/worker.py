"""One process of one library. It runs blocks on command, and reports their times.

It runs in the environment of its library, so it imports only that and the standard library. Start it as
`worker.py ADAPTER URL...`. Each line of its input is a JSON list: the name of a method of `Worker`, and the arguments.
It answers with a line of JSON. All times are seconds of `time.perf_counter`, which the processes of a machine share.
"""

from __future__ import annotations

import sys

if any(word.startswith("gevent_") for word in sys.argv):  # before any other import; each thread is then a greenlet
    __import__("gevent.monkey").monkey.patch_all()

import asyncio
import contextlib
import inspect
import json
import logging
import os
import random
import tempfile
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from importlib import import_module
from itertools import cycle, takewhile
from time import perf_counter, sleep
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterator

TTL = 10  # seconds
# What the libraries raise at the end of a timeout: ours, redis-py, python-redis-lock and psycopg.
TIMED_OUT = ("LockContended", "LockError", "NotAcquired", "LockNotAvailable")
SIDES = cycle(["write", "read", "read", "read", "read"])  # which the calls on a read-write lock take in turn

Block = Callable[[], Any]  # makes the context manager of one block


class LockError(Exception):
    """`lock()` has returned `False`. The name is one of `TIMED_OUT`."""


def mutex(urls: list[str], name: str, timeout: float, manager: str = "Redlock") -> Block:
    """Use `with dlm.mutex(name)`. The managers of a process share their connections."""
    return partial(getattr(import_module("redlock"), manager)(urls).mutex, name, timeout=timeout)


def prometheus(urls: list[str], name: str, timeout: float) -> Block:
    """Use a mutex whose manager exports its metrics to Prometheus."""
    dlm = import_module("redlock").Redlock(urls)
    import_module("redlock.prometheus").instrument(dlm, group=str.upper)
    return partial(dlm.mutex, name, timeout=timeout)


def prometheus_multiprocess(urls: list[str], name: str, timeout: float) -> Block:
    """Do the same in multiprocess mode."""
    with tempfile.TemporaryDirectory() as directory:
        os.environ["PROMETHEUS_MULTIPROC_DIR"] = directory
        block = prometheus(urls, name, timeout)
        with block():
            import_module("prometheus_client").generate_latest()  # opens all files, which then outlive their directory
    return block


def otel(urls: list[str], name: str, timeout: float) -> Block:
    """Use a mutex whose manager records spans and metrics in OpenTelemetry's SDK, which sends them nowhere."""
    dlm, sdk = import_module("redlock").Redlock(urls), "opentelemetry.sdk"
    tracers = import_module(f"{sdk}.trace").TracerProvider()
    reader = import_module(f"{sdk}.metrics.export").InMemoryMetricReader()
    meters = import_module(f"{sdk}.metrics").MeterProvider([reader])
    import_module("redlock.otel").instrument(dlm, tracers, meters, group=str.upper)
    return partial(dlm.mutex, name, timeout=timeout)


def busy(urls: list[str], name: str, timeout: float, manager: str = "Redlock") -> Block:
    """Use the kind of lock that ``name`` describes."""
    dlm = getattr(import_module("redlock"), manager)(urls)
    match name.split():
        case [count, "permits"]:
            return partial(dlm.semaphore, name, int(count), timeout=timeout)
        case ["read-write"]:
            return lambda: getattr(dlm.rwlock(name, timeout=timeout), next(SIDES))
        case _:
            return partial(dlm.mutex, name, timeout=timeout)


def lock(urls: list[str], name: str, _timeout: float) -> Block:
    """Use `lock` and `unlock` of redlock-py or of this library, whichever is installed."""
    dlm = import_module("redlock").Redlock(urls)

    @contextlib.contextmanager
    def block() -> Iterator[None]:
        held = dlm.lock(name, TTL * 1000)
        if not held:
            raise LockError(name)
        yield
        dlm.unlock(held)

    return block


def async_lock(urls: list[str], name: str, _timeout: float) -> Block:
    """Use `lock` and `unlock` in asyncio."""
    dlm = import_module("redlock").AsyncRedlock(urls)

    @contextlib.asynccontextmanager
    async def block() -> AsyncIterator[None]:
        held = await dlm.lock(name, TTL * 1000) or sys.exit(f"{name} was not granted")
        yield
        await dlm.unlock(held)

    return block


def redis_py(urls: list[str], name: str, timeout: float) -> Block:
    """Use the `Lock` of redis-py."""
    return partial(_connect(urls[0]).lock, name, timeout=TTL, blocking_timeout=timeout)


def async_redis_py(urls: list[str], name: str, timeout: float) -> Block:
    """Use the `Lock` of redis-py in asyncio. The first block opens the connection."""
    client = import_module("redis.asyncio").Redis.from_url(urls[0])
    return partial(client.lock, name, timeout=TTL, blocking_timeout=timeout)


def python_redis_lock(urls: list[str], name: str, timeout: float) -> Block:
    """Use python-redis-lock."""
    module, client = import_module("redis_lock"), _connect(urls[0])

    @contextlib.contextmanager
    def block() -> Iterator[None]:
        held = module.Lock(client, name, expire=TTL)
        if not held.acquire(timeout=timeout):
            raise module.NotAcquired
        yield
        held.release()

    return block


def pottery(urls: list[str], name: str, _timeout: float) -> Block:
    """Use the `Redlock` of pottery."""
    return partial(import_module("pottery").Redlock, key=name, masters=set(map(_connect, urls)), auto_release_time=TTL)


def postgres(urls: list[str], name: str, timeout: float) -> Block:
    """Use an advisory lock of PostgreSQL."""
    options = f"-c lock_timeout={timeout * 1000:.0f}"
    connection = import_module("psycopg").connect(urls[0], autocommit=True, sslmode="disable", options=options)

    @contextlib.contextmanager
    def block() -> Iterator[None]:
        try:
            yield connection.execute("SELECT pg_advisory_lock(hashtextextended(%s, 0))", [name])
        finally:  # If the grant and the timeout coincide, the statement fails, but the session keeps the lock.
            connection.execute("SELECT pg_advisory_unlock(hashtextextended(%s, 0))", [name])

    return block


def _connect(url: str) -> Any:
    """Return a client for one caller. A shared pool would open hundreds of connections during the measurement."""
    client = import_module("redis").Redis.from_url(url)
    client.ping()
    return client


ADAPTERS: dict[str, Callable[[list[str], str, float], Block]] = {
    "async_mutex": partial(mutex, manager="AsyncRedlock"),
    "async_busy": partial(busy, manager="AsyncRedlock"),
    "gevent_busy": busy,
    "gevent_lock": lock,
    **{adapter.__name__: adapter for adapter in (prometheus, prometheus_multiprocess, otel)},
    **{
        adapter.__name__: adapter
        for adapter in (mutex, busy, lock, async_lock, redis_py, async_redis_py, python_redis_lock, pottery, postgres)
    },
}


class Call(NamedTuple):
    """When one call asked for the lock, when its block began (None after a timeout), and when the call ended."""

    asked: float
    held: float | None
    ended: float


class Worker:
    """Carries out the commands, with a thread or a task for each caller."""

    def __init__(self, adapter: str, urls: list[str]) -> None:
        self._prepare = partial(ADAPTERS[adapter], urls)
        self._urls = urls
        self._held: list[Any] = []
        self._is_async = adapter.startswith("async")
        self._callers: list[Block] = []
        self._open_block = contextlib.AsyncExitStack()

    def prepare(self, callers: int, name: str, timeout: float) -> None:
        """Prepare callers that wait for the lock ``name`` for ``timeout`` seconds at most.

        A `{}` in the name stands for the number of the caller.
        """
        with ThreadPoolExecutor(16) as pool:
            self._callers = list(pool.map(lambda number: self._prepare(name.format(number), timeout), range(callers)))

    async def loop(self, seconds: float, shortest: float = 0, longest: float = 0) -> list[list[Call]]:
        """Make each caller hold the lock for a random time in this range, repeatedly. Return the calls of each."""
        end = perf_counter() + seconds
        hold = partial(random.uniform, shortest, max(shortest, longest))
        return await self._run(takewhile(lambda now: now < end, iter(perf_counter, None)), hold)

    async def loop_computing(self, seconds: float, work: float) -> list[list[Call]]:
        """Make each caller compute for ``work`` seconds under the lock, repeatedly."""

        def compute() -> float:
            done = perf_counter() + work
            while perf_counter() < done:
                pass
            return 0

        end = perf_counter() + seconds
        return await self._run(takewhile(lambda now: now < end, iter(perf_counter, None)), compute)

    async def loop_with_gaps(self, seconds: float, hold: float, gap: float) -> list[list[Call]]:
        """Make each caller hold the lock for ``hold`` seconds repeatedly, with ``gap`` seconds between its calls."""
        end = perf_counter() + seconds
        times = iter(lambda: perf_counter() + gap, None)
        return await self._run(takewhile(lambda due: due < end, times), lambda: hold)

    async def offer(self, times: list[float]) -> list[list[Call]]:
        """Have an idle caller ask at each of these times, whether or not the earlier ones were served."""
        return await self._run(iter(times), lambda: 0)

    async def race(self, times: list[float]) -> list[bool]:
        """Make one `lock()` attempt on a new name at each of these times. Return which attempts got their lock."""
        redlock = import_module("redlock")
        dlm = (redlock.AsyncRedlock if self._is_async else redlock.Redlock)(self._urls, 1, 0.01)
        wins = []
        for due in times:
            sleep(max(0, due - perf_counter()))  # noqa: ASYNC251 - the loop's timers are too coarse
            try:
                result = dlm.lock(f"race:{due}", TTL * 1000)
                wins.append(bool(await result if self._is_async else result))
            except redlock.MultipleRedlockException:
                wins.append(False)
        return wins

    def burst(self, threads: int, bursts: int) -> int:
        """Let all threads call `lock()` together to increment a counter, repeatedly. Return how many succeeded."""
        dlm = import_module("redlock").Redlock(self._urls)
        client = _connect(self._urls[0])
        barrier = threading.Barrier(threads)

        def increment(_: int) -> None:
            barrier.wait()
            if held := dlm.lock("burst", TTL * 1000):
                client.set("counter", int(client.get("counter") or 0) + 1)
                dlm.unlock(held)

        with ThreadPoolExecutor(threads) as pool:
            list(pool.map(increment, range(threads * bursts)))
        return int(client.get("counter"))

    async def hold(self, count: int) -> None:
        """Acquire ``count`` other mutexes of this library, and keep them."""
        mutex = self._prepare("unused", TTL).func  # type: ignore[attr-defined]
        self._held = [mutex(f"held:{number}", ttl=900) for number in range(count)]
        for each in self._held:
            if inspect.isawaitable(acquired := each.acquire()):
                await acquired

    async def enter(self) -> None:
        """Begin a block."""
        if self._is_async:
            await self._open_block.enter_async_context(self._callers[0]())
        else:
            self._open_block.enter_context(self._callers[0]())

    async def exit(self) -> tuple[float, bool]:
        """End that block. Return how long this took, and whether it raised."""
        begin = perf_counter()
        try:
            await self._open_block.aclose()
        except Exception:  # noqa: BLE001 - it is reported
            return perf_counter() - begin, True
        return perf_counter() - begin, False

    async def _run(self, times: Iterator[float], hold: Callable[[], float]) -> list[list[Call]]:
        if self._is_async:
            return await asyncio.gather(*(_task_calls(block, times, hold) for block in self._callers))
        with ThreadPoolExecutor(len(self._callers)) as pool:
            others = pool.map(lambda block: _thread_calls(block, times, hold), self._callers[1:])
            return [_thread_calls(self._callers[0], times, hold), *others]


def _thread_calls(block: Block, times: Iterator[float], hold: Callable[[], float]) -> list[Call]:
    """Hold the lock for ``hold()`` seconds at each of the times that no other caller has taken."""
    calls = []
    for due in times:
        if (early := due - perf_counter()) > 0:
            sleep(early)
        asked, held = perf_counter(), None
        try:
            with block():
                held = perf_counter()
                if seconds := hold():
                    sleep(seconds)
        except Exception as error:
            if type(error).__name__ not in TIMED_OUT:
                raise
        calls.append(Call(asked, held, perf_counter()))
    return calls


async def _task_calls(block: Block, times: Iterator[float], hold: Callable[[], float]) -> list[Call]:
    """Do the same in asyncio."""
    calls = []
    for due in times:
        if (early := due - perf_counter()) > 0:
            await asyncio.sleep(early)
        asked, held = perf_counter(), None
        try:
            async with block():
                held = perf_counter()
                if seconds := hold():
                    await asyncio.sleep(seconds)
        except Exception as error:
            if type(error).__name__ not in TIMED_OUT:
                raise
        calls.append(Call(asked, held, perf_counter()))
    return calls


async def _read_line() -> str:
    if "gevent.monkey" in sys.modules:  # the thread would be a greenlet, whose result may not wake up the loop
        return sys.stdin.readline()
    return await asyncio.to_thread(sys.stdin.readline)


async def main() -> None:
    """Carry out the commands until the input ends."""
    logging.disable()  # servers fail on purpose
    worker = Worker(sys.argv[1], sys.argv[2:])
    while line := await _read_line():
        command, *arguments = json.loads(line)
        answer = getattr(worker, command)(*arguments)
        print(json.dumps(await answer if inspect.isawaitable(answer) else answer), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
