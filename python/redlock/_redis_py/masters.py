"""The masters of a manager, and the engine that asks them."""

import asyncio
import copy
import logging
import operator
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, cast

import redis
import redis.connection

from redlock._options import NO_GUARDS, Guards
from redlock._redis_py.clients import (
    InMemory,
    async_client,
    client,
    connect,
    endpoint_of,
    is_redis_py,
    name_of,
    readable_client,
    redis_module,
)
from redlock._redlock import Endpoint, Engine
from redlock._types import Item, SupportsSetEval

logger = logging.getLogger("redlock")

# A cache, since to read an item takes longer than a lock: the endpoint of an item, and the class of its connections.
# The keys contain the functions of redis-py that read the item, which a test may replace.
_READ: dict[object, tuple[Endpoint, Any]] = {}
_MAX_READ = 100
_PLAIN = frozenset({str, bytes, int, float, bool, type(None)})
_WITHOUT_TLS = (redis.connection.Connection, redis.connection.UnixDomainSocketConnection)
_READERS = operator.attrgetter(
    "client.Redis.__init__",
    "client.Redis.from_url",
    "client.ConnectionPool",
    "connection.parse_url",
    "connection.ConnectionPool.__init__",
    "connection.ConnectionPool.from_url",
    "connection.Connection.__init__",
    "connection.UnixDomainSocketConnection.__init__",
)


class Clients:
    """The clients of a connection list, which are made when they are first used."""

    def __init__(self, make: Callable[[], list[SupportsSetEval]], items: Iterable[Item]) -> None:
        self._make, self._items = make, items

    def close(self) -> None:
        """Close the clients that were made here."""
        for each in _owned(self._items, vars(self).get("_made", ())):
            each.close()

    def made(self) -> list[Any]:
        """Return the clients, always the same list, even if two threads call this at once."""
        made: list[Any] = vars(self).get("_made") or vars(self).setdefault("_made", self._make())
        return made


class ClientHealth:
    """The errors of masters whose clients' own methods are called. Each master is identified by a number."""

    def __init__(self) -> None:
        self._known: dict[int, tuple[str | None, int]] = {}

    def note(self, master: int, name: str, error: str | None) -> None:
        """Count an error, and log it if the last call had none. ``None`` stands for an answer."""
        failed, errors, _ = self.of(master)
        if error:
            self._known[master] = error, errors + 1
            if not failed:
                logger.warning("master %s gives no vote: %s", name, error)
        elif failed:
            self._known[master] = None, errors
            logger.info("master %s answers again", name)

    def of(self, master: int) -> tuple[str | None, int, int]:
        """Return the same as the engine's ``health``. A missing answer counts as an error, since clients raise one."""
        return *self._known.get(master, (None, 0)), 0


class AsyncClients:
    """The clients of an asyncio manager, if the engine cannot replace all of them.

    redis-py's connections belong to one event loop. So each loop has clients of its own, except for those that were
    passed.

    Args:
        items: the items of the connection list.

    Attributes:
        health: their errors, by the position in the list.

    Raises:
        Warning: an item has no asyncio client.
    """

    def __init__(self, items: Sequence[Any]) -> None:
        self.health = ClientHealth()
        self._items = items
        self._made = {_running_loop(): connect(items, async_client)}

    @property
    def clients(self) -> list[Any]:
        """One for each master, for the running loop."""
        loop = _running_loop()
        if loop not in self._made:
            for each in [*self._made]:
                if each and each.is_closed():
                    self._made.pop(each, None)
            self._made[loop] = connect(self._items, async_client)
        return self._made[loop]

    async def aclose(self) -> None:
        """Close the clients that were made here for the running loop."""
        for each in _owned(self._items, self._made.get(_running_loop(), ())):
            await (getattr(each, "aclose", None) or each.close)()  # redis-py 4 has no aclose


def _owned(items: Iterable[Item], clients: Iterable[Any]) -> list[Any]:
    """Return the clients that were made from URLs and dicts. The others belong to the caller."""
    return [each for item, each in zip(items, clients, strict=False) if isinstance(item, (str, bytes, Mapping))]


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:  # some methods work outside of a loop
        return None


class Masters:
    """The servers of a manager and the engine over them, for as long as the servers stay the same.

    Attributes:
        servers: the servers' clients; ``None`` if none was needed yet (see :meth:`made`).
        clients: the clients of the connection list.
        endpoints: the endpoints of the servers that the engine can replace.
        engine: asks all masters; ``None`` if it cannot replace every server.
        names: the servers' names in logs.
        is_patched: returns whether a method of redis-py was replaced. Then the clients must be called.
        health: the errors of servers whose own methods are called, by their ``id``.

    Raises:
        Warning: with these settings, no server can be reached.
    """

    _each: "tuple[list[Engine | None], _Patches] | None" = None

    def __init__(
        self,
        found: Sequence[Endpoint | str],
        servers: Collection[SupportsSetEval] | None,
        guards: Guards,
        clients: Clients | None = None,
        kinds: Collection[Any] = (),
    ) -> None:
        self.servers = servers
        self.clients = clients
        self.health = ClientHealth()
        self.endpoints = [each for each in found if not isinstance(each, str)]
        self.names = [
            name_of(server) if isinstance(each, str) else each.address
            for each, server in zip(found, servers or found, strict=True)
        ]
        are_all_known = bool(found) and len(self.endpoints) == len(found)
        self.engine = Engine(self.endpoints, logger.log, *guards) if are_all_known else None
        self.is_patched = _Patches(servers or (), kinds).are_there if self.engine else lambda: False
        if self.engine or servers is None or InMemory.world_of(servers):
            return  # masters in memory never restart, and have one clock: they need no guards
        if guards != NO_GUARDS:
            raise Warning(
                "restart_guard, clock_guard and min_replicas need masters given as URLs, dicts or plain clients"
            )
        _say_why_not(self.names, found, are_some_plain=bool(self.endpoints))
        if self.endpoints:
            plain = [server for server, each in zip(servers, found, strict=True) if not isinstance(each, str)]
            # These engines log nothing: the backend does so, as for other clients.
            alone = partial(Engine, log=lambda *_: None, shares=False)
            self._each = [None if isinstance(each, str) else alone([each]) for each in found], _Patches(plain)

    @classmethod
    def of_servers(cls, servers: Collection[SupportsSetEval], guards: Guards = NO_GUARDS) -> "Masters":
        """Return the masters of these clients.

        Args:
            servers: the clients.
            guards: the result of :func:`~redlock._options.guards`.

        Raises:
            Warning: with these settings, no server can be reached.
        """
        servers = copy.copy(servers)
        return cls([endpoint_of(server) for server in servers], servers, guards)

    @classmethod
    def of_items(
        cls, items: Iterable[Item], guards: Guards = NO_GUARDS, make: Callable[[Item], SupportsSetEval] = client
    ) -> "Masters":
        """Return the masters of a connection list, without making clients if all items are in the cache.

        Args:
            items: the items, as in :func:`connect`.
            guards: the result of :func:`~redlock._options.guards`.
            make: makes the client for one item.

        Raises:
            Warning: an item cannot be used, or no server can be reached with its settings.
            TypeError: ``items`` is not iterable.
        """
        items = _listed(items)
        keys = _keys(items)
        read = [_READ.get(key) for key in keys]
        if items and all(read):
            endpoints, kinds = zip(*filter(None, read), strict=True)
            return cls(endpoints, None, guards, Clients(_for_later(items), items), kinds)
        servers = connect(items, make)
        masters = cls.of_servers(servers, guards)
        masters.clients = Clients(lambda: servers, items)
        masters.clients.made()
        if masters.engine:
            for key, endpoint, server in zip(keys, masters.endpoints, servers, strict=True):
                kind = cast("Any", server).connection_pool.connection_class
                if key is not None and kind in _WITHOUT_TLS:  # for TLS, files and the environment are read each time
                    if len(_READ) >= _MAX_READ:
                        _READ.clear()
                    _READ[key] = endpoint, kind
        return masters

    @classmethod
    def of_async_items(cls, items: Iterable[Item], guards: Guards) -> "tuple[Masters, AsyncClients | None]":
        """Return the masters of an asyncio manager, and their asyncio clients if they have no common engine.

        Args:
            items: the items, as in :func:`connect`, and asyncio clients.
            guards: the result of :func:`~redlock._options.guards`.

        Raises:
            Warning: an item cannot be used, or two items are the same database.
            TypeError: ``items`` is not iterable.
        """
        items = [dict(item) if isinstance(item, Mapping) else item for item in _listed(items)]
        masters = cls.of_items(items, guards, readable_client)
        masters.check_distinct()
        return masters, None if masters.engine else AsyncClients(items)

    def made(self) -> list[Any]:
        """Return a new list of the servers' clients, which are made now if they were not used before."""
        if self.servers is None and self.clients:
            servers = self.clients.made()
            self.is_patched = _Patches(servers).are_there
            self.servers = servers
        return list(self.servers or ())

    def close_connections(self) -> None:
        """Close the engines' idle connections, unless another manager shares them."""
        for engine in filter(None, self._each[0] if self._each else [self.engine]):
            engine.close()

    def each(self) -> list[tuple[Any, Engine | None]]:
        """Return each server with an engine of its own, or with ``None`` if no engine can replace it.

        So one client that the engine cannot replace does not slow down the other masters. If a method of redis-py was
        replaced, no server has an engine.
        """
        servers = self.made()
        if self._each:
            engines, patches = self._each
            if not patches.are_there():
                return list(zip(servers, engines, strict=True))
        return [(server, None) for server in servers]

    def check_distinct(self) -> None:
        """Refuse a database that is listed twice, since it would have two votes. Log several databases of one server.

        Raises:
            Warning: two servers have the same address and database.
        """
        known = [endpoint.address for endpoint in self.endpoints]
        twice = sorted({address for address in known if known.count(address) > 1})
        if twice:
            raise Warning(f"listed twice: {', '.join(twice)}; each master has one vote")
        hosts = [address.rpartition("/")[0] for address in known]
        for host in sorted({host for host in hosts if hosts.count(host) > 1}):
            logger.warning("%s is listed with several databases: those fail together", host)


def _listed(items: Iterable[Item]) -> list[Item]:
    """Return the items of a connection list.

    Raises:
        Warning: it is a single item. The text does not quote it, since it may contain a password.
        TypeError: it is not iterable.
    """
    if isinstance(items, (str, bytes, Mapping, redis.Redis)):
        raise Warning(f"expected a list of masters, not a single {type(items).__name__}: put it into brackets")
    return list(items)


def _say_why_not(names: Iterable[str], found: Iterable[Endpoint | str], *, are_some_plain: bool) -> None:
    """Log which masters are asked through their clients' own methods, and why.

    It is a warning for plain clients and in a mixed list, where callers may not expect it.
    """
    for master, reason in zip(names, found, strict=True):
        if isinstance(reason, str):
            level = logging.WARNING if are_some_plain or reason.startswith("its ") else logging.INFO
            text = "the engine does not support a setting of %s, so its own methods and timeouts are used: %s"
            logger.log(level, text, master, reason)


# -- items that were read before ---------------------------------------------------------------------------------------


def _for_later(items: Iterable[Any]) -> Callable[[], list[SupportsSetEval]]:
    """Return a function that makes the clients later, with the present contents of mappings and the present classes."""
    kind, from_url = redis.client.Redis, redis.client.Redis.from_url
    items = [dict(item) if isinstance(item, Mapping) else item for item in items]
    return lambda: connect(items, lambda item: client(item, kind, from_url))


def _keys(items: Iterable[object]) -> list[object]:
    """Return the keys of the items in :data:`_READ`, or ``None`` for an item that cannot be cached."""
    is_redis_pys = redis_module().StrictRedis is redis.client.Redis
    readers = _READERS(redis) if is_redis_pys else ()
    plain = [_plain(item) if is_redis_pys else None for item in items]
    return [None if each is None else (each, *readers) for each in plain]


def _plain(item: object) -> object:
    """Return a URL or a mapping as a key, or ``None`` if it contains objects that may change."""
    if not isinstance(item, Mapping):
        return item if type(item) in _PLAIN else None
    if not all(type(value) in _PLAIN for value in item.values()):
        return None
    return tuple((name, type(value), value) for name, value in item.items())


# -- patched methods ---------------------------------------------------------------------------------------------------

# The methods of redis-py that callers may replace, in one client or in a class.
_METHODS = ("set", "eval", "execute_command")
_CLIENT_METHODS = operator.attrgetter(*_METHODS)
_CONNECT = operator.attrgetter("connect")


class _Patches:
    """Finds methods of redis-py that were replaced, in clients or in their classes."""

    def __init__(self, servers: Collection[SupportsSetEval], kinds: Collection[Any] = ()) -> None:
        self._kinds = {*kinds, *(cast("Any", server).connection_pool.connection_class for server in servers)}
        # The methods of the classes that were checked last.
        self._checked: list[Any] = []
        # The live attributes of the clients. A replaced method is an additional attribute, so their number shows it.
        self._namespaces = [vars(server) for server in servers]
        self._size = 0

    def are_there(self) -> bool:
        """Whether a method is replaced now. Every call checks this, so it has to be fast."""
        found = [_CLIENT_METHODS(redis.client.Redis), *map(_CONNECT, self._kinds)]
        if found != self._checked:
            if not all(map(is_redis_py, (*found[0], *found[1:]))):
                return True
            self._checked = found
        size = sum(map(len, self._namespaces))
        if size != self._size:
            for names in self._namespaces:
                if "set" in names or "eval" in names:
                    return True
                if "execute_command" in names and not is_redis_py(names["execute_command"]):
                    return True
            if all(map(frozenset(_METHODS).isdisjoint, self._namespaces)):
                self._size = size
        return False
