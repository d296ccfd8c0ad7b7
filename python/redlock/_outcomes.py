"""Shows the masters' votes to callers, in exceptions, attempts, views and the log."""

import logging
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any, NamedTuple

from redlock._exceptions import CannotObtainLock, FencingUnavailable, LockContended, LockLost, QuorumUnavailable
from redlock._redlock import Vote, why_not_granted
from redlock._types import Encodable, Lock, NotDone, NotObtained, RawView, Reason

logger = logging.getLogger("redlock")

# A key with an owner: other clients may have keys of any form.
_OWNED = re.compile(rb"(.+):[A-Za-z0-9]{22}", re.DOTALL)

_LOSSES: dict[Reason, str] = {
    "expired": "its time is over, or the masters no longer have it",
    "taken over": "another client holds it",
    "unavailable": "no quorum of masters extended it in time",
    "forked": "it belongs to the parent process",
    "released": "it has been released",
}


# -- exceptions --------------------------------------------------------------------------------------------------------


def why_not_obtained(votes: Sequence[Vote], quorum: int, *, is_timeout: bool) -> NotObtained:
    """Return why a call got no lock; see :func:`refusal`."""
    if why_not_granted(votes, quorum) != "contended":
        return "unavailable"
    return "timeout" if is_timeout else "contended"


def refusal(resource: Any, masters: Sequence[tuple[str, Vote]], quorum: int, *, is_timeout: bool) -> CannotObtainLock:
    """Return the exception for an acquire that failed.

    Args:
        resource: the resource, as the caller passed it.
        masters: each one's name and its vote in the last round.
        quorum: how many had to grant.
        is_timeout: whether the call waited until its timeout.
    """
    votes, failed = in_words(masters), in_words(failures(masters))
    kind: type[CannotObtainLock]
    replies = [vote for _, vote in masters]
    why, reason = why_not_granted(replies, quorum), why_not_obtained(replies, quorum, is_timeout=is_timeout)
    if why == "unfenced":
        kind, what = FencingUnavailable, f"no fencing token for {resource!r:.80}"
    elif why == "contended":
        kind, what = LockContended, f"{resource!r:.80} is held by others"
    else:
        kind, what = QuorumUnavailable, f"no quorum for {resource!r:.80}"
    return kind(f"{what}: {_listed(votes)}", resource=resource, reason=reason, masters=votes, failed=failed)


def loss(resource: Any, reason: Reason) -> LockLost:
    """Return the exception for a lease that cannot be relied on."""
    return LockLost(f"{resource!r:.80} is not held: {_LOSSES[reason]}", resource=resource, reason=reason)


def failures(masters: Iterable[tuple[str, Vote]]) -> list[tuple[str, Vote]]:
    """Return the masters that gave no vote."""
    return [(name, vote) for name, vote in masters if vote.is_failure]


def in_words(masters: Iterable[tuple[str, Vote]]) -> list[tuple[str, str]]:
    """Return each master's name and its vote as text."""
    return [(name, str(vote)) for name, vote in masters]


def _listed(masters: Iterable[tuple[str, str]]) -> str:
    return ", ".join(f"{name} {vote}" for name, vote in masters)


# -- attempts ----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True)
class Attempt:
    """The result of :meth:`Redlock.try_lock`, :meth:`Redlock.try_unlock` or :meth:`Redlock.try_extend`.

    It is true if the call succeeded.

    Attributes:
        lock: the lock that is held now; ``None`` after a failure, and after ``try_unlock``.
        reason: ``None`` if it succeeded, else why not: ``"contended"`` (others hold it: ``try_lock``), ``"taken over"``
            (the same: ``try_extend``), ``"expired"`` (its time is over, or the masters do not have it with this key) or
            ``"unavailable"`` (no quorum of masters answered in time; some of them may have obeyed).
        masters: each master and its last answer: ``"granted"``, ``"refused"``, ``"released"``, ``"extended"``,
            ``"absent"``, ``"taken"``, ``"not asked"``, ``"not awaited"``, ``"no answer"`` or the text of its error.
        failed: the masters that gave no vote, and why.
    """

    lock: Lock | None = field(repr=False)  # with its key, any caller can release it
    reason: NotDone | None
    masters: tuple[tuple[str, str], ...]
    failed: tuple[tuple[str, str], ...]

    def __bool__(self) -> bool:
        return self.reason is None


def attempt(names: Iterable[str], votes: Iterable[Vote], reason: NotDone | None, lock: Lock | None = None) -> Attempt:
    """Return an attempt with the masters' names and votes."""
    masters = list(zip(names, votes, strict=False))
    return Attempt(lock, reason, tuple(in_words(masters)), tuple(in_words(failures(masters))))


# -- views -------------------------------------------------------------------------------------------------------------


class MasterView(NamedTuple):
    """What one master knows about a lock.

    Attributes:
        master: the name of the master.
        holder: a digest of the holder's key, equal to its :attr:`Lease.holder`; ``None`` if the lock is free there. It
            is not the key itself, with which any client can release the lock.
        ttl_ms: milliseconds until the lock expires there; ``None`` if it is free, or never expires.
        error: why the master could not answer; then ``holder`` and ``ttl_ms`` are ``None``.
        waiting: how many calls wait in the queue for the lock. One of the masters keeps it; the others have 0. Only one
            call of a process is in the queue at a time, and the others wait behind it.
        owner: the ``owner`` that the holder gave to :meth:`Redlock.acquire`; ``None`` if it gave none.
    """

    master: str
    holder: str | None
    ttl_ms: int | None
    error: str | None
    waiting: int = 0
    owner: str | None = None


def views(names: Iterable[str], found: Iterable[RawView]) -> list[MasterView]:
    """Return what the masters know, with their names and without keys."""
    return [
        MasterView(name, None if key is None else digest(key), ttl_ms, error, waiting, owner_of(key))
        for name, (key, ttl_ms, error, waiting) in zip(names, found, strict=False)
    ]


def held_on(masters: Sequence[MasterView], quorum: int) -> list[MasterView]:
    """Return the masters that have the lock for the same holder, if they are a quorum; otherwise an empty list."""
    for holder in {each.holder for each in masters if each.holder is not None}:
        agreed = [each for each in masters if each.holder == holder]
        if len(agreed) >= quorum:
            return agreed
    return []


def is_locked(resource: Encodable, masters: Sequence[MasterView], quorum: int) -> bool:
    """Whether a quorum has the lock for one holder.

    Raises:
        QuorumUnavailable: too few masters answered to tell.
    """
    failed = [(each.master, each.error) for each in masters if each.error is not None]
    if len(masters) - len(failed) < quorum:
        message = f"no quorum for {resource!r:.80}: {_listed(failed)}"
        raise QuorumUnavailable(message, resource=resource, reason="unavailable", masters=failed, failed=failed)
    return bool(held_on(masters, quorum))


def keys_of(found: Iterable[RawView]) -> list[bytes]:
    """Return the different keys that masters have for a lock."""
    return list({key: None for key, *_ in found if key is not None})


def is_released(
    resource: Encodable, masters: Sequence[MasterView], released: Sequence[Sequence[Vote]], quorum: int
) -> bool:
    """Return whether a forced release has ended a lock.

    Args:
        resource: the resource, for errors.
        masters: what each master knew about the lock before.
        released: for each key, the masters' answers to its release.
        quorum: how many masters must have answered.

    Raises:
        QuorumUnavailable: fewer masters answered.
    """
    is_locked(resource, masters, quorum)
    for votes in released:
        answered = [vote for vote in votes if not vote.is_failure]
        if len(answered) < quorum:
            names = [each.master for each in masters]
            raise refusal(resource, list(zip(names, votes, strict=True)), quorum, is_timeout=False)
    return any(Vote.RELEASED in votes for votes in released)


def owner_of(key: bytes | None) -> str | None:
    """Return the owner that a key begins with, or ``None``."""
    found = _OWNED.fullmatch(key or b"")
    return found[1].decode(errors="replace") if found else None


def digest(key: bytes) -> str:
    """Return 16 hexadecimal digits that tell holders apart and do not reveal the key."""
    return sha256(key).hexdigest()[:16]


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


def as_text(resource: Encodable) -> str:
    """Return a resource as text. `str` of bytes is an error under ``python -bb``."""
    return resource if isinstance(resource, str) else repr(resource)
