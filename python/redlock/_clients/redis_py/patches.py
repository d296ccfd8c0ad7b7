"""Detects the parts of redis-py that a test has patched. As in redlock-py, such patches must take effect."""

import operator
import sys
from collections.abc import Collection
from typing import Any

from redlock._clients.redis_py.clients import create_client
from redlock._clients.redis_py.introspection import PATCHABLE_METHODS, is_library_method
from redlock._clients.redis_py.module import imported_redis, is_mock_module, patchable_redis
from redlock._clients.redis_py.settings import connection_settings
from redlock._core.types import Item, Snapshot, SnapshotEntry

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
    redis = imported_redis()
    if not hasattr(redis, "client"):  # a stub module
        return False
    if patchable_redis().StrictRedis is not redis.client.Redis:
        return False
    return all(map(is_library_method, _get_parsing_functions(redis)))


def create_pristine_client(item: Item) -> Any:
    """Create a real client for an item that was parsed before a test patched ``redis.StrictRedis``."""
    redis = imported_redis()
    client_class = redis.client.Redis
    pool_class = redis.connection.ConnectionPool
    client: Any = create_client(item, client_class, lambda url: client_class(connection_pool=pool_class.from_url(url)))
    client.auto_close_connection_pool = True  # as `from_url` does
    return client


def method_snapshot(clients: Collection[Any]) -> Snapshot | None:
    """Return a snapshot of the patchable methods on these clients and their classes, or ``None`` if any is patched."""
    redis = imported_redis()
    if is_mock_module(redis):  # the manager is older than the mock, and keeps its real servers
        return (SnapshotEntry(sys.modules, "redis", redis),)

    # Without clients, watch the classes that plain URLs and dicts would use.
    client_classes: set[type] = {type(each) for each in clients} or {redis.client.Redis}
    connection_classes = {connection_settings(each).connection_class for each in clients} or {
        redis.connection.Connection
    }

    on_classes = [SnapshotEntry(cls, name, getattr(cls, name)) for cls in client_classes for name in PATCHABLE_METHODS]
    on_classes += [SnapshotEntry(cls, "connect", cls.connect) for cls in connection_classes]
    on_instances = [
        SnapshotEntry(vars(each), name, vars(each).get(name)) for each in clients for name in PATCHABLE_METHODS
    ]

    if not all(is_library_method(entry.value) for entry in on_classes):
        return None
    if any(_is_instance_patch(entry.name, entry.value) for entry in on_instances):
        return None
    if any(map(_sends_through_other_client, clients)):
        return None
    return (*on_classes, *on_instances)


def _is_instance_patch(name: str, method: object) -> bool:
    """Return whether an entry in a client's ``__dict__`` is a patch. Tracers may wrap ``execute_command`` there."""
    if method is None:
        return False
    return name != "execute_command" or not is_library_method(method)


def _sends_through_other_client(client: Any) -> bool:
    return getattr(client.execute_command, "__self__", client) is not client
