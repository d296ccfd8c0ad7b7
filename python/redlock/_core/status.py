"""Who holds which lock: the results of ``status`` and ``locks``, and how they are made from the servers' keys."""

import math
import re
from collections import defaultdict
from collections.abc import Iterable, Sequence
from datetime import datetime, timezone
from typing import Any, Literal, NamedTuple, TypeAlias

from redlock._core.types import digest, printable
from redlock._redlock import SHARED_MARKER, Outcome, majority

Entry: TypeAlias = tuple[bytes, bytes | None, str | None, int | None]
"""What one server has: a name, its value if it is a string, its type, and its milliseconds if it expires.

A name that readers hold also has an entry of the type ``"reader"`` for each of them.
"""

# The key of a lease (src/key.rs), and that of redlock-py. Random letters and digits are never mostly digits.
_LEASE_KEY = re.compile(rb"(?:([^\x00-\x1f]{1,256}?):)??redlock/([\w.-]*)/(\d{1,10})/(\d{1,13})/[\w.:@+=/-]{1,256}")
_PLAIN_KEY = re.compile(rb"(?!(?:\D*\d){16})[A-Za-z0-9]{22}")
# What the script SHORTEN adds.
RELEASED = b":released"


class Holder(NamedTuple):
    """One holder of a lock, or of a permit of a semaphore. ``str`` describes it in a few words.

    Attributes:
        state: ``"held"``; ``"shared"`` for a reader; ``"min_hold"`` if the holder has released it, and only
            ``min_hold`` keeps the name; ``"unverified"`` if the value only looks like that of :meth:`Redlock.lock`,
            22 letters and digits with a TTL, as a session ID may; or ``"foreign"`` if the name is in use for something
            else, such as another library's lock or other data.
        permit: the number of its permit, from 1. A mutex has the one permit 1.
        owner: the ``owner`` that it has given; otherwise ``None``.
        host: the name of its machine or container. ``host``, ``pid`` and ``since`` are ``None`` for a lock of
            :meth:`Redlock.lock`, whose key has redlock-py's form, and for a foreign key.
        pid: its process ID there.
        since: when it got the lock, in UTC, by the clock of its host.
        remaining: seconds until no majority has the lock, unless it is renewed; ``None`` if the key never expires.
        servers: on how many servers it was found.
        digest: 16 hexadecimal digits that differ for each grant; ``None`` for a foreign key. The key itself is not
            shown, since any client can release the lock with it.
        type: the type of the key in Redis, such as ``"string"`` or ``"hash"``; ``None`` if the server does not say.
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
        """Seconds since the grant, if that is known. This is as exact as the clocks of both hosts agree."""
        return max(0.0, (datetime.now(timezone.utc) - self.since).total_seconds()) if self.since else None

    def __str__(self) -> str:
        """Return its owner, host and process, or what is known instead."""
        if self.state == "foreign":
            return f"another program (a {self.type or 'key of another type'})"
        if self.state == "unverified":
            return f"lock() or other data (unverified, {self.digest})"
        if self.host is None:
            return "readers"
        process = f"{self.host}:{self.pid}"
        return f"{printable(self.owner)} ({process})" if self.owner else process


class LockStatus(NamedTuple):
    """A lock that is held, or a semaphore of which a permit is held.

    Attributes:
        name: its name, without the manager's prefix. In a list it is a ``str``, or ``bytes`` if it is not UTF-8.
        owner: the ``owner`` that the oldest holder has given, or else its ``"host:pid"``; ``None`` if neither is known.
        since: when the oldest holder got it, in UTC; ``None`` if that is not known.
        remaining: seconds until the hold of the oldest holder expires, unless it is renewed; ``None`` if it never does.
        waiting: how many processes wait for it. All threads of a process count as one, and so does each event loop.
        servers: on how many servers the oldest holder was found.
        holders: all holders, the oldest first. Only a semaphore and a lock with readers have several.
    """

    name: Any
    owner: str | None
    since: datetime | None
    remaining: float | None
    waiting: int
    servers: int
    holders: tuple[Holder, ...]

    @classmethod
    def _of(cls, name: Any, holders: Iterable[Holder], waiting: int) -> "LockStatus":
        first, *others = sorted(holders, key=lambda holder: (oldest_first(holder), holder.permit))
        owner = first.owner or (None if first.host is None else f"{first.host}:{first.pid}")
        return cls(name, owner, first.since, first.remaining, waiting, first.servers, (first, *others))


def oldest_first(held: Holder | LockStatus) -> float:
    """Return the key for sorting. Those whose age is not known come last."""
    return held.since.timestamp() if held.since else math.inf


def is_lease_key(key: bytes) -> bool:
    """Whether a key records its holder, as that of a lease does."""
    return bool(_LEASE_KEY.fullmatch(key))


def is_lock(key: bytes | None, ttl_ms: int | None) -> bool:
    """Whether a value looks like a lock of this library or of redlock-py. These always expire."""
    if key is None or ttl_ms is None:
        return False
    return key == SHARED_MARKER or bool(_PLAIN_KEY.fullmatch(key.removesuffix(RELEASED)) or is_lease_key(key))


def holders_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, Holder]:
    """Return for each name in Redis the holder that has it on most servers. All readers together are one holder."""
    copies = _copies(entry for entry in entries if entry[2] != "reader")
    most_last = sorted(copies.items(), key=lambda item: len(item[1]))
    return {name: _holder(key, found, quorum) for (name, key), found in most_last}


def readers_by_name(entries: Iterable[Entry], quorum: int) -> dict[bytes, list[Holder]]:
    """Return for each name in Redis the readers that any server has."""
    readers = defaultdict(list)
    for (name, key), found in _copies(entry for entry in entries if entry[2] == "reader").items():
        readers[name].append(_holder(key, found, quorum)._replace(state="shared", type="string"))
    return readers


def _copies(entries: Iterable[Entry]) -> "dict[tuple[bytes, bytes | None], list[_Copy]]":
    copies = defaultdict(list)
    for name, key, kind, ttl_ms in entries:
        copies[name, key and key.removesuffix(RELEASED)].append(_Copy(key, kind, ttl_ms))
    return copies


class _Copy(NamedTuple):
    """What one server has under a name."""

    key: bytes | None
    type: str | None
    ttl_ms: int | None


def _holder(key: bytes | None, copies: Sequence[_Copy], quorum: int) -> Holder:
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
    # The engine has read no TTLs, so each key that has the form of a lock counts as one.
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
