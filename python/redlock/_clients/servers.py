"""From a connection list to the engine. Plain URLs and dicts are read here, and everything else by redis-py."""

import copy
import functools
import itertools
import logging
import re
import sys
from collections.abc import Collection, Iterable, Mapping, Sequence
from importlib import import_module
from typing import Any

from redlock._clients.delegation import Delegation
from redlock._core.checks import NO_GUARDS, Guards
from redlock._core.types import Item, Snapshot, UrlWithOptions, world_of
from redlock._redlock import Counters, Endpoint, Engine

logger = logging.getLogger("redlock")

_NO_REDIS_PY: Snapshot = ((sys.modules, "redis", None),)
_PLAIN_URL = re.compile(
    r"(?:redis|valkey)://(?:(?P<username>[\w.-]*):(?P<password>[\w.-]+)@)?(?P<host>[a-z0-9_.-]+)(?::(?P<port>\d+))?(?:/(?P<db>\d*))?",
    re.ASCII,
)
_PLAIN_TYPES = {"host": (str,), "port": (int, str), "db": (int, str, type(None)), "password": (str, type(None))}
# The defaults of redis-py 8.
_KEEPALIVE = {"TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 3}
_MAX_CONNECTIONS = 100


@functools.cache
def redis_py() -> Any:
    """Return the package :mod:`redlock._clients.redis_py`, which imports redis-py."""
    return import_module("redlock._clients.redis_py")


def split_urls(text: str) -> list[str]:
    """Return the URLs in a text. A comma separates only before a scheme, since a Sentinel URL has commas itself."""
    return [url for each in re.split(r"\s|,(?=[\w+]+://)", text) if (url := each.strip(","))]


def with_hostname_check(url: str) -> str:
    """Have the name in the certificate checked, unless the URL says otherwise. redis-py 5 does not do so by default."""
    if not re.match("(redis|valkey)s[:+]", url) or re.search("[?&](ssl_check_hostname=|ssl_cert_reqs=none)", url):
        return url
    return f"{url}{'&' if '?' in url else '?'}ssl_check_hostname=true"


def _plain_endpoint(item: object) -> Endpoint | None:
    """Return the endpoint of an item with only an address and a login, or ``None`` if redis-py must read it."""
    settings: Mapping[str, Any]
    if isinstance(item, str) and not isinstance(item, UrlWithOptions) and (url := _PLAIN_URL.fullmatch(item)):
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
            max_connections=_MAX_CONNECTIONS,
        )
    except (ValueError, OverflowError):
        return None


class Servers:
    """The servers of a manager, for as long as its clients stay the same.

    Args:
        found: for each server its endpoint, or why the engine cannot connect to it.
        clients: their clients; ``None`` for plain items whose clients were not needed yet.
        counters: the manager's.
        guards: the result of :func:`~redlock._core.checks.guards`.

    Attributes:
        engine: decides for all servers.
        names: their names in logs.
        clusters: the node managers of redis-py's cluster clients, by the index of their server.
        delegated: the indexes of the servers whose clients have methods or settings of their own.
        logins: the users and passwords in the clients' settings, to notice a change.
        providers: the credential providers.
        scope: equal for all managers of this process whose locks are known to exclude each other.
        world: what they share if they are in memory; otherwise ``None``.

    Raises:
        Warning: guards for servers whose clients must be called.
    """

    clients: Any
    clusters: dict[int, Any]
    counters: Counters
    delegated: list[int]
    engine: Engine
    logins: Snapshot
    names: list[str]
    providers: list[Any]
    scope: object
    snapshot: Snapshot
    world: Any

    def __init__(
        self, found: Sequence[Endpoint | Delegation], clients: Any, counters: Counters, guards: Guards
    ) -> None:
        self.counters = counters
        self.delegated = [index for index, each in enumerate(found) if isinstance(each, Delegation)]
        self.world = world_of(clients or ())
        self._guards = NO_GUARDS if self.world else guards  # servers in memory never restart
        if self.delegated and self._guards != NO_GUARDS:
            raise Warning(
                "restart_guard and min_replicas need servers given as URLs, dicts or plain clients, "
                "without overridden or patched methods"
            )
        endpoints = [
            redis_py().delegated_endpoint(client) if isinstance(each, Delegation) else each
            for each, client in zip(found, clients or found, strict=True)
        ]
        self.names = [endpoint.address for endpoint in endpoints]
        self._endpoints, self.engine = endpoints, Engine(endpoints, counters, self._guards)
        self.scope = self.world or (object() if self.delegated else frozenset(self.names))
        managers = {index: getattr(client, "nodes_manager", None) for index, client in enumerate(clients or ())}
        self.clusters = {index: nodes for index, nodes in managers.items() if nodes and index not in self.delegated}
        self.adopt(clients)
        self._all_delegated: Servers | None = None

    @classmethod
    def of_clients(
        cls, clients: Collection[Any], counters: Counters, guards: Guards, async_items: Sequence[Item] = ()
    ) -> "Servers":
        """Return the servers of these clients. An asyncio manager also passes its connection list.

        Raises:
            Warning: with these settings, no server can be reached.
        """
        found = [redis_py().endpoint_of(*each) for each in itertools.zip_longest(clients, async_items)]
        servers = cls(found, clients, counters, guards)
        for index in () if servers.world else servers.delegated:
            # It is a warning for plain clients and in a mixed list, where callers may not expect it.
            is_expected = len(servers.delegated) == len(found) and not found[index].is_setting
            text = "the engine does not support a setting of %s, so its own methods and timeouts are used: %s"
            level = logging.INFO if is_expected else logging.WARNING
            logger.log(level, text, servers.names[index], found[index].reason)
        return servers

    @classmethod
    def of_items(cls, items: Sequence[Item], counters: Counters, guards: Guards, *, is_async: bool) -> "Servers":
        """Return the servers of a connection list.

        Raises:
            Warning: an item cannot be used, or two are the same database, which would have two votes.
        """
        plain = [endpoint for endpoint in map(_plain_endpoint, items) if endpoint]
        may_be_patched = "redis" in sys.modules or "redis" in vars(sys.modules["redlock"])
        if len(plain) == len(items) and (not may_be_patched or redis_py().is_pristine()):
            servers = cls(plain, None, counters, guards)
        else:
            clients = redis_py().connect(items, redis_py().readable_client if is_async else redis_py().client)
            servers = cls.of_clients(clients, counters, guards, items if is_async else ())
        known = servers._native(servers.names)
        if twice := sorted({address for address in known if known.count(address) > 1}):
            raise Warning(f"listed twice: {', '.join(twice)}; each server has one vote")
        hosts = [address.rpartition("/")[0] for address in known]
        for host in sorted({host for host in hosts if hosts.count(host) > 1}):
            text = "%s is listed with several databases: those fail together"
            logger.warning(text, host, extra={"redlock_event": "duplicate_server"})
        return servers

    def reopened(self) -> "Servers":
        """Return the same servers with a new engine, which keeps its connections again."""
        twin = copy.copy(self)
        twin.engine = Engine(self._endpoints, self.counters, self._guards)
        return twin

    def update_seeds(self) -> None:
        """Tell the engine which nodes the cluster clients know. All others may have left since its last call."""
        for index, nodes in self.clusters.items():
            known = (nodes.startup_nodes | nodes.nodes_cache).values()
            self.engine.set_seeds(index, [(node.host, int(node.port)) for node in known])

    def _native(self, values: Iterable[Any]) -> list[Any]:
        return [each for index, each in enumerate(values) if index not in self.delegated]

    def adopt(self, clients: Collection[Any] | None) -> None:
        """Note the clients and their logins. For plain items, they are made late."""
        self.clients, self.snapshot = copy.copy(clients), _NO_REDIS_PY
        settings = [redis_py().live_settings(each) for each in self._native(clients or ())]
        self.logins = tuple((each, name, each.get(name)) for each in settings for name in ("username", "password"))
        providers = filter(None, (each.get("credential_provider") for each in settings))
        self.providers = [redis_py().SharedProvider.of(each) for each in providers]

    def is_patched(self) -> bool:
        """Whether a method of redis-py is replaced now. None is, for as long as ``snapshot`` is unchanged."""
        snapshot = redis_py().method_snapshot(self._native(self.clients or ()))
        self.snapshot = snapshot or self.snapshot
        return not snapshot

    def all_delegated(self, clients: Collection[Any]) -> "Servers":
        """Return the same servers, of which all are asked through these clients."""
        if len(self.delegated) == len(clients):
            return self
        if not self._all_delegated:
            self._all_delegated = Servers([Delegation("patched")] * len(clients), clients, self.counters, self._guards)
        return self._all_delegated
