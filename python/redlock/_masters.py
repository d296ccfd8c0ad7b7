"""From a connection list to the engine. Plain URLs and dicts are read here, and everything else by redis-py."""

import copy
import functools
import logging
import re
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from importlib import import_module
from typing import Any

from redlock._options import NO_GUARDS, Guards
from redlock._redlock import Counters, Endpoint, Engine
from redlock._types import InMemory, Item, Snapshot

logger = logging.getLogger("redlock")

_NO_REDIS_PY: Snapshot = ((sys.modules, "redis", None),)
_PLAIN_URL = re.compile(
    r"redis://(?:(?P<username>[\w.-]*):(?P<password>[\w.-]+)@)?(?P<host>[a-z0-9_.-]+)(?::(?P<port>\d+))?(?:/(?P<db>\d*))?",
    re.ASCII,
)
_PLAIN_TYPES = {"host": (str,), "port": (int, str), "db": (int, str, type(None)), "password": (str, type(None))}
# The defaults of redis-py 8.
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}


@functools.cache
def redis_py() -> Any:
    """Return the package :mod:`redlock._redis_py`, which imports redis-py."""
    return import_module("redlock._redis_py")


def _plain_endpoint(item: object) -> Endpoint | None:
    """Return the endpoint of an item with only an address and a login, or ``None`` if redis-py must read it."""
    settings: Mapping[str, Any]
    if isinstance(item, str) and (url := _PLAIN_URL.fullmatch(item)):
        settings = {name: value for name, value in url.groupdict().items() if value}
    elif isinstance(item, dict) and all(type(value) in _PLAIN_TYPES.get(name, ()) for name, value in item.items()):
        settings = item
    else:
        return None
    try:
        return Endpoint(
            host=settings.get("host", "localhost"),
            port=int(settings.get("port", 6379)),
            db=int(settings.get("db") or 0),
            username=settings.get("username"),
            password=settings.get("password") or None,
            socket_keepalive=True,
            socket_keepalive_options=_KEEPALIVE,
        )
    except (ValueError, OverflowError):
        return None


class Masters:
    """The masters of a manager, for as long as its servers stay the same.

    Args:
        found: for each master its endpoint, or why the engine cannot connect to it.
        servers: their clients; ``None`` for plain items whose clients were not needed yet.
        counters: the manager's.
        guards: the result of :func:`~redlock._options.guards`.

    Attributes:
        engine: decides for all masters.
        names: their names in logs.
        delegated: the indexes of the masters whose clients must be called.

    Raises:
        Warning: guards for masters whose clients must be called.
    """

    def __init__(self, found: Sequence[Endpoint | str], servers: Any, counters: Counters, guards: Guards) -> None:
        self.servers, self._counters = copy.copy(servers), counters
        self.delegated = [index for index, each in enumerate(found) if isinstance(each, str)]
        # Masters in memory never restart, and have one clock.
        self._guards = NO_GUARDS if InMemory.world_of(servers or ()) else guards
        if self.delegated and self._guards != NO_GUARDS:
            raise Warning(
                "restart_guard, clock_guard and min_replicas need masters given as URLs, dicts or plain clients, "
                "without overridden or patched methods"
            )
        endpoints = [
            Endpoint.delegated(redis_py().name_of(server)) if isinstance(each, str) else each
            for each, server in zip(found, servers or found, strict=True)
        ]
        self.names = [endpoint.address for endpoint in endpoints]
        self.engine = Engine(endpoints, logger.log, counters, self._guards)
        self.snapshot = _NO_REDIS_PY
        self._all_delegated: Masters | None = None

    @classmethod
    def of_servers(cls, servers: Collection[Any], counters: Counters, guards: Guards) -> "Masters":
        """Return the masters of these clients.

        Raises:
            Warning: with these settings, no server can be reached.
        """
        found = [redis_py().endpoint_of(server) for server in servers]
        masters = cls(found, servers, counters, guards)
        for index in () if InMemory.world_of(servers) else masters.delegated:
            # It is a warning for plain clients and in a mixed list, where callers may not expect it.
            is_expected = len(masters.delegated) == len(found) and not found[index].startswith("its ")
            text = "the engine does not support a setting of %s, so its own methods and timeouts are used: %s"
            logger.log(logging.INFO if is_expected else logging.WARNING, text, masters.names[index], found[index])
        return masters

    @classmethod
    def of_items(cls, items: Sequence[Item], counters: Counters, guards: Guards, *, is_async: bool) -> "Masters":
        """Return the masters of a connection list.

        Raises:
            Warning: an item cannot be used, or two are the same database, which would have two votes.
        """
        plain = [endpoint for endpoint in map(_plain_endpoint, items) if endpoint]
        may_be_patched = "redis" in sys.modules or "redis" in vars(sys.modules["redlock"])
        if len(plain) == len(items) and (not may_be_patched or redis_py().is_pristine()):
            masters = cls(plain, None, counters, guards)
        else:
            servers = redis_py().connect(items, redis_py().readable_client if is_async else redis_py().client)
            masters = cls.of_servers(servers, counters, guards)
        known = masters._native(masters.names)
        if twice := sorted({address for address in known if known.count(address) > 1}):
            raise Warning(f"listed twice: {', '.join(twice)}; each master has one vote")
        hosts = [address.rpartition("/")[0] for address in known]
        for host in sorted({host for host in hosts if hosts.count(host) > 1}):
            logger.warning("%s is listed with several databases: those fail together", host)
        return masters

    def _native(self, values: Iterable[Any]) -> list[Any]:
        return [each for index, each in enumerate(values) if index not in self.delegated]

    def adopt(self, servers: Collection[Any]) -> None:
        """Note the clients that were made for plain items."""
        self.servers, self.snapshot = list(servers), _NO_REDIS_PY

    def is_patched(self) -> bool:
        """Whether a method of redis-py is replaced now. None is, for as long as ``snapshot`` is unchanged."""
        snapshot = redis_py().method_snapshot(self._native(self.servers or ()))
        self.snapshot = snapshot or self.snapshot
        return not snapshot

    def all_delegated(self, servers: Collection[Any]) -> "Masters":
        """Return the same masters, of which all are asked through these clients."""
        if len(self.delegated) == len(servers):
            return self
        if not self._all_delegated:
            self._all_delegated = Masters(["patched"] * len(servers), servers, self._counters, self._guards)
        return self._all_delegated
