"""The types returned by ``status()`` and ``locks()``, and the code that derives them from the servers' keys."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any, Literal, NamedTuple

from redlock._core.types import digest
from redlock._redlock import (
    LEASE_PATTERN,
    PLAIN_PATTERN,
    READ_LOCK_MARKER,
    RELEASED_SUFFIX,
    Outcome,
    printable,
    short_repr,
)

_LEASE_VALUE = re.compile(LEASE_PATTERN)
_PLAIN_VALUE = re.compile(PLAIN_PATTERN)


class Entry(NamedTuple):
    """One Redis key on one server. A read-locked name has an additional entry for each reader.

    Attributes:
        name: The Redis key, including the manager's prefix.
        value: The stored value, or ``None`` if it is not a string.
        type: The Redis type, or ``"reader"`` for a reader's entry.
        ttl_ms: The TTL, or ``None`` if the key never expires.
    """

    name: bytes
    value: bytes | None
    type: str | None
    ttl_ms: int | None


class Holder(NamedTuple):
    """One holder of a lock or a semaphore permit. ``str(holder)`` gives a short description.

    Attributes:
        state: ``"held"``; ``"shared"`` for a reader; ``"min_hold"`` if the holder has released the lock but
            ``min_hold`` still keeps other clients out; ``"unverified"`` if the value merely looks like one from
            :meth:`Redlock.lock` (22 letters and digits with a TTL, which could also be a session ID); or ``"foreign"``
            if the key is used for something else, such as another library's lock or application data.
        permit: The permit number, starting at 1. Always 1 for a mutex.
        owner: The holder's ``owner`` label, or ``None`` if there is none.
        host: The holder's machine or container name. ``host``, ``pid`` and ``since`` are ``None`` for a foreign key,
            and for a lock from :meth:`Redlock.lock`, whose value uses redlock-py's format.
        pid: The holder's process ID on that host.
        since: When the lock was acquired, in UTC, according to the holder's clock.
        remaining: Seconds until a majority no longer has the lock, unless it is renewed, or ``None`` if the key never
            expires.
        servers: The number of servers on which this holder was found.
        digest: 16 hexadecimal digits that differ for each acquisition, or ``None`` for a foreign key. Accepted by
            :meth:`Redlock.force_release`. The lock value itself is not exposed, because it proves ownership.
        type: The Redis type of the key, such as ``"string"`` or ``"hash"``, or ``None`` if the server does not report
            it.
    """

    state: Literal["held", "shared", "min_hold", "unverified", "foreign"]
    permit: int
    owner: str | None
    host: str | None
    pid: int | None
    since: datetime | None
    remaining: float | None
    servers: int
    digest: str | None
    type: str | None

    @property
    def age(self) -> float | None:
        """Seconds since the lock was acquired, or ``None`` if unknown. Subject to clock skew between the two hosts."""
        return _age(self.since)

    def __str__(self) -> str:
        """Return the owner, host and process ID, or a description of the key if those are unknown."""
        if self.state == "foreign":
            content = f"a Redis {self.type}" if self.type else "data"
            return f"another program (the key contains {content} that this library did not write)"
        if self.state == "unverified":
            return f"lock() or other data (unverified, {self.digest})"
        if self.host is None:
            return "readers"
        process = f"{self.host}:{self.pid}"
        return f"{printable(self.owner)} ({process})" if self.owner else process


class Waiter(NamedTuple):
    """One process or event loop in a lock's wait queue.

    Attributes:
        host: The waiter's machine or container name. All fields are ``None`` if the waiter did not identify itself.
        pid: The waiter's process ID on that host.
        since: When it joined the queue, in UTC, according to its own clock. All its waiting calls share one
            position, and it rejoins after each turn, so a single call may have waited for more or less time.
    """

    host: str | None
    pid: int | None
    since: datetime | None

    @property
    def age(self) -> float | None:
        """Seconds since joining the queue, or ``None`` if unknown. Subject to clock skew between the two hosts."""
        return _age(self.since)

    def __str__(self) -> str:
        """Return the host and process ID, if known."""
        return "an unknown process" if self.host is None else f"{self.host}:{self.pid}"


class LockStatus(NamedTuple):
    """The status of a held lock, or of a semaphore with at least one permit held.

    Attributes:
        name: The lock name, without the manager's prefix. From ``locks()``, this is a ``str``, or ``bytes`` if the name
            is not valid UTF-8.
        owner: The oldest holder's ``owner`` label, or else its ``"host:pid"``, or ``None`` if neither is known.
        since: When the oldest holder acquired the lock, in UTC, or ``None`` if unknown.
        remaining: Seconds until the oldest holder's lock expires, unless it is renewed, or ``None`` if it never
            expires.
        waiting: The number of waiting processes. All threads in a process count as one waiter, as does each event loop.
            Custom clients and in-memory servers do not use the queue, and report 0.
        servers: The number of servers on which the oldest holder was found.
        holders: All holders, oldest first. Only semaphores and read locks can have more than one.
        waiters: The first 100 of the ``waiting`` processes, in queue order, from the server that lists the most. A dead
            process can stay listed for about two seconds. Empty without the ``ZRANGE`` permission.
    """

    name: Any
    owner: str | None
    since: datetime | None
    remaining: float | None
    waiting: int
    servers: int
    holders: tuple[Holder, ...]
    waiters: tuple[Waiter, ...] = ()

    @classmethod
    def _from_holders(
        cls, name: Any, holders: Iterable[Holder], waiting: int, tickets: Iterable[bytes]
    ) -> "LockStatus":
        oldest, *others = sorted(holders, key=lambda holder: (oldest_first(holder), holder.permit))
        process = None if oldest.host is None else f"{oldest.host}:{oldest.pid}"
        return cls(
            name=name,
            owner=oldest.owner or process,
            since=oldest.since,
            remaining=oldest.remaining,
            waiting=waiting,
            servers=oldest.servers,
            holders=(oldest, *others),
            waiters=tuple(_build_waiter(ticket) for ticket in tickets),
        )


def _age(since: datetime | None) -> float | None:
    if not since:
        return None
    elapsed = datetime.now(timezone.utc) - since
    return max(0.0, elapsed.total_seconds())


def _parse_since(fields: re.Match[bytes]) -> datetime:
    return datetime.fromtimestamp(int(fields["since_ms"]) / 1000, timezone.utc)


def _build_waiter(ticket: bytes) -> Waiter:
    """Describe the owner of a ticket, which looks like a lease's value with the queue's own fields as its ``owner``."""
    fields = _LEASE_VALUE.fullmatch(ticket)
    if not fields:
        return Waiter(host=None, pid=None, since=None)
    return Waiter(host=fields["host"].decode(), pid=int(fields["pid"]), since=_parse_since(fields))


def parse_digest(holder: object) -> str:
    """Return the digest that identifies ``holder``, which is a :class:`Holder` or a digest as a person may paste it."""
    if isinstance(holder, Holder):
        if holder.digest is None:
            raise ValueError(f"holder has no digest, because it is {holder}")
        return holder.digest
    if not isinstance(holder, str):
        raise TypeError(f"holder must be a Holder from status().holders, or its digest, not {type(holder).__name__}")
    text = holder.strip().lower()
    if not re.fullmatch("[0-9a-f]{16}", text):
        raise ValueError(f"holder must be a digest of 16 hexadecimal digits, not {short_repr(holder)}")
    return text


def digest_of(entry: Entry) -> str | None:
    """Return the :attr:`Holder.digest` of an entry, or ``None`` if it has no value."""
    return None if entry.value is None else digest(entry.value.removesuffix(RELEASED_SUFFIX))


def list_entries(outcome: Outcome) -> list[Entry]:
    """Return the keys that an operation found on the servers."""
    return [Entry(*fields) for fields in outcome.entries]


def oldest_first(held: Holder | LockStatus) -> float:
    """Return a sort key that orders by acquisition time, with unknown times last."""
    return held.since.timestamp() if held.since else math.inf


def is_lease_value(value: bytes) -> bool:
    """Return whether a lock value is in the lease format, which identifies the holder."""
    return bool(_LEASE_VALUE.fullmatch(value))


def is_lock(entry: Entry) -> bool:
    """Return whether a key looks like a lock created by this library or redlock-py. Such locks always have a TTL."""
    if entry.value is None or entry.ttl_ms is None:
        return False
    is_plain = bool(_PLAIN_VALUE.fullmatch(entry.value.removesuffix(RELEASED_SUFFIX)))
    return is_plain or entry.value == READ_LOCK_MARKER or is_lease_value(entry.value)


def holders_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, Holder]:
    """Map each Redis key to the holder found on the most servers. All readers together count as one holder."""
    groups = _group_copies(entry for entry in entries if entry.type != "reader")
    holders = {}
    # Smallest group first, so that a larger group for the same name replaces it.
    for name, value in sorted(groups, key=lambda group: len(groups[group])):
        holders[name] = _build_holder(value, groups[name, value], quorum)
    return holders


def readers_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, list[Holder]]:
    """Map each Redis key to the readers found on any server."""
    groups = _group_copies(entry for entry in entries if entry.type == "reader")
    readers = defaultdict(list)
    for (name, value), copies in groups.items():
        reader = _build_holder(value, copies, quorum)
        readers[name].append(reader._replace(state="shared", type="string"))
    return readers


def _group_copies(entries: Iterable[Entry]) -> dict[tuple[bytes, bytes | None], list[Entry]]:
    """Group the servers' copies of each lock by ``(name, value)``, ignoring :data:`RELEASED_SUFFIX`."""
    groups = defaultdict(list)
    for entry in entries:
        value = None if entry.value is None else entry.value.removesuffix(RELEASED_SUFFIX)
        groups[entry.name, value].append(entry)
    return groups


def _remaining_on_quorum(copies: Sequence[Entry], quorum: int) -> float | None:
    """Return the seconds until fewer than ``quorum`` copies remain, or ``None`` if that never happens.

    If there are already fewer, return the shortest TTL.
    """
    ttls = [math.inf if entry.ttl_ms is None else entry.ttl_ms for entry in copies]
    longest = sorted(ttls, reverse=True)[:quorum]
    ttl_ms = longest[-1]
    return None if ttl_ms == math.inf else ttl_ms / 1000


def _build_holder(value: bytes | None, copies: Sequence[Entry], quorum: int) -> Holder:
    """Describe the holder of one lock value, in as much detail as the value's format allows."""
    holder = Holder(
        state="foreign",
        permit=1,
        owner=None,
        host=None,
        pid=None,
        since=None,
        remaining=_remaining_on_quorum(copies, quorum),
        servers=len(copies),
        digest=None,
        type=copies[0].type,
    )
    if value is None or not any(is_lock(entry) for entry in copies):
        return holder

    fields = _LEASE_VALUE.fullmatch(value)
    if not fields:
        return holder._replace(state="shared" if value == READ_LOCK_MARKER else "unverified", digest=digest(value))

    has_released_suffix = any(entry.value != value for entry in copies)
    return holder._replace(
        state="min_hold" if has_released_suffix else "held",
        owner=fields["owner"].decode(errors="replace") if fields["owner"] else None,
        host=fields["host"].decode(),
        pid=int(fields["pid"]),
        since=_parse_since(fields),
        digest=digest(value),
    )


def quorum_holders(outcome: Outcome, quorum: int) -> list[Holder]:
    """Return the holders found on at least ``quorum`` servers when an acquisition gave up, oldest first."""
    # The engine did not read TTLs, so treat every value in a lock format as a lock.
    entries = [entry._replace(ttl_ms=0) for entry in list_entries(outcome)]
    holders = holders_by_name(entries, quorum).values()
    return sorted((holder for holder in holders if holder.servers >= quorum), key=oldest_first)


def describe_holders(holders: Sequence[Holder]) -> str:
    """Describe a non-empty result of :func:`quorum_holders`: the oldest holder, and its age if known."""
    oldest = holders[0]
    if oldest.age is None:
        return str(oldest)
    who = f"the min_hold of {oldest}" if oldest.state == "min_hold" else oldest
    others = ", and by others" if len({each.digest for each in holders}) > 1 else ""
    return f"{who}, which acquired it {oldest.age:.1f} s ago{others}"
