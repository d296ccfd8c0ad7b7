"""The backends of threads. A manager chooses one for each call, and the backend asks the masters.

Nearly all calls use :class:`EngineBackend`. :mod:`redlock._redis_py` has the backend that calls the methods of the
masters' clients, and :mod:`redlock._loop` has the backends of asyncio.
"""

import codecs
import logging
import math
import os
import sys
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Generic, Literal, Protocol, TypeGuard, TypeVar, cast

from redlock._exceptions import LockContended, failures, in_words, is_locked, refusal, why_not_obtained
from redlock._options import Request, RetryPolicy, encode, milliseconds, ttl_and_drift
from redlock._redlock import (
    UNLOCK_SCRIPT,
    Engine,
    ExitGuard,
    Held,
    LeaseState,
    Operation,
    Vote,
    close_unused,
    forget_parents,
    now,
    pause,
    prepare_fork,
    resume_driver,
    why_not_extended,
    why_not_granted,
    why_not_released,
)
from redlock._stats import Activity, Stats, snapshot
from redlock._types import (
    Attempt,
    Encodable,
    Lock,
    MasterView,
    Milliseconds,
    NotDone,
    RawView,
    Reason,
    SupportsUnlock,
    as_text,
    digest,
    owner_of,
)
from redlock.instrumentation import Call, Hook, OperationName, reported

logger = logging.getLogger("redlock")

T = TypeVar("T")
E = TypeVar("E", bound=Engine | None)

# At exit, renewed leases are released when no Python code can rely on them any more. `atexit` is too early: other
# handlers, daemon threads and destructors run later. The interpreter frees the registry of codecs after all of them.
# The name is unique, so that a second import does not free the guard of the first.
codecs.register_error(f"redlock-exit-{now()}", cast("Any", ExitGuard().__eq__))


def _before_fork() -> None:
    """Close unused connections. Stop the driver if it is the only other thread, since Python would warn of it."""
    close_unused()  # first, since it may start the driver
    prepare_fork(pause=threading.active_count() == 1)


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=_before_fork, after_in_parent=resume_driver, after_in_child=forget_parents)

_UNREPORTED = nullcontext()


class Settings(Protocol):
    """The attributes of a manager that a backend needs. Callers may change them between two calls."""

    quorum: int
    unlock_script: str
    clock_drift_factor: float
    prefix: Encodable
    hooks: Sequence[Hook]


class Grant(Protocol):
    """A lock that was granted or extended, by the engine (:class:`~redlock._redlock.Held`) or by clients' methods."""

    @property
    def validity_ms(self) -> int:
        """Milliseconds for which it can be relied on from now on; 0 when its validity is over."""

    @property
    def expires_at(self) -> float:
        """When validity ends, on :func:`redlock._redlock.now`."""

    @property
    def key(self) -> Encodable:
        """The proof of ownership."""

    @property
    def votes(self) -> list[Vote]:
        """Each master's vote when it was decided."""


def is_over(outcome: Grant | list[Vote]) -> TypeGuard[Grant]:
    """Whether this is a grant whose validity has ended before the caller got it."""
    return not isinstance(outcome, list) and not outcome.validity_ms


def keys_of(found: Iterable[RawView]) -> list[bytes]:
    """Return the different keys that masters have for a lock."""
    return list({key: None for key, *_ in found if key is not None})


class Holding:
    """The part of a lease that a backend needs to extend and release it.

    Attributes:
        resources: the names that are held.
        key: the proof of ownership, the same for all of them.
        state: how long the lease can be relied on, and how it ended.
        is_native: whether the engine took it, and so can extend and release it by itself.
    """

    def __init__(self, resources: Sequence[Encodable], key: Encodable, state: LeaseState, *, is_native: bool) -> None:
        self.resources = resources
        self.key = key
        self.state = state
        self.is_native = is_native


class BaseBackend(Generic[E]):
    """The common part of all backends.

    Attributes:
        engine: asks the masters; ``None`` if the clients' own methods do.
        names: the masters' names in logs.
        quorum: how many of them must agree.
        script: releases a lock.
        drift_factor: the fraction of a ttl by which clocks may have drifted apart.
        prefix: the beginning of each name in Redis.
        hooks: the functions that are called around each operation.
        activity: the manager's.
        attempts: how often the masters were asked in this call.
        place: the place that the call first had in the queue for the lock; 0: it did not wait there.
        new_key: the caller's own method that makes keys, if there is one. Each try needs a new key: otherwise a late
            release of one try could delete the lock of the next.
        own_key: the key that the caller's own method made for the last try, in its original type.
    """

    engine: E
    names: Sequence[str]
    quorum: int
    script: str
    drift_factor: float
    prefix: Encodable
    hooks: Sequence[Hook]
    activity: Activity
    attempts: int = 0
    place: int = 0
    new_key: Callable[[], Encodable] | None = None
    own_key: Encodable | None = None

    def __init__(self, engine: E, names: Sequence[str], settings: Settings, activity: Activity) -> None:
        self.engine = engine
        self.names = names
        self.quorum = settings.quorum
        self.script = settings.unlock_script
        self.drift_factor = settings.clock_drift_factor
        self.prefix = settings.prefix
        self.hooks = settings.hooks
        self.activity = activity

    def in_redis(self, resources: Sequence[Encodable]) -> Sequence[Encodable]:
        """Return the names of these resources in Redis."""
        if not self.prefix:
            return resources
        prefix = encode("prefix", self.prefix)
        return [prefix + encode("resource", each) for each in resources]

    def encoded(self, resources: Sequence[Encodable]) -> list[bytes]:
        """Return the names as they are sent.

        Raises:
            TypeError: a resource of a type that cannot be sent.
            ValueError: a resource that is too long or not encodable.
        """
        return [encode("resource", each) for each in self.in_redis(resources)]

    def usable_ttl(self, ttl: Milliseconds) -> int:
        """Return the ttl in milliseconds if it leaves some validity.

        Raises:
            ValueError: it leaves none, or is no int.
            TypeError: not a number.
        """
        ttl, drift = ttl_and_drift(milliseconds(ttl), self.drift_factor)
        if ttl <= drift:
            raise ValueError(f"ttl must leave some validity; of {ttl} ms, {drift} are for the clocks' drift")
        return ttl

    def hold(self, resources: Sequence[Encodable], grant: Grant, ttl: int) -> Holding:
        """Return the part of a new lease that backends need."""
        terms = self.quorum, *ttl_and_drift(ttl, self.drift_factor)
        if isinstance(self.engine, Engine) and isinstance(grant, Held):
            return Holding(resources, grant.key, self.engine.lease(grant, *terms), is_native=True)
        return Holding(resources, grant.key, LeaseState(*terms, grant.expires_at), is_native=False)

    def granted(self, request: Request, outcome: Grant | list[Vote], waited: float) -> Grant:
        """Return the grant of a call of ``acquire``, and count how the call ended.

        Args:
            request: the caller's arguments.
            outcome: what ``acquire`` of this backend returned.
            waited: how many seconds the call took.

        Raises:
            CannotObtainLock: nothing was granted.
        """
        activity = self.activity
        if not isinstance(outcome, list):
            activity.acquired += 1
            activity.wait.add(waited)
            if request.fencing and isinstance(outcome, Held):
                activity.fenced += 1
                activity.fenced_at_once += outcome.token_at_once
            return outcome
        masters = list(zip(self.names, outcome, strict=False))
        error = refusal(request.resource, masters, self.quorum, is_timeout=request.retry.is_timeout(waited))
        activity.refuse(contended=isinstance(error, LockContended))
        try:
            raise error
        finally:
            del error  # its traceback names this frame: only the garbage collector would close the connections

    def lock_of(self, resource: Encodable, outcome: Grant | list[Vote]) -> Lock | Literal[False]:
        """Count the outcome of ``lock`` and return its result."""
        if not isinstance(outcome, list):
            self.activity.acquired += 1
            return Lock(outcome.validity_ms, resource, outcome.key if self.own_key is None else self.own_key)
        if outcome:
            self.activity.refuse(contended=why_not_granted(outcome, self.quorum) == "contended")
        return False

    def lock_attempt(self, resource: Encodable, outcome: Grant | list[Vote]) -> Attempt:
        """Count the outcome of ``try_lock`` and return its result."""
        if isinstance(outcome, list):
            # It is never "unfenced", since no fencing token was asked for.
            reason = cast("NotDone", why_not_granted(outcome, self.quorum))
            self.activity.refuse(contended=reason == "contended")
            return self._attempt(outcome, reason)
        self.activity.acquired += 1
        return self._attempt(outcome.votes, None, Lock(outcome.validity_ms, resource, outcome.key))

    def unlock_attempt(self, votes: Sequence[Vote]) -> Attempt:
        """Count the outcome of ``try_unlock`` and return its result."""
        self.activity.released += Vote.RELEASED in votes
        return self._attempt(votes, why_not_released(votes, self.quorum))

    def extend_attempt(self, lock: SupportsUnlock, outcome: Grant | list[Vote]) -> Attempt:
        """Return the result of ``try_extend``."""
        if isinstance(outcome, list):
            return self._attempt(outcome, why_not_extended(outcome, self.quorum))
        return self._attempt(outcome.votes, None, Lock(outcome.validity_ms, lock.resource, lock.key))

    def _attempt(self, votes: Iterable[Vote], reason: NotDone | None, lock: Lock | None = None) -> Attempt:
        masters = list(zip(self.names, votes, strict=False))
        return Attempt(lock, reason, tuple(in_words(masters)), tuple(failures(masters)))

    def views(self, found: Iterable[RawView]) -> list[MasterView]:
        """Return what the masters know about a lock, with their names and without keys."""
        return [
            MasterView(name, None if key is None else digest(key), ttl_ms, error, waiting, owner_of(key))
            for name, (key, ttl_ms, error, waiting) in zip(self.names, found, strict=False)
        ]

    def is_released(self, resource: Encodable, found: Iterable[RawView], released: Sequence[Sequence[Vote]]) -> bool:
        """Return whether a forced release has ended a lock.

        Args:
            resource: the resource, for errors.
            found: what each master knew about the lock before.
            released: for each key, the masters' answers to its release.

        Raises:
            QuorumUnavailable: no quorum of masters answered.
        """
        is_locked(resource, self.views(found), self.quorum)
        for votes in released:
            if sum(not vote.is_failure for vote in votes) < self.quorum:
                raise refusal(resource, list(zip(self.names, votes, strict=True)), self.quorum, is_timeout=False)
        return any(Vote.RELEASED in votes for votes in released)

    def stats(self, held: int) -> Stats:
        """Return the manager's present counts."""
        return snapshot(self.activity, held, self.engine, zip(self.names, self._health(), strict=False))

    def _health(self) -> list[tuple[str | None, int, int]]:
        """Return for each master its last failure, the number of errors, and the number of missing answers."""
        return self.engine.health() if isinstance(self.engine, Engine) else []

    def _reported(
        self, operation: OperationName, resources: Sequence[Encodable], ttl: int | None = None
    ) -> AbstractContextManager[Call | None]:
        """Return a context that reports an operation to the hooks."""
        return reported(self.hooks, Call(operation, resources, ttl)) if self.hooks else _UNREPORTED

    def _end_call(self, call: Call | None, outcome: Grant | list[Vote], *, is_timeout: bool = False) -> None:
        """Report to the hooks how an operation ended. ``call`` is ``None`` if there are no hooks."""
        if not call or not (votes := outcome if isinstance(outcome, list) else outcome.votes):
            return
        if call.operation == "release":
            call.outcome = why_not_released(votes, self.quorum) or "released"
        elif not isinstance(outcome, list):
            call.outcome = "acquired" if call.operation == "acquire" else "extended"
        elif call.operation == "acquire":
            call.outcome = why_not_obtained(votes, self.quorum, is_timeout=is_timeout)
        else:
            call.outcome = why_not_extended(votes, self.quorum)
        call.attempts, call.queue_place = self.attempts, self.place
        call.failed = failures(zip(self.names, votes, strict=False))

    @property
    def _own_script(self) -> str | None:
        """The caller's script, or ``None`` if the engine can release in its own way."""
        return None if self.script is UNLOCK_SCRIPT else self.script

    def _end_extension(
        self, lease: Holding, times: tuple[int, int], outcome: Grant | list[Vote] | None
    ) -> Reason | None:
        """Record the outcome of an extension, or ``None`` if it raised. Return why the lease was not extended."""
        if outcome is None:
            return lease.state.end_extension(*times, None, "unavailable")
        if isinstance(outcome, list):
            return lease.state.end_extension(*times, None, why_not_extended(outcome, self.quorum))
        return lease.state.end_extension(*times, outcome.expires_at, None)

    def _end_release(self, lease: Holding, votes: list[Vote]) -> None:
        """Record each master's answer to a release."""
        lease.state.end_release(votes.count(Vote.ABSENT) <= len(votes) - self.quorum)


# -- threads -----------------------------------------------------------------------------------------------------------


class Backend(BaseBackend[E], ABC):
    """Asks the masters in one call of a thread.

    Attributes:
        taken: the outcomes of all tries, if the caller has set a list. A grant is in it before any other code can run,
            such as a signal handler that raises.
    """

    taken: list[Grant | list[Vote]] | None = None

    def acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool = False, owner: bytes = b""
    ) -> Grant | list[Vote]:
        """Acquire all resources with one key, or none of them.

        Args:
            resources: their names, without the prefix.
            ttl: how long the masters keep them, in milliseconds.
            retry: how hard to try.
            fencing: get a fencing token as well.
            owner: the beginning of the key.

        Returns:
            The grant; otherwise each master's vote in the last round. The list is empty if ``retry`` or ``ttl`` allows
            no round.

        Raises:
            TypeError: a resource of a type that cannot be sent.
            ValueError: a resource that is too long or not encodable.
        """
        if not self.hooks:
            return self._acquire(resources, ttl, retry, fencing=fencing, owner=owner)
        self.taken, start = self.taken or [], now()
        try:
            with self._reported("acquire", resources, ttl) as call:
                outcome = self._acquire(resources, ttl, retry, fencing=fencing, owner=owner)
                self._end_call(call, outcome, is_timeout=retry.is_timeout(now() - start))
            if is_over(outcome):  # a hook took too long
                self.undo(resources)
                return outcome.votes
        except BaseException:  # a hook may raise after the grant
            self.undo(resources)
            raise
        return outcome

    @abstractmethod
    def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> Grant | list[Vote]: ...

    def undo(self, resources: Sequence[Encodable]) -> None:
        """Release the locks of this call, since an exception keeps its caller from getting them."""
        for outcome in self.taken or ():
            if not isinstance(outcome, list):
                self._release(resources, outcome.key)

    def release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        """Release on every master; failures are logged.

        Returns:
            Each master's answer: released, absent or its failure.

        Raises:
            TypeError: a resource or key of a type that cannot be sent.
        """
        if not self.hooks:
            return self._release(resources, key)
        try:
            with self._reported("release", resources) as call:
                votes = self._release(resources, key)
                self._end_call(call, votes)
        except BaseException:  # a hook may raise before the release
            self._release(resources, key)
            raise
        return votes

    @abstractmethod
    def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]: ...

    @abstractmethod
    def inspect(self, resource: Encodable) -> list[RawView]:
        """Ask every master which client holds it.

        Raises:
            TypeError: as :meth:`acquire`.
            NotImplementedError: these masters cannot be asked that.
        """

    def check_extends(self) -> None:
        """Make sure that :meth:`extend` can be called.

        Raises:
            NotImplementedError: ``lock_instance`` is overridden, and only that knows where the key is.
        """

    def extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]:
        """Set a new TTL on the masters that still have the key, and count the extension.

        Returns:
            The grant; otherwise each master's answer: extended, taken, absent or its failure.

        Raises:
            TypeError: as :meth:`release`.
            NotImplementedError: as :meth:`check_extends`.
        """
        with self.activity.round_trip.timed(), self._reported("extend", resources, ttl) as call:
            outcome = self._extend(resources, key, ttl)
            self._end_call(call, outcome)
        if is_over(outcome):  # a hook took too long
            return outcome.votes
        self.activity.extended += not isinstance(outcome, list)
        return outcome

    @abstractmethod
    def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]: ...

    def extend_lease(self, lease: Holding, ttl: int) -> Reason | None:
        """Extend a lease. Return why it was not extended."""
        times = ttl_and_drift(ttl, self.drift_factor)
        if reason := lease.state.why_not:
            return reason
        outcome: Grant | list[Vote] | None = None
        try:
            outcome = self.extend(lease.resources, lease.key, lease.state.capped_ttl(times[0]))
        finally:
            reason = self._end_extension(lease, times, outcome)
        return reason

    def release_lease(self, lease: Holding) -> None:
        """Release a lease on every master. Failures are logged."""
        if lease.state.begin_release():
            with self.activity.round_trip.timed():
                votes = self.release(lease.resources, lease.key)
            self._end_release(lease, votes)


class EngineBackend(Backend[Engine]):
    """Asks the masters through the engine."""

    def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> Grant | list[Vote]:
        ttl, drift = ttl_and_drift(ttl, self.drift_factor)
        names = self.encoded(resources)
        tries, delay, timeout, full_pauses = retry
        if tries < 1 or ttl <= drift:
            return []
        script = self._own_script
        if self.new_key is None:
            return self._run(
                Operation.acquire(
                    names, ttl, self.quorum, drift, tries, delay, timeout, script, None, fencing, owner, full_pauses
                )
            )
        votes: list[Vote] = []
        end = None if timeout is None else now() + timeout
        for _ in attempts(retry):
            self.own_key = self.new_key()
            key = owner + encode("key", self.own_key)
            left = None if end is None else max(0.0, end - now())
            outcome = self._run(Operation.acquire(names, ttl, self.quorum, drift, 1, 0.0, left, script, key, fencing))
            if not isinstance(outcome, list):
                return outcome
            if votes and end is not None and now() >= end:
                break  # the timeout ended this round early, so the votes of the round before tell more
            votes = outcome
        return votes

    def _run(self, operation: "Operation[Held | list[Vote]]") -> Grant | list[Vote]:
        if self.taken is None:
            return self.engine.run(operation)
        # `extend` and `map` run in C: no signal handler can raise between the grant and its place in the list.
        self.taken.extend(map(self.engine.run, (operation,)))
        self.attempts += operation.rounds
        self.place = self.place or operation.place
        return self.taken[-1]

    def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        names = self.encoded(resources)
        votes = self.engine.run(Operation.release(names, encode("key", key), self._own_script))
        is_news = self.activity.failing_releases or votes.count(Vote.RELEASED) < len(votes)
        if is_news and not sys.is_finalizing():  # then the modules that log may be gone
            log_failures(self.activity.failing_releases, resources, self.names, votes)
        return votes

    def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]:
        ttl, drift = ttl_and_drift(ttl, self.drift_factor)
        names = self.encoded(resources)
        return self.engine.run(Operation.extend(names, encode("key", key), ttl, self.quorum, drift))

    def inspect(self, resource: Encodable) -> list[RawView]:
        return self.engine.run(Operation.inspect(*self.encoded((resource,))))

    def extend_lease(self, lease: Holding, ttl: int) -> Reason | None:
        if not lease.is_native:
            return super().extend_lease(lease, ttl)
        with self._reported("extend", lease.resources, ttl) as call:
            reason = self.engine.run(Operation.extend_lease(lease.state, *ttl_and_drift(ttl, self.drift_factor)))
            if call:
                call.outcome = reason or "extended"
        return reason

    def release_lease(self, lease: Holding) -> None:
        if not lease.is_native:
            super().release_lease(lease)
            return
        with self.activity.round_trip.timed(), self._reported("release", lease.resources) as call:
            votes = self.engine.run(Operation.release_lease(lease.state))
            self._end_call(call, votes or [])
        if votes is not None:
            log_failures(self.activity.failing_releases, lease.resources, self.names, votes)


def attempts(retry: RetryPolicy) -> Iterator[int]:
    """Count the tries, with a pause before each but the first."""
    end = math.inf if retry.timeout is None else now() + retry.timeout
    for number in range(retry.tries):
        if number:
            seconds, is_time_left = pause(retry.delay, end - now())
            time.sleep(seconds)
            if not is_time_left:
                return
        yield number


# -- the log of failed releases ----------------------------------------------------------------------------------------


def log_failures(
    failing: set[object], resources: Iterable[Encodable], names: Iterable[str], votes: Iterable[Vote]
) -> None:
    """Log the masters on which a release failed, in redlock-py's words.

    Args:
        failing: the manager's masters on which the last release failed. This updates it.
        resources: the names that were released.
        names: the masters' names.
        votes: the masters' answers.
    """
    for name, vote in zip(names, votes, strict=False):
        if vote.is_failure:
            log_failure(failing, name, (resources, name, str(vote)))
        elif vote in (Vote.RELEASED, Vote.ABSENT):  # otherwise the master was not asked, or its answer is unknown
            failing.discard(name)


def log_failure(
    failing: set[object], master: object, message: tuple[Iterable[Encodable], str, str], trace: Exception | None = None
) -> None:
    """Log that a release failed on one master, unless the last one failed, too.

    Args:
        failing: as in :func:`log_failures`.
        master: the master's entry in ``failing``.
        message: the names that were to be released, the name of the master, and why the release failed.
        trace: the error, if its traceback is useful.
    """
    if master not in failing:
        failing.add(master)
        resources, name, why = message
        names = ", ".join(map(as_text, resources))
        logger.error("Error unlocking resource %s in server %s: %s", names, name, why, exc_info=trace)
