"""Locks for asyncio: the manager :class:`AsyncRedlock`, and its leases, :class:`AsyncLease`."""

import asyncio
import contextlib
import functools
import inspect
import logging
from collections.abc import Awaitable, Callable, Coroutine, Generator, Mapping
from contextvars import Context, copy_context
from types import TracebackType
from typing import Any, Literal, ParamSpec, TypeVar, cast
from weakref import WeakMethod

from redlock._delegate import Delegate
from redlock._exceptions import LockContended, LockLost
from redlock._lease import MAX_WAIT, LeaseBase, LossBase, check_no_lease
from redlock._loop import LoopHost, call_if_alive, start_task
from redlock._manager import GET_UNIQUE_ID, BaseManager, attempt, check_available, holders, views
from redlock._masters import Masters, redis_py
from redlock._mutex import (
    Block,
    CommonOptions,
    Hold,
    MutexBase,
    check_not_lost,
    per_block,
    permit_names,
)
from redlock._options import check_finished, owner_label
from redlock._redlock import Operation, Outcome, now
from redlock._types import (
    Attempt,
    Encodable,
    Lock,
    MasterView,
    Milliseconds,
    Resource,
    Seconds,
    Self,
    SupportsUnlock,
    Unpack,
)

__all__ = ["AsyncLease", "AsyncMutex", "AsyncRedlock", "AsyncSemaphore"]

logger: logging.Logger = logging.getLogger("redlock")

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


# -- leases ------------------------------------------------------------------------------------------------------------


class AsyncLoss(LossBase[Callable[[], Coroutine[Any, Any, None]]]):
    """The loss of a lease as an event, with the methods of an :class:`asyncio.Event` that wait.

    It is set when the lease is found to be lost, and at the latest when it has expired by the local clock.
    """

    async def wait(self) -> bool:
        """Wait until the lease is lost or released.

        Returns:
            Whether the lease is lost.
        """
        while self._end_reason() is None:
            # If the lease was extended meanwhile, this waits again.
            await self._wait_over()
        return self.is_set()


class CancelScope:
    """Cancels the block of a lease, and tells this cancellation apart from others, as :func:`asyncio.timeout` does.

    Attributes:
        task: the task that runs the block.
    """

    def __init__(self) -> None:
        task = cast("asyncio.Task[Any]", asyncio.current_task())  # a coroutine runs in a task
        self.task: asyncio.Task[Any] = task
        self._cancelling = task.cancelling() if hasattr(task, "cancelling") else 0  # 3.10 does not count them
        self._is_cancelled = False

    def cancel(self) -> None:
        """Cancel the block, once."""
        if not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()

    def is_ended_by_us(self, error: BaseException | None) -> bool:
        """Undo the cancellation after the block has ended with ``error``.

        Returns:
            Whether this cancellation ended the block, and not another one that came as well.
        """
        if not self._is_cancelled:
            return False
        left = self.task.uncancel() if hasattr(self.task, "uncancel") else 0
        return isinstance(error, asyncio.CancelledError) and left <= self._cancelling


class AsyncLease(LeaseBase):
    """A lock that is held until its block is left, :meth:`release` is called, or its validity is over.

    :meth:`AsyncRedlock.acquire` returns it, already held. It belongs to the event loop in which it was acquired. In a
    forked child it is lost: only the parent holds it.
    """

    __module__ = "redlock"  # where it is imported from: in tracebacks and logs

    _context: Context | None = None  # that of `acquire`, if there is an `on_lost`
    _scope: CancelScope | None = None
    _on_lost_task: asyncio.Task[None] | None = None
    _over: asyncio.Future[None] | None = None
    _tasks: set[asyncio.Task[Any]] | None = None
    # The tasks that learn of a loss from `extend`, and so are not cancelled.
    _extending: frozenset[asyncio.Task[Any] | None] = frozenset()

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._loop = asyncio.get_running_loop()
        if self._on_lost:
            self._context = copy_context()

    async def __aenter__(self) -> Self:
        """Start the block, which is cancelled when the lease is lost.

        Raises:
            LockLost: the lease is lost or released.
            RuntimeError: it is already in a block.
        """
        if reason := self._begin_block():
            await self.release()
            raise self._error(reason)
        self._begin_scope()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lease. An exception of the body is never replaced, except for the cancellation by a loss.

        Raises:
            LockLost: the lease was not held until here, and the body raised nothing else.
        """
        reason = self._state.end_reason
        is_ours = self._end_scope(error)
        try:
            await self.release()
        except Exception:
            if error is None:
                raise
            logger.exception("Error releasing %r", self.resource)
        if self._state.released_in_time is False:
            reason = reason or "expired"
            self._on_loss()
        if self._on_lost_task:
            await asyncio.wait((self._on_lost_task,), timeout=MAX_WAIT)  # the loop may end after the block
        if reason is not None and (error is None or is_ours):
            raise self._block_error(reason) from error

    @property
    def lost(self) -> AsyncLoss:
        """The loss of the lease as an event: check it, or wait for it."""
        return AsyncLoss(self.resource, self._check, self._wait_over)

    async def extend(self, ttl: Milliseconds | None = None) -> None:
        """:meth:`Lease.extend` for asyncio."""
        caller, is_told = asyncio.current_task(), False
        self._extending |= {caller}
        try:
            # In a task of its own, so that it goes on if the caller is cancelled.
            reason = (
                self._check() or (await asyncio.shield(self._start(self._manager._run(self._extension(ttl))))).reason
            )
            is_told = bool(reason and self.lost)
        finally:
            if not is_told:
                self._extending -= {caller}
                if self.lost:
                    self._tell_holder()
        if reason:
            raise self._error(reason)

    async def release(self) -> None:
        """Release the lease on every master. A second call does nothing.

        Failures of masters are logged. If they no longer had the lease, it was :attr:`lost`.
        If the caller is cancelled, the release goes on in the background.
        """
        if self._state.end_reason == "forked":
            return
        try:
            await self._manager._release(Operation.release_lease(self._state, self._resources, self._own_key))
        except BaseException:  # a hook may raise before the release, or the loop may end
            self._state.release_later()
            raise
        finally:
            self._end_waits()
            self._count_release()

    # -- events --------------------------------------------------------------------------------------------------------

    def _begin_scope(self) -> bool:
        """Have a loss cancel the current task. Return ``False`` if an outer block has done so already."""
        if self._scope:
            return False
        self._scope = CancelScope()
        if not self._state.is_renewed:
            self._set_alarm()
        return True

    def _end_scope(self, error: BaseException | None) -> bool:
        """Undo that. Return whether ``error`` is the cancellation by a loss."""
        scope, self._scope = self._scope, None
        return scope is not None and scope.is_ended_by_us(error)

    def _release_later(self) -> None:
        self._scope = None
        self._state.release_later()
        self._count_release()

    def _needs_events(self) -> bool:
        return True  # to cancel the block

    def _renew_by_delegate(self) -> None:
        with contextlib.suppress(LockLost):
            operation = self._extension()
            self._in_loop(lambda: self._start(self._manager._run(operation, is_reported=True)))

    def _in_loop(self, work: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(work)

    def _start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        self._tasks = self._tasks or set()
        return start_task(work, self._tasks)

    async def _wait_over(self) -> None:
        """Wait until the lease has ended, or has expired by the local clock, or for a while."""
        self._over = self._over or self._loop.create_future()
        await asyncio.wait((self._over,), timeout=min(self._state.expires_at - now(), MAX_WAIT))

    def _end_waits(self) -> None:
        if self._over and not self._over.done():
            self._over.set_result(None)

    def _set_alarm(self) -> None:
        """Have the loop check the lease when its validity ends, so that the block is cancelled then."""
        if self._scope and not self._check():
            # At least a millisecond: the loop's timers are less precise than the deadline.
            pause = min(max(self._state.expires_at - now(), 0.001), MAX_WAIT)
            self._loop.call_later(pause, call_if_alive, WeakMethod(self._set_alarm))

    def _tell_holder(self) -> None:
        self._in_loop(self._on_loss)

    def _on_loss(self) -> None:
        """End the waits, cancel the block, and start ``on_lost``, each once."""
        self._end_waits()
        if self._scope and self._scope.task not in self._extending:
            self._scope.cancel()
        if self._on_lost and self._context is not None and not self._on_lost_task:
            self._on_lost_task = self._context.run(self._start, self._call_on_lost(self._on_lost))

    async def _call_on_lost(self, on_lost: Callable[["AsyncLease"], object]) -> None:
        try:
            result = on_lost(self)
            if inspect.isawaitable(result):
                await result
        except Exception:  # no task waits for this
            logger.exception("Error in what is called when %r is lost", self)


class Acquisition(Coroutine[Any, Any, AsyncLease]):
    """The result of :meth:`AsyncRedlock.acquire`: await it, or use it in ``async with``, once.

    It is a coroutine, since :func:`asyncio.create_task` accepts nothing else.
    """

    def __init__(self, acquiring: Coroutine[Any, Any, AsyncLease]) -> None:
        self._acquiring = acquiring
        self._lease: AsyncLease | None = None

    def __await__(self) -> Generator[Any, None, AsyncLease]:
        return self._acquiring.__await__()

    def __bool__(self) -> bool:
        self.close()
        raise TypeError("acquire() holds no lock yet: await it, or use it in async with")

    def send(self, value: Any) -> Any:
        """Continue the coroutine until it waits."""
        return self._acquiring.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception where the coroutine waits."""
        return self._acquiring.throw(*error)

    def close(self) -> None:
        """End the coroutine where it waits."""
        self._acquiring.close()

    async def __aenter__(self) -> AsyncLease:
        self._lease = await self._acquiring
        return await self._lease.__aenter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if self._lease:
            await self._lease.__aexit__(kind, error, trace)


# -- mutexes -----------------------------------------------------------------------------------------------------------


class AsyncMutex(MutexBase[AsyncLease]):
    """A distributed lock with the interface of :class:`asyncio.Lock`. :meth:`AsyncRedlock.mutex` makes it.

    Tasks can share it. ``async with`` gives the lease. If that is lost, the block is cancelled and raises
    :class:`LockLost`.
    """

    __module__ = "redlock"

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self._releases: set[asyncio.Task[None]] = set()

    async def acquire(self, blocking: bool = True, timeout: Seconds | None = -1) -> bool:  # noqa: FBT001, FBT002
        """:meth:`Mutex.acquire` for asyncio. If it is cancelled, it leaves no lock behind."""
        try:
            await self._take(self._wait_limit(blocking, timeout))
        except LockContended:
            if blocking and timeout in {None, -1}:
                raise
            return False
        return True

    def release(self) -> Awaitable[None]:
        """:meth:`Mutex.release` for asyncio. As with :class:`asyncio.Lock`, it needs no ``await``.

        Returns:
            An awaitable that waits for the masters, and raises :class:`LockLost` if the lock was not held until now.

        Raises:
            RuntimeError: there is no hold to release, or no running event loop.
        """
        asyncio.get_running_loop()
        if not (hold := self._find(is_block=False, own_only=self._is_reentrant)):
            raise self._not_held()
        try:
            is_last = self._remove(hold)  # decided now: the outer hold may end before the task begins
            self._end_scope(hold, None)
            task = start_task(self._release(hold.lease, is_last=is_last), self._releases)
            if is_last:
                task.add_done_callback(lambda _: self._abandon(hold))  # the loop may end before the task begins
        except BaseException:
            self._abandon(hold)
            raise
        result = asyncio.shield(task)
        result.add_done_callback(lambda _: result.cancelled() or result.exception())  # a loss is logged already
        return result

    def locked(self) -> bool:
        """Whether it is held through this object; for a semaphore, whether all permits are.

        As in :class:`asyncio.Lock`, this cannot wait. :meth:`AsyncRedlock.locked` asks the masters about other clients.
        """
        return self._is_locked_here()

    async def __aenter__(self) -> AsyncLease:
        """:meth:`Mutex.__enter__` for asyncio."""
        return await self._take(self._timeout, self._next_block(), is_block=True)

    @per_block
    def __aexit__(
        self, kind: Any, error: BaseException | None, trace: Any, hold: Any = None
    ) -> Coroutine[Any, Any, None]:
        """:meth:`Mutex.__exit__` for asyncio."""
        return self._exit(kind, error, trace, hold, hold and hold.block and hold.block())

    async def _exit(self, kind: Any, error: BaseException | None, trace: Any, hold: Any, _block: object) -> None:
        """End a block. This keeps ``_block`` alive: the statement drops it before the coroutine begins."""
        try:
            hold = hold if hold in self._holds else self._find(is_block=True, own_only=bool(hold))
            if hold and self._remove(hold):
                await hold.lease.__aexit__(kind, error, trace)
            elif (hold and self._end_scope(hold, error)) or error is None:
                self._check_block(hold)
        except BaseException:
            self._abandon(hold)
            raise

    async def _take(self, timeout: Seconds | None, block: Block | None = None, *, is_block: bool = False) -> AsyncLease:
        # Otherwise a release without `await` would make the next try fail.
        if releases := [task for task in self._releases.copy() if task.get_loop() is asyncio.get_running_loop()]:
            await asyncio.wait(releases)
        hold: Hold[AsyncLease] = Hold()
        try:
            lease = hold.lease = self._reentered() or await self._new_lease(timeout, hold)
            if is_block:
                self._begin_block(hold, block)
                hold.has_scope = lease._begin_scope()
            self._holds[hold] = True
        except BaseException:
            self._undo(hold)
            raise
        return lease

    @staticmethod
    async def _release(lease: AsyncLease, *, is_last: bool) -> None:
        if is_last:
            await lease.release()
        check_not_lost(lease)

    @staticmethod
    def _end_scope(hold: Hold[AsyncLease], error: BaseException | None) -> bool:
        return hold.has_scope and hold.lease._end_scope(error)


class AsyncSemaphore(AsyncMutex):
    """A lock for a limited number of holders, with the methods of :class:`AsyncMutex`.

    :meth:`AsyncRedlock.semaphore` makes it.
    """

    __module__ = "redlock"


# -- the manager -------------------------------------------------------------------------------------------------------


class AsyncOptions(CommonOptions, total=False):
    """The options of :meth:`AsyncRedlock.acquire`."""

    on_lost: Callable[[AsyncLease], object] | None


class AsyncRedlock(BaseManager):
    """Distributed locks over N independent Redis masters, for asyncio.

    Its locks exclude those of :class:`redlock.Redlock`. Several event loops can use a manager, also in several threads
    at once. Each loop has one connection to each master, for any number of tasks.

    Attributes:
        quorum: how many masters must grant: ``N // 2 + 1``.
        retry_count: how often :meth:`lock` tries.
        retry_delay: the longest pause between two tries, in seconds.
        prefix: the beginning of each name in Redis.
        hooks: as in :class:`redlock.Redlock`.
    """

    __module__ = "redlock"

    async def __aenter__(self) -> Self:
        """Return the manager, which is closed at the end of the block. This takes no lock."""
        self._check_open()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the manager."""
        await self.aclose()

    async def aclose(self) -> None:
        """:meth:`Redlock.close` for asyncio. Calls in progress and pending releases get up to a second here."""
        self._is_closed = True
        self._masters.engine.close()
        await LoopHost.of(self._masters.engine).drain()
        for master, client in self._clients.pop(asyncio.get_running_loop(), {}).items():
            if self._is_owned(master):
                await (getattr(client, "aclose", None) or client.close)()  # redis-py 5.0.0 has no aclose

    async def lock(self, resource: Encodable, ttl: Milliseconds) -> Lock | Literal[False]:
        """:meth:`Redlock.lock` for asyncio. If it is cancelled, it leaves no lock behind."""
        operation = Operation.lock(self, resource, ttl)
        outcome = await self._run(operation)
        return False if outcome.reason else Lock(outcome.validity, resource, operation.key)

    async def unlock(self, lock: SupportsUnlock) -> None:
        """:meth:`Redlock.unlock` for asyncio. If it is cancelled, it releases the lock all the same."""
        if isinstance(lock, AsyncLease):
            await lock.release()
        else:
            await self._release(Operation.release(self, lock.resource, lock.key))

    # -- the same, with reasons ----------------------------------------------------------------------------------------

    async def try_lock(
        self,
        resource: Encodable,
        ttl: Milliseconds,
        *,
        timeout: Seconds | None = 0,
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        owner: str | None = None,
    ) -> Attempt:
        """:meth:`Redlock.try_lock` for asyncio. If it is cancelled, it leaves no lock behind."""
        operation = Operation.acquire(self, (resource,), ttl, timeout, retry_count, retry_delay, owner_label(owner))
        return attempt(operation, await self._run(operation))

    async def try_unlock(self, lock: SupportsUnlock) -> Attempt:
        """:meth:`Redlock.try_unlock` for asyncio."""
        check_no_lease(lock)
        operation = Operation.release(self, lock.resource, lock.key)
        return attempt(operation, await self._release(operation))

    async def try_extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Attempt:
        """:meth:`Redlock.try_extend` for asyncio."""
        check_no_lease(lock)
        operation = Operation.extend(self, lock.resource, lock.key, ttl)
        return attempt(operation, await self._run(operation))

    # -- leases --------------------------------------------------------------------------------------------------------

    def acquire(
        self,
        resource: Resource,
        ttl: Milliseconds,
        *,
        timeout: Seconds | None = None,
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        auto_extend: bool = False,
        min_hold: Seconds | None = None,
        max_hold: Seconds | None = None,
        on_lost: Callable[[AsyncLease], object] | None = None,
        fencing: bool = False,
        owner: str | None = None,
    ) -> Acquisition:
        """:meth:`Redlock.acquire` for asyncio, with the same arguments and errors. ``on_lost`` may be async.

        ``async with manager.acquire(...) as lease`` holds the lease for a block. When it is lost, the block is
        cancelled and raises :class:`LockLost`. After ``lease = await manager.acquire(...)``, the caller has to watch
        :attr:`AsyncLease.lost` and to release the lease.

        Returns:
            An object for ``await`` or ``async with``. Both return the lease when it is held.
        """
        retry = timeout, retry_count, retry_delay
        operation = self._acquisition(
            resource,
            ttl,
            retry,
            auto_extend=auto_extend,
            min_hold=min_hold,
            max_hold=max_hold,
            on_lost=on_lost,
            fencing=fencing,
            owner=owner,
        )
        return Acquisition(self._acquire_lease(resource, operation, auto_extend, max_hold, on_lost))

    async def _acquire_lease(
        self,
        resource: Resource,
        operation: Operation,
        auto_extend: bool,  # noqa: FBT001
        max_hold: Seconds | None,
        on_lost: Any,
        hold: Hold[AsyncLease] | None = None,
    ) -> AsyncLease:
        lease = None
        try:
            lease = AsyncLease(self, resource, operation, await self._run(operation), on_lost)
            if auto_extend:
                lease._renew(max_hold)
            if hold:  # a signal handler may raise before the mutex has stored the result
                hold.lease = lease
        except BaseException:  # whatever was raised, and whenever, no lock may be left behind
            if lease:
                lease._waive_min_hold()
                await lease.release()
            else:
                await self._undo(operation)
            raise
        return lease

    async def extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Lock | Literal[False]:
        """:meth:`Redlock.extend` for asyncio."""
        if not isinstance(lock, AsyncLease):
            return (await self.try_extend(lock, ttl)).lock or False
        try:
            await lock.extend(ttl)
        except LockLost:
            return False
        return Lock(lock.validity, lock.resource, lock.key)

    async def locked(self, resource: Encodable) -> bool:
        """:meth:`Redlock.locked` for asyncio."""
        found = await self._run(Operation.inspect(self, resource))
        check_available(resource, found)
        return found.is_locked

    async def inspect(self, resource: Encodable) -> list[MasterView]:
        """:meth:`Redlock.inspect` for asyncio."""
        return views(await self._run(Operation.inspect(self, resource)))

    async def force_release(self, resource: Encodable) -> bool:
        """:meth:`Redlock.force_release` for asyncio."""
        found = await self._run(Operation.inspect(self, resource))
        releases = [await self._release(Operation.release(self, resource, key)) for key in holders(found)]
        check_available(resource, found, *releases)
        return any(each.reason is None for each in releases)

    def mutex(
        self, name: Resource, ttl: Milliseconds = 30_000, *, reentrant: bool = False, **options: Unpack[AsyncOptions]
    ) -> AsyncMutex:
        """:meth:`Redlock.mutex` for asyncio, with the interface of :class:`asyncio.Lock`."""
        return AsyncMutex(self, name, ttl, {**options}, reentrant=reentrant)

    def semaphore(
        self, name: Encodable, permits: int, ttl: Milliseconds = 30_000, **options: Unpack[AsyncOptions]
    ) -> AsyncSemaphore:
        """:meth:`Redlock.semaphore` for asyncio."""
        return AsyncSemaphore(self, name, ttl, {**options}, permits=permit_names(name, permits))

    def synchronized(
        self,
        name: Resource | Callable[..., Resource],
        ttl: Milliseconds,
        *,
        timeout: Seconds | None = None,
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        auto_extend: bool = False,
        min_hold: Seconds | None = None,
        max_hold: Seconds | None = None,
        on_lost: Callable[[AsyncLease], object] | None = None,
        owner: str | None = None,
    ) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], Callable[P, Coroutine[Any, Any, R]]]:
        """Decorate an async function so that each call holds a lease, and is cancelled when the lease is lost.

        The arguments are those of :meth:`Redlock.synchronized`.

        Returns:
            The decorator.

        Raises:
            TypeError: the function is not async (use :meth:`Redlock.synchronized`), or its result would run after the
                release, as a task or a generator does.
        """
        renewal: dict[str, Any] = {"auto_extend": auto_extend, "max_hold": max_hold, "on_lost": on_lost, "owner": owner}
        retry: dict[str, Any] = {"timeout": timeout, "retry_count": retry_count, "retry_delay": retry_delay}

        def decorate(function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
            # Other decorators may hide that the function is async.
            called = inspect.unwrap(function)
            if not inspect.iscoroutinefunction(called) and not inspect.iscoroutinefunction(type(called).__call__):
                raise TypeError(f"{function!r} is no async function: use Redlock.synchronized for a synchronous one")

            @functools.wraps(function)
            async def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
                async with self.acquire(
                    name(*args, **kwargs) if callable(name) else name, ttl, min_hold=min_hold, **retry, **renewal
                ):
                    return check_finished(function, await function(*args, **kwargs))

            return wrapper

        return decorate

    def _connect(self) -> None:
        self._masters = Masters.of_items(self._items, self._counters, self._guards, is_async=True)
        self._clients: dict[asyncio.AbstractEventLoop, dict[int, Any]] = {}
        self._new_clients()  # refuses synchronous ones

    def _new_clients(self) -> dict[int, Any]:
        """Return the clients that must be called, by the index of their master."""
        return {
            index: redis_py().connect([self._items[index]], redis_py().async_client)[0]
            for index in self._masters.delegated
        }

    def _loop_clients(self) -> dict[int, Any]:
        """Return them for the running loop, since redis-py's connections belong to one."""
        loop = asyncio.get_running_loop()
        for closed in [each for each in self._clients.copy() if each.is_closed()]:
            self._clients.pop(closed, None)
        return self._clients.get(loop) or self._clients.setdefault(loop, self._new_clients())

    def _route(self) -> tuple[Masters, Mapping[str, Callable[..., Any]]]:
        is_overridden = type(self).get_unique_id is not GET_UNIQUE_ID or "get_unique_id" in self.__dict__
        return self._masters, {"get_unique_id": self.get_unique_id} if is_overridden else {}

    async def _release(self, operation: Operation) -> Outcome:
        return self._log_release(operation, await self._run(operation))

    async def _undo(self, operation: Operation) -> None:
        """Release the grant of an operation, if it has one, since its caller does not get it."""
        if release := operation.undo():
            await self._run(release, is_reported=True)

    async def _run_reported(self, operation: Operation, masters: Masters) -> Outcome:
        """Run an operation within the hooks. If one of them raises or takes too long, no lock is left behind."""
        has_begun = False
        try:
            with self._reported(operation, masters):
                has_begun = True
                await self._run(operation, is_reported=True)
        except BaseException:
            if operation.name == "release" and not has_begun:
                await self._run(operation, is_reported=True)
            await self._undo(operation)
            raise
        if operation.is_late():
            await self._undo(operation)
        return masters.engine.outcome(operation)

    async def _run(self, operation: Operation, *, is_reported: bool = False) -> Outcome:
        masters, overridden = self._route()
        if self.hooks and not is_reported:
            return await self._run_reported(operation, masters)
        delegate = (
            Delegate(self, operation, self._loop_clients(), overridden) if masters.delegated or overridden else None
        )
        while True:
            await LoopHost.of(masters.engine).run(operation, delegate)
            if not operation.is_late():
                break
            await self._undo(operation)  # the loop was busy until the validity was over
            if not operation.retry():
                break
        return masters.engine.outcome(operation)
