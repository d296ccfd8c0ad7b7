"""Locks for threads: the manager :class:`Redlock`, with redlock-py's interface, and its leases, :class:`Lease`."""

import contextlib
import functools
import inspect
import logging
import math
import threading
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from importlib import import_module
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Literal, ParamSpec, TypeVar, cast

from redlock._backend import Backend, EngineBackend, Grant, keys_of
from redlock._exceptions import CannotObtainLock, LockLost, is_locked
from redlock._lease import (
    MAX_WAIT,
    LeaseBase,
    LossBase,
    Registry,
    call_logged,
    check_no_lease,
    start_thread,
)
from redlock._options import (
    NO_GUARDS,
    RenewalOptions,
    Request,
    RetryPolicy,
    check_finished,
    check_ttl,
    encode,
    guards,
    milliseconds,
    names_of,
    owner_label,
    seconds,
    whole_tries,
)
from redlock._redlock import UNLOCK_SCRIPT, Vote, majority, now, random_key
from redlock._stats import Activity, Stats
from redlock._types import (
    Attempt,
    Encodable,
    Item,
    Lock,
    MasterView,
    Milliseconds,
    Reason,
    Resource,
    Seconds,
    Self,
    SupportsSetEval,
    SupportsUnlock,
)
from redlock.instrumentation import Hook

if TYPE_CHECKING:
    from redlock import _redis_py
else:

    class _RedisPy:
        """The package `redlock._redis_py`, which is imported when it is first used: by the first manager."""

        def __getattr__(self, name: str) -> object:
            return getattr(import_module("redlock._redis_py"), name)

    _redis_py = _RedisPy()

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
        while self._why_not() is None and (left := end - now()) > 0:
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

    def __init__(
        self,
        choose: Callable[[], Backend[Any]],
        backend: Backend[Any],
        request: Request,
        names: Sequence[Encodable],
        grant: Grant,
    ) -> None:
        self._choose = choose  # called each time: callers may have changed the manager's servers
        super().__init__(backend, request, names, grant)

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
        backend = self._choose()
        ttl = self.ttl if ttl is None else backend.usable_ttl(ttl)
        if reason := self._check():
            raise self._error(reason)
        reason = backend.extend_lease(self._holding, ttl)
        if reason is not None:
            self._check()
            raise self._error(reason)

    def release(self) -> None:
        """Release the lease on every master. A second call does nothing.

        Failures of masters are logged. If they no longer had the lease, it was :attr:`lost`.
        If a signal handler raises meanwhile, the lease is released all the same.
        """
        try:
            if self._state.why_not == "forked":
                return
            self._choose().release_lease(self._holding)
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
        """Have the driver finish a release that an exception has interrupted."""
        self._state.release_later()
        self._end_release()

    def _on_event(self, event: str, ttl: int) -> None:
        if event == "renew":
            self._in_thread(
                "redlock-renew", "Error renewing %r", lambda: self._choose().extend_lease(self._holding, ttl)
            )
        elif event == "log" and (engine := self._choose().engine):
            engine.write_log()
        self._check()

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


def _acquire(choose: Callable[[], Backend[Any]], request: Request) -> Lease:
    """:meth:`Redlock.acquire`.

    Args:
        choose: returns the manager's backend; the lease calls it again for each later call.
        request: the caller's arguments.
    """
    names = names_of(request.resource)
    backend = choose()
    backend.taken = []
    renewal = request.renewal
    if renewal.auto_extend:
        backend.check_extends()
    backend.usable_ttl(request.ttl)
    request = request.capped(backend.drift_factor)
    start = now()
    leases: list[Lease] = []
    try:
        outcome = backend.acquire(names, request.ttl, request.retry, fencing=request.fencing, owner=request.owner)
        grant = backend.granted(request, outcome, now() - start)
        leases.append(Lease(choose, backend, request, names, grant))
        if renewal.auto_extend:
            leases[0]._renew(renewal.max_hold)  # noqa: SLF001 - of this module
        return leases[0]
    except BaseException:
        # Whatever was raised, and whenever, no lock may be left behind.
        for lease in leases:
            lease.release()
        if not leases:
            backend.undo(names)
        raise


# -- the manager -------------------------------------------------------------------------------------------------------


class _Late(Generic[T]):
    """An attribute that is made when it is first used. Callers may set another value."""

    def __init__(self, make: Callable[[Any], T]) -> None:
        self._make = make

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> Any:
        return self if instance is None else vars(instance).setdefault(self._name, self._make(instance))


class Redlock:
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
    _masters = cast("_redis_py.Masters | None", None)
    _listed = cast("_redis_py.Clients | None", None)  # the clients of the connection list
    _guards = NO_GUARDS
    _activity: Activity | None = None

    def _made_servers(self) -> list[Any]:
        """Return the clients of the connection list, even if a test had replaced ``servers`` meanwhile."""
        if self._listed is None:
            raise AttributeError(f"{type(self).__name__!r} object has no attribute 'servers'")
        masters = self._masters
        return masters.made() if masters and masters.clients is self._listed else list(self._listed.made())

    servers: list[Any] = _Late(_made_servers)  # type: ignore[assignment] # instances see the list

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
        """Read the connection list. Nothing connects yet.

        Args:
            connection_list: for each master a URL (``redis://``, ``rediss://``, ``unix://`` or ``redis+sentinel://``,
                with redis-py's options), a mapping of ``redis.StrictRedis`` arguments, or a client. If a client is not
                a plain redis-py one, its own ``set`` and ``eval`` are called, one master after another.
            retry_count: how often :meth:`lock` tries; 0 and ``None`` stand for ``default_retry_count``. If it is
                negative, :meth:`lock` always returns ``False``.
            retry_delay: the longest pause between two tries, in seconds; 0 and ``None`` stand for
                ``default_retry_delay``.
            restart_guard: ignore the votes of a master that has restarted without all its data, or was replaced, until
                the longest ttl in use is over. If other programs use longer ttls than this one, pass the longest in
                milliseconds. See "Performance, crash recovery and fsync" in the Redis documentation.
            clock_guard: ignore the votes of a master whose clock drifts more than ``clock_drift_factor`` allows.
            min_replicas: count a master's grant or extension only when this many of its replicas have confirmed it,
                for which they have 125 ms. See ``WAIT`` in the Redis documentation.
            prefix: put this before each name in Redis, for example ``"app:"``. Locks, errors and logs have the names
                that were passed.

        Raises:
            Warning: a master that cannot be used or guarded, or one that is listed twice.
            CannotObtainLock: ``connection_list`` is empty.
            TypeError: ``connection_list`` is not iterable, or ``prefix`` cannot be sent.
            ValueError: a ``restart_guard`` that is not positive, or a negative ``min_replicas``.
        """
        if prefix:
            encode("prefix", prefix)
            self.prefix = prefix
        try:
            self._guards = guards(restart_guard, clock_guard, min_replicas)
            masters = _redis_py.Masters.of_items(connection_list, self._guards)
            self._masters, self._listed = masters, masters.clients
            if masters.servers is not None or "servers" in self.__dict__ or type(self).servers is not _SERVERS:
                self.servers = masters.made()
            masters.check_distinct()
        except Warning as warning:
            # Error trackers show the variables of every frame, and these contain passwords.
            connection_list = ()
            raise warning.with_traceback(None) from None
        self.quorum = majority(len(masters.names))
        if not masters.names:
            raise CannotObtainLock("Failed to connect to the majority of redis servers")
        self.retry_count = retry_count or self.default_retry_count
        self.retry_delay = retry_delay or self.default_retry_delay

    def __repr__(self) -> str:
        """Show the number of masters, but not the clients, whose repr contains passwords."""
        servers = self.__dict__.get("servers") or (self._masters.names if self._masters else ())
        return f"<{type(self).__name__} over {len(servers)} masters, quorum {getattr(self, 'quorum', None)}>"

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
        if self._masters:
            self._masters.close_connections()
        if self._listed:
            self._listed.close()

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(f"{self!r} is closed: make a new manager to take a lock")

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
        self._check_open()
        retry = RetryPolicy(whole_tries(self.retry_count), seconds(self.retry_delay), full_pauses=True)
        backend = self._backend()
        return backend.lock_of(resource, backend.acquire((resource,), milliseconds(ttl), retry))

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
        if isinstance(lock, Lease):
            lock.release()
            return
        backend = self._backend()
        votes = backend.release((lock.resource,), lock.key)
        backend.activity.released += Vote.RELEASED in votes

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
        self._check_open()
        retry, label = RetryPolicy.of(timeout, retry_count, retry_delay, self.retry_delay), owner_label(owner)
        backend = self._backend()
        backend.taken = []
        try:
            outcome = backend.acquire((resource,), backend.usable_ttl(ttl), retry, owner=label)
            return backend.lock_attempt(resource, outcome)
        except BaseException:  # a signal handler may raise after the grant
            backend.undo((resource,))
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
        backend = self._backend()
        return backend.unlock_attempt(backend.release((lock.resource,), lock.key))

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
        backend = self._backend()
        return backend.extend_attempt(lock, backend.extend((lock.resource,), lock.key, backend.usable_ttl(ttl)))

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
            NotImplementedError: ``auto_extend`` with an overridden ``lock_instance``.
            RuntimeError: ``auto_extend`` if no thread can be started.
        """
        self._check_open()
        retry = RetryPolicy.of(timeout, retry_count, retry_delay, self.retry_delay)
        renewal = RenewalOptions(auto_extend, max_hold, on_lost)
        if on_lost is not None and (kind := _suspending(on_lost)):
            raise TypeError(f"on_lost: {on_lost!r:.80} is {kind}, so a call would not run it")
        return _acquire(
            self._backend, Request(resource, milliseconds(ttl), retry, renewal, fencing, owner_label(owner))
        )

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
        if isinstance(lock, Lease):
            try:
                lock.extend(ttl)
            except LockLost:
                return False
            return Lock(lock.validity, lock.resource, lock.key)
        backend = self._backend()
        outcome = backend.extend((lock.resource,), lock.key, backend.usable_ttl(ttl))
        return False if isinstance(outcome, list) else Lock(outcome.validity_ms, lock.resource, lock.key)

    def locked(self, resource: Encodable) -> bool:
        """Ask whether a client holds ``resource``.

        Returns:
            Whether one holds it on a quorum of masters. This may change at any moment.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: as :meth:`inspect`.
        """
        return is_locked(resource, self.inspect(resource), self.quorum)

    def inspect(self, resource: Encodable) -> list[MasterView]:
        """Ask each master who holds ``resource``.

        Returns:
            For each master a digest of the holder's key, the remaining time, and how many calls wait.

        Raises:
            TypeError: a resource of a type that cannot be sent.
            NotImplementedError: ``lock_instance`` is overridden, or a master is a client without ``get`` and
                ``pttl``.
        """
        backend = self._backend()
        return backend.views(backend.inspect(resource))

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
        backend = self._backend()
        found = backend.inspect(resource)
        votes = [backend.release((resource,), key) for key in keys_of(found)]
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
                with self.acquire(name(*args, **kwargs) if callable(name) else name, ttl, **retry, **renewal):
                    return check_finished(function, function(*args, **kwargs))

            return wrapper

        return decorate

    def stats(self) -> Stats:
        """Count what this manager has done so far.

        Returns:
            These counts, and the state of the masters.
        """
        return self._backend().stats(len(Registry.current().held(self._backend().activity)))

    # -- what callers override -----------------------------------------------------------------------------------------

    def lock_instance(self, server: SupportsSetEval, resource: Encodable, val: Encodable, ttl: int) -> object:
        """Ask one master through its client. Subclasses may override this.

        Returns:
            A true value if the master granted the lock.

        Raises:
            ValueError: ``ttl`` is not an int.
            redis.exceptions.RedisError: the master failed.
        """
        check_ttl(ttl)
        return server.set(resource, val, nx=True, px=ttl)

    def unlock_instance(self, server: SupportsSetEval, resource: Encodable, val: Encodable) -> None:
        """Release the lock on one master through its client, and log errors. Subclasses may override this."""
        _redis_py.unlock_instance(server, resource, val, self.unlock_script, self._made_activity().failing_releases)

    def get_unique_id(self) -> Encodable:
        """Make the key of a new lock. Subclasses may override this.

        Returns:
            22 random letters and digits, as bytes.
        """
        return random_key()

    # -- what asks the masters -----------------------------------------------------------------------------------------

    def _backend(self) -> Backend[Any]:
        """Return the backend for one call: the engine's, unless methods of the caller or of the clients must be called.

        Callers may change ``servers`` and replace methods at any time, so each call chooses again.
        """
        masters, kind, own = self._masters, type(self), self.__dict__
        servers = own.get("servers") if kind.servers is _SERVERS else self.servers
        # `None` stands for the clients of the connection list, which were not used yet.
        if masters is None or (masters.clients is not self._listed if servers is None else masters.servers != servers):
            if masters:
                masters.close_connections()
            masters = self._masters = _redis_py.Masters.of_servers(self.servers, self._guards)
        activity = self._activity or self._made_activity()
        if (
            masters.engine is None
            or kind.lock_instance is not _LOCK_INSTANCE
            or kind.unlock_instance is not _UNLOCK_INSTANCE
            or "lock_instance" in own
            or "unlock_instance" in own
            or masters.is_patched()
        ):
            return self._client_backend(masters, activity)
        backend = EngineBackend(masters.engine, masters.names, self, activity)
        if kind.get_unique_id is not _GET_UNIQUE_ID or "get_unique_id" in own:
            backend.new_key = self.get_unique_id
        return backend

    def _client_backend(self, masters: "_redis_py.Masters", activity: Activity) -> Backend[Any]:
        if masters.servers is None:
            self.__dict__.setdefault("servers", masters.made())
        # A subclass, this instance or a test may have replaced these methods.
        overridden = [
            getattr(self, name) if getattr(type(self), name) is not default or name in self.__dict__ else None
            for name, default in (("lock_instance", _LOCK_INSTANCE), ("unlock_instance", _UNLOCK_INSTANCE))
        ]
        overrides = _redis_py.Overrides(type(self).__name__, self.get_unique_id, *overridden)
        return _redis_py.ClientBackend.of(masters, self, activity, overrides)

    def _made_activity(self) -> Activity:
        """Return the counters, which are made here because some subclasses do not call `__init__`."""
        activity: Activity = self._activity or self.__dict__.setdefault("_activity", Activity())
        return activity


_SERVERS = Redlock.servers
_LOCK_INSTANCE = Redlock.lock_instance
_UNLOCK_INSTANCE = Redlock.unlock_instance
_GET_UNIQUE_ID = Redlock.get_unique_id


def _suspending(function: Callable[..., Any]) -> Literal["async", "a generator"] | None:
    """Return the kind of a function whose call does not run it. Decorators may hide that."""
    for called in (function, type(function).__call__):
        if inspect.iscoroutinefunction(called) or inspect.isasyncgenfunction(called):
            return "async"
        if inspect.isgeneratorfunction(called):
            return "a generator"
    return None
