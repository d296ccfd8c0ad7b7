"""Locks for threads: the manager :class:`Redlock`, with redlock-py's interface, and its leases, :class:`Lease`."""

import contextlib
import functools
import inspect
import logging
import math
import threading
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from types import TracebackType
from typing import Any, Literal, ParamSpec, TypeVar, cast

from redlock._delegate import Delegate, is_failure
from redlock._exceptions import LockContended, LockLost, MultipleRedlockException
from redlock._lease import MAX_WAIT, LeaseBase, LossBase, call_logged, check_no_lease, start_thread
from redlock._manager import GET_UNIQUE_ID, BaseManager, attempt, check_available, holders, views
from redlock._masters import Masters, redis_py
from redlock._mutex import (
    Block,
    CommonOptions,
    Hold,
    MutexBase,
    check_not_lost,
    current_caller,
    per_block,
    permit_names,
)
from redlock._options import check_finished, names_of, owner_label
from redlock._redlock import Operation, Outcome, is_unchanged, milliseconds, now
from redlock._types import (
    Attempt,
    Encodable,
    Lock,
    MasterView,
    Milliseconds,
    Reason,
    Resource,
    Seconds,
    Self,
    SupportsSetEval,
    SupportsUnlock,
    Unpack,
)

logger = logging.getLogger("redlock")

P = ParamSpec("P")
R = TypeVar("R")
T = TypeVar("T")


# -- leases ------------------------------------------------------------------------------------------------------------


class Latch:
    """An event that happens once. Unlike :class:`threading.Event`, a signal handler may set it while its thread waits.

    A wait may end too early.
    """

    def __init__(self) -> None:
        self._closed = threading.Lock()
        self._closed.acquire()

    def open(self) -> None:
        """End all waits."""
        with contextlib.suppress(RuntimeError):  # it is open
            self._closed.release()

    def wait(self, timeout: float) -> None:
        """Wait at most this many seconds."""
        # Not for long: a signal that comes just before the wait does not interrupt it.
        if self._closed.acquire(timeout=min(max(0.0, timeout), MAX_WAIT)):
            self.open()  # for the next thread that waits


class Loss(LossBase[Callable[[float], object]]):
    """The loss of a lease as an event, with the methods of a :class:`threading.Event` that wait.

    It is set when the lease is found to be lost, and at the latest when it has expired by the local clock.
    """

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            timeout: seconds to wait at most; ``None``: no bound.

        Returns:
            Whether the lease is lost. ``False`` if it was released, or the timeout is over.
        """
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        end = math.inf if timeout is None else now() + timeout
        while self._end_reason() is None and (left := end - now()) > 0:
            # If the lease was extended meanwhile, this waits again.
            self._wait_over(left)
        return self.is_set()


class Lease(LeaseBase):
    """A lock that is held until its block is left, :meth:`release` is called, or its validity is over.

    :meth:`Redlock.acquire` returns it, already held. Threads can share it. If nothing refers to it any more, it
    expires, and a warning is logged. In a forked child it is lost: only the parent holds it.
    """

    __module__ = "redlock"  # where it is imported from: in tracebacks and logs

    _over: Latch | None = None

    def __enter__(self) -> Self:
        """Start the block.

        Raises:
            LockLost: the lease is lost or released.
            RuntimeError: it is already in a block.
        """
        if reason := self._begin_block():
            self.release()
            raise self._error(reason)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release the lease. An exception of the body is never replaced.

        Raises:
            LockLost: the lease was not held until here, and the body raised nothing.
        """
        reason: Reason | None = None
        try:
            reason = self._check()
            self.release()
        except BaseException as failure:
            self._release_later()
            if error is None or not isinstance(failure, Exception):
                raise
            logger.exception("Error releasing %r", self.resource)
        if self._on_lost and self._state.released_in_time is False:
            self._latch("_told").wait(MAX_WAIT)  # otherwise the process may end before `on_lost` has run
        if error is None and (reason or not self._state.released_in_time):
            raise self._block_error(reason or "expired")

    @property
    def lost(self) -> Loss:
        """The loss of the lease as an event: check it, or wait for it."""
        return Loss(self.resource, self._check, self._wait_over)

    def extend(self, ttl: Milliseconds | None = None) -> None:
        """Extend the lease on a quorum of masters, to at least ttl from now on. A lease that was lost stays lost.

        Args:
            ttl: milliseconds; by default the same as before. Later extensions use it, too.

        Raises:
            LockLost: no quorum extended it. If the reason is ``"unavailable"``, another try may succeed. Until then the
                lease ends at its old deadline.
            ValueError: a ttl that leaves no validity, or another ttl than the first if the masters forbid scripts.
            TypeError: a ttl that is not a number.
            NotImplementedError: ``lock_instance`` is overridden.
        """
        if reason := self._manager._run(self._extension(ttl)).reason:
            self._check()
            raise self._error(reason)

    def release(self) -> None:
        """Release the lease on every master. A second call does nothing.

        Failures of masters are logged. If they no longer had the lease, it was :attr:`lost`.
        If a signal handler raises meanwhile, the lease is released all the same.
        """
        try:
            if self._state.end_reason == "forked":
                return
            self._manager._release(Operation.release_lease(self._state, self._resources, self._own_key))
            self._end_release()
        except BaseException:
            self._release_later()
            raise

    def _wait_over(self, timeout: float) -> None:
        """Wait until the lease has ended, or has expired by the local clock, or ``timeout`` seconds are over."""
        latch = self._latch("_over")
        if self._check() is None:  # checked again: an end before this line did not open the latch
            latch.wait(min(timeout, self._state.expires_at - now(), MAX_WAIT))

    def _latch(self, name: str) -> Latch:
        latch: Latch = vars(self).setdefault(name, Latch())
        return latch

    def _end_release(self) -> None:
        if self._over:
            self._over.open()
        self._count_release()

    def _release_later(self) -> None:
        self._state.release_later()
        self._end_release()

    def _renew_by_delegate(self) -> None:
        with contextlib.suppress(LockLost):
            renew = functools.partial(self._manager._run_unreported, self._extension())
            self._in_thread("redlock-renew", "Error renewing %r", renew)

    def _tell_holder(self) -> None:
        if self._over:
            self._over.open()
        if self._on_lost:
            self._in_thread("redlock-on-lost", "Error in what is called when %r is lost", self._call_on_lost)

    def _call_on_lost(self) -> None:
        try:
            cast("Callable[[Lease], object]", self._on_lost)(self)
        finally:
            self._latch("_told").open()

    def _in_thread(self, name: str, error_text: str, work: Callable[[], object]) -> None:
        """Run the caller's code in a thread of its own, or here if none can be started."""
        logged = functools.partial(call_logged, error_text, self, work)
        try:
            start_thread(logged, name)
        except RuntimeError:
            logged()


# -- mutexes -----------------------------------------------------------------------------------------------------------


class Mutex(MutexBase[Lease]):
    """A distributed lock with the interface of :class:`threading.Lock`. :meth:`Redlock.mutex` makes it.

    Threads and greenlets can share it. A forked child can use it, but inherits no hold. If nothing refers to it any
    more while it is held, its lease expires, and a warning is logged.
    """

    __module__ = "redlock"

    def acquire(self, blocking: bool = True, timeout: Seconds | None = -1) -> bool:  # noqa: FBT001, FBT002
        """Take the lock. Without a timeout, this also waits for the end of an outage.

        Args:
            blocking: whether to wait while another client holds it.
            timeout: seconds to wait at most; -1 or ``None``: the ``timeout`` of this object, by default no limit.

        Returns:
            Whether it was acquired. ``False`` means that others hold it, or are ahead in the queue.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
            LockContended: the ``timeout`` or ``retry_count`` of this object has ended a call that set no limit itself.
                As with :class:`threading.Lock`, such a call never returns ``False``.
            LockLost: it is reentrant, and the lease of the outer hold is lost.
            ValueError: another negative timeout, or a timeout without ``blocking``.
            OverflowError: a timeout above :data:`threading.TIMEOUT_MAX`.
        """
        try:
            self._take(self._wait_limit(blocking, timeout))
        except LockContended:
            if blocking and timeout in {None, -1}:
                raise
            return False
        return True

    def release(self) -> None:
        """Release the caller's hold. Without one, release another thread's :meth:`acquire`, unless reentrant.

        Raises:
            RuntimeError: there is no such hold.
            LockLost: the lock was not held until now. The hold has ended all the same.
        """
        hold = None
        try:
            while (hold := self._find(is_block=False, own_only=self._is_reentrant)) and not self._holds.pop(
                hold, False
            ):
                pass  # another thread was faster
            if hold and not self._is_shared(hold.lease):
                hold.lease.release()
        except BaseException:
            self._abandon(hold)
            raise
        if not hold:
            raise self._not_held()
        check_not_lost(hold.lease)

    def locked(self) -> bool:
        """Ask the masters whether any client holds it; for a semaphore, whether all permits are held.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
        """
        found = self._manager._run(Operation.inspect(self._manager, *(self._permits or names_of(self.name))))
        check_available(self.name, found, *found.permits)
        return (all if self._permits else any)(each.is_locked for each in (found, *found.permits))

    def __enter__(self) -> Lease:
        """Wait for the lock, and return its lease. The errors are those of :meth:`Redlock.acquire`."""
        return self._take(self._timeout, self._next_block(), is_block=True)

    @per_block
    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
        hold: Any = None,
    ) -> None:
        """Release the hold. An exception of the body is never replaced.

        Raises:
            LockLost: the lock was not held until here, and the body raised nothing.
            RuntimeError: it is reentrant, and the block began in another thread. The hold has ended all the same.
        """
        try:
            self._next_block()  # after a direct call, another greenlet must not take this block for its own
            hold = hold if hold in self._holds else self._find(is_block=True, own_only=bool(hold))
            if hold and self._remove(hold):
                hold.lease.__exit__(kind, error, trace)
            elif error is None:
                self._check_block(hold)
        except BaseException:
            self._abandon(hold)
            raise
        if self._is_reentrant and error is None and hold.caller != current_caller():
            raise RuntimeError(
                f"a block of {self!r} began in another thread, greenlet or task, whose other work it did not keep out: "
                "use reentrant=False"
            )

    def _take(self, timeout: Seconds | None, block: Block | None = None, *, is_block: bool = False) -> Lease:
        hold: Hold[Lease] = Hold()
        try:
            lease = hold.lease = self._reentered() or self._new_lease(timeout, hold)
            if is_block:
                self._begin_block(hold, block)
            self._holds[hold] = True
        except BaseException:
            self._undo(hold)
            raise
        return lease


class Semaphore(Mutex):
    """A lock for several holders, with the methods of :class:`Mutex`. :meth:`Redlock.semaphore` makes it."""

    __module__ = "redlock"


# -- the manager -------------------------------------------------------------------------------------------------------


class Options(CommonOptions, total=False):
    """The options of :meth:`Redlock.acquire`."""

    on_lost: Callable[[Lease], object] | None


class Redlock(BaseManager):
    """Distributed locks over N independent Redis masters, each held where a majority of them grants it.

    Threads can share a manager, and forked processes as well. Subclasses may change the class attributes, and override
    :meth:`lock_instance`, :meth:`unlock_instance` and :meth:`get_unique_id`.

    Attributes:
        servers: for each master a redis-py client, or the client that was passed.
        quorum: how many of them must grant: ``N // 2 + 1``.
        retry_count: how often :meth:`lock` tries.
        retry_delay: the longest pause between two tries, in seconds.
        prefix: the beginning of each name in Redis.
        hooks: functions that are called around each operation, such as :func:`redlock.otel.hook`; see
            :class:`redlock.instrumentation.Hook`.
    """

    __module__ = "redlock"  # where redlock-py has it: in tracebacks, logs and pickles

    _listed: Sequence[Any] = ()  # the clients of the connection list, once they are made

    @functools.cached_property
    def servers(self) -> list[Any]:
        """The masters' clients. For plain URLs and dicts they are made when they are first used."""
        if not self._items:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute 'servers'")
        self._listed = self._listed or redis_py().connect(self._items, redis_py().pristine_client)
        if self._masters.servers is None:
            self._masters.adopt(self._listed)
        return list(self._listed)

    def __enter__(self) -> Self:
        """Return the manager, which is closed at the end of the block. This takes no lock."""
        self._check_open()
        return self

    def __exit__(self, *error: object) -> None:
        """Close the manager."""
        self.close()

    def close(self) -> None:
        """Close the connections, unless another manager shares them. A second call does no harm.

        No lock ends by this. Leases stay held and renewed, and they and plain locks can still be extended and released.
        Calls in progress and pending releases go on. Their connections are closed afterwards.
        To take a new lock raises ``RuntimeError``. Clients that you passed are not closed.
        """
        self._is_closed = True
        if "_masters" in vars(self):
            self._masters.engine.close()
        for master, client in enumerate(self._listed):
            if self._is_owned(master) and hasattr(client, "close"):
                client.close()

    def lock(self, resource: Encodable, ttl: Milliseconds) -> Lock | Literal[False]:
        """Acquire ``resource`` for ``ttl`` milliseconds, with ``retry_count`` tries.

        This asks all masters at once, and returns as soon as a quorum has decided.

        Args:
            resource: the name of the lock, which is its key in Redis: text as utf-8, numbers as their repr; at most
                64 MiB.
            ttl: how long the masters keep the lock, in milliseconds. Less than 3 leaves no validity, and returns
                ``False``.

        Returns:
            The lock, or ``False`` if others hold it or no quorum answered. An outage is logged.

        Raises:
            TypeError: a resource or ttl of a type that cannot be sent.
            ValueError: a ttl that is not an int, or a resource that is too long or cannot be encoded.
        """
        masters, overridden = self._route()
        if not (masters.delegated or overridden or self.hooks):
            grant = masters.engine.lock(self, resource, ttl)
            return _new_tuple(Lock, grant) if grant else False
        operation = Operation.lock(self, resource, ttl)
        outcome = self._run(operation)
        return False if outcome.reason else Lock(outcome.validity, resource, operation.key)

    def unlock(self, lock: SupportsUnlock) -> None:
        """Release a lock on every master. If it has expired or another client holds it, this does nothing.

        Args:
            lock: the result of :meth:`lock`, or any object with its ``resource`` and ``key``.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource or key of a type that cannot be sent.
            MultipleRedlockException: ``unlock_instance`` is overridden and raised redis-py errors. All other errors of
                masters are logged.
        """
        masters, overridden = self._route()
        if type(lock) is not Lock and isinstance(lock, Lease):
            lock.release()
        elif masters.delegated or overridden or self.hooks or self._failing:
            self._release(Operation.release(self, lock.resource, lock.key))
        elif failure := masters.engine.unlock(self, lock.resource, lock.key):
            self._log_release(*failure)

    # -- the same, with reasons ----------------------------------------------------------------------------------------

    def try_lock(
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
        operation = Operation.acquire(self, (resource,), ttl, timeout, retry_count, retry_delay, owner_label(owner))
        try:
            return attempt(operation, self._run(operation))
        except BaseException:  # a signal handler may raise after the grant
            self._undo(operation)
            raise

    def try_unlock(self, lock: SupportsUnlock) -> Attempt:
        """Like :meth:`unlock`, but return what each master answered.

        Args:
            lock: the lock of :meth:`lock` or :meth:`try_lock`, of this or another process, or any object with its
                ``resource`` and ``key``.

        Returns:
            A true result if a master still had the lock and a quorum answered, or a false one with the reason. If
            ``unlock_instance`` is overridden, every master counts as one that had the lock.

        Raises:
            AttributeError: ``lock`` has no resource or key, for example because it is ``False``.
            TypeError: a resource or key of a type that cannot be sent, or a lease, which has its own ``release``.
            MultipleRedlockException: ``unlock_instance`` is overridden and raised redis-py errors.
        """
        check_no_lease(lock)
        operation = Operation.release(self, lock.resource, lock.key)
        return attempt(operation, self._release(operation))

    def try_extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Attempt:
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
            NotImplementedError: ``lock_instance`` is overridden.
        """
        check_no_lease(lock)
        operation = Operation.extend(self, lock.resource, lock.key, ttl)
        return attempt(operation, self._run(operation))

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
        on_lost: Callable[[Lease], object] | None = None,
        fencing: bool = False,
        owner: str | None = None,
    ) -> Lease:
        """Wait for ``resource`` and return a lease, for a ``with`` block or for :meth:`Lease.release`.

        Args:
            resource: the name, as in :meth:`lock`, or a sequence of names that are acquired together.
            ttl: how long the masters keep the lease after it was acquired or extended, in milliseconds.
            timeout: seconds to wait at most; 0: try once; ``None``: no limit.
            retry_count: how often to try; ``None``: as often as the timeout allows. The manager's is not used.
            retry_delay: the longest pause between two tries, in seconds; ``None``: the manager's.
            auto_extend: the engine extends the lease after each third of the ttl, until it is released. If nothing
                refers to the lease any more, it expires, and a warning is logged.
            min_hold: seconds from the grant for which the name stays taken, even if the lease is released or the
                process is killed. The release does not wait for that. At most ``max_hold``.
            max_hold: seconds after which the lease ends, in case its holder hangs; ``None``: no limit.
            on_lost: called with the lease when it is lost, once and in a thread of its own. That is before the validity
                ends, unless the interpreter is blocked.
            fencing: get a fencing token, :attr:`Lease.token`, which is greater than all tokens before it. With it, the
                protected resource can refuse late writers. See ``docs/fencing.md``.
            owner: a label for the holder, such as ``"worker-7"``. The key begins with it, so that ``GET``,
                :meth:`inspect` and ``redlock status`` show it. 256 bytes at most.

        Returns:
            The lease, which is held now.

        Raises:
            LockContended: others hold it, and the timeout is over or all tries have failed.
            QuorumUnavailable: no quorum of masters answered in the last round.
            FencingUnavailable: no quorum of masters runs the scripts of ``fencing``.
            TypeError: a resource, ttl, time or owner of a type that cannot be used, or an ``on_lost`` that cannot be
                called, or is async.
            ValueError: a ttl that leaves no validity, a resource that :meth:`lock` refuses, the same name twice, a
                negative time, an owner that cannot be shown, or ``max_hold`` or ``on_lost`` without ``auto_extend``.
            NotImplementedError: ``auto_extend`` or ``min_hold`` with an overridden ``lock_instance``.
            RuntimeError: ``auto_extend`` if no thread can be started.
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
        return self._acquire_lease(resource, operation, auto_extend, max_hold, on_lost)

    def _acquire_lease(
        self,
        resource: Resource,
        operation: Operation,
        auto_extend: bool,  # noqa: FBT001
        max_hold: Seconds | None,
        on_lost: Any,
        hold: Hold[Lease] | None = None,
    ) -> Lease:
        if on_lost is not None and (kind := _suspending(on_lost)):
            raise TypeError(f"on_lost: {on_lost!r:.80} is {kind}, so a call would not run it")
        lease = None
        try:
            lease = Lease(self, resource, operation, self._run(operation), on_lost)
            if auto_extend:
                lease._renew(max_hold)
            if hold:  # a signal handler may raise before the mutex has stored the result
                hold.lease = lease
        except BaseException:  # whatever was raised, and whenever, no lock may be left behind
            if lease:
                lease._waive_min_hold()
                lease.release()
            else:
                self._undo(operation)
            raise
        return lease

    def extend(self, lock: SupportsUnlock, ttl: Milliseconds) -> Lock | Literal[False]:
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
            NotImplementedError: ``lock_instance`` is overridden.
        """
        if not isinstance(lock, Lease):
            return (self.try_extend(lock, ttl)).lock or False
        try:
            lock.extend(ttl)
        except LockLost:
            return False
        return Lock(lock.validity, lock.resource, lock.key)

    def locked(self, resource: Encodable) -> bool:
        """Ask whether a client holds ``resource``.

        Returns:
            Whether one holds it on a quorum of masters. This may change at any moment.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: as :meth:`inspect`.
        """
        found = self._run(Operation.inspect(self, resource))
        check_available(resource, found)
        return found.is_locked

    def inspect(self, resource: Encodable) -> list[MasterView]:
        """Ask each master who holds ``resource``.

        Returns:
            For each master a digest of the holder's key, the remaining time, and how many calls wait.

        Raises:
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: ``lock_instance`` is overridden, or a master is a client without ``get`` and
                ``pttl``.
        """
        return views(self._run(Operation.inspect(self, resource)))

    def force_release(self, resource: Encodable) -> bool:
        """Release ``resource``, although another client holds it. Use this only if the holder is known to be dead.

        This looks up the holders' keys, and releases the locks that have them. Clients that wait for the lock are
        woken. A holder that is still alive notices the loss when it next extends its lease.

        Returns:
            Whether a master had the lock.

        Raises:
            QuorumUnavailable: no quorum of masters answered. The others have released the lock.
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: as :meth:`inspect`.
        """
        found = self._run(Operation.inspect(self, resource))
        releases = [self._release(Operation.release(self, resource, key)) for key in holders(found)]
        check_available(resource, found, *releases)
        return any(each.reason is None for each in releases)

    def mutex(
        self, name: Resource, ttl: Milliseconds = 30_000, *, reentrant: bool = False, **options: Unpack[Options]
    ) -> Mutex:
        """Make a reusable lock with the interface of :class:`threading.Lock`. This asks no master yet.

        Args:
            name: the resource, as in :meth:`acquire`.
            ttl: how long the masters keep the lock if its holder dies, in milliseconds.
            reentrant: as :class:`threading.RLock`: the thread, greenlet or task that holds this object may acquire it
                again, and only it may release. Child tasks and forked children do not inherit that.
            **options: those of :meth:`acquire`, but ``auto_extend`` is on. ``timeout`` limits the wait of ``with``.

        Returns:
            The mutex, which is not held.

        Raises:
            TypeError: as :meth:`acquire`.
            ValueError: as :meth:`acquire`.
        """
        return Mutex(self, name, ttl, {**options}, reentrant=reentrant)

    def semaphore(
        self, name: Encodable, permits: int, ttl: Milliseconds = 30_000, **options: Unpack[Options]
    ) -> Semaphore:
        """Make a reusable lock for at most ``permits`` holders. Each permit is an ordinary lock.

        Args:
            name: the name of the first permit. The others are ``name::rlpermit:2`` and so on. :attr:`Lease.resource`
                says which one is held. Fencing tokens and ``min_hold`` apply to each permit by itself.
            permits: from 1 to 1000. If clients disagree, the greatest number is the limit.
            ttl: after how many milliseconds the permit of a dead holder returns.
            **options: as in :meth:`mutex`.

        Returns:
            The semaphore, which is not held.

        Raises:
            TypeError: ``permits`` is not an int, or as :meth:`acquire`.
            ValueError: ``permits`` is out of range, or as :meth:`acquire`.
        """
        return Semaphore(self, name, ttl, {**options}, permits=permit_names(name, permits))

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
        on_lost: Callable[[Lease], object] | None = None,
        owner: str | None = None,
    ) -> Callable[[Callable[P, R]], Callable[P, R]]:
        """Decorate a function so that each call holds a lease.

        Args:
            name: the resource, or a function that returns it for the arguments of a call.
            ttl: see :meth:`acquire`, as for all other arguments.
            timeout: the same.
            retry_count: the same.
            retry_delay: the same.
            auto_extend: the same.
            min_hold: the same.
            max_hold: the same.
            on_lost: the same.
            owner: the same.

        Returns:
            The decorator.

        Raises:
            TypeError: the function is async (use :meth:`AsyncRedlock.synchronized`) or a generator function, or a call
                returns a coroutine, a generator, a future, or the result of a ``@contextmanager``. All of these would
                run after the release.
        """
        renewal: dict[str, Any] = {"auto_extend": auto_extend, "max_hold": max_hold, "on_lost": on_lost, "owner": owner}
        retry: dict[str, Any] = {"timeout": timeout, "retry_count": retry_count, "retry_delay": retry_delay}

        def decorate(function: Callable[P, R]) -> Callable[P, R]:
            kind = _suspending(function)
            if kind == "async":
                why = f"{type(self).__name__} would block the event loop"
                raise TypeError(f"{function!r} is async: use AsyncRedlock.synchronized, {why}")
            if kind:
                raise TypeError(f"{function!r} is a generator: it would run after the release; acquire in its body")

            @functools.wraps(function)
            def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
                with self.acquire(
                    name(*args, **kwargs) if callable(name) else name, ttl, min_hold=min_hold, **retry, **renewal
                ):
                    return check_finished(function, function(*args, **kwargs))

            return wrapper

        return decorate

    # -- what callers override -----------------------------------------------------------------------------------------

    def lock_instance(self, server: SupportsSetEval, resource: Encodable, val: Encodable, ttl: int) -> object:
        """Ask one master through its client. Subclasses may override this.

        Returns:
            A true value if the master granted the lock.

        Raises:
            ValueError: ``ttl`` is not an int.
            redis.exceptions.RedisError: the master failed.
        """
        milliseconds(ttl)
        return server.set(resource, val, nx=True, px=ttl)

    def unlock_instance(self, server: SupportsSetEval, resource: Encodable, val: Encodable) -> None:
        """Release the lock on one master through its client, and log errors. Subclasses may override this."""
        try:
            server.eval(self.unlock_script, 1, resource, val)
            self._failing -= {id(server)}
        except Exception as error:  # noqa: BLE001 - redlock-py's contract: an unlock does not raise
            text, trace = str(error) or type(error).__name__, None if is_failure(error) else error
            self._log_failure(id(server), (resource,), redis_py().name_of(server), text, trace)

    # -- what asks the masters -----------------------------------------------------------------------------------------

    def _connect(self) -> None:
        self._masters = Masters.of_items(self._items, self._counters, self._guards, is_async=False)
        self._listed = self._masters.servers or ()
        if self._items and (self._listed or "servers" in vars(self) or type(self).servers is not _SERVERS):
            self.servers = _SERVERS.func(self)

    def _route(self) -> tuple[Masters, Mapping[str, Callable[..., Any]]]:
        """Callers may change ``servers`` and replace methods at any time, so each call looks again."""
        kind, own = type(self), self.__dict__
        masters = self._masters if "_masters" in own else None
        if masters is None or ((masters.servers is not None or "servers" in own) and self.servers != masters.servers):
            replaced, masters = masters, Masters.of_servers(self.servers, self._counters, self._guards)
            self._masters = masters
            if replaced:
                replaced.engine.close()
        overridden: dict[str, Callable[..., Any]] = {}
        if kind.lock_instance is not _LOCK_INSTANCE or "lock_instance" in own:
            overridden["lock_instance"] = self.lock_instance
        if kind.unlock_instance is not _UNLOCK_INSTANCE or "unlock_instance" in own:
            overridden["unlock_instance"] = self.unlock_instance
        if overridden or (not is_unchanged(masters.snapshot) and masters.is_patched()):
            masters = masters.all_delegated(self.servers)
        if kind.get_unique_id is not GET_UNIQUE_ID or "get_unique_id" in own:
            overridden["get_unique_id"] = self.get_unique_id
        return masters, overridden

    def _release(self, operation: Operation) -> Outcome:
        return self._log_release(operation, self._run(operation))

    def _undo(self, operation: Operation) -> None:
        """Release the grant of an operation, if it has one, since its caller does not get it."""
        if release := operation.undo():
            self._run_unreported(release)

    def _run_reported(self, operation: Operation) -> Outcome:
        """Run an operation within the hooks. If one of them raises or takes too long, no lock is left behind."""
        (masters, _), has_begun = self._route(), False
        try:
            with self._reported(operation, masters):
                has_begun = True
                self._run_unreported(operation)
        except BaseException:
            if operation.name == "release" and not has_begun:
                self._run_unreported(operation)
            self._undo(operation)
            raise
        if operation.is_late():
            self._undo(operation)
        return masters.engine.outcome(operation)

    def _run(self, operation: Operation) -> Outcome:
        return self._run_reported(operation) if self.hooks else self._run_unreported(operation)

    def _run_unreported(self, operation: Operation) -> Outcome:
        masters, overridden = self._route()
        if not (masters.delegated or overridden):
            return masters.engine.run(operation)
        clients = {index: each for index, each in enumerate(masters.servers or ()) if index in masters.delegated}
        delegate = Delegate(self, operation, clients, overridden)
        outcome = delegate.run(masters.engine)
        if delegate.errors:
            raise MultipleRedlockException(delegate.errors)
        return outcome


_new_tuple = tuple.__new__  # the constructor of a named tuple would run Python code
_SERVERS: Any = Redlock.servers
_LOCK_INSTANCE, _UNLOCK_INSTANCE = Redlock.lock_instance, Redlock.unlock_instance


def _suspending(function: Callable[..., Any]) -> Literal["async", "a generator"] | None:
    """Return the kind of a function whose call does not run it. Decorators may hide that."""
    for called in (function, type(function).__call__):
        if inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called):
            return "async"
        if inspect.isgeneratorfunction(called):
            return "a generator"
    return None
