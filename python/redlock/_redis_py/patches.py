"""Finds the parts of redis-py that a test has replaced. As in redlock-py, the replacements must be used."""

import operator
from collections.abc import Collection
from typing import Any

import redis
import redis.connection

from redlock._redis_py.clients import PATCHABLE, client, connection_settings, is_redis_py, redis_module
from redlock._types import Item, SupportsSetEval

# The functions that read a URL or a dict.
_READERS = operator.attrgetter(
    "client.Redis.__init__",
    "client.Redis.from_url",
    "client.ConnectionPool.__init__",
    "connection.parse_url",
    "connection.ConnectionPool.from_url",
    "connection.Connection.__init__",
)
_CLIENT_METHODS = operator.attrgetter(*PATCHABLE)
_CONNECT = operator.attrgetter("connect")


def is_pristine() -> bool:
    """Whether redis-py would read a URL or a dict with its own functions."""
    return redis_module().StrictRedis is redis.client.Redis and all(map(is_redis_py, _READERS(redis)))


def pristine_client(item: Item) -> Any:
    """Return the client for an item that was read before a test has replaced ``redis.StrictRedis``."""
    kind, pools = redis.client.Redis, redis.connection.ConnectionPool
    made: Any = client(item, kind, lambda url: kind(connection_pool=pools.from_url(url)))
    made.auto_close_connection_pool = True  # as after `from_url`
    return made


class Patches:
    """Finds methods of redis-py that were replaced, in clients or in their classes."""

    def __init__(self, servers: Collection[SupportsSetEval]) -> None:
        self._clients: set[type] = {type(each) for each in servers} or {redis.client.Redis}
        self._connections = {connection_settings(each)[0] for each in servers} or {redis.connection.Connection}
        # The methods of the classes that were checked last.
        self._checked: list[Any] = []
        # The live attributes of the clients. A replaced method is an additional attribute, so their number shows it.
        self._namespaces = [vars(server) for server in servers]
        self._size = 0

    def are_there(self) -> bool:
        """Whether a method is replaced now. Every call checks this, so it has to be fast."""
        found = [*map(_CONNECT, self._connections)]
        for kind in self._clients:
            found += _CLIENT_METHODS(kind)
        if found != self._checked:
            if not all(map(is_redis_py, found)):
                return True
            self._checked = found
        size = sum(map(len, self._namespaces))
        if size != self._size:
            for names in self._namespaces:
                if "set" in names or "eval" in names:
                    return True
                if "execute_command" in names and not is_redis_py(names["execute_command"]):
                    return True
            if all(map(frozenset(PATCHABLE).isdisjoint, self._namespaces)):
                self._size = size
        return False
