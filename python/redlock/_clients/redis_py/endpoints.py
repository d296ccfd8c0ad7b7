"""Derives an engine endpoint from a redis-py client, or the reason why the engine cannot replace the client."""

import functools
import os
import re
import socket
import sys
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from redlock._clients.backend import ClientWithBackend
from redlock._clients.delegation import UNCONFIGURED, Delegation
from redlock._clients.redis_py.clients import can_create_async_client
from redlock._clients.redis_py.introspection import (
    PATCHABLE_METHODS,
    is_async_client,
    is_library_class,
    is_library_instance,
    is_library_method,
    is_unbound,
)
from redlock._clients.redis_py.logins import SharedProvider
from redlock._clients.redis_py.module import base_connection_class
from redlock._clients.redis_py.redaction import call_with_redacted_errors, secrets_of
from redlock._clients.redis_py.settings import (
    LOCAL_SETTINGS,
    SUPPORTED_SETTINGS,
    Connection,
    NotNativeError,
    connection_settings,
    default_node_client,
    is_supported,
    live_settings,
)
from redlock._clients.redis_py.tls import tls_settings
from redlock._core.callables import parameters_of
from redlock._core.types import Item, SupportsSetEval
from redlock._redlock import Endpoint

# The attributes involved in sending lock commands. The engine replaces a subclass only if none is overridden.
_COMMAND_ATTRIBUTES = frozenset({
    *PATCHABLE_METHODS, "get", "pttl", "_eval", "_execute_command", "_send_command_parse_response", "parse_response",
    "on_connect", "connection_pool", "__getattribute__",
})  # fmt: skip

# The ports that result from an unset variable. Any other invalid port raises instead of being logged, because it may be
# a misplaced password.
_UNSET_PORT = re.compile(r"|0|None|\$\{\w+\}")

# The names of the keepalive options that the engine supports, by their number on this platform.
_TCP_OPTIONS = {
    getattr(socket, option): option
    for option in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
    if hasattr(socket, option)
}


def endpoint_of(client: SupportsSetEval, async_item: Item | None = None) -> Endpoint | Delegation:
    """Return the endpoint for a redis-py client, or the reason why the engine cannot replace the client.

    For an asyncio manager, ``async_item`` is the connection list item from which the client was created.

    Raises:
        Warning: the client's settings are invalid.
    """
    if is_unbound(client) or _lacks_address(live_settings(client)):
        return UNCONFIGURED
    try:
        connection = _create_connection(client)
        has_fallback = async_item is None or can_create_async_client(async_item)
        to_endpoint = functools.partial(_native_endpoint, client, has_fallback=has_fallback)
        return call_with_redacted_errors(to_endpoint, connection, secrets_of(vars(connection)))
    except NotNativeError as error:
        return error.delegation


def _lacks_address(settings: object) -> bool:
    """Return whether the host or the port is a placeholder, as from an unset environment variable."""
    if not isinstance(settings, dict):
        return False
    return _decoded(settings.get("host")) == "" or bool(_UNSET_PORT.fullmatch(str(settings.get("port", 6379))))


def delegated_endpoint(client: object) -> Endpoint:
    """Return the endpoint for a delegated client."""
    if is_unbound(client):
        return Endpoint.delegated(type(client).__qualname__, None)
    settings: object = live_settings(client)  # on a mock, this can be any object
    timeout = settings.get("socket_timeout") if isinstance(settings, dict) else None
    return Endpoint.delegated(name_of(client), timeout)


def name_of(client: object) -> str:
    """Return a server's name for logs: the address and database if known, and never any credentials."""
    if isinstance(client, ClientWithBackend):
        return client.name
    pool: Any = getattr(client, "connection_pool", None)
    settings = getattr(pool, "connection_kwargs", None)
    if not isinstance(settings, Mapping):
        return type(client).__qualname__
    if hasattr(pool, "service_name"):
        return f"sentinel({pool.service_name})/{settings.get('db') or 0}"
    host = _decoded(settings.get("host", "localhost"))
    address = _decoded(settings.get("path")) or f"{host}:{settings.get('port', 6379)}"
    return f"{address}/{settings.get('db') or 0}"


def _create_connection(client: Any) -> Connection:
    """Return an unopened synchronous connection with the client's settings and the client library's defaults.

    Raises:
        NotNativeError: a command would run user code, or the engine does not support a setting.
    """
    is_async = is_async_client(client)
    _check_client_class(client)

    connection_class, all_settings = connection_settings(client)
    # Omit the local settings, because redis-py warns about some of them.
    settings = {name: value for name, value in all_settings.items() if name not in LOCAL_SETTINGS}
    connection = call_with_redacted_errors(lambda cls: cls(**settings), connection_class, secrets_of(settings))

    for name, value in settings.items():
        if not is_supported(name, value):
            raise NotNativeError(f"unsupported setting {name}", is_setting=True)
    _check_single_connection(client, connection, settings)

    if not is_async:
        return connection
    # An asyncio connection stores its settings under other names, so use the synchronous class of the same name.
    sync_module = sys.modules[connection_class.__module__.replace(".asyncio", "")]
    sync_class = getattr(sync_module, connection_class.__name__)
    if "path" in settings and not hasattr(sync_class(), "socket_connect_timeout"):
        settings.pop("socket_connect_timeout", None)  # before redis-py 4.6, only the asyncio class accepts it
    return sync_class(**{name: settings[name] for name in settings.keys() & SUPPORTED_SETTINGS})


def _check_client_class(client: object) -> None:
    """Raise :class:`NotNativeError` unless the client's class sends commands exactly as redis-py does."""
    cls = type(client)
    custom_classes = [base for base in cls.__mro__[:-1] if not is_library_class(base)]  # the last one is `object`
    custom_attributes = {name for base in custom_classes for name in vars(base)}
    if custom_attributes & _COMMAND_ATTRIBUTES or not is_library_instance(client):
        raise NotNativeError(f"custom client class {cls.__module__}.{cls.__qualname__}")


def _check_single_connection(client: object, pool_connection: Connection, settings: Mapping[str, Any]) -> None:
    """Raise :class:`NotNativeError` if a ``single_connection_client`` uses a different address than its pool."""
    single_connection = vars(client).get("connection")
    if not single_connection:
        return
    for name in settings.keys() & {"host", "port", "path", "db"}:
        if getattr(single_connection, name, None) != getattr(pool_connection, name):
            raise NotNativeError("the client's connection does not belong to its pool", is_setting=True)


def _native_endpoint(client: Any, connection: Connection, *, has_fallback: bool) -> Endpoint:
    """Return an endpoint with the settings of ``connection``, which was created from ``client``."""
    username = _setting_as_text(connection.username)
    password = _setting_as_text(connection.password)
    if username and not password:
        password = ""  # as redis-py sends it

    provider = _provider_of(connection)
    if provider:
        provider = SharedProvider.of(provider)
        credentials = functools.partial(_fetch_login, provider.get_credentials)
        get_current_login = provider.wait_for_credentials
    else:
        credentials = None
        get_current_login = functools.partial(_login_in, live_settings(client))

    tls = tls_settings(connection)
    if tls:
        tls["has_fallback"] = has_fallback

    return Endpoint(
        **_address_arguments(client, connection),
        db=int(connection.db or 0),
        username=username,
        password=password,
        credentials=credentials,
        current_login=functools.partial(_fetch_login, get_current_login),
        credentials_id=id(provider),
        client_name=_setting_as_text(connection.client_name),
        protocol=connection.protocol if _has_chosen_protocol(client, connection) else None,
        # A timeout of 0 counts as unset.
        socket_timeout=_chosen_timeout("socket_timeout", connection) or None,
        socket_connect_timeout=_chosen_timeout("socket_connect_timeout", connection) or None,
        health_check_interval=connection.health_check_interval or None,
        tls=tls,
        max_connections=_max_connections(client),
    )


def _provider_of(connection: Connection) -> Any:
    return getattr(connection, "credential_provider", None)  # redis-py 4.3 has none


def _address_arguments(client: Any, connection: Connection) -> dict[str, Any]:
    """Return the endpoint arguments that say where to connect and, for TCP, how to use keepalive."""
    if hasattr(connection, "path"):
        return {"path": _decoded(connection.path)}

    keepalive = _keepalive_arguments(connection)
    if nodes := getattr(client, "nodes_manager", None):
        address = _cluster_arguments(nodes)
    elif hasattr(client.connection_pool, "sentinel_manager"):
        address = _sentinel_arguments(client.connection_pool, connection)
    else:
        host = "localhost" if connection.host is None else _decoded(connection.host)
        address = {"host": host, "port": connection.port}
    return address | keepalive


def _decoded(address: Any) -> Any:
    """Return a host or a socket path as text. Sockets also accept bytes."""
    return os.fsdecode(address) if isinstance(address, bytes) else address


def _keepalive_arguments(connection: Connection) -> dict[str, Any]:
    options = dict(connection.socket_keepalive_options) if connection.socket_keepalive else {}
    if not all(number in _TCP_OPTIONS and isinstance(value, int) for number, value in options.items()):
        raise NotNativeError("unsupported setting socket_keepalive_options", is_setting=True)
    return {
        "socket_keepalive": bool(connection.socket_keepalive),
        "socket_keepalive_options": {_TCP_OPTIONS[number]: value for number, value in options.items()} or None,
    }


class _ClusterNode(NamedTuple):
    """A node of a cluster. Masters sort before replicas."""

    is_replica: bool
    host: str
    port: int


def _cluster_arguments(nodes: Any) -> dict[str, Any]:
    """Return the endpoint arguments for a cluster: one node as the address, and the other known nodes as seeds."""
    known = (nodes.startup_nodes | nodes.nodes_cache).values()
    first, *others = sorted(
        _ClusterNode(node.server_type == "replica", _decoded(node.host), int(node.port)) for node in known
    )
    return {"host": first.host, "port": first.port, "seeds": [(node.host, node.port) for node in others]}


def _sentinel_arguments(pool: Any, master: Connection) -> dict[str, Any]:
    """Return the endpoint arguments for a master behind Sentinel."""
    manager = pool.sentinel_manager
    if not (pool.is_master and is_library_class(type(manager)) and is_library_method(manager.discover_master)):
        raise NotNativeError("custom Sentinel discovery")
    if manager.min_other_sentinels or getattr(manager, "_force_master_ip", None):
        raise NotNativeError("unsupported setting min_other_sentinels or force_master_ip", is_setting=True)

    # The engine uses one set of credentials for all sentinels, and the master's TLS settings.
    sentinels = [_create_connection(client) for client in manager.sentinels]
    logins = {(_setting_as_text(each.username), _setting_as_text(each.password)) for each in sentinels}
    are_uniform = len(logins) == 1 and all(
        not _provider_of(each) and tls_settings(each) == tls_settings(master) for each in sentinels
    )
    if not are_uniform:
        raise NotNativeError("unsupported setting sentinel_kwargs", is_setting=True)

    username, password = logins.pop()
    return {
        "service": pool.service_name,
        "sentinels": [(_decoded(each.host), each.port) for each in sentinels],
        "sentinel_username": username,
        "sentinel_password": password,
    }


def _has_chosen_protocol(client: Any, connection: Connection) -> bool:
    """Return whether the caller chose RESP2 or RESP3. If not, the engine tries RESP3, which client tracking needs.

    Before redis-py 8, ``Redis(protocol=2)`` is indistinguishable from ``Redis()``, so it does not count as a choice.
    """
    settings = connection_settings(client).kwargs
    library_name = type(connection).__module__.partition(".")[0]
    library = sys.modules[library_name]
    # `redis.client.Redis` or `valkey.client.Valkey`. Tests often mock the alias `redis.Redis`.
    client_class = getattr(library.client, library.__name__.title())

    # `Redis()` copies all of its defaults into the settings. A pool or a URL only has what the caller wrote.
    includes_defaults = "encoding_errors" in settings
    default = _argument_default(client_class, "protocol") if includes_defaults else None
    return bool(settings.get("protocol", default) != default)


def _chosen_timeout(name: str, connection: Connection) -> float | None:
    """Return a timeout if the caller set one. redis-py 8's default of five seconds counts as unset."""
    value: float | None = getattr(connection, name, None)  # before redis-py 4.6, Unix sockets have no connect timeout
    return None if value == _argument_default(base_connection_class(), name) else value


@functools.cache
def _argument_default(cls: Any, name: str) -> object:
    """Return the default value of a constructor argument."""
    parameter = parameters_of(cls.__init__).get(name)  # missing if a test has mocked the class
    return parameter.default if parameter else None


def _max_connections(client: Any) -> int | None:
    """Return the size limit of a client's connection pool. For a cluster client, the limit is per node."""
    if nodes := getattr(client, "nodes_manager", None):
        limit = client.connection_kwargs.get("max_connections") if is_async_client(client) else None
        return limit or _max_connections(default_node_client(nodes))
    return getattr(getattr(client, "connection_pool", None), "max_connections", None)


def _login_in(settings: Mapping[str, Any]) -> tuple[object, object]:
    return settings.get("username"), settings.get("password")


def _fetch_login(
    get_login: Callable[[], Any], report: Callable[[str | None, str | None, tuple[str, bool] | None], None]
) -> None:
    """Fetch the credentials for a new connection, and call ``report(username, password, error)``.

    An error is a message, and whether the credentials themselves are invalid. If the provider raises, only the
    exception type is reported, because the message may contain secrets.
    """
    try:
        login = get_login()
        if len(login) == 1:  # only a password
            login = (None, *login)
        username, password = map(_setting_as_text, login)
    except NotNativeError as error:
        report(None, None, (f"the credential provider returned an {error}", True))
    except BaseException as error:  # noqa: BLE001 - nothing else in this thread would handle it
        report(None, None, (f"the credential provider raised {type(error).__qualname__}", False))
    else:
        report(username, password, None)


def _setting_as_text(value: object) -> str | None:
    """Convert a username, password or client name, which may be a number or bytes, to the text redis-py would send."""
    if isinstance(value, bytes):
        value = value.decode()
    if isinstance(value, (int, float)) and not isinstance(value, bool):
        value = repr(value)
    if not isinstance(value, (str, type(None))):
        raise NotNativeError(f"unsupported credential type {type(value).__qualname__}", is_setting=True)
    return value or None
