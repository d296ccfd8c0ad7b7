"""Derives an engine endpoint from a redis-py client, or the reason why the client must be delegated to."""

import functools
import re
import socket
import sys
from collections.abc import Callable, Mapping
from typing import Any

import redis

from redlock._clients.backend import ClientWithBackend
from redlock._clients.delegation import UNCONFIGURED, Delegation
from redlock._clients.redis_py.clients import can_create_async_client
from redlock._clients.redis_py.introspection import (
    PATCHABLE_METHODS,
    is_async_client,
    is_library_class,
    is_library_method,
    is_unbound,
)
from redlock._clients.redis_py.logins import SharedProvider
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
from redlock._core.checks import parameters_of
from redlock._core.types import Item, SupportsSetEval
from redlock._redlock import Endpoint

# The attributes involved in sending lock commands. The engine replaces a subclass only if none is overridden.
_COMMAND_ATTRIBUTES = frozenset({
    *PATCHABLE_METHODS, "get", "pttl", "_eval", "_execute_command", "_send_command_parse_response", "parse_response",
    "on_connect", "connection_pool", "__getattribute__",
})  # fmt: skip

# Any other invalid port raises instead of being logged, because it may be a misplaced password.
_UNSET_PORT = re.compile(r"|0|None|\$\{\w+\}")

_TCP_OPTIONS = {
    getattr(socket, option): option
    for option in ("TCP_KEEPIDLE", "TCP_KEEPALIVE", "TCP_KEEPINTVL", "TCP_KEEPCNT", "TCP_USER_TIMEOUT")
    if hasattr(socket, option)
}


def endpoint_of(server: SupportsSetEval, async_item: Item | None = None) -> Endpoint | Delegation:
    """Return the endpoint for a redis-py client, or the reason why the engine cannot replace the client.

    For an asyncio manager, ``async_item`` is the connection list item from which the client was created.

    Raises:
        Warning: the client's settings are invalid.
    """
    if is_unbound(server) or _lacks_address(live_settings(server)):
        return UNCONFIGURED
    try:
        connection = _create_connection(server)
        read = functools.partial(
            _native_endpoint, server, has_fallback=async_item is None or can_create_async_client(async_item)
        )
        return call_with_redacted_errors(read, connection, secrets_of(vars(connection)))
    except NotNativeError as error:
        return error.delegation


def _lacks_address(settings: object) -> bool:
    """Return whether the host or the port is a placeholder, as from an unset environment variable."""
    if not isinstance(settings, dict):
        return False
    return settings.get("host") == "" or bool(_UNSET_PORT.fullmatch(str(settings.get("port", 6379))))


def delegated_endpoint(server: object) -> Endpoint:
    """Return the endpoint for a delegated client."""
    if is_unbound(server):
        return Endpoint.delegated(type(server).__qualname__, None)
    settings: object = live_settings(server)  # on a mock, this can be any object
    return Endpoint.delegated(name_of(server), settings.get("socket_timeout") if isinstance(settings, dict) else None)


def name_of(server: object) -> str:
    """Return a server's name for logs: the address and database if known, and never any credentials."""
    if isinstance(server, ClientWithBackend):
        return server.name
    pool: Any = getattr(server, "connection_pool", None)
    settings = getattr(pool, "connection_kwargs", None)
    if not isinstance(settings, Mapping):
        return type(server).__qualname__
    if hasattr(pool, "service_name"):
        return f"sentinel({pool.service_name})/{settings.get('db') or 0}"
    place = settings.get("path") or f"{settings.get('host', 'localhost')}:{settings.get('port', 6379)}"
    return f"{place}/{settings.get('db') or 0}"


def _create_connection(server: Any) -> Connection:
    """Return an unopened synchronous connection with the client's settings and the client library's defaults.

    Raises:
        NotNativeError: a command would run user code, or the engine does not support a setting.
    """
    own, is_async = type(server), is_async_client(server)
    overridden = {
        name for base in own.__mro__[:-1] if not is_library_class(base) for name in vars(base)
    } & _COMMAND_ATTRIBUTES
    if overridden or not any(map(is_library_class, own.__mro__)):
        raise NotNativeError(f"custom client class {own.__module__}.{own.__qualname__}")
    connection_class, settings = connection_settings(server)
    # Omit the local settings, because redis-py warns about some of them.
    settings = {option: value for option, value in settings.items() if option not in LOCAL_SETTINGS}
    connection = call_with_redacted_errors(
        lambda connection_class: connection_class(**settings), connection_class, secrets_of(settings)
    )
    for option, value in settings.items():
        if not is_supported(option, value):
            raise NotNativeError(f"unsupported setting {option}", is_setting=True)
    if single := vars(server).get("connection"):  # with `single_connection_client`, commands bypass the pool
        address = settings.keys() & {"host", "port", "path", "db"}
        if any(getattr(single, name, None) != getattr(connection, name) for name in address):
            raise NotNativeError("the client's connection does not belong to its pool", is_setting=True)
    if not is_async:
        return connection
    twin = getattr(sys.modules[connection_class.__module__.replace(".asyncio", "")], connection_class.__name__)
    return twin(**{option: settings[option] for option in settings.keys() & SUPPORTED_SETTINGS})


def _native_endpoint(server: Any, connection: Connection, *, has_fallback: bool) -> Endpoint:
    username, password = _setting_as_text(connection.username), _setting_as_text(connection.password)
    provider = connection.credential_provider and SharedProvider.of(connection.credential_provider)
    current_login = provider.wait_for_credentials if provider else functools.partial(_login_in, live_settings(server))
    tls = tls_settings(connection)
    return Endpoint(
        **_address_arguments(server, connection),
        db=int(connection.db or 0),
        username=username,
        password=password or ("" if username else None),  # redis-py sends an empty password in this case
        credentials=functools.partial(_fetch_login, provider.get_credentials) if provider else None,
        current_login=functools.partial(_fetch_login, current_login),
        credentials_id=id(provider),
        client_name=_setting_as_text(connection.client_name),
        protocol=connection.protocol if _has_chosen_protocol(server, connection) else None,
        # A timeout of 0 counts as unset.
        socket_timeout=_chosen_timeout("socket_timeout", connection) or None,
        socket_connect_timeout=_chosen_timeout("socket_connect_timeout", connection) or None,
        health_check_interval=connection.health_check_interval or None,
        tls=tls and {**tls, "has_fallback": has_fallback},
        max_connections=_max_connections(server),
    )


def _address_arguments(server: Any, connection: Connection) -> dict[str, Any]:
    if hasattr(connection, "path"):
        return {"path": connection.path}
    options = dict(connection.socket_keepalive_options) if connection.socket_keepalive else {}
    if not all(name in _TCP_OPTIONS and isinstance(value, int) for name, value in options.items()):
        raise NotNativeError("unsupported setting socket_keepalive_options", is_setting=True)
    where = {"host": "localhost" if connection.host is None else connection.host, "port": connection.port}
    if nodes := getattr(server, "nodes_manager", None):
        known = (nodes.startup_nodes | nodes.nodes_cache).values()
        first, *others = sorted((node.server_type == "replica", node.host, int(node.port)) for node in known)
        where = {"host": first[1], "port": first[2], "seeds": [node[1:] for node in others]}
    elif hasattr(server.connection_pool, "sentinel_manager"):
        where = _sentinel_arguments(server.connection_pool, connection)
    return {
        **where,
        "socket_keepalive": bool(connection.socket_keepalive),
        "socket_keepalive_options": {_TCP_OPTIONS[number]: value for number, value in options.items()} or None,
    }


def _sentinel_arguments(pool: Any, master: Connection) -> dict[str, Any]:
    """Return the endpoint arguments for a master behind Sentinel."""
    manager = pool.sentinel_manager
    if not (pool.is_master and is_library_class(type(manager)) and is_library_method(manager.discover_master)):
        raise NotNativeError("custom Sentinel discovery")
    if manager.min_other_sentinels or getattr(manager, "_force_master_ip", None):
        raise NotNativeError("unsupported setting min_other_sentinels or force_master_ip", is_setting=True)
    sentinels = [_create_connection(each) for each in manager.sentinels]
    logins = {(_setting_as_text(each.username), _setting_as_text(each.password)) for each in sentinels}
    # The engine uses one set of credentials for all sentinels, and the master's TLS settings.
    if len(logins) != 1 or any(
        each.credential_provider or tls_settings(each) != tls_settings(master) for each in sentinels
    ):
        raise NotNativeError("unsupported setting sentinel_kwargs", is_setting=True)
    username, password = logins.pop()
    return {
        "service": pool.service_name,
        "sentinels": [(each.host, each.port) for each in sentinels],
        "sentinel_username": username,
        "sentinel_password": password,
    }


def _has_chosen_protocol(server: Any, connection: Connection) -> bool:
    """Return whether the caller chose RESP2 or RESP3. If not, the engine tries RESP3, which client tracking needs.

    Before redis-py 8, ``Redis(protocol=2)`` is indistinguishable from ``Redis()``, so it does not count as a choice.
    """
    settings, library = connection_settings(server)[1], sys.modules[type(connection).__module__.partition(".")[0]]
    client_class = getattr(library.client, library.__name__.title())  # tests often mock the alias `redis.Redis`
    # `Redis()` copies all of its defaults into the settings. A pool or a URL only has what the caller wrote.
    default = _argument_default(client_class, "protocol") if "encoding_errors" in settings else None
    return bool(settings.get("protocol", default) != default)


def _chosen_timeout(name: str, connection: Connection) -> float | None:
    """Return a timeout if the caller set one. redis-py 8's default of five seconds counts as unset."""
    value: float | None = getattr(connection, name)
    return None if value == _argument_default(redis.connection.AbstractConnection, name) else value


@functools.cache
def _argument_default(connection_class: Any, name: str) -> object:
    """Return the default value of a constructor argument."""
    parameter = parameters_of(connection_class.__init__).get(name)  # missing if a test has mocked the class
    return parameter.default if parameter else None


def _max_connections(server: Any) -> int | None:
    """Return the size limit of a client's connection pool. For a cluster client, the limit is per node."""
    if nodes := getattr(server, "nodes_manager", None):
        limit = server.connection_kwargs.get("max_connections") if is_async_client(server) else None
        return limit or _max_connections(default_node_client(nodes))
    return getattr(getattr(server, "connection_pool", None), "max_connections", None)


def _login_in(settings: Mapping[str, Any]) -> tuple[object, object]:
    return settings.get("username"), settings.get("password")


def _fetch_login(get_login: Callable[[], Any], report: Callable[[str | None, str | None, str | None], None]) -> None:
    """Fetch the credentials for a new connection, and pass them to the ``report`` callback.

    If the provider raises, only the exception type is reported, because the message may contain secrets.
    """
    try:
        login = get_login()
        username, password = map(_setting_as_text, (None, *login) if len(login) == 1 else login)
    except BaseException as error:  # noqa: BLE001 - nothing else in this thread would handle it
        report(None, None, f"the credential provider raised {type(error).__qualname__}")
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
