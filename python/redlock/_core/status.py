"""The types returned by ``status()`` and ``locks()``, and the code that derives them from the servers' keys."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any, Literal, NamedTuple, TypeAlias

from redlock._core.types import digest, printable
from redlock._redlock import SHARED_MARKER, Outcome, majority

Entry: TypeAlias = tuple[bytes, bytes | None, str | None, int | None]
"""One key on one server: its name, its value (strings only), its type, and its TTL in milliseconds (if any).

A read-locked name has an additional entry of type ``"reader"`` for each reader.
"""

# The formats of a lease's lock value (src/key.rs) and of redlock-py's. The latter is random letters and digits, so a
# value that is mostly digits does not match.
_LEASE_KEY = re.compile(rb"(?:([^\x00-\x1f]{1,256}?):)??redlock/([\w.-]*)/(\d{1,10})/(\d{1,13})/[\w.:@+=/-]{1,256}")
_PLAIN_KEY = re.compile(rb"(?!(?:\D*\d){16})[A-Za-z0-9]{22}")
# The suffix that the SHORTEN script appends to the lock value when a lock is released within its `min_hold`.
RELEASED = b":released"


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
        digest: 16 hexadecimal digits that differ for each acquisition, or ``None`` for a foreign key. The lock value
            itself is not exposed, because any client could use it to release the lock.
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
        return max(0.0, (datetime.now(timezone.utc) - self.since).total_seconds()) if self.since else None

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
        servers: The number of servers on which the oldest holder was found.
        holders: All holders, oldest first. Only semaphores and read locks can have more than one.
    """

    name: Any
    owner: str | None
    since: datetime | None
    remaining: float | None
    waiting: int
    servers: int
    holders: tuple[Holder, ...]

    @classmethod
    def _from_holders(cls, name: Any, holders: Iterable[Holder], waiting: int) -> "LockStatus":
        first, *others = sorted(holders, key=lambda holder: (oldest_first(holder), holder.permit))
        owner = first.owner or (None if first.host is None else f"{first.host}:{first.pid}")
        return cls(name, owner, first.since, first.remaining, waiting, first.servers, (first, *others))


def oldest_first(held: Holder | LockStatus) -> float:
    """Return a sort key that orders by acquisition time, with unknown times last."""
    return held.since.timestamp() if held.since else math.inf


def is_lease_key(key: bytes) -> bool:
    """Return whether a lock value is in the lease format, which identifies the holder."""
    return bool(_LEASE_KEY.fullmatch(key))


def is_lock(key: bytes | None, ttl_ms: int | None) -> bool:
    """Return whether a value looks like a lock created by this library or redlock-py. Such locks always have a TTL."""
    if key is None or ttl_ms is None:
        return False
    return key == SHARED_MARKER or bool(_PLAIN_KEY.fullmatch(key.removesuffix(RELEASED)) or is_lease_key(key))


def holders_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, Holder]:
    """Map each Redis key to the holder found on the most servers. All readers together count as one holder."""
    copies = _group_copies(entry for entry in entries if entry[2] != "reader")
    most_last = sorted(copies.items(), key=lambda item: len(item[1]))
    return {name: _build_holder(key, found, quorum) for (name, key), found in most_last}


def readers_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, list[Holder]]:
    """Map each Redis key to the readers found on any server."""
    readers = defaultdict(list)
    for (name, key), found in _group_copies(entry for entry in entries if entry[2] == "reader").items():
        readers[name].append(_build_holder(key, found, quorum)._replace(state="shared", type="string"))
    return readers


def _group_copies(entries: Iterable[Entry]) -> "dict[tuple[bytes, bytes | None], list[_Copy]]":
    copies = defaultdict(list)
    for name, key, kind, ttl_ms in entries:
        copies[name, key and key.removesuffix(RELEASED)].append(_Copy(key, kind, ttl_ms))
    return copies


class _Copy(NamedTuple):
    """One server's copy of a lock: its value, Redis type and TTL."""

    key: bytes | None
    type: str | None
    ttl_ms: int | None


def _build_holder(key: bytes | None, copies: Sequence[_Copy], quorum: int) -> Holder:
    ttls = sorted((math.inf if each.ttl_ms is None else each.ttl_ms for each in copies), reverse=True)
    ttl_ms = ttls[:quorum][-1]
    remaining = None if ttl_ms == math.inf else ttl_ms / 1000
    holder = Holder("foreign", 1, None, None, None, None, remaining, len(copies), None, copies[0].type)
    if key is None or not any(is_lock(each.key, each.ttl_ms) for each in copies):
        return holder
    if record := _LEASE_KEY.fullmatch(key):
        owner, host, pid, since_ms = record.groups()
        return holder._replace(
            state="held" if all(each.key == key for each in copies) else "min_hold",
            owner=owner.decode(errors="replace") if owner else None,
            host=host.decode(),
            pid=int(pid),
            since=datetime.fromtimestamp(int(since_ms) / 1000, timezone.utc),
            digest=digest(key),
        )
    return holder._replace(state="shared" if key == SHARED_MARKER else "unverified", digest=digest(key))


def majority_holders(outcome: Outcome) -> list[Holder]:
    """Return the holders found on a majority of servers when an acquisition gave up, oldest first."""
    quorum = majority(len(outcome.names))
    # The engine did not read TTLs, so treat every value in a lock format as a lock.
    found = holders_by_name(((name, key, kind, 0) for name, key, kind, _ in outcome.entries), quorum)
    return sorted((holder for holder in found.values() if holder.servers >= quorum), key=oldest_first)


def describe_holders(holders: Sequence[Holder]) -> str:
    """Describe a non-empty result of :func:`majority_holders`: the oldest holder, and its age if known."""
    oldest = holders[0]
    if oldest.age is None:
        return str(oldest)
    who = f"the min_hold of {oldest}" if oldest.state == "min_hold" else oldest
    others = ", and by others" if len({each.digest for each in holders}) > 1 else ""
    return f"{who}, which acquired it {oldest.age:.1f} s ago{others}"
