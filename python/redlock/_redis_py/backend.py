"""The backends that call the ``set`` and ``eval`` of the masters' clients, as redlock-py does.

They are for clients that the engine cannot replace (Sentinel and cluster clients, subclasses, fakes, any object), and
for managers whose ``lock_instance`` or ``unlock_instance`` is overridden. The engine's rules decide here, too: a
monotonic clock, a quorum despite errors of a minority, and a release on all masters after every failed try.
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple, TypeAlias, TypeVar

from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import RedisClusterException, RedisError

from redlock._backend import Backend, Grant, Holding, Settings, attempts, log_failure, log_failures
from redlock._exceptions import MultipleRedlockException
from redlock._loop import GRACE, AsyncBackend, has_another_try, start_task
from redlock._options import RetryPolicy, check_type, encode, is_deferred, ttl_and_drift
from redlock._redis_py.clients import InMemory, is_pipeline, name_of
from redlock._redis_py.masters import AsyncClients, Masters
from redlock._redlock import Engine, Held, Operation, Vote, now, random_key, validity
from redlock._stats import Activity
from redlock._types import Encodable, RawView, Reason, SupportsSetEval

logger = logging.getLogger("redlock")

T = TypeVar("T")


# The errors of redis-py when a master fails. Those of its cluster client have another base class.
FAILURES = (RedisError, RedisClusterException)

# The vote of every master if a fencing token is asked for: clients' own methods cannot send those scripts.
_UNFENCED = Vote.unfenced("its client's own methods are called")

# Never shortens a TTL, and never sets a key, so a lock that was lost stays lost. It answers in numbers, since clients
# may decode text.
# KEYS[1]: the resource. ARGV[1]: the key. ARGV[2]: the ttl in milliseconds.
# Returns 1 if it was extended, 0 if there is no such lock, and -1 if another client holds it.
EXTEND_SCRIPT = """
    local held = redis.call("get",KEYS[1])
    if held == ARGV[1] then
        if redis.call("pttl",KEYS[1]) < tonumber(ARGV[2]) then
            redis.call("pexpire",KEYS[1],ARGV[2])
        end
        return 1
    else
        return held and -1 or 0
    end"""
_EXTENSIONS = {1: Vote.EXTENDED, 0: Vote.ABSENT, -1: Vote.TAKEN}

# A reply to PTTL.
_NO_SUCH_KEY = -2

# The quorum of one master, and no drift, which is subtracted when the votes are counted.
_ALONE = 1, 0


class ClientGrant(NamedTuple):
    """A lock that a quorum of clients granted or extended, like the engine's :class:`~redlock._redlock.Held`."""

    expires_at: float
    key: Encodable
    votes: list[Vote]
    token: int | None = None

    @property
    def validity_ms(self) -> int:
        return max(0, int((self.expires_at - now()) * 1000))


# -- one master --------------------------------------------------------------------------------------------------------


class ClientMaster:
    """A master that is asked through its client's own methods.

    Args:
        origin: the client.
        lock_instance: the caller's own method that asks for a lock; ``None``: the client's ``set``.
    """

    def __init__(self, origin: Any, lock_instance: Callable[..., object] | None = None) -> None:
        self.origin = origin
        self._lock_instance = lock_instance

    @property
    def name(self) -> str:
        return name_of(self.origin)

    def ask(self, resource: Encodable, key: Encodable, ttl: int) -> object:
        if self._lock_instance:
            return self._lock_instance(self.origin, resource, key, ttl)
        return self.origin.set(resource, key, nx=True, px=ttl)

    def release(self, resource: Encodable, key: Encodable, script: str) -> object:
        return self.origin.eval(script, 1, resource, key)

    def extend(self, resource: Encodable, key: Encodable, ttl: int) -> Vote:
        return _extension(self.origin.eval(EXTEND_SCRIPT, 1, resource, key, ttl))

    def inspect(self, resource: Encodable) -> RawView:
        return _raw_view(self.origin.get(resource), self.origin.pttl(resource))


class EngineMaster:
    """The master of a plain client, which has an engine of its own because the engine cannot replace other clients."""

    def __init__(self, origin: Engine, name: str) -> None:
        self.origin = origin
        self.name = name

    def ask(self, resource: Encodable, key: Encodable, ttl: int) -> bool:
        names, sent = [encode("resource", resource)], encode("key", key)
        outcome = self.origin.run(Operation.acquire(names, ttl, *_ALONE, 1, 0.0, None, None, sent))
        if isinstance(outcome, list) and outcome[0] != Vote.REFUSED:
            raise RedisConnectionError(str(outcome[0]))
        return isinstance(outcome, Held)

    def release(self, resource: Encodable, key: Encodable, script: str) -> bool:
        (vote,) = self.origin.run(Operation.release([encode("resource", resource)], encode("key", key), script))
        if vote.is_failure:
            raise RedisConnectionError(str(vote))
        return vote == Vote.RELEASED

    def extend(self, resource: Encodable, key: Encodable, ttl: int) -> Vote:
        terms = encode("key", key), ttl, *_ALONE, None
        outcome = self.origin.run(Operation.extend([encode("resource", resource)], *terms))
        return Vote.EXTENDED if isinstance(outcome, Held) else outcome[0]

    def inspect(self, resource: Encodable) -> RawView:
        (found,) = self.origin.run(Operation.inspect(encode("resource", resource)))
        return found


Master: TypeAlias = ClientMaster | EngineMaster
"""One master. Each method raises one of :data:`FAILURES` if the master fails."""


def _check_inspects(clients: Iterable[object]) -> None:
    for client in clients:
        if not (callable(getattr(client, "get", None)) and callable(getattr(client, "pttl", None))):
            raise NotImplementedError(f"cannot inspect: a {type(client).__qualname__} has no get and pttl")


def _is_grant(reply: object) -> bool:
    """Return whether a reply to ``set`` is a grant.

    Raises:
        TypeError: it only promises an answer, as a coroutine or a pipeline does.
    """
    text = reply.decode(errors="replace") if isinstance(reply, bytes) else reply
    if is_deferred(reply) or isinstance(reply, (Awaitable, BaseException)) or is_pipeline(reply) or text == "QUEUED":
        raise TypeError(f"set returned a {type(reply).__name__}, which is no answer of a server: expected True or None")
    return bool(reply)


def _extension(reply: Any) -> Vote:
    """Return the vote for a reply to :data:`EXTEND_SCRIPT`."""
    return _EXTENSIONS.get(reply) or Vote.failure(f"unexpected reply: {reply!r:.80}")


def _raw_view(key: Any, ttl: int) -> RawView:
    """Return the result of a client's ``get`` and ``pttl``."""
    if key is None or ttl == _NO_SUCH_KEY:  # it may have expired after the `get`
        return None, None, None, 0
    return key if isinstance(key, bytes) else str(key).encode(), ttl if ttl >= 0 else None, None, 0


def _text_of(error: Exception) -> str:
    """Return the text of an error, or its name if it has no text."""
    return str(error) or type(error).__name__


# -- threads -----------------------------------------------------------------------------------------------------------


class Overrides(NamedTuple):
    """The methods of a manager that its caller may override.

    Attributes:
        owner: the name of the manager's class.
        new_key: makes the key of a try.
        lock_instance: the caller's :meth:`Redlock.lock_instance`, if it is overridden. It may accept other types of
            resources, and only it knows where the key is.
        unlock_instance: the caller's :meth:`Redlock.unlock_instance`, if it is overridden.
    """

    owner: str
    new_key: Callable[[], Encodable]
    lock_instance: Callable[..., object] | None
    unlock_instance: Callable[..., object] | None


class ClientBackend(Backend[None]):
    """Asks one master after another, through its client's methods or the caller's overrides."""

    def __init__(self, masters: Masters, settings: Settings, activity: Activity, overrides: Overrides) -> None:
        super().__init__(None, masters.names, settings, activity)
        self._errors = masters.health
        self._overrides = overrides
        self._masters: Sequence[Master] = (
            [ClientMaster(server, overrides.lock_instance) for server in masters.made()]
            if overrides.lock_instance or overrides.unlock_instance
            else [
                EngineMaster(engine, name) if engine else ClientMaster(server)
                for (server, engine), name in zip(masters.each(), masters.names, strict=True)
            ]
        )

    @classmethod
    def of(cls, masters: Masters, settings: Settings, activity: Activity, overrides: Overrides) -> "ClientBackend":
        """Return the backend for these masters: those of :mod:`redlock.testing` have their own."""
        world = InMemory.world_of(masters.made())
        kind: Callable[..., ClientBackend] = world.backend if world else cls
        return kind(masters, settings, activity, overrides)

    def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> ClientGrant | list[Vote]:
        """Acquire all resources with one key, or none of them.

        Raises:
            BaseException: an error of an override or a client that is not redis-py's. The masters are released before.
        """
        times = ttl_and_drift(ttl, self.drift_factor)
        if fencing:
            return [_UNFENCED] * len(self._masters)
        if not self._overrides.lock_instance:
            for resource in resources:
                check_type("resource", resource)
        votes: list[Vote] = []
        if times[0] <= times[1]:
            return votes
        names = self.in_redis(resources)
        for _ in attempts(retry):
            self.attempts += 1
            outcome = self._round(names, times, owner)
            if isinstance(outcome, ClientGrant):
                if self.taken is not None:
                    self.taken.append(outcome)
                return outcome
            votes = outcome
        return votes

    def _round(self, resources: Sequence[Encodable], times: tuple[int, int], owner: bytes) -> ClientGrant | list[Vote]:
        key = _key_of(owner, self._overrides.new_key())
        grant: ClientGrant | None = None
        start = now()
        try:
            votes = [self._ask(master, resources, key, times[0]) for master in self._masters]
            grant = _grant_of(votes, self.quorum, times, start, key)
        finally:
            if grant is None:
                _call_all(partial(self._undo_at, master, each, key) for each in resources for master in self._masters)
        return grant or votes

    def _ask(self, master: Master, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Vote:
        """Ask one master for all names, until one is not granted."""
        for resource in resources:
            try:
                granted = _is_grant(master.ask(resource, key, ttl))
            except FAILURES as error:
                self._errors.note(id(master.origin), master.name, _text_of(error))
                return Vote.failure(_text_of(error))
            self._errors.note(id(master.origin), master.name, None)
            if not granted:
                return Vote.REFUSED
        return Vote.GRANTED

    def _undo_at(self, master: Master, resource: Encodable, key: Encodable) -> None:
        if self._overrides.unlock_instance is None:
            self._release_at(master, resource, key)
            return
        try:
            self._overrides.unlock_instance(master.origin, resource, key)
        except Exception as error:  # noqa: BLE001 - the caller must learn why it has no lock, and not this
            _log_failure(self.activity.failing_releases, resource, master, error)

    def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        """Release on every master. A master counts as released if an overridden ``unlock_instance`` raises nothing.

        Raises:
            MultipleRedlockException: ``unlock_instance`` is overridden, and raised redis-py errors.
        """
        votes = _call_all(partial(self._release_one, each, key) for each in self.in_redis(resources))
        of_masters = zip(*votes, strict=True)
        return [next((each for each in of_one if each != Vote.RELEASED), Vote.RELEASED) for of_one in of_masters]

    def _release_one(self, resource: Encodable, key: Encodable) -> list[Vote]:
        if self._overrides.unlock_instance is None:
            check_type("resource", resource)
            check_type("key", key)
            return _call_all(partial(self._release_at, master, resource, key) for master in self._masters)
        errors = []
        for master in self._masters:
            try:
                self._overrides.unlock_instance(master.origin, resource, key)
            except RedisError as error:
                errors.append(error)
        if errors:
            raise MultipleRedlockException(errors)
        return [Vote.RELEASED] * len(self._masters)

    def _release_at(self, master: Master, resource: Encodable, key: Encodable) -> Vote:
        return _release_at(master, resource, key, self.script, self.activity.failing_releases)

    def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> ClientGrant | list[Vote]:
        self.check_extends()
        times, start = ttl_and_drift(ttl, self.drift_factor), now()
        names = self.in_redis(resources)
        votes = [extend_at(master, names, key, times[0]) for master in self._masters]
        return _grant_of(votes, self.quorum, times, start, key) or votes

    def check_extends(self) -> None:
        self._check_not_overridden("extend")

    def inspect(self, resource: Encodable) -> list[RawView]:
        self._check_not_overridden("inspect")
        _check_inspects(master.origin for master in self._masters if isinstance(master, ClientMaster))
        (name,) = self.in_redis((resource,))
        return [_inspect_at(master, name) for master in self._masters]

    def _check_not_overridden(self, what: str) -> None:
        if self._overrides.lock_instance:
            raise NotImplementedError(
                f"cannot {what}: lock_instance of {self._overrides.owner} is overridden, and only that knows how"
            )

    def _health(self) -> list[tuple[str | None, int, int]]:
        return [self._errors.of(id(master.origin)) for master in self._masters]


def _call_all(calls: Iterator[Callable[[], T]]) -> list[T]:
    """Make all calls, even if one raises, for example in a log handler. Return their results."""
    try:
        return [call() for call in calls]
    except Exception:
        _call_all(calls)  # the others
        raise


def unlock_instance(
    server: SupportsSetEval, resource: Encodable, key: Encodable, script: str, failing: set[object]
) -> None:
    """:meth:`Redlock.unlock_instance`."""
    _release_at(ClientMaster(server), resource, key, script, failing)


def _release_at(master: Master, resource: Encodable, key: Encodable, script: str, failing: set[object]) -> Vote:
    """Release on one master. Errors are logged as in redlock-py.

    Args:
        master: the master.
        resource: the name of the lock.
        key: the key of the lock.
        script: the script that releases it.
        failing: the manager's masters on which the last release failed. This updates it.

    Returns:
        Released, absent or the failure.
    """
    try:
        deleted = master.release(resource, key, script)
    except Exception as error:  # noqa: BLE001 - redlock-py's contract: an unlock does not raise
        _log_failure(failing, resource, master, error)
        return Vote.failure(_text_of(error))
    failing.discard(id(master.origin))
    return Vote.ABSENT if deleted == 0 else Vote.RELEASED


def _log_failure(failing: set[object], resource: Encodable, master: Master, error: Exception) -> None:
    # Errors of redis-py need no traceback.
    trace = None if isinstance(error, FAILURES) else error
    log_failure(failing, id(master.origin), ((resource,), master.name, _text_of(error)), trace)


def extend_at(master: Master, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Vote:
    """Set a new TTL on one master for all names, until one is not extended. Return its last answer."""
    vote = Vote.ABSENT
    for resource in resources:
        try:
            vote = master.extend(resource, key, ttl)
        except FAILURES as error:
            vote = Vote.failure(_text_of(error))
        if vote != Vote.EXTENDED:
            break
    return vote


def _inspect_at(master: Master, resource: Encodable) -> RawView:
    try:
        return master.inspect(resource)
    except FAILURES as error:
        return None, None, _text_of(error), 0


# -- asyncio -----------------------------------------------------------------------------------------------------------


class AsyncClientBackend(AsyncBackend[None]):
    """Asks all masters at once, through their clients' own async methods."""

    def __init__(self, clients: AsyncClients, names: Sequence[str], settings: Settings, activity: Activity) -> None:
        super().__init__(None, names, settings, activity)
        self._clients = clients.clients
        self._errors = clients.health

    @classmethod
    def of(
        cls, clients: AsyncClients, names: Sequence[str], settings: Settings, activity: Activity
    ) -> "AsyncClientBackend":
        """As :meth:`ClientBackend.of`."""
        world = InMemory.world_of(clients.clients)
        kind: Callable[..., AsyncClientBackend] = world.async_backend if world else cls
        return kind(clients, names, settings, activity)

    async def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> ClientGrant | list[Vote]:
        times = ttl_and_drift(ttl, self.drift_factor)
        if fencing:
            return [_UNFENCED] * len(self._clients)
        self.encoded(resources)  # refuses the names that the engine refuses
        votes: list[Vote] = []
        if times[0] <= times[1]:
            return votes
        names = self.in_redis(resources)
        tried, end = 0, math.inf if retry.timeout is None else now() + retry.timeout
        while await has_another_try(tried, retry, end):
            self.attempts += 1
            outcome = await self._round(names, times, owner)
            if isinstance(outcome, ClientGrant):
                return outcome
            tried, votes = tried + 1, outcome
        return votes

    async def _round(
        self, resources: Sequence[Encodable], times: tuple[int, int], owner: bytes
    ) -> ClientGrant | list[Vote]:
        key, start = _key_of(owner, (self.new_key or random_key)()), now()
        grant: ClientGrant | None = None
        try:
            asked = (self._ask(number, resources, key, times[0]) for number in range(len(self._clients)))
            # Wait for all of them, even if one raises: a release must not arrive before its `set`.
            votes: list[Vote] = []
            for answer in await asyncio.gather(*asked, return_exceptions=True):
                if isinstance(answer, BaseException):
                    raise answer
                votes.append(answer)
            grant = _grant_of(votes, self.quorum, times, start, key)
        finally:
            if grant is None:
                await self._release_all(resources, key)
        return grant or votes

    async def _ask(self, number: int, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Vote:
        """Ask one master for all names, until one is not granted."""
        try:
            for resource in resources:
                if not _is_grant(await self._clients[number].set(resource, key, nx=True, px=ttl)):
                    self._errors.note(number, self.names[number], None)
                    return Vote.REFUSED
        except FAILURES as error:
            self._errors.note(number, self.names[number], _text_of(error))
            return Vote.failure(_text_of(error))
        self._errors.note(number, self.names[number], None)
        return Vote.GRANTED

    async def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        _check(resources, key)
        votes = await self._release_all(self.in_redis(resources), key)
        log_failures(self.activity.failing_releases, resources, self.names, votes)
        return votes

    async def _release_all(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        return await _to_the_end(lambda: _all(self._release_at(each, resources, key) for each in self._clients))

    async def _release_at(self, client: Any, resources: Sequence[Encodable], key: Encodable) -> Vote:
        vote = Vote.RELEASED
        for resource in resources:
            try:
                if await client.eval(self.script, 1, resource, key) == 0 and vote == Vote.RELEASED:
                    vote = Vote.ABSENT
            except Exception as error:  # the others must be released all the same
                if not isinstance(error, FAILURES):
                    logger.debug("what a client raised", exc_info=True)
                vote = Vote.failure(_text_of(error))
        return vote

    async def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> ClientGrant | list[Vote]:
        _check(resources, key)
        times, start = ttl_and_drift(ttl, self.drift_factor), now()
        names = self.in_redis(resources)
        votes = await _all(_async_extend_at(each, names, key, times[0]) for each in self._clients)
        return _grant_of(votes, self.quorum, times, start, key) or votes

    async def extend_lease(self, lease: Holding, ttl: int) -> Reason | None:
        """Extend a lease. Return why it was not extended."""
        times = ttl_and_drift(ttl, self.drift_factor)
        if reason := lease.state.why_not:
            return reason
        outcome: Grant | list[Vote] | None = None
        try:
            outcome = await self.extend(lease.resources, lease.key, lease.state.capped_ttl(times[0]))
        finally:
            reason = self._end_extension(lease, times, outcome)
        return reason

    async def release_lease(self, lease: Holding) -> None:
        """Release a lease on every master, once, even if the caller is cancelled."""
        if lease.state.begin_release():
            await _to_the_end(lambda: self._release_lease(lease))

    async def _release_lease(self, lease: Holding) -> None:
        with self.activity.round_trip.timed():
            votes = await self.release(lease.resources, lease.key)
        self._end_release(lease, votes)

    async def inspect(self, resource: Encodable) -> list[RawView]:
        _check_inspects(self._clients)
        (name,) = self.encoded((resource,))
        return await asyncio.gather(*(_async_inspect_at(each, name) for each in self._clients))

    def _health(self) -> list[tuple[str | None, int, int]]:
        return [self._errors.of(number) for number in range(len(self._clients))]


# The releases in progress through clients' own methods.
releases: set[asyncio.Task[Any]] = set()


async def _to_the_end(release: Callable[[], Coroutine[Any, Any, T]]) -> T:
    """Release, even if the caller is cancelled. It waits for the release then, for :data:`GRACE` seconds at most."""
    task = start_task(release(), releases)
    try:
        return await asyncio.shield(task)
    except asyncio.CancelledError:
        await asyncio.wait((task,), timeout=GRACE)
        if task.cancelled():  # the end of `asyncio.run` cancels all tasks
            await asyncio.wait((start_task(release(), releases),), timeout=GRACE)
        raise


def _check(resources: Sequence[Encodable], key: Encodable) -> None:
    """Refuse the names and keys that the engine refuses."""
    for resource in resources:
        encode("resource", resource)
    encode("key", key)


async def _all(calls: Iterable[Coroutine[Any, Any, Vote]]) -> list[Vote]:
    return await asyncio.gather(*calls)


async def _async_extend_at(client: Any, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Vote:
    vote = Vote.ABSENT
    for resource in resources:
        try:
            vote = _extension(await client.eval(EXTEND_SCRIPT, 1, resource, key, ttl))
        except FAILURES as error:
            vote = Vote.failure(_text_of(error))
        if vote != Vote.EXTENDED:
            break
    return vote


async def _async_inspect_at(client: Any, resource: Encodable) -> RawView:
    try:
        return _raw_view(await client.get(resource), await client.pttl(resource))
    except FAILURES as error:
        return None, None, _text_of(error), 0


# -- both --------------------------------------------------------------------------------------------------------------


def _key_of(owner: bytes, key: Encodable) -> Encodable:
    """Return the key of a try, with its owner before it."""
    return owner + encode("key", key) if owner else key


def _grant_of(
    votes: list[Vote], quorum: int, times: tuple[int, int], start: float, key: Encodable
) -> ClientGrant | None:
    """Return the grant, or ``None`` without a quorum or if its validity is already over.

    Args:
        votes: the masters' votes.
        quorum: how many masters must agree.
        times: ttl and drift in milliseconds.
        start: when the first master was asked.
        key: the key of the lock.
    """
    left = validity(votes, quorum, *times, start, now())
    return ClientGrant(left[1], key, votes) if left else None
