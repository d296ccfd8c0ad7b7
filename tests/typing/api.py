"""Static typing tests for the public API. mypy and pyright check this file, which is never executed."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, AsyncExitStack, ExitStack
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, Literal
from uuid import uuid4

import redis
import redis.asyncio
from typing_extensions import assert_type

from redlock import (
    AsyncLease,
    AsyncMutex,
    AsyncRedlock,
    AsyncSemaphore,
    CannotObtainLock,
    FencingUnavailable,
    Lease,
    Lock,
    LockContended,
    LockLost,
    LockStatus,
    MultipleRedlockException,
    Mutex,
    QuorumUnavailable,
    Redlock,
    RedlockError,
    RWLock,
    Semaphore,
    ServerStats,
    Stats,
    Waiter,
    __version__,
)
from redlock.cli import main
from redlock.instrumentation import Call
from redlock.testing import MemoryServers

version: str = __version__
SECOND = timedelta(seconds=1)
error_classes: list[type[RedlockError]] = [CannotObtainLock, LockLost, MultipleRedlockException]

# -- creating a manager ------------------------------------------------------------------------------------------------

Redlock(["redis://a", b"redis://b", {"host": "c", "port": "6379", "db": None}, redis.Redis()])
Redlock([redis.StrictRedis(host="a")], 3, 0.2)
Redlock(("redis://a",), retry_count=None, retry_delay=None)
Redlock(connection_list=[OrderedDict(host="a")], retry_count=2.5, retry_delay=1)
Redlock(None)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
Redlock([6379])  # type: ignore[list-item]  # pyright: ignore[reportArgumentType]
Redlock(["redis://a"], "3")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

assert_type(Redlock.from_url("redis://a, redis://b"), Redlock)
Redlock.from_url("redis://a", retry_count=3, retry_delay=SECOND, prefix="app:")
Redlock.from_url("redis://a", restart_guard=1.5, min_replicas=1)
Redlock.from_url(["redis://a"])  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
Redlock.from_url("redis://a", password="secret", restart_guard=True)
with Redlock.from_url("memory://") as entered:
    assert_type(entered, Redlock)
entered.close()


class OwnClient:
    """A client needs only `set` and `eval`."""

    def set(self, name: str, value: bytes, *, nx: bool, px: int) -> bool | None: ...
    def eval(self, script: str, numkeys: int, *keys_and_args: object) -> object: ...


manager = Redlock([OwnClient()])
assert_type(manager.quorum, int)
assert_type(manager.retry_count, float)
assert_type(manager.retry_delay, float | timedelta)
assert_type(manager.servers, list[Any])
manager.servers[0].get("key")
manager.retry_count = 5
manager.unlock_script = "return 0"

# -- lock and unlock ---------------------------------------------------------------------------------------------------

lock = manager.lock("resource", 1000)
assert_type(lock, Lock | Literal[False])
manager.lock(resource=b"resource", ttl=1000)
manager.lock(memoryview(b"resource"), 1000)
manager.lock(5, 1000)
manager.lock(1.5, 1000)
manager.lock(None, 1000)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.lock("resource", 100.0)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.lock("resource")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]

manager.unlock(lock)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
if lock:
    assert_type(lock, Lock)
    assert_type(lock.validity, int)
    validity, resource, key = lock
    manager.unlock(lock)
    manager.unlock(lock=lock._replace(validity=0))
    owner = lock.owner  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue]


@dataclass
class Ticket:
    """Anything with a resource and a key can be unlocked."""

    resource: str
    key: str


manager.unlock(Ticket("resource", "key"))
manager.unlock(Lock(0, "resource", "key"))
manager.unlock(Lock(validity=0, resource="resource", key=b"key"))
manager.unlock("resource")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


assert_type(manager.extend(Lock(0, "resource", "key"), 1000), Lock | Literal[False])
manager.extend(False, 1000)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

# -- mutexes and leases ------------------------------------------------------------------------------------------------

with manager.mutex("name") as lease:
    assert_type(lease, Lease)
    assert_type(lease.remaining, float)
    assert_type(lease.key, bytes)
    assert_type(lease.token, int)
    assert_type(lease.permit, int)
    assert_type(lease.lost.is_set(), bool)
    assert_type(lease.lost.wait(), bool)
    assert_type(lease.lost.wait(1.5), bool)
    assert_type(
        lease.lost.reason, Literal["expired", "expiring", "taken over", "unavailable", "forked", "released"] | None
    )
    label: str = lease.name
    if lease.lost:
        lease.release()
    lease.extend()
    lease.extend(2)
    lease.extend(seconds=SECOND)
    lease.extend("2")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    lease.ensure()
    lease.ensure(0.5)
    lease.ensure(SECOND)
    lease.remaining = 5  # type: ignore[misc]  # pyright: ignore[reportAttributeAccessIssue]
assert_type(lease.release(), None)
manager.unlock(lease)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
manager.extend(lease, 1000)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


def on_lost(lost: Lease) -> None: ...


names: list[str] = ["a", "b"]
manager.mutex(names)
manager.mutex(["a", b"b", 3], ttl=1.5, timeout=5)
manager.mutex("name", ttl=SECOND, timeout=SECOND, min_hold=SECOND, max_hold=SECOND)
manager.mutex("name", timeout=None, min_hold=None, max_hold=None, owner=None, on_lost=None)
manager.mutex("name", reentrant=True, renew=True, fencing=True, owner="worker-7", on_lost=on_lost)
manager.mutex("name", on_lost=Lease.release)


@manager.mutex("order", per=str)
def pack(order_id: int) -> str:
    with manager.mutex("name") as lease:
        return str(assert_type(lease.owned(), bool))


assert_type(pack(7), str)
manager.mutex("name", 30)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.mutex("name", retry_count=3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.mutex("name", ttl=None)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.mutex(("a", "b"))  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.mutex({"a"})  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.mutex("name", on_lost=lambda: None)  # type: ignore[arg-type, misc]  # pyright: ignore[reportCallIssue, reportArgumentType]

assert_type(manager.mutex(uuid4()), Mutex)
assert_type(manager.semaphore(uuid4(), 2), Semaphore)
assert_type(manager.locked(uuid4()), bool)

mutex = manager.mutex("name")
assert_type(mutex, Mutex)
assert_type(mutex.acquire(), bool)
assert_type(mutex.acquire(blocking=False), bool)
assert_type(mutex.acquire(timeout=SECOND), bool)
assert_type(mutex.locked(), bool)
assert_type(mutex.owned(), bool)
assert_type(mutex.lease, Lease | None)
assert_type(mutex.release(), None)
mutex.lease = None  # type: ignore[misc]  # pyright: ignore[reportAttributeAccessIssue]
context: AbstractContextManager[Lease] = mutex
with ExitStack() as stack:
    assert_type(stack.enter_context(mutex), Lease)


def ends_in_its_block() -> int:
    """A `with` block does not suppress exceptions, so the code after it is unreachable."""
    with mutex:
        return 1


# -- semaphores --------------------------------------------------------------------------------------------------------

semaphore = manager.semaphore("name", 3, ttl=10, timeout=SECOND, on_lost=on_lost)
assert_type(semaphore, Semaphore)
with semaphore as permit:
    assert_type(permit, Lease)
assert_type(semaphore.acquire(), Lease | None)
if taken := semaphore.acquire(timeout=5):
    with taken as permit:
        assert_type(permit, Lease)
release: object = semaphore.release  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue]
manager.semaphore("name")  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.semaphore("name", 3, reentrant=True)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]
manager.semaphore(["a", "b"], 3)  # type: ignore[call-overload]  # pyright: ignore[reportCallIssue, reportArgumentType]

# -- read-write locks --------------------------------------------------------------------------------------------------

catalog = manager.rwlock("catalog", timeout=SECOND, on_lost=on_lost)
assert_type(catalog, RWLock)
assert_type(catalog.read, Semaphore)
assert_type(catalog.write, Mutex)
manager.rwlock(["a", "b"])  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


async def read(adlm: AsyncRedlock) -> None:
    assert_type(adlm.rwlock("catalog").write, AsyncMutex)
    async with adlm.rwlock("catalog").read as lease:
        assert_type(lease, AsyncLease)


# -- decorators --------------------------------------------------------------------------------------------------------


@manager.mutex("nightly", ttl=60, timeout=0)
def nightly(count: int, *, label: str = "") -> float:
    return count / len(label)


@manager.semaphore("ships", 3)
def ship(order: int) -> None: ...


@manager.skip_if_locked("report", min_hold=300, on_lost=on_lost)
def report(count: int) -> str:
    return str(count)


class Service:
    """Methods can be decorated."""

    @manager.mutex("service")
    def run(self, count: int) -> int:
        return count

    @manager.skip_if_locked(["a", "b"])
    def try_to_run(self, count: int) -> int:
        return count


assert_type(nightly(5, label="five"), float)
nightly("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
ships: Callable[[int], None] = ship
assert_type(report(5), str | None)
report("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
assert_type(Service().run(5), int)
assert_type(Service().try_to_run(5), int | None)
manager.skip_if_locked(report)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
manager.skip_if_locked("name", reentrant=True)  # type: ignore[call-arg]  # pyright: ignore[reportCallIssue]

# -- queries, hooks and exceptions -------------------------------------------------------------------------------------

assert_type(manager.locked("name"), bool)
assert_type(manager.force_release("name"), bool)
assert_type(manager.status("name"), LockStatus | None)
for status in manager.locks("orders:*", on_progress=print):
    assert_type(status.owner, str | None)
    assert_type(status.since, datetime | None)
    assert_type(status.remaining, float | None)
    assert_type(status.holders[0].pid, int | None)
    assert_type(status.waiters, tuple[Waiter, ...])
    assert_type(status.waiters[0].age, float | None)
    assert_type(manager.force_release("name", holder=status.holders[0]), bool)
manager.force_release("name", holder=None)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

stats = manager.stats()
assert_type(stats, Stats)
assert_type(stats.acquired, int)
assert_type(stats.servers, tuple[ServerStats, ...])
stats.acquired = 0  # type: ignore[misc]  # pyright: ignore[reportAttributeAccessIssue]


def hook(call: Call) -> None:
    assert_type(call.ttl, float | None)
    assert_type(len(call.names), int)


manager.hooks = [hook]
hook(Call("acquire", ["name"], 1.5))

try:
    mutex.acquire()
except LockContended as contended:
    assert_type(contended.reason, Literal["contended", "timeout", "unavailable"] | None)
    assert_type(contended.servers, Sequence[tuple[str, str]])
    label = contended.name
except FencingUnavailable as unfenced:
    assert_type(unfenced.failed, Sequence[tuple[str, str]])
except QuorumUnavailable as unavailable:
    caught: CannotObtainLock = unavailable
except LockLost as loss:
    assert_type(loss.reason, Literal["expired", "expiring", "taken over", "unavailable", "forked", "released"])
    label = loss.name

# -- asyncio -----------------------------------------------------------------------------------------------------------


async def told(lease: AsyncLease) -> None: ...


async def plain_locks() -> None:
    adlm = AsyncRedlock(["redis://a", {"host": "b"}, redis.Redis(), redis.asyncio.Redis()], retry_count=3)
    lock = await adlm.lock("resource", 1000)
    assert_type(lock, Lock | Literal[False])
    await adlm.unlock(lock)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    if lock:
        await adlm.unlock(lock)
        assert_type(await adlm.extend(lock, 1000), Lock | Literal[False])
    await adlm.aclose()


async def questions() -> None:
    async with AsyncRedlock.from_url("redis://a", prefix="app:") as adlm:
        assert_type(adlm, AsyncRedlock)
        assert_type(await adlm.locked("name"), bool)
        assert_type(await adlm.force_release("name"), bool)
        assert_type(await adlm.force_release("name", holder="3f9a1c0e7b2d4856"), bool)
        assert_type(await adlm.status("name"), LockStatus | None)
        assert_type(await adlm.locks(), list[LockStatus])
        assert_type(adlm.stats(), Stats)


async def mutexes(adlm: AsyncRedlock) -> None:
    """The calls that are awaited, and those that are not."""
    async with adlm.mutex(["a", b"b"], ttl=10, timeout=5, reentrant=True, on_lost=told) as lease:
        assert_type(lease, AsyncLease)
        assert_type(lease.remaining, float)
        assert_type(lease.token, int)
        assert_type(lease.permit, int)
        assert_type(lease.lost.is_set(), bool)
        assert_type(await lease.lost.wait(), bool)
        lease.ensure(0.5)
        await lease.extend(SECOND)
    lease.release()
    assert_type(await lease.release(), None)
    await adlm.unlock(lease)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    adlm.mutex("name", on_lost=AsyncLease.release)
    adlm.mutex("name", on_lost=on_lost)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    manager.mutex("name", on_lost=told)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]

    mutex = adlm.mutex("name")
    assert_type(mutex, AsyncMutex)
    assert_type(await mutex.acquire(), bool)
    assert_type(await mutex.acquire(blocking=False), bool)
    assert_type(await asyncio.create_task(mutex.acquire(timeout=SECOND)), bool)
    assert_type(await mutex.locked(), bool)
    assert_type(mutex.lease, AsyncLease | None)
    mutex.release()
    assert_type(await mutex.release(), None)
    async with AsyncExitStack() as stack:
        assert_type(await stack.enter_async_context(mutex), AsyncLease)


async def semaphores(adlm: AsyncRedlock) -> int:
    semaphore = adlm.semaphore("name", 3, timeout=SECOND)
    assert_type(semaphore, AsyncSemaphore)
    assert_type(await semaphore.acquire(), AsyncLease | None)
    if taken := await semaphore.acquire(blocking=False):
        async with taken as permit:
            assert_type(permit, AsyncLease)
    async with semaphore as permit:
        assert_type(permit, AsyncLease)
        return 1  # the block does not suppress exceptions, so the code after it is unreachable


async def decorators(adlm: AsyncRedlock) -> None:
    @adlm.mutex("nightly", ttl=60)
    async def job(count: int) -> float:
        return count / 2

    @adlm.semaphore("exports", 3)
    async def export(*, path: str) -> bytes:
        return path.encode()

    @adlm.skip_if_locked("report", min_hold=300, on_lost=told)
    async def hourly(count: int) -> str:
        return str(count)

    assert_type(await job(5), float)
    assert_type(await asyncio.create_task(export(path="a")), bytes)
    assert_type(await hourly(5), str | None)
    await job("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    await hourly("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    adlm.mutex("nightly")(nightly)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
    adlm.skip_if_locked("nightly")(nightly)  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


# -- subclasses --------------------------------------------------------------------------------------------------------


class Own(Redlock):
    """The attributes and methods that callers override."""

    default_retry_count = 10
    default_retry_delay = 0.5
    clock_drift_factor = 0.02

    def get_unique_id(self) -> bytes:
        return b"key"

    def lock_instance(self, server: Any, resource: Any, val: Any, ttl: int) -> bool:
        return bool(super().lock_instance(server, resource, val, ttl))

    def unlock_instance(self, server: Any, resource: Any, val: Any) -> None:
        super().unlock_instance(server, resource, val)


Own(["redis://a"]).lock("resource", 1000)
assert_type(Own.from_url("redis://a"), Own)

# -- in-memory servers -------------------------------------------------------------------------------------------------

memory = MemoryServers(3, skip_waits=True)
Redlock(memory).lock("resource", 1000)
AsyncRedlock(memory[:1])
memory.advance(1.5)
memory.lose("name")
memory.reset()
assert_type(MemoryServers.shared(), MemoryServers)
memory[0].fail(redis.TimeoutError())
assert_type(memory[0].get("resource"), bytes | None)

# -- errors and the CLI ------------------------------------------------------------------------------------------------

error = MultipleRedlockException([redis.ConnectionError()])
for each in error.errors:
    assert_type(each, BaseException)
raise CannotObtainLock from error
main(["lock", "resource", "1000"])
