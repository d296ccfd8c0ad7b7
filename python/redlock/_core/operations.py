"""Creates the operations that need no lease, with their names encoded and prefixed."""

import logging
from collections.abc import Sequence
from typing import Any

from redlock._core.route import BaseRoute
from redlock._core.state import UNLOCK_ERROR
from redlock._core.types import Milliseconds, SupportsUnlock
from redlock._redlock import Operation

logger = logging.getLogger("redlock")


def lock(route: BaseRoute, resource: Any, ttl: Milliseconds) -> Operation:
    """Return the operation that acquires ``resource``, with the manager's retry settings."""
    return Operation.lock(route.manager, _encode_name(route, resource), ttl)


def release(route: BaseRoute, resource: Any, key: Any) -> Operation:
    """Return the operation that releases the lock with the value ``key``."""
    has_custom_key = route.state.last_key is not None
    return Operation.release(
        route.manager, _encode_name(route, resource), (key, route.encode("key", key)), has_custom_key
    )


def unlock(route: BaseRoute, lock: SupportsUnlock) -> Operation | None:
    """Return the operation for ``unlock()``, or log an error and return ``None`` if the lock cannot be encoded.

    redlock-py only logs this error too, and tests that mock ``lock()`` but not ``unlock()`` depend on that.
    """
    try:
        return release(route, lock.resource, lock.key)
    except TypeError as error:
        servers = ", ".join(route.server_set.names)
        logger.error(UNLOCK_ERROR, lock.resource, servers, error)  # noqa: TRY400 - the message says it all
        return None


def extend(route: BaseRoute, resource: Any, key: Any, ttl: Milliseconds) -> Operation:
    """Return the operation that extends the lock with the value ``key``."""
    return Operation.extend(route.manager, _encode_name(route, resource), (key, route.encode("key", key)), ttl)


def inspect(route: BaseRoute, resources: Sequence[Any], permits: Sequence[Any] = ()) -> Operation:
    """Return the operation that reads ``resources``, and the additional ``permits`` of a semaphore."""
    names = [_encode_name(route, each) for each in resources]
    return Operation.inspect(route.manager, names, [_encode_name(route, each) for each in permits])


def _encode_name(route: BaseRoute, resource: Any) -> tuple[Any, bytes]:
    return resource, route.state.encoded_prefix + route.encode("resource", resource)
