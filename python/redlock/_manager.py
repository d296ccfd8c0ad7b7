"""What the managers of threads and of asyncio have in common: their settings, and everything that does not wait."""

import codecs
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, cast

from redlock._delegate import check_not_overridden
from redlock._exceptions import CannotObtainLock, FencingUnavailable, failures, in_words, refusal, refusal_reason
from redlock._lease import Registry
from redlock._masters import Masters
from redlock._options import NO_GUARDS, guards, names_of, owner_label
from redlock._redlock import (
    UNLOCK_SCRIPT,
    Counters,
    ExitGuard,
    Operation,
    Outcome,
    close_unused,
    encode,
    forget_parents,
    majority,
    now,
    prepare_fork,
    random_key,
    resume_driver,
)
from redlock._stats import Histogram, MasterStats, Stats
from redlock._types import (
    Attempt,
    Encodable,
    InMemory,
    Item,
    Lock,
    MasterView,
    Milliseconds,
    NotDone,
    Resource,
    Seconds,
    as_text,
    digest,
    owner_of,
)
from redlock.instrumentation import Call, Hook, reported

logger = logging.getLogger("redlock")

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


class BaseManager:
    """The common part of :class:`Redlock` and :class:`AsyncRedlock`. The engine reads its attributes for each call."""

    default_retry_count: float = 3
    default_retry_delay: float = 0.2
    clock_drift_factor: float = 0.01
    unlock_script: str = UNLOCK_SCRIPT
    prefix: Encodable = ""
    hooks: Sequence[Hook] = ()

    quorum: int
    retry_count: float
    retry_delay: Seconds

    # These have defaults, since some subclasses do not call `__init__`.
    _masters: Masters
    _items: Sequence[Any] = ()
    _guards = NO_GUARDS
    _is_closed = False
    _failing: frozenset[object] = frozenset()  # the masters on which the last release failed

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
                with redis-py's options), a mapping of ``redis.StrictRedis`` arguments, or a client. The engine reads a
                client's settings and connects itself. If it cannot, the client's own ``set`` and ``eval`` are called.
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
        self._guards = guards(restart_guard, clock_guard, min_replicas)
        try:
            self._items = _listed(connection_list)
            self._connect()
        except Warning as warning:
            # Error trackers show the variables of every frame, and these contain passwords.
            connection_list = self._items = ()
            raise warning.with_traceback(None) from None
        if not self._items:
            raise CannotObtainLock("Failed to connect to the majority of redis servers")
        self.quorum = majority(len(self._items))
        self.retry_count = retry_count or self.default_retry_count
        self.retry_delay = retry_delay or self.default_retry_delay

    def __repr__(self) -> str:
        """Show the number of masters, but not the clients, whose repr contains passwords."""
        count = len(vars(self).get("servers") or self._items)
        return f"<{type(self).__name__} over {count} masters, quorum {getattr(self, 'quorum', None)}>"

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
        masters, _ = self._route()
        held = len(Registry.current().held(self._counters))
        wait, round_trip = (
            Histogram(tuple(bounds), tuple(counts), total) for bounds, counts, total in self._counters.histograms()
        )
        health = tuple(
            MasterStats(name, *each) for name, each in zip(masters.names, masters.engine.health(), strict=True)
        )
        waiting = masters.engine.waiting
        return Stats(
            **self._counters.totals(), held=held, waiting=waiting, wait=wait, round_trip=round_trip, masters=health
        )

    @property
    def _counters(self) -> Counters:
        counters: Counters = vars(self).get("_counters") or vars(self).setdefault("_counters", Counters())
        return counters

    def _connect(self) -> None:
        """Make ``_masters`` from ``_items``."""
        raise NotImplementedError

    def _route(self) -> tuple[Masters, Mapping[str, Callable[..., Any]]]:
        """Return the masters for one call, and the methods that the caller has overridden, by name."""
        raise NotImplementedError

    def _is_owned(self, master: int) -> bool:
        """Whether this master's client is made here. The others belong to the caller."""
        return isinstance(self._items[master], (str, bytes, Mapping))

    def _check_open(self) -> None:
        if self._is_closed:
            raise RuntimeError(f"{self!r} is closed: make a new manager to take a lock")

    def _encode(self, name: str, value: Any) -> bytes:
        """Return a resource or a key as bytes. Overridden methods may accept any type, and get the object itself."""
        try:
            return encode(name, value)
        except TypeError:
            if self.prefix or not self._route()[1].keys() & {"lock_instance", "unlock_instance"}:
                raise
            return repr(value).encode()

    def _acquisition(
        self,
        resource: Resource,
        ttl: Milliseconds,
        retry: tuple[Seconds | None, float | None, Seconds | None],
        permits: Sequence[Encodable] | None = None,
        *,
        auto_extend: bool,
        max_hold: Seconds | None,
        on_lost: object,
        min_hold: Seconds | None = None,
        fencing: bool = False,
        owner: str | None = None,
    ) -> Operation:
        """Check the arguments of ``acquire``, and return its operation. For a mutex, ``permits`` is empty."""
        if not auto_extend and (max_hold is not None or on_lost is not None):
            raise ValueError("max_hold and on_lost are for leases that are renewed: they need auto_extend=True")
        if on_lost is not None and not callable(on_lost):
            raise TypeError(f"on_lost must be callable, not {type(on_lost).__name__}: {on_lost!r:.80}")
        masters, overridden = self._route()
        if (auto_extend or min_hold or permits) and overridden:
            check_not_overridden(self, overridden, "extend")
        if fencing and masters.delegated and ("lock_instance" in overridden or not InMemory.world_of(masters.servers)):
            why = "no fencing: its client's own methods are called"
            failed = [(masters.names[index], why) for index in masters.delegated]
            message = f"no fencing token for {resource!r:.80}: {failed[0][0]} {why}"
            raise FencingUnavailable(message, resource=resource, reason="unavailable", masters=failed, failed=failed)
        if min_hold and permits is None:
            permits = ()  # try as a mutex does: if the hosts split the votes and all gave up, the job would not run
        return Operation.acquire(
            self, names_of(resource), ttl, *retry, owner_label(owner), bool(fencing), max_hold, min_hold, permits
        )

    @contextlib.contextmanager
    def _reported(self, operation: Operation, masters: Masters) -> Iterator[None]:
        """Report the operation that runs in this block to the hooks."""
        if operation.name == "inspect":
            yield
            return
        with reported(self.hooks, Call(operation.name, tuple(operation.resources), operation.ttl)) as call:
            yield
            outcome = masters.engine.outcome(operation)
            if outcome.votes or call.operation == "extend":
                reason = outcome.reason and (refusal_reason(outcome) if call.operation == "acquire" else outcome.reason)
                call.outcome = reason or {"acquire": "acquired", "extend": "extended"}.get(call.operation, "released")
                (call.attempts, call.queue_place), call.failed = operation.progress, failures(outcome)

    def _log_release(self, operation: Operation, outcome: Outcome) -> Outcome:
        """Log the masters on which a release has failed, unless the last one failed, too."""
        if (self._failing or outcome.errors) and not sys.is_finalizing():  # then the modules that log may be gone
            self._failing -= {*outcome.answered}
            for master, error in outcome.errors.items():
                self._log_failure(master, operation.resources, outcome.names[master], error)
        return outcome

    def _log_failure(
        self, master: object, resources: Sequence[Any], name: str, error: str, trace: Exception | None = None
    ) -> None:
        if master not in self._failing:
            self._failing |= {master}
            text = "Error unlocking resource %s in server %s: %s"  # redlock-py's
            logger.error(text, ", ".join(map(as_text, resources)), name, error, exc_info=trace)


GET_UNIQUE_ID = BaseManager.get_unique_id


class _Items(list[Item]):
    """A connection list that does not show its passwords to debuggers and error trackers."""

    __repr__ = object.__repr__


def _listed(items: Collection[Item]) -> list[Item]:
    """Return a copy of a connection list.

    Raises:
        Warning: it is a single item. The text does not quote it, since it may contain a password.
    """
    if isinstance(items, (str, bytes, Mapping)) or hasattr(type(items), "execute_command"):
        raise Warning(f"expected a list of masters, not a single {type(items).__name__}: put it into brackets")
    return _Items(dict(item) if isinstance(item, Mapping) else item for item in items)


def attempt(operation: Operation, outcome: Outcome) -> Attempt:
    """Return the result of ``try_lock``, ``try_unlock`` or ``try_extend``."""
    is_held = not outcome.reason and operation.name != "release"
    lock = Lock(outcome.validity, operation.resources[0], operation.key) if is_held else None
    return Attempt(lock, cast("NotDone | None", outcome.reason), tuple(in_words(outcome)), tuple(failures(outcome)))


def views(outcome: Outcome) -> list[MasterView]:
    """Return what the masters know about a lock, without keys."""
    return [
        MasterView(
            name, None if key is None else digest(key), ttl_ms, outcome.errors.get(index), waiting, owner_of(key)
        )
        for index, (name, (key, ttl_ms, waiting)) in enumerate(zip(outcome.names, outcome.views, strict=True))
    ]


def holders(outcome: Outcome) -> set[bytes]:
    """Return the keys that the masters have for a lock."""
    return {key for key, _, _ in outcome.views if key is not None}


def check_available(resource: object, *outcomes: Outcome) -> None:
    """Check that a quorum has answered.

    Raises:
        QuorumUnavailable: none has in one of the outcomes.
    """
    for outcome in outcomes:
        if outcome.reason == "unavailable":
            raise refusal(resource, outcome)
