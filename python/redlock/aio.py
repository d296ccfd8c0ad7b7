"""Locks for asyncio: the manager :class:`AsyncRedlock`, and its leases, :class:`AsyncLease`."""

import asyncio
import contextlib
import functools
import inspect
import logging
from collections.abc import Callable, Collection, Coroutine, Generator, Sequence
from contextvars import Context, copy_context
from types import TracebackType
from typing import Any, Literal, ParamSpec, TypeVar, cast
from weakref import WeakMethod

from redlock._backend import Grant, keys_of
from redlock._exceptions import CannotObtainLock, LockLost, is_locked
from redlock._lease import MAX_WAIT, LeaseBase, LossBase, Registry, check_no_lease
from redlock._loop import AsyncBackend, AsyncEngineBackend, LoopHosts, call_if_alive, start_task
from redlock._options import (
    RenewalOptions,
    Request,
    RetryPolicy,
    check_finished,
    encode,
    guards,
    milliseconds,
    names_of,
    owner_label,
    seconds,
    whole_tries,
)
from redlock._redis_py import AsyncClientBackend, Masters
from redlock._redlock import UNLOCK_SCRIPT, Vote, majority, now, random_key
from redlock._stats import Activity, Stats
from redlock._types import (
    Attempt,
    Encodable,
    Item,
    Lock,
    MasterView,
    Milliseconds,
    Resource,
    Seconds,
    Self,
    SupportsUnlock,
)
from redlock.instrumentation import Hook

__all__ = ["AsyncLease", "AsyncRedlock"]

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
        while self._why_not() is None:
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

    def __init__(
        self,
        choose: Callable[[], AsyncBackend[Any]],
        backend: AsyncBackend[Any],
        request: Request,
        names: Sequence[Encodable],
        grant: Grant,
    ) -> None:
        super().__init__(backend, request, names, grant)
        self._choose = choose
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
        self._scope = CancelScope()
        if not self._state.is_renewed:
            self._set_alarm()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lease. An exception of the body is never replaced, except for the cancellation by a loss.

        Raises:
            LockLost: the lease was not held until here, and the body raised nothing else.
        """
        reason = self._state.why_not
        scope, self._scope = self._scope, None
        is_ours = scope is not None and scope.is_ended_by_us(error)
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
        """Extend the lease on a quorum of masters, to at least ttl from now on. A lease that was lost stays lost.

        Args:
            ttl: milliseconds; by default the same as before. Later extensions use it, too.

        Raises:
            LockLost: no quorum extended it. If the reason is ``"unavailable"``, another try may succeed. Until then the
                lease ends at its old deadline.
            ValueError: a ttl that leaves no validity, or another ttl than the first if the masters forbid scripts.
            TypeError: a ttl that is not a number.
        """
        ttl = self.ttl if ttl is None else self._choose().usable_ttl(ttl)
        caller, reason = asyncio.current_task(), None
        self._extending |= {caller}
        try:
            # In a task of its own, so that it goes on if the caller is cancelled.
            reason = self._check() or await asyncio.shield(self._start(self._choose().extend_lease(self._holding, ttl)))
        finally:
            if not (self.lost and reason):
                self._extending -= {caller}
            if self.lost and reason is None:
                self._tell_holder()
        if reason is not None:
            raise self._error(reason)

    async def release(self) -> None:
        """Release the lease on every master. A second call does nothing.

        Failures of masters are logged. If they no longer had the lease, it was :attr:`lost`.
        If the caller is cancelled, the release goes on in the background.
        """
        if self._state.why_not == "forked":
            return
        try:
            await self._choose().release_lease(self._holding)
        except BaseException:  # a hook may raise before the release, or the loop may end
            self._state.release_later()
            raise
        finally:
            self._end_waits()
            self._count_release()

    # -- events --------------------------------------------------------------------------------------------------------

    def _needs_events(self) -> bool:
        return True  # to cancel the block

    def _on_event(self, event: str, ttl: int) -> None:
        if event == "renew":
            self._in_loop(lambda: self._start(self._choose().extend_lease(self._holding, ttl)))
        elif event == "log" and (engine := self._choose().engine):
            engine.write_log()
        self._check()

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


async def _acquire(choose: Callable[[], AsyncBackend[Any]], request: Request) -> AsyncLease:
    """:meth:`AsyncRedlock.acquire`, awaited."""
    names = names_of(request.resource)
    backend = choose()
    backend.usable_ttl(request.ttl)
    request = request.capped(backend.drift_factor)
    start = now()
    ttl, fencing, owner = request.ttl, request.fencing, request.owner
    outcome = await backend.acquire(names, ttl, request.retry, fencing=fencing, owner=owner)
    lease: AsyncLease | None = None
    try:
        grant = backend.granted(request, outcome, now() - start)
        lease = AsyncLease(choose, backend, request, names, grant)
        if request.renewal.auto_extend:
            lease._renew(request.renewal.max_hold)  # noqa: SLF001 - of this module
    except BaseException:
        # `_renew` raises if no thread can be started.
        if lease:
            await lease.release()
        elif not isinstance(outcome, list):
            await backend.release(names, outcome.key)
        raise
    return lease


# -- the manager -------------------------------------------------------------------------------------------------------


class AsyncRedlock:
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

    default_retry_count: float = 3
    default_retry_delay: float = 0.2
    clock_drift_factor: float = 0.01
    unlock_script: str = UNLOCK_SCRIPT
    prefix: Encodable = ""
    hooks: Sequence[Hook] = ()

    quorum: int
    retry_count: float
    retry_delay: Seconds
    _is_closed = False

    def __init__(
        self,
        connection_list: Collection[Item],
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        *,
        restart_guard: bool | Milliseconds = False,
        clock_guard: bool = False,
        min_replicas: int = 0,
        prefix: Encodable = "",
    ) -> None:
        """Read the connection list. Nothing connects yet, and no event loop is needed.

        Args:
            connection_list: for each master a URL (``redis://``, ``rediss://``, ``unix://`` or ``redis+sentinel://``,
                with redis-py's options), a mapping of ``redis.Redis`` arguments, or a plain ``redis.asyncio.Redis`` or
                ``redis.Redis``, of which only the settings are used. If one client is another asyncio client, the
                ``set`` and ``eval`` of all clients are called.
            retry_count: how often :meth:`lock` tries; 0 and ``None`` stand for ``default_retry_count``. If it is
                negative, :meth:`lock` always returns ``False``.
            retry_delay: the longest pause between two tries, in seconds; 0 and ``None`` stand for
                ``default_retry_delay``.
            restart_guard: as in :class:`redlock.Redlock`.
            clock_guard: the same.
            min_replicas: the same.
            prefix: the same.

        Raises:
            Warning: a master that cannot be used, or one that is listed twice.
            CannotObtainLock: ``connection_list`` is empty.
            TypeError: ``connection_list`` is not iterable, or ``prefix`` cannot be sent.
            ValueError: a ``restart_guard`` that is not positive, or a negative ``min_replicas``.
        """
        if prefix:
            encode("prefix", prefix)
            self.prefix = prefix
        try:
            masters, self._clients = Masters.of_async_items(
                connection_list, guards(restart_guard, clock_guard, min_replicas)
            )
        except Warning as warning:
            # Error trackers show the variables of every frame, and these contain passwords.
            connection_list = ()
            raise warning.with_traceback(None) from None
        if not masters.names:
            raise CannotObtainLock("Failed to connect to the majority of redis servers")
        # Makes the backend of each call.
        self._kind: Callable[..., AsyncBackend[Any]]
        if masters.engine:
            hosts = LoopHosts(masters.engine)
            self._kind, self._aclose = functools.partial(AsyncEngineBackend, hosts, masters.engine), hosts.aclose
        elif self._clients:
            self._kind, self._aclose = functools.partial(AsyncClientBackend.of, self._clients), self._clients.aclose
        self._master_names = masters.names
        self._activity = Activity()
        self.quorum = majority(len(masters.names))
        self.retry_count = retry_count or self.default_retry_count
        self.retry_delay = retry_delay or self.default_retry_delay

    def __repr__(self) -> str:
        """Show the number of masters, but not the clients, whose repr contains passwords."""
        names = getattr(self, "_master_names", ())
        return f"<{type(self).__name__} over {len(names)} masters, quorum {getattr(self, 'quorum', None)}>"

    async def __aenter__(self) -> Self:
        """Return the manager, which is closed at the end of the block. This takes no lock."""
        self._check_open()
        return self

    async def __aexit__(self, *error: object) -> None:
        """Close the manager."""
        await self.aclose()

    async def aclose(self) -> None:
        """Close the connections, unless another manager shares them. A second call does no harm.

        No lock ends by this. Leases stay held and renewed, and they and plain locks can still be extended and released.
        Calls in progress and pending releases go on; this waits a second at most. Then their connections close.
        To take a new lock raises ``RuntimeError``. Clients that you passed are not closed.
        """
        self._is_closed = True
        await self._aclose()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(f"{self!r} is closed: make a new manager to take a lock")

    async def lock(self, resource: Encodable, ttl: Milliseconds) -> Lock | Literal[False]:
        """Acquire ``resource`` for ``ttl`` milliseconds, with ``retry_count`` tries.

        This is :meth:`redlock.Redlock.lock` for asyncio. If it is cancelled, it leaves no lock behind.

        Returns:
            The lock, or ``False`` if others hold it or no quorum answered. An outage is logged.

        Raises:
            TypeError: a resource or ttl of a type that cannot be sent.
            ValueError: a ttl that is not an int, or a resource that is too long or cannot be encoded.
        """
        self._check_open()
        retry = RetryPolicy(whole_tries(self.retry_count), seconds(self.retry_delay), full_pauses=True)
        backend = self._backend()
        return backend.lock_of(resource, await backend.acquire((resource,), milliseconds(ttl), retry))

    async def unlock(self, lock: SupportsUnlock) -> None:
        """Release a lock on every master. If it has expired or another client holds it, this does nothing.

        If it is cancelled, it releases the lock all the same. Errors of masters are logged.

        Args:
            lock: the result of :meth:`lock`, a lease, or any object with its ``resource`` and ``key``.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource or key of a type that cannot be sent.
        """
        if isinstance(lock, AsyncLease):
            await lock.release()
            return
        votes = await self._backend().release((lock.resource,), lock.key)
        self._activity.released += Vote.RELEASED in votes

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
        """Like :meth:`lock`, but say why it failed. By default, try once.

        If it is cancelled, it leaves no lock behind.

        Args:
            resource: the name, as in :meth:`lock`.
            ttl: how long the masters keep the lock, in milliseconds.
            timeout: seconds to wait at most; 0: try once; ``None``: no limit.
            retry_count: how often to try; ``None``: as often as the timeout allows. The manager's is not used.
            retry_delay: the longest pause between two tries, in seconds; ``None``: the manager's.
            owner: as in :meth:`acquire`.

        Returns:
            A true result with the lock, or a false one with the reason. Neither contention nor an outage raises an
            exception.

        Raises:
            TypeError: a resource, ttl, time or owner of a type that cannot be used.
            ValueError: a ttl that leaves no validity, a resource that :meth:`lock` refuses, a negative time, or an
                owner that cannot be shown.
        """
        self._check_open()
        retry, label = RetryPolicy.of(timeout, retry_count, retry_delay, self.retry_delay), owner_label(owner)
        backend = self._backend()
        outcome = await backend.acquire((resource,), backend.usable_ttl(ttl), retry, owner=label)
        return backend.lock_attempt(resource, outcome)

    async def try_unlock(self, lock: SupportsUnlock) -> Attempt:
        """Like :meth:`unlock`, but return what each master answered.

        Args:
            lock: the lock of :meth:`lock` or :meth:`try_lock`, of this or another process, or any object with its
                ``resource`` and ``key``.

        Returns:
            A true result if a master still had the lock and a quorum answered, or a false one with the reason.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource or key of a type that cannot be sent, or a lease, which has its own ``release``.
        """
        check_no_lease(lock)
        backend = self._backend()
        return backend.unlock_attempt(await backend.release((lock.resource,), lock.key))

    async def try_extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Attempt:
        """Like :meth:`extend`, but say why it failed.

        Args:
            lock: as in :meth:`try_unlock`.
            ttl: the new ttl in milliseconds.

        Returns:
            A true result with the lock and its new validity, or a false one with the reason. If that is
            ``"unavailable"``, another try may succeed. Until then the lock ends at its old deadline.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource, key or ttl of a type that cannot be sent, or a lease, which has its own ``extend``.
            ValueError: a ttl that leaves no validity.
        """
        check_no_lease(lock)
        backend = self._backend()
        return backend.extend_attempt(lock, await backend.extend((lock.resource,), lock.key, backend.usable_ttl(ttl)))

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
        max_hold: Seconds | None = None,
        on_lost: Callable[[AsyncLease], object] | None = None,
        fencing: bool = False,
        owner: str | None = None,
    ) -> Acquisition:
        """Wait for ``resource`` and return a lease.

        ``async with manager.acquire(...) as lease`` holds the lease for a block. When it is lost, the block is
        cancelled and raises :class:`LockLost`. After ``lease = await manager.acquire(...)``, the caller has to watch
        :attr:`AsyncLease.lost` and to release the lease.

        Args:
            resource: the name, as in :meth:`lock`, or a sequence of names that are acquired together.
            ttl: how long the masters keep the lease after it was acquired or extended, in milliseconds.
            timeout: seconds to wait at most; 0: try once; ``None``: no limit.
            retry_count: how often to try; ``None``: as often as the timeout allows. The manager's is not used.
            retry_delay: the longest pause between two tries, in seconds; ``None``: the manager's.
            auto_extend: the engine extends the lease after each third of the ttl, until it is released. If nothing
                refers to the lease any more, it expires, and a warning is logged.
            max_hold: seconds after which the lease ends, in case its holder hangs; ``None``: no limit.
            on_lost: a function, which may be async. It is called once with the lease when that is lost. That is before
                the validity ends, unless the loop is busy.
            fencing: get a fencing token, :attr:`AsyncLease.token`, which is greater than all tokens before it. With it,
                the protected resource can refuse late writers. See ``docs/fencing.md``.
            owner: a label for the holder, such as ``"worker-7"``. The key begins with it, so that ``GET``,
                :meth:`inspect` and ``redlock status`` show it. 256 bytes at most.

        Returns:
            An object for ``await`` or ``async with``. Both return the lease when it is held.

        Raises:
            LockContended: others hold it, and the timeout is over or all tries have failed.
            QuorumUnavailable: no quorum of masters answered in the last round.
            FencingUnavailable: no quorum of masters runs the scripts of ``fencing``.
            TypeError: a resource, ttl, time or owner of a type that cannot be used, or an ``on_lost`` that cannot be
                called.
            ValueError: a ttl that leaves no validity, a resource that :meth:`lock` refuses, the same name twice, a
                negative time, an owner that cannot be shown, or ``max_hold`` or ``on_lost`` without ``auto_extend``.
        """
        self._check_open()
        retry = RetryPolicy.of(timeout, retry_count, retry_delay, self.retry_delay)
        renewal = RenewalOptions(auto_extend, max_hold, on_lost)
        request = Request(resource, milliseconds(ttl), retry, renewal, fencing, owner_label(owner))
        return Acquisition(_acquire(self._backend, request))

    async def extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Lock | Literal[False]:
        """Extend a lock to at least ttl from now on. A lock that has expired or was taken over stays lost.

        Args:
            lock: the result of :meth:`lock`, of this or another process, or any object with its ``resource`` and
                ``key``.
            ttl: the new ttl in milliseconds.

        Returns:
            The lock with its new validity; ``False`` if no quorum of masters still has it, or no quorum answered. Then
            it ends at its old deadline.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource, key or ttl of a type that cannot be sent.
            ValueError: a ttl that leaves no validity.
        """
        if isinstance(lock, AsyncLease):
            try:
                await lock.extend(ttl)
            except LockLost:
                return False
            return Lock(lock.validity, lock.resource, lock.key)
        backend = self._backend()
        outcome = await backend.extend((lock.resource,), lock.key, backend.usable_ttl(ttl))
        return False if isinstance(outcome, list) else Lock(outcome.validity_ms, lock.resource, lock.key)

    async def locked(self, resource: Encodable) -> bool:
        """Ask whether a client holds ``resource``.

        Returns:
            Whether one holds it on a quorum of masters. This may change at any moment.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: as :meth:`inspect`.
        """
        return is_locked(resource, await self.inspect(resource), self.quorum)

    async def inspect(self, resource: Encodable) -> list[MasterView]:
        """Ask each master who holds ``resource``.

        Returns:
            For each master a digest of the holder's key, the remaining time, and how many calls wait.

        Raises:
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: a master is a client without ``get`` and ``pttl``.
        """
        backend = self._backend()
        return backend.views(await backend.inspect(resource))

    async def force_release(self, resource: Encodable) -> bool:
        """Release ``resource``, although another client holds it; see :meth:`redlock.Redlock.force_release`.

        Returns:
            Whether a master had the lock.

        Raises:
            QuorumUnavailable: no quorum of masters answered. The others have released the lock.
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: as :meth:`inspect`.
        """
        backend = self._backend()
        found = await backend.inspect(resource)
        votes = [await backend.release((resource,), key) for key in keys_of(found)]
        return backend.is_released(resource, found, votes)

    def synchronized(
        self,
        name: Resource | Callable[..., Resource],
        ttl: Milliseconds,
        *,
        timeout: Seconds | None = None,
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        auto_extend: bool = False,
        max_hold: Seconds | None = None,
        on_lost: Callable[[AsyncLease], object] | None = None,
        owner: str | None = None,
    ) -> Callable[[Callable[P, Coroutine[Any, Any, R]]], Callable[P, Coroutine[Any, Any, R]]]:
        """Decorate an async function so that each call holds a lease, and is cancelled when the lease is lost.

        Args:
            name: the resource, or a function that returns it for the arguments of a call.
            ttl: see :meth:`acquire`, as for all other arguments.
            timeout: the same.
            retry_count: the same.
            retry_delay: the same.
            auto_extend: the same.
            max_hold: the same.
            on_lost: the same.
            owner: the same.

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
                async with self.acquire(name(*args, **kwargs) if callable(name) else name, ttl, **retry, **renewal):
                    return check_finished(function, await function(*args, **kwargs))

            return wrapper

        return decorate

    def get_unique_id(self) -> Encodable:
        """Make the key of a new lock. Subclasses may override this.

        Returns:
            22 random letters and digits, as bytes.
        """
        return random_key()

    def stats(self) -> Stats:
        """Count what this manager has done so far.

        Returns:
            These counts, and the state of the masters.
        """
        return self._backend().stats(len(Registry.current().held(self._backend().activity)))

    def _backend(self) -> AsyncBackend[Any]:
        """Return the backend for one call, with the present settings."""
        backend = self._kind(self._master_names, self, self._activity)
        if type(self).get_unique_id is not _GET_UNIQUE_ID or "get_unique_id" in vars(self):
            backend.new_key = self.get_unique_id
        return backend


_GET_UNIQUE_ID = AsyncRedlock.get_unique_id
