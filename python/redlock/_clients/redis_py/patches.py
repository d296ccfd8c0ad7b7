"""Detects the parts of redis-py that a test has patched. As in redlock-py, such patches must take effect."""

import operator
from collections.abc import Collection
from typing import Any

import redis

from redlock._clients.redis_py.clients import client, redis_module
from redlock._clients.redis_py.introspection import PATCHABLE_METHODS, is_library_method
from redlock._clients.redis_py.settings import connection_settings
from redlock._core.types import Item, Snapshot

# The redis-py functions involved in parsing a URL or a dict.
_get_parsing_functions = operator.attrgetter(
    "client.Redis.__init__",
    "client.Redis.from_url",
    "client.ConnectionPool.__init__",
    "connection.parse_url",
    "connection.ConnectionPool.from_url",
    "connection.Connection.__init__",
)


def is_pristine() -> bool:
    """Return whether redis-py's functions for parsing a URL or a dict are all unpatched."""
    if not hasattr(redis, "client"):  # a stub module
        return False
    return redis_module().StrictRedis is redis.client.Redis and all(
        map(is_library_method, _get_parsing_functions(redis))
    )


def pristine_client(item: Item) -> Any:
    """Create a real client for an item that was parsed before a test patched ``redis.StrictRedis``."""
    kind, pools = redis.client.Redis, redis.connection.ConnectionPool
    made: Any = client(item, kind, lambda url: kind(connection_pool=pools.from_url(url)))
    made.auto_close_connection_pool = True  # as `from_url` does
    return made


def method_snapshot(servers: Collection[Any]) -> Snapshot | None:
    """Return a snapshot of the patchable methods on these clients and their classes, or ``None`` if any is patched."""
    clients: set[type] = {type(each) for each in servers} or {redis.client.Redis}
    connections = {connection_settings(each)[0] for each in servers} or {redis.connection.Connection}
    shared = [(kind, name, getattr(kind, name)) for kind in clients for name in PATCHABLE_METHODS]
    shared += [(kind, "connect", kind.connect) for kind in connections]
    own = [(vars(each), name, vars(each).get(name)) for each in servers for name in PATCHABLE_METHODS]
    is_unpatched = all(is_library_method(method) for _, _, method in shared) and all(
        method is None or (name == "execute_command" and is_library_method(method)) for _, name, method in own
    )
    is_redirected = any(getattr(each.execute_command, "__self__", each) is not each for each in servers)
    return (*shared, *own) if is_unpatched and not is_redirected else None
