"""The manager, for asyncio."""

import asyncio
import functools
from collections.abc import Callable, Coroutine
from typing import Any, Literal, NoReturn, ParamSpec, TypeVar, overload

from redlock._asyncio.decorator import AsyncDecorator
from redlock._asyncio.lease import AsyncLease
from redlock._asyncio.loop_host import LoopHost
from redlock._asyncio.mutex import AsyncMutex
from redlock._asyncio.route import AsyncRoute
from redlock._asyncio.rwlock import AsyncRWLock
from redlock._asyncio.semaphore import AsyncSemaphore
from redlock._clients.servers import Servers, redis_py
from redlock._core import queries
from redlock._core.checks import NO_TTL, checked_options, refuse_lock_arguments, with_public_signature
from redlock._core.redlock import BaseRedlock, lock_of
from redlock._core.status import LockStatus
from redlock._core.types import (
    Encodable,
    Lock,
    LockOptions,
    Milliseconds,
    Name,
    Names,
    Per,
    Self,
    SupportsUnlock,
    Unpack,
)
from redlock._redlock import Operation, is_unchanged

P = ParamSpec("P")
R = TypeVar("R")


class AsyncLockOptions(LockOptions, total=False):
    """The options of :meth:`AsyncRedlock.mutex`."""

    on_lost: Callable[[AsyncLease], object] | None


class AsyncRedlock(BaseRedlock):
    """Makes distributed locks for asyncio: :class:`redlock.Redlock` with coroutines.

    Its locks exclude those of :class:`redlock.Redlock`. Several event loops can use a manager, also in several threads
    at once. Each loop has one connection to each server, for any number of tasks.

    Attributes:
        quorum: how many servers must grant a lock: ``N // 2 + 1``.
        retry_count: how often :meth:`lock` tries.
        retry_delay: the longest pause between two tries, in seconds.
        prefix: the beginning of each name in Redis.
        hooks: functions that are called around each operation; see :class:`redlock.instrumentation.Hook`.
    """

    __module__ = "redlock"

    @overload
    def mutex(
        self, name: Names, *, reentrant: bool = False, per: None = None, **options: Unpack[AsyncLockOptions]
    ) -> AsyncMutex: ...
    @overload
    def mutex(self, name: Name, *, per: Per, **options: Unpack[AsyncLockOptions]) -> AsyncDecorator: ...
    def mutex(
        self, name: Names, *, reentrant: bool = False, per: Per | None = None, **options: Unpack[AsyncLockOptions]
    ) -> AsyncMutex | AsyncDecorator:
        """Make a lock with the interface of :class:`asyncio.Lock`. It is also a decorator. This asks no server yet.

        Args:
            name: the name of the lock, which is its key in Redis, or a list of names that are taken together.
            reentrant: whether the task that holds this object may take it again. Its child tasks may not.
            per: as in :meth:`Redlock.mutex`.
            **options: those of :meth:`Redlock.mutex`. Here ``on_lost`` runs in the event loop, and may be async.
        """
        make = functools.partial(AsyncMutex, self, options=_options(options), reentrant=reentrant)
        return make(name) if per is None else AsyncDecorator(make, name, per)

    @overload
    def semaphore(
        self, name: Name, permits: int, *, per: None = None, **options: Unpack[AsyncLockOptions]
    ) -> AsyncSemaphore: ...
    @overload
    def semaphore(
        self, name: Name, permits: int, *, per: Per, **options: Unpack[AsyncLockOptions]
    ) -> AsyncDecorator: ...
    def semaphore(
        self, name: Name, permits: int, *, per: Per | None = None, **options: Unpack[AsyncLockOptions]
    ) -> AsyncSemaphore | AsyncDecorator:
        """:meth:`Redlock.semaphore` for asyncio."""
        make = functools.partial(AsyncSemaphore, self, options=_options(options), permits=permits)
        return make(name) if per is None else AsyncDecorator(make, name, per)

    def rwlock(self, name: Name, **options: Unpack[AsyncLockOptions]) -> AsyncRWLock:
        """:meth:`Redlock.rwlock` for asyncio."""
        return AsyncRWLock(self, name, _options(options))

    def skip_if_locked(
        self, name: Names, *, per: Per | None = None, **options: Unpack[AsyncLockOptions]
    ) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], Callable[P, Coroutine[Any, Any, R | None]]]:
        """Decorate an async function, so that a call runs it under the lock, or returns ``None`` if others hold it.

        Without a ``timeout``, a call tries once. An outage raises :class:`QuorumUnavailable`.
        """
        make = functools.partial(
            AsyncMutex, self, options=_options({**options, "timeout": options.get("timeout") or 0})
        )
        return AsyncDecorator(make, name, per, skips=True)

    async def locked(self, name: Name) -> bool:
        """:meth:`Redlock.locked` for asyncio."""
        return await self._route().query(queries.locked(self, name, [name]))

    async def status(self, name: Name) -> LockStatus | None:
        """:meth:`Redlock.status` for asyncio."""
        return await self._route().query(queries.status(self, name))

    async def locks(
        self, pattern: str | bytes = "*", *, on_progress: Callable[[int], object] | None = None
    ) -> list[LockStatus]:
        """:meth:`Redlock.locks` for asyncio. ``on_progress`` is a plain function."""
        return await self._route().query(queries.locks(self, pattern, on_progress))

    async def force_release(self, name: Name) -> bool:
        """:meth:`Redlock.force_release` for asyncio."""
        return await self._route().query(queries.force_release(self, name))

    async def __aenter__(self) -> Self:
        """Return the manager, which is closed at the end of the block. This takes no lock."""
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the manager."""
        await self.aclose()

    async def aclose(self) -> None:
        """:meth:`Redlock.close` for asyncio. Calls in progress and pending releases get up to a second here."""
        self._is_closed = True
        self._servers.engine.close()
        await LoopHost.of(self._servers.engine).drain()
        if not self._is_closed:  # a call has begun meanwhile, and may be using the clients
            return
        for index, client in self._clients.pop(asyncio.get_running_loop(), {}).items():
            if self._is_owned(index):
                await (getattr(client, "aclose", None) or client.close)()  # redis-py 5.0.0 has no aclose

    # -- redlock-py's calls, in milliseconds ---------------------------------------------------------------------------

    @overload
    async def lock(self, resource: Encodable, ttl: int) -> Lock | Literal[False]: ...
    @overload
    async def lock(self, resource: Encodable, ttl: Milliseconds) -> Lock | Literal[False]: ...
    @with_public_signature
    async def lock(self, resource: Encodable, ttl: Milliseconds = NO_TTL, **unknown: NoReturn) -> Lock | Literal[False]:
        """:meth:`Redlock.lock` for asyncio. If it is cancelled, it leaves no lock behind."""
        if unknown or ttl is NO_TTL:
            refuse_lock_arguments(unknown)
        operation = Operation.lock(self, resource, ttl)
        return lock_of(resource, operation, await self._with_custom_keys(self._route()).run(operation))

    async def unlock(self, lock: SupportsUnlock) -> None:
        """:meth:`Redlock.unlock` for asyncio. If it is cancelled, it releases the lock all the same."""
        await self._route().release(Operation.release(self, lock.resource, lock.key))

    async def extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Lock | Literal[False]:
        """:meth:`Redlock.extend` for asyncio."""
        operation = Operation.extend(self, lock.resource, lock.key, ttl)
        return lock_of(lock.resource, operation, await self._route().run(operation))

    # -- the way to the servers ----------------------------------------------------------------------------------------

    def _connect(self) -> None:
        self._servers = Servers.of_items(self._items, self._counters, self._guards, is_async=True)
        self._clients: dict[asyncio.AbstractEventLoop, dict[int, Any]] = {}
        for index in self._servers.delegated:
            self._new_client(index)  # refuses a synchronous one

    def _new_client(self, index: int) -> Any:
        return redis_py().connect([self._items[index]], redis_py().async_client)[0]

    def _loop_client(self, index: int) -> Any:
        """Return the client of one server for the running loop, since redis-py's connections belong to one."""
        for closed in [each for each in self._clients.copy() if each.is_closed()]:
            self._clients.pop(closed, None)
        clients = self._clients.setdefault(asyncio.get_running_loop(), {})
        return clients[index] if index in clients else clients.setdefault(index, self._new_client(index))

    def _route(self) -> AsyncRoute:
        if self._is_closed:
            self._reopen()
        servers = self._servers
        if not is_unchanged(servers.logins):
            servers = self._reconnect(servers.clients, self._items)
        return AsyncRoute(self, servers, {})


_options = functools.partial(checked_options, allows_async=True)
