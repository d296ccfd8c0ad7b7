"""Makes the results of ``lock()`` and ``extend()``, and their releases."""

import logging
from typing import Any, Literal

from redlock._core import types
from redlock._redlock import Operation, Outcome

logger = logging.getLogger("redlock")


class Lock(types.Lock):
    """A lock whose key comes from an overridden ``get_unique_id``. A copy of it is a plain lock.

    The next holder may have the same key. So this lock keeps its grant, which tells the engine on which servers the key
    is still its own.
    """

    __module__ = "redlock"  # a serializer that stores the name of the class restores a plain lock
    _grant: Outcome | None = None
    _make = types.Lock._make  # type: ignore[assignment]

    def __reduce__(self) -> tuple[Any, ...]:
        return types.Lock, tuple(self)


def grant_of(lock: object) -> Outcome | None:
    """Return the grant of a lock with a custom key."""
    return lock._grant if type(lock) is Lock else None


def release_of(manager: object, lock: types.SupportsUnlock) -> Operation:
    """Return the operation of ``unlock``, and warn if it is too late to send it."""
    grant = grant_of(lock)
    if grant and grant.has_expired_unreleased:
        logger.warning(
            "unlock of %.80r came after its validity, so the lock is left to expire: get_unique_id is overridden, and "
            "may have given its key to the next holder; use a longer ttl, or call extend()",
            lock.resource,
        )
    return Operation.release(manager, lock.resource, lock.key, grant)


def lock_of(
    resource: types.Encodable, operation: Operation, outcome: Outcome, grant: Outcome | None
) -> types.Lock | Literal[False]:
    """Return the result of ``lock`` or ``extend``. ``grant`` is ``None`` unless the key is custom."""
    if outcome.reason:
        return False
    if grant is None:
        return types.Lock(outcome.validity, resource, operation.key)
    lock = Lock(outcome.validity, resource, operation.key)
    lock._grant = grant
    return lock
