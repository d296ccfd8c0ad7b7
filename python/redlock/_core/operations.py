"""Creates the operations that need no lease, with their names encoded and prefixed.

Nothing is sent until a route runs the operation. The engine receives each name and lock value as an
``(original, bytes)`` pair: hooks and custom clients see the caller's original object, and Redis stores the bytes.
"""

import logging
from collections.abc import Sequence
from typing import Any
from weakref import WeakValueDictionary

from redlock._core.route import BaseRoute
from redlock._core.state import UNLOCK_ERROR
from redlock._core.types import Milliseconds, SupportsUnlock, as_text
from redlock._redlock import Operation, Permits, encode, printable

logger = logging.getLogger("redlock")
# The permits in use, by the arguments of `share_permits`. Many programs create a semaphore object for each call.
_PERMITS: "WeakValueDictionary[object, Permits]" = WeakValueDictionary()


def lock(route: BaseRoute, resource: Any, ttl: Milliseconds) -> Operation:
    """Return the operation that acquires ``resource``, with the manager's retry settings."""
    return Operation.lock(route.manager, _encode_name(route, resource), ttl)


def release(route: BaseRoute, resource: Any, lock_value: Any) -> Operation:
    """Return the operation that releases the lock held with ``lock_value``."""
    has_custom_value = route.state.last_custom_value is not None
    name = _encode_name(route, resource)
    value = (lock_value, route.encode("key", lock_value))
    return Operation.release(route.manager, name, value, has_custom_value)


def unlock(route: BaseRoute, lock: SupportsUnlock) -> Operation | None:
    """Return the operation for ``unlock()``, or log an error and return ``None`` if the lock cannot be encoded.

    redlock-py only logs this error too, and tests that mock ``lock()`` but not ``unlock()`` depend on that.
    """
    try:
        return release(route, lock.resource, lock.key)
    except TypeError as error:
        servers = ", ".join(route.server_set.names)
        logger.error(UNLOCK_ERROR, printable(as_text(lock.resource)), servers, error)  # noqa: TRY400 - no traceback
        return None


def extend(route: BaseRoute, resource: Any, lock_value: Any, ttl: Milliseconds) -> Operation:
    """Return the operation that extends the lock held with ``lock_value``."""
    name = _encode_name(route, resource)
    value = (lock_value, route.encode("key", lock_value))
    return Operation.extend(route.manager, name, value, ttl)


def inspect(route: BaseRoute, keys: Sequence[Any], permits: Permits | None = None, *, brief: bool = False) -> Operation:
    """Return the operation that reads ``keys`` and ``permits``: with ``brief``, only to see whether they are held."""
    return Operation.inspect(route.manager, [_encode_name(route, each) for each in keys], permits, brief)


def share_permits(prefix: bytes, name: object, count: int) -> Permits:
    """Return a semaphore's permits. The first is the lock ``name`` itself, so a mutex is a one-permit semaphore."""
    identity = (prefix, encode("name", name), count, isinstance(name, str))
    return _PERMITS.get(identity) or _PERMITS.setdefault(identity, Permits(*identity))


def _encode_name(route: BaseRoute, resource: Any) -> tuple[Any, bytes]:
    """Return the caller's lock name together with its Redis key."""
    return resource, route.state.encoded_prefix + route.encode("resource", resource)
