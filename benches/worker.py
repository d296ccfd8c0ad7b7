"""One contender: it locks and unlocks on command, and reports how long that took.

It runs in the environment of its library, so it imports only that and the standard library.

    worker.py LIBRARY URL...    prints {"version": text} or {"cannot": why}, and then a line of JSON for each command:

    pairs SECONDS MOST     -> {"locked": [microseconds], "pairs": [microseconds], "failed": {why: times}}
    fresh SECONDS MOST     -> the same; each pair includes making and dropping a manager
    crowd CALLERS SECONDS  -> {"pairs": how many, "seconds": how long, "failed": {why: times}}
    hold                   -> {"at": nanoseconds}, once the lock of all contenders is ours
    free                   -> {"at": nanoseconds}, when the unlock began
    weigh TTL              -> {"leases": how many, "objects": bytes for one of them in Python's own memory}
    keep LEASES TTL        -> {"leases": how many there are now}; the TTL in milliseconds
    rest SECONDS           -> {}, after that time; an event loop runs meanwhile
    compete WAITERS HOLD   -> {"waiters": how many}; from now on, each waits for the lock that all want, holds it for
                              HOLD seconds and waits again, with a manager of its own, until the process ends
    turns                  -> {"turns": [[[nanoseconds, nanoseconds]]], "failed": {why: times}}: for each waiter, when
                              it held the lock and when it began to release it
    watch SECONDS          -> {"renewals": how many, "lost": how many}
    callers MANY TIMEOUT   -> {"callers": how many}; they run the empty blocks of the next two commands
    loop END               -> {"calls": [[[asked, held, ended]]], "failed": {why: times}}: for each caller, when it
                              asked, when its block began (null without a grant), and when the block or the wait ended
    offer BEGIN PHASE SECONDS RATE [SECONDS RATE]...
                           -> the same, for requests at these rates a second. PHASE shifts them by a part of their
                              interval. The times of both commands are seconds of `time.perf_counter`
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import os
import socket
import sys
import threading
import time
import tracemalloc
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from hashlib import sha1
from importlib import import_module as _import
from importlib.metadata import PackageNotFoundError, version
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

if TYPE_CHECKING:
    from collections.abc import Callable, Coroutine, Iterator, Sequence

T = TypeVar("T")

TTL = 10  # seconds, for all
SAMPLE = 20  # leases that are looked at
SHARED = "bench:shared"  # the lock that all contenders want
# The errors at the end of a timeout: ours, redis-py's, python-redis-lock's and psycopg's.
TIMED_OUT = ("LockContended", "LockError", "NotAcquired", "LockNotAvailable")
PACKAGES = (
    "redlock-rs",
    "redlock-py",
    "pottery",
    "redlock",
    "aioredlock",
    "python-redis-lock",
    "redis",
    "aioredis",
    "hiredis",
    "psycopg",
)


# ---- the libraries, used as in their documentation, with their own defaults ------------------------------------------


class Library:
    """The lock and unlock of a library.

    Args:
        lock: takes the name of a resource. It returns something false, or raises, if the lock was not granted.
        unlock: takes the result of ``lock``.
        awaits: whether both must be awaited.
        manager: the library's own manager, for commands that need it.
        close: is awaited before the manager is dropped, if the library needs that.
        timed: takes a timeout in seconds and prepares one caller. The result makes a context manager for `SHARED`.
    """

    def __init__(
        self,
        lock: Callable[[str], Any],
        unlock: Callable[[Any], Any],
        *,
        awaits: bool = False,
        manager: Any = None,
        close: Callable[[], Any] | None = None,
        timed: Callable[[float], Callable[[], Any]] | None = None,
    ) -> None:
        self.lock, self.unlock, self.awaits, self.manager, self.close = lock, unlock, awaits, manager, close
        self.timed = timed


def by_manager(manager: Any, ttl: int, **more: Any) -> Library:
    """Use a library with one object that makes all locks."""
    return Library(lambda resource: manager.lock(resource, ttl), manager.unlock, manager=manager, **more)


def by_lease(manager: Any, **more: Any) -> Library:
    """Use leases of this library that are not renewed, instead of `lock` and `unlock`."""
    if is_baseline(manager):
        return Library(lambda resource: manager.acquire(resource, TTL * 1000), lambda lease: lease.release(), **more)
    lock = cache(
        lambda resource: manager.semaphore(resource, 1, ttl=TTL, renew=False)
    )  # a mutex that returns its lease
    return Library(
        lambda resource: lock(resource).acquire(),
        lambda lease: lease.release(),
        timed=lambda timeout: partial(manager.mutex, SHARED, timeout=timeout),
        **more,
    )


def is_baseline(manager: Any) -> bool:
    """Whether this is a manager of the fixed earlier commit, which has other calls for leases, in milliseconds."""
    return not hasattr(manager, "mutex")


def by_object(make: Callable[[str], Any], **more: Any) -> Library:
    """Use a library that has an object for each lock. It is made once for each resource, and not measured."""
    locks: dict[str, Any] = {}

    def lock(resource: str) -> Any:
        lock = locks.get(resource) or locks.setdefault(resource, make(resource))
        return lock if lock.acquire() else None

    return Library(lock, lambda lock: lock.release(), **more)


def redlock(urls: Sequence[str]) -> Library:
    """Use redlock-py or this library, whichever `import redlock` finds."""
    return by_manager(_import("redlock").Redlock(list(urls)), TTL * 1000)


def redlock_asyncio(urls: Sequence[str]) -> Library:
    """Use this library under asyncio."""
    return by_manager(_import("redlock").AsyncRedlock(list(urls)), TTL * 1000, awaits=True)


def leases(urls: Sequence[str]) -> Library:
    """Use the leases of this library, which wait until they have the lock."""
    return by_lease(_import("redlock").Redlock(list(urls)))


def leases_asyncio(urls: Sequence[str]) -> Library:
    """Use the same under asyncio."""
    return by_lease(_import("redlock").AsyncRedlock(list(urls)), awaits=True)


def by_block(make: Callable[[str], Any], *, awaits: bool = False) -> Library:
    """Run a whole empty block of a new lock object in place of `lock`, and nothing in place of `unlock`."""

    def run(resource: str) -> bool:
        with make(resource):
            pass
        return True

    async def run_async(resource: str) -> bool:
        async with make(resource):
            pass
        return True

    async def nothing(_: object) -> None:
        pass

    return Library(run_async, nothing, awaits=True) if awaits else Library(run, bool)


def block(urls: Sequence[str], *, awaits: bool = False) -> Library:
    """Run `with dlm.mutex(name)`."""
    module = _import("redlock")
    return by_block((module.AsyncRedlock if awaits else module.Redlock)(list(urls)).mutex, awaits=awaits)


def redis_py_block(urls: Sequence[str], *, awaits: bool = False) -> Library:
    """Run `with client.lock(name)` of redis-py."""
    client = _import("redis.asyncio" if awaits else "redis").from_url(urls[0])
    return by_block(partial(client.lock, timeout=TTL), awaits=awaits)


def pottery(urls: Sequence[str]) -> Library:
    """Use the `Redlock` of pottery."""
    module, masters = _import("pottery"), {_client(url) for url in urls}
    return by_object(lambda resource: module.Redlock(key=resource, masters=masters, auto_release_time=TTL))


def redis_py(urls: Sequence[str]) -> Library:
    """Use the `Lock` of redis-py.

    Raises:
        ValueError: there is more than one master.
    """
    if len(urls) > 1:
        raise ValueError("one server only")
    client = _client(urls[0])
    return by_object(
        lambda resource: client.lock(resource, timeout=TTL),
        timed=lambda timeout: partial(_connected(urls[0]).lock, SHARED, timeout=TTL, blocking_timeout=timeout),
    )


def python_redis_lock(urls: Sequence[str]) -> Library:
    """Use python-redis-lock, which has one master."""
    module, client = _import("redis_lock"), _client(urls[0])

    @contextlib.contextmanager
    def held(own: Any, timeout: float) -> Iterator[None]:
        lock = module.Lock(own, SHARED, expire=TTL)
        if not lock.acquire(timeout=timeout):
            raise module.NotAcquired
        yield
        lock.release()

    return by_object(
        lambda resource: module.Lock(client, resource, expire=TTL),
        timed=lambda timeout: partial(held, _connected(urls[0]), timeout),
    )


def glasslion(urls: Sequence[str]) -> Library:
    """Use the package called `redlock`."""
    factory = _import("redlock").RedLockFactory([{"url": url} for url in urls])
    return by_object(lambda resource: factory.create_lock(resource, ttl=TTL * 1000))


def aioredlock(urls: Sequence[str]) -> Library:
    """Use aioredlock. The options of the URLs are left out: they are for redis-py, and aioredlock has no timeout."""
    masters = [url.partition("?")[0] for url in urls]
    manager = _import("aioredlock").Aioredlock(masters)
    return by_manager(manager, TTL, awaits=True, close=manager.destroy)


def postgres(urls: Sequence[str]) -> Library:
    """Use an advisory lock of PostgreSQL, which belongs to the connection."""
    connect = partial(_import("psycopg").connect, urls[0], autocommit=True, sslmode="disable")

    def lock(connection: Any, resource: str) -> str:
        connection.execute("SELECT pg_advisory_lock(hashtextextended(%s, 0))", [resource])
        return resource

    def unlock(connection: Any, resource: str) -> None:
        connection.execute("SELECT pg_advisory_unlock(hashtextextended(%s, 0))", [resource])

    @contextlib.contextmanager
    def held(connection: Any) -> Iterator[str]:
        try:
            yield lock(connection, SHARED)
        finally:  # If the grant and the timeout coincide, the statement fails, but the session keeps the lock.
            unlock(connection, SHARED)

    first = connect()
    return Library(
        partial(lock, first),
        partial(unlock, first),
        timed=lambda timeout: partial(held, connect(options=f"-c lock_timeout={timeout * 1000:.0f}")),
    )


def zookeeper(urls: Sequence[str]) -> Library:
    """Use the `Lock` of kazoo."""
    client = _import("kazoo.client").KazooClient(",".join(urls), timeout=TTL)
    client.start()
    return by_object(lambda resource: client.Lock(f"/{resource}"))


def etcd(urls: Sequence[str]) -> Library:
    """Use the lock of etcd's own service, through etcd-client-py."""
    module = _import("etcd_client")
    client = module.Client(list(urls))
    connected: list[Any] = []

    async def lock(resource: str) -> Any:
        if not connected:  # keep the connection, as programs do: otherwise each lock starts the client's threads again
            connected.append(await client.connect().__aenter__())
        held = client.with_lock(module.EtcdLockOption(resource.encode(), None, TTL))
        await held.__aenter__()
        return held

    return Library(lock, lambda held: held.__aexit__(None, None, None), awaits=True)


class Raw:
    """The lower limit in Python: the least that this library has to do, over plain blocking sockets.

    It has no quorum, no deadline and no retry. It writes to all masters, and then reads from all of them.

    Args:
        urls: the URLs of the masters, with IP addresses.
    """

    SCRIPT = b"if redis.call('get',KEYS[1]) == ARGV[1] then return redis.call('del',KEYS[1]) else return 0 end"

    def __init__(self, urls: Sequence[str]) -> None:
        self._sockets = []
        for url in urls:
            address = urlsplit(url)
            master = socket.create_connection((address.hostname, address.port or 6379))
            master.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._sockets.append(master)
        self._digest = sha1(self.SCRIPT).hexdigest().encode()  # noqa: S324 (the name that Redis has for it)
        self._round(b"$40\r\n%b\r\n" % self._digest, b"SCRIPT", b"LOAD", self.SCRIPT)

    def lock(self, resource: str) -> tuple[bytes, bytes]:
        """Send ``SET`` with a new key."""
        lock = resource.encode(), os.urandom(11).hex().encode()
        self._round(b"+OK\r\n", b"SET", *lock, b"NX", b"PX", b"%d" % (TTL * 1000))
        return lock

    def unlock(self, lock: tuple[bytes, bytes]) -> None:
        """Run the release script."""
        self._round(b":1\r\n", b"EVALSHA", self._digest, b"1", *lock)

    def _round(self, wanted: bytes, *words: bytes) -> None:
        command = b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in words)
        for master in self._sockets:
            master.sendall(command)
        for master in self._sockets:
            if (reply := master.recv(1024)) != wanted:
                raise ValueError(f"expected {wanted!r}, got {reply!r}")


def raw(urls: Sequence[str]) -> Library:
    """Use sockets without a library."""
    sockets = Raw(urls)
    return Library(sockets.lock, sockets.unlock)


def _client(url: str) -> Any:
    return _import("redis").Redis.from_url(url)


def _connected(url: str) -> Any:
    """Return a client for one caller. A shared pool would open hundreds of connections during the measurement."""
    client = _client(url)
    client.ping()
    return client


# ---- measuring -------------------------------------------------------------------------------------------------------


class Call(NamedTuple):
    """The times of one call: when it asked, when its block began, if at all, and when the block or the wait ended."""

    asked: float
    held: float | None
    ended: float


class Caller:
    """Locks and unlocks one resource, and counts.

    Args:
        library: the library to use.
        resource: the resource to lock.
    """

    def __init__(self, library: Library, resource: str) -> None:
        self._library, self._resource = library, resource
        self.locked: list[float] = []  # microseconds until held
        self.pairs: list[float] = []  # microseconds until released
        self.turns: list[tuple[int, int]] = []  # nanoseconds: when it was held, and when the release began
        self.failed: Counter[str] = Counter()

    async def pair(self) -> None:
        """Lock and unlock once. Note how long it took, or why it failed."""
        try:
            failure = await self._timed_pair()
        except Exception as error:  # noqa: BLE001 (it is reported)
            failure = type(error).__name__
        if failure:
            self.failed[failure] += 1
            # The lock may still be there. The next pair must not wait for it.
            self._resource += "'"

    async def _timed_pair(self) -> str:
        begin = time.perf_counter_ns()
        lock = await self.lock()
        held = time.perf_counter_ns()
        if not lock:
            return "not granted"
        await self.unlock(lock)
        end = time.perf_counter_ns()
        self.locked.append((held - begin) / 1000)
        self.pairs.append((end - begin) / 1000)
        return ""

    async def pairs_until(self, end: float, most: float = float("inf")) -> None:
        """Lock and unlock at least once, until `end` by `time.perf_counter`, or ``most`` times."""
        await self.pair()
        while time.perf_counter() < end and len(self.pairs) < most:
            await self.pair()

    async def lock(self) -> Any:
        """Call the library once."""
        lock = self._library.lock(self._resource)
        return await lock if self._library.awaits else lock

    async def unlock(self, lock: Any) -> None:
        """Release the lock."""
        done = self._library.unlock(lock)
        if self._library.awaits:
            await done

    async def hold(self) -> Any:
        """Try until the lock is granted."""
        while True:
            try:
                lock = await self.lock()
            except Exception as error:  # noqa: BLE001 (some libraries raise if the lock is held)
                self.failed[type(error).__name__] += 1
                lock = None
            if lock:
                return lock

    async def compete(self, hold: float) -> None:
        """Wait for the lock, hold it for some seconds and release it, again and again."""
        while True:
            lock = await self.hold()
            held = time.perf_counter_ns()
            await self._sleep(hold)
            self.turns.append((held, time.perf_counter_ns()))
            try:
                await self.unlock(lock)
            except Exception as error:  # noqa: BLE001 (it is reported)
                self.failed[type(error).__name__] += 1

    async def calls(self, block: Callable[[], Any], times: Iterator[float], calls: list[Call]) -> None:
        """Run an empty block at each of the times that no other caller has taken, and add it to ``calls``."""
        for due in times:
            if (early := due - time.perf_counter()) > 0:
                await self._sleep(early)
            asked, held, ended = time.perf_counter(), None, None
            try:
                if self._library.awaits:
                    async with block():
                        held, ended = time.perf_counter(), time.perf_counter()
                else:
                    with block():
                        held, ended = time.perf_counter(), time.perf_counter()
            except Exception as error:  # noqa: BLE001 (it is reported)
                if type(error).__name__ not in TIMED_OUT:
                    self.failed[type(error).__name__] += 1
            calls.append(Call(asked, held, ended or time.perf_counter()))

    async def _sleep(self, seconds: float) -> None:
        if self._library.awaits:
            await asyncio.sleep(seconds)
        else:
            time.sleep(seconds)  # noqa: ASYNC251 (in a thread of its own)


class Worker:
    """Carries out the commands.

    Args:
        make: returns the library with a new manager.
    """

    def __init__(self, make: Callable[[], Library]) -> None:
        self._make, self._library = make, make()
        self._loop = asyncio.new_event_loop()
        self._resource = f"bench:{os.getpid()}"
        self._caller = Caller(self._library, SHARED)
        self._lock: Any = None
        self._leases: list[Any] = []
        self._waiters: dict[Caller, asyncio.Task[None] | threading.Thread] = {}
        self._blocks: list[Callable[[], Any]] = []

    def pairs(self, seconds: float, most: float) -> dict[str, object]:
        """Lock and unlock again and again, with one caller."""
        caller = Caller(self._library, self._resource)
        self._run(caller.pairs_until(time.perf_counter() + seconds, most))
        if caller.failed:
            self._resource += "'"
        return {"locked": caller.locked, "pairs": caller.pairs, "failed": caller.failed}

    def fresh(self, seconds: float, most: float) -> dict[str, object]:
        """Lock and unlock again and again, with a new manager for each pair."""
        return self._run(self._fresh(time.perf_counter() + seconds, most))

    async def _fresh(self, end: float, most: float) -> dict[str, object]:
        locked: list[float] = []
        pairs: list[float] = []
        failed: Counter[str] = Counter()
        while not (pairs or failed) or (time.perf_counter() < end and len(pairs) < most):
            begin = time.perf_counter_ns()
            lock, pair, failure = await self._pair_with_new_manager()
            took = (time.perf_counter_ns() - begin) / 1000
            locked += lock
            pairs += [took] * len(pair)
            failed.update(failure)
        return {"locked": locked, "pairs": pairs, "failed": failed}

    async def _pair_with_new_manager(self) -> tuple[list[float], list[float], Counter[str]]:
        """Return the counts of a `Caller`. The manager is dropped here, since that is a part of the cost."""
        library = self._make()
        caller = Caller(library, self._resource)
        await caller.pair()
        if library.close is not None:
            await library.close()
        if caller.failed:
            self._resource += "'"
        return caller.locked, caller.pairs, caller.failed

    def crowd(self, callers: float, seconds: float) -> dict[str, object]:
        """Run many callers of one manager, each with its own resource, as threads or as tasks of one loop."""
        crowd = [Caller(self._library, f"{self._resource}:{number}") for number in range(int(callers))]
        begin = time.perf_counter()
        self._run_all([caller.pairs_until(begin + seconds) for caller in crowd])
        took = time.perf_counter() - begin
        failed: Counter[str] = sum((caller.failed for caller in crowd), Counter())
        if failed:
            self._resource += "'"
        return {"pairs": sum(len(caller.pairs) for caller in crowd), "seconds": took, "failed": failed}

    def hold(self) -> dict[str, int]:
        """Wait for the lock that all contenders want."""
        self._lock = self._run(self._caller.hold())
        return {"at": time.perf_counter_ns()}

    def free(self) -> dict[str, int]:
        """Release the lock of :meth:`hold`."""
        begin = time.perf_counter_ns()
        self._run(self._caller.unlock(self._lock))
        return {"at": begin}

    def weigh(self, ttl: float) -> dict[str, float]:
        """Take some leases that are renewed, and measure the memory that Python allocates for them."""
        self.keep(1, ttl)  # the first lease also allocates what all share
        tracemalloc.start()
        before, _ = tracemalloc.get_traced_memory()
        self.keep(1 + SAMPLE, ttl)
        after, _ = tracemalloc.get_traced_memory()
        tracemalloc.stop()
        return {"leases": len(self._leases), "objects": (after - before) / SAMPLE}

    def keep(self, leases: float, ttl: float) -> dict[str, int]:
        """Take leases that are renewed, until there are this many."""
        self._run(self._take(leases, ttl))
        return {"leases": len(self._leases)}

    async def _take(self, leases: float, ttl: float) -> None:
        manager = self._library.manager
        while len(self._leases) < leases:
            name = f"{self._resource}:{len(self._leases)}"
            if is_baseline(manager):
                lease = manager.acquire(name, int(ttl), auto_extend=True)
            else:  # only the lease is kept, and not the object that it came from
                lease = manager.semaphore(name, 1, ttl=ttl / 1000).acquire()
            self._leases.append(await lease if self._library.awaits else lease)

    def rest(self, seconds: float) -> dict[str, int]:
        """Wait, while other threads or tasks of this process go on."""
        if self._library.awaits:
            self._loop.run_until_complete(asyncio.sleep(seconds))
        else:
            time.sleep(seconds)
        return {}

    def compete(self, waiters: float, hold: float) -> dict[str, int]:
        """Have threads, or tasks of one loop, wait for the lock that all want."""
        callers = [Caller(self._make(), SHARED) for _ in range(int(waiters))]
        self._waiters = {caller: self._started(caller.compete(hold)) for caller in callers}
        return {"waiters": len(self._waiters)}

    def _started(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None] | threading.Thread:
        if self._library.awaits:
            return self._loop.create_task(work)
        thread = threading.Thread(target=drive, args=(work,), daemon=True)
        thread.start()
        return thread

    def turns(self) -> dict[str, object]:
        """Return when each waiter has held the lock so far."""
        failed: Counter[str] = sum((caller.failed.copy() for caller in self._waiters), Counter())
        return {"turns": [list(caller.turns) for caller in self._waiters], "failed": failed}

    def watch(self, seconds: float) -> dict[str, int]:
        """Wait while the leases are renewed, and count renewals and losses."""
        before = self._library.manager.stats()
        self.rest(seconds)
        after = self._library.manager.stats()
        return {"renewals": after.extended - before.extended, "lost": after.lost}

    def callers(self, many: float, timeout: float) -> dict[str, int]:
        """Prepare callers that wait for ``timeout`` seconds at most. Ours share one manager, and the others connect."""
        assert self._library.timed is not None  # noqa: S101 (for mypy: only such libraries are asked)
        with ThreadPoolExecutor(16) as pool:
            self._blocks = list(pool.map(self._library.timed, [timeout] * int(many)))
        return {"callers": len(self._blocks)}

    def loop(self, end: float) -> dict[str, object]:
        """Have each caller ask again at once, until ``end``."""
        return self._calls(takewhile(lambda now: now < end, iter(time.perf_counter, None)))

    def offer(self, begin: float, phase: float, *steps: float) -> dict[str, object]:
        """Make requests at fixed rates, whether or not the earlier ones were served. Each needs a free caller."""
        times: list[float] = []
        for seconds, rate in zip(steps[::2], steps[1::2], strict=True):
            times += [begin + (number + phase) / rate for number in range(round(seconds * rate))]
            begin += seconds
        return self._calls(iter(times))

    def _calls(self, times: Iterator[float]) -> dict[str, object]:
        calls: dict[Caller, list[Call]] = {Caller(self._library, SHARED): [] for _ in self._blocks}
        self._run_all([each.calls(block, times, calls[each]) for each, block in zip(calls, self._blocks, strict=True)])
        return {"calls": list(calls.values()), "failed": sum((caller.failed for caller in calls), Counter())}

    def _run(self, work: Coroutine[Any, Any, T]) -> T:
        return self._loop.run_until_complete(work) if self._library.awaits else drive(work)

    def _run_all(self, work: Sequence[Coroutine[Any, Any, None]]) -> None:
        if self._library.awaits:
            self._loop.run_until_complete(_gathered(work))
            return
        threads = [threading.Thread(target=drive, args=(each,)) for each in work]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()


async def _gathered(work: Sequence[Coroutine[Any, Any, None]]) -> None:
    await asyncio.gather(*work)


def drive(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine that never waits, since its library blocks. An event loop would only take time."""
    try:
        work.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise RuntimeError("a blocking library does not wait for an event loop")


# ---- commands --------------------------------------------------------------------------------------------------------

LIBRARIES: dict[str, Callable[[Sequence[str]], Library]] = {
    "redlock": redlock,
    "redlock-asyncio": redlock_asyncio,
    "leases": leases,
    "leases-asyncio": leases_asyncio,
    "block": block,
    "block-asyncio": partial(block, awaits=True),
    "redis-py-block": redis_py_block,
    "redis-py-block-asyncio": partial(redis_py_block, awaits=True),
    "pottery": pottery,
    "redis-py": redis_py,
    "python-redis-lock": python_redis_lock,
    "glasslion": glasslion,
    "aioredlock": aioredlock,
    "postgres": postgres,
    "zookeeper": zookeeper,
    "etcd": etcd,
    "raw": raw,
}


def versions() -> str:
    """Return the versions of the packages and of the interpreter."""
    found = []
    for package in PACKAGES:
        with contextlib.suppress(PackageNotFoundError):
            found.append(f"{package} {version(package)}")
    return ", ".join([*found, "Python {}.{}.{}".format(*sys.version_info)])


def say(answer: object) -> None:
    """Print an answer as a line of JSON."""
    print(json.dumps(answer), flush=True)


def main() -> None:
    """Carry out the commands from standard input until it ends."""
    # One master is broken on purpose. What is logged about it is not written, since that would be measured as well.
    logging.disable()
    name, *urls = sys.argv[1:]
    try:
        worker = Worker(partial(LIBRARIES[name], urls))
    except Exception as error:  # noqa: BLE001 (it is passed on)
        say({"cannot": str(error) or type(error).__name__})
        return
    say({"version": versions()})
    for line in sys.stdin:
        command, *arguments = line.split()
        say(getattr(worker, command)(*map(float, arguments)))


if __name__ == "__main__":
    main()
