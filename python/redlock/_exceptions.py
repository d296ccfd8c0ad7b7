"""The exceptions that callers catch, and how they are made from the masters' votes."""

from collections.abc import Iterable, Sequence
from typing import Any

from redlock._redlock import Outcome
from redlock._types import NotObtained, Reason


class CannotObtainLock(Exception):
    """No lease was granted, or no masters were given.

    Attributes:
        resource: what was asked for, the very object that was passed; ``None`` if no masters were given.
        reason: ``"contended"`` (others hold it), ``"timeout"`` (they still held it at the end of the timeout) or
            ``"unavailable"`` (no quorum of masters answered).
        masters: each master and what it answered in the last round: ``"granted"``, ``"refused"``, ``"not asked"``,
            ``"no answer"`` or the text of its error.
        failed: the masters that gave no vote, and why.
    """

    __module__ = "redlock"  # where redlock-py has it: in tracebacks, logs and pickles

    def __init__(
        self,
        *args: object,
        resource: Any = None,
        reason: NotObtained | None = None,
        masters: Sequence[tuple[str, str]] = (),
        failed: Sequence[tuple[str, str]] = (),
    ) -> None:
        super().__init__(*args)  # the message alone: pickle makes the copy of `args` and adds the attributes
        self.resource = resource
        self.reason: NotObtained | None = reason
        self.masters = masters
        self.failed = failed


class LockContended(CannotObtainLock):
    """Others hold it. ``reason`` is ``"timeout"`` if the call waited until its timeout, else ``"contended"``."""

    __module__ = "redlock"


class QuorumUnavailable(CannotObtainLock):
    """Too few masters answered to grant the lock, or to tell who holds it: ``reason`` is ``"unavailable"``."""

    __module__ = "redlock"


class FencingUnavailable(CannotObtainLock):
    """No quorum of masters runs the scripts of a fencing token, or allows us to run them.

    ``reason`` is ``"unavailable"``. No lock without a token was taken instead.
    """

    __module__ = "redlock"


class LockLost(Exception):
    """A lease has ended, or cannot be relied on.

    Attributes:
        resource: the lease's.
        reason: ``"expired"`` (its time is over, or the masters no longer have it), ``"taken over"`` (another client
            holds it), ``"unavailable"`` (no quorum of masters answered in time to extend it), ``"forked"`` (it belongs
            to the parent process) or ``"released"``.
    """

    __module__ = "redlock"

    def __init__(self, *args: object, resource: Any = None, reason: Reason = "expired") -> None:
        super().__init__(*args)
        self.resource = resource
        self.reason: Reason = reason


class MultipleRedlockException(Exception):
    """Several masters failed.

    Attributes:
        errors: what each of them raised, :class:`redis.exceptions.RedisError`.
    """

    __module__ = "redlock"

    def __init__(self, errors: Iterable[BaseException], *args: object) -> None:
        # redlock-py kept the errors out of `args`, from which pickle builds the copy.
        super().__init__(errors, *args)
        self.errors = errors

    def __str__(self) -> str:
        """The texts of all errors, joined."""
        return " :: ".join(map(str, self.errors))

    __repr__ = __str__


# -- from votes to exceptions ------------------------------------------------------------------------------------------


_LOSSES: dict[Reason, str] = {
    "expired": "its time is over, or the masters no longer have it",
    "taken over": "another client holds it",
    "unavailable": "no quorum of masters extended it in time",
    "forked": "it belongs to the parent process",
    "released": "it has been released",
}


def loss(resource: Any, reason: Reason, details: str) -> LockLost:
    """Return the exception for a lease that cannot be relied on."""
    return LockLost(f"{resource!r:.80} is not held: {_LOSSES[reason]} ({details})", resource=resource, reason=reason)


def refusal_reason(outcome: Outcome) -> NotObtained:
    """Return why a call got no lock."""
    if outcome.reason != "contended":
        return "unavailable"
    return "timeout" if outcome.is_timeout else "contended"


def refusal(resource: Any, outcome: Outcome) -> CannotObtainLock:
    """Return the exception for a call that has failed."""
    kind: type[CannotObtainLock]
    if outcome.reason == "unfenced":
        kind, what = FencingUnavailable, f"no fencing token for {resource!r:.80}"
    elif outcome.reason == "contended":
        kind, what = LockContended, f"{resource!r:.80} is held by others"
    else:
        kind, what = QuorumUnavailable, f"no quorum for {resource!r:.80}"
    votes = failures(outcome) if outcome.views else in_words(outcome)
    message = f"{what}: " + ", ".join(map(" ".join, votes))
    return kind(message, resource=resource, reason=refusal_reason(outcome), masters=votes, failed=failures(outcome))


def failures(outcome: Outcome) -> list[tuple[str, str]]:
    """Return the names of the masters that gave no vote, and why."""
    return [(outcome.names[master], error) for master, error in outcome.errors.items()]


def in_words(outcome: Outcome) -> list[tuple[str, str]]:
    """Return each master's name and its vote as text."""
    return list(zip(outcome.names, outcome.votes, strict=False))
