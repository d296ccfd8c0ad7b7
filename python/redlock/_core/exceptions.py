"""The exceptions that callers catch, and how they are made from the servers' votes."""

from collections.abc import Iterable, Sequence
from typing import Any

from redlock._core.status import describe_holders, majority_holders
from redlock._core.types import Encodable, NotObtained, Reason, as_text
from redlock._redlock import Outcome


class RedlockError(Exception):
    """Base class of all exceptions that this library defines.

    Invalid arguments and misuse raise built-in exceptions instead, such as ``TypeError`` and ``ValueError``.
    """

    __module__ = "redlock"


class CannotObtainLock(RedlockError):
    """No lease was granted, or no servers were given.

    Attributes:
        name: the name of the lock, as the caller passed it; ``None`` if no servers were given.
        reason: ``"contended"`` (others hold it), ``"timeout"`` (they still held it at the end of the timeout) or
            ``"unavailable"`` (no majority of the servers answered).
        servers: for each server, a pair of its address and its answer in the last round: ``"granted"``, ``"refused"``,
            ``"not asked"``, ``"no answer"`` or the text of its error.
        failed: for each server that could not be used, a pair of its address and the text of its error.
    """

    __module__ = "redlock"  # where redlock-py has it: in tracebacks, logs and pickles

    def __init__(
        self,
        *args: object,
        name: Any = None,
        reason: NotObtained | None = None,
        servers: Sequence[tuple[str, str]] = (),
        failed: Sequence[tuple[str, str]] = (),
    ) -> None:
        super().__init__(*args)  # the message alone: pickle makes the copy of `args` and adds the attributes
        self.name: Any = name
        self.reason: NotObtained | None = reason
        self.servers: Sequence[tuple[str, str]] = servers
        self.failed: Sequence[tuple[str, str]] = failed


class LockContended(CannotObtainLock):
    """Others hold the lock. ``reason`` is ``"timeout"`` if the call waited until its timeout, else ``"contended"``.

    After a wait, the message names the holder and its age, if the servers tell that within 0.1 seconds.
    """

    __module__ = "redlock"


class QuorumUnavailable(CannotObtainLock):
    """Too few servers could be used to grant the lock, or to report its holder: ``reason`` is ``"unavailable"``.

    The message gives the cause for each server, such as a timeout or failed authentication.
    """

    __module__ = "redlock"


class FencingUnavailable(CannotObtainLock):
    """No majority of the servers runs the scripts of a fencing token, or allows us to run them.

    ``reason`` is ``"unavailable"``. No lock without a token was taken instead.
    """

    __module__ = "redlock"


class LockLost(RedlockError):
    """A lease has ended, or cannot be relied on.

    Attributes:
        name: the name of the lock.
        reason: ``"expired"`` (its time is over, or the servers no longer have it), ``"taken over"`` (another client
            holds it), ``"unavailable"`` (no majority answered in time to extend it), ``"forked"`` (it belongs to the
            parent process) or ``"released"``.
    """

    __module__ = "redlock"

    def __init__(self, *args: object, name: Any = None, reason: Reason = "expired") -> None:
        super().__init__(*args)
        self.name: Any = name
        self.reason: Reason = reason


class MultipleRedlockException(RedlockError):
    """Several servers failed.

    Attributes:
        errors: the :class:`redis.exceptions.RedisError` of each server that failed.
    """

    __module__ = "redlock"

    def __init__(self, errors: Iterable[BaseException], *args: object) -> None:
        # redlock-py kept the errors out of `args`, from which pickle builds the copy.
        super().__init__(errors, *args)
        self.errors: Iterable[BaseException] = errors

    def __str__(self) -> str:
        """The texts of all errors, joined."""
        return " :: ".join(map(str, self.errors))

    __repr__ = __str__


# -- from votes to exceptions ------------------------------------------------------------------------------------------


_LOSSES: dict[Reason, str] = {
    "expired": "the lease expired or the key is gone",
    "taken over": "another client holds it",
    "unavailable": "Redis did not confirm the renewal in time",
    "forked": "the lease belongs to the parent process",
    "released": "the lease was already released",
}


def shown(name: Any, prefix: Encodable) -> str:
    """Return the name of a lock for messages. It includes the manager's prefix, as the key in Redis does."""
    if prefix and isinstance(name, list):
        name = [as_text(prefix) + as_text(each) for each in name]
    elif prefix:
        name = as_text(prefix) + as_text(name)
    return f"{name!r:.80}"


def loss(name: Any, prefix: Encodable, reason: Reason, details: str) -> LockLost:
    """Return the exception for a lease that cannot be relied on."""
    return LockLost(f"lock {shown(name, prefix)} is not held: {_LOSSES[reason]} ({details})", name=name, reason=reason)


def refusal_reason(outcome: Outcome) -> NotObtained:
    """Return why a call got no lock."""
    if outcome.reason != "contended":
        return "unavailable"
    return "timeout" if outcome.is_timeout else "contended"


def refusal(
    name: Any, outcome: Outcome, prefix: Encodable = "", message: str | None = None, *, is_reader: bool = False
) -> CannotObtainLock:
    """Return the exception for a failed call. ``message``, if given, replaces the default message."""
    failed = failures(outcome)
    votes = list(zip(outcome.names, outcome.votes, strict=False))
    causes = describe_failures(outcome) or "the TTL elapsed before a majority replied"
    kind: type[CannotObtainLock]
    if outcome.reason == "unfenced":
        kind, what = FencingUnavailable, f"no fencing token for lock {shown(name, prefix)}: {causes}"
    elif outcome.reason == "contended":
        kind, what = LockContended, f"lock {shown(name, prefix)} {_describe_contention(outcome, is_reader=is_reader)}"
        what += f"; {causes}" if failed else ""
    else:
        servers = "a majority of the Redis servers" if len(outcome.names) > 1 else "Redis"
        kind, what = QuorumUnavailable, f"cannot use {servers} for lock {shown(name, prefix)}: {causes}"
    return kind(message or what, name=name, reason=refusal_reason(outcome), servers=votes, failed=failed)


def _describe_contention(outcome: Outcome, *, is_reader: bool) -> str:
    """Return the part of a :class:`LockContended` message that follows the lock name."""
    holders = majority_holders(outcome)
    if not holders:
        if outcome.is_timeout:  # the lock may be free by now
            return "was not acquired in time: it was held, or other waiters were ahead in the queue"
        return "has an active or waiting writer" if is_reader else "is already held"
    if is_reader and holders[0].state == "shared":  # readers do not block each other
        return "has a waiting writer"
    return f"is held by {describe_holders(holders)}"


def check_available(name: object, *outcomes: Outcome) -> None:
    """Raise :class:`QuorumUnavailable` unless a majority has answered in each of the outcomes."""
    for outcome in outcomes:
        if outcome.reason == "unavailable":
            raise refusal(name, outcome)


def failures(outcome: Outcome) -> list[tuple[str, str]]:
    """Return the names of the servers that gave no vote, and why."""
    return [(outcome.names[server], error) for server, error in outcome.errors.items()]


def describe_failures(outcome: Outcome) -> str:
    """Return the same as one line of text."""
    return "; ".join(f"{server}: {why.rstrip('.')}" for server, why in failures(outcome))
