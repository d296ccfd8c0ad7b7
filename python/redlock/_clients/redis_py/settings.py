"""Finds the connection settings of a redis-py client, and lists those that the engine supports."""

from collections.abc import Iterable
from typing import Any, NamedTuple, TypeAlias

from redlock._clients.delegation import Delegation
from redlock._clients.redis_py.introspection import is_async_client, is_library_class, is_library_instance
from redlock._clients.redis_py.module import imported_asyncio
from redlock._core.types import Snapshot, SnapshotEntry

Connection: TypeAlias = Any  # redis-py's attributes vary between versions

# The redis-py connection settings that endpoints support.
SUPPORTED_SETTINGS = frozenset({
    "host", "port", "path", "db", "username", "password", "credential_provider", "client_name", "protocol",
    "socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options", "health_check_interval",
    "ssl_keyfile", "ssl_certfile", "ssl_cert_reqs", "ssl_ca_certs", "ssl_ca_path", "ssl_ca_data", "ssl_check_hostname",
    "ssl_min_version", "ssl_include_verify_flags", "ssl_exclude_verify_flags", "connection_pool",
})  # fmt: skip
# Settings for which the engine supports only the listed values.
_SUPPORTED_VALUES = {"encoding": ("utf-8", "utf8", "UTF-8")}

# redis-py settings that do not affect what the server receives, and that the engine therefore ignores. (Strings that
# cannot be encoded as UTF-8 are rejected before sending.)
LOCAL_SETTINGS = frozenset({
    "encoding_errors",
    "retry", "retry_on_timeout", "retry_on_error", "socket_read_size", "parser_class",
    "decode_responses", "legacy_responses", "lib_name", "lib_version", "driver_info", "event_dispatcher",
    "maint_notifications_config", "maint_notifications_pool_handler", "maintenance_state",
    "maintenance_notification_hash", "oss_cluster_maint_notifications_handler", "orig_host_address",
    "orig_socket_timeout", "orig_socket_connect_timeout", "himport_registry", "max_connections", "response_callbacks",
    "cache_max_size", "cache_ttl", "cache_policy", "cache_deny_list", "cache_allow_list",
})  # fmt: skip

# The attributes of a client, its pool and its Sentinel that an application can change to point the client elsewhere.
_DESTINATION_ATTRIBUTES = frozenset({
    "connection", "connection_pool", "connection_class", "connection_kwargs", "nodes_manager",
    "service_name", "is_master", "sentinel_manager", "sentinels",
})  # fmt: skip


class NotNativeError(Exception):
    """The engine cannot replace a client. The message gives the reason, but never the value of a setting."""

    def __init__(self, reason: str, *, is_setting: bool = False) -> None:
        super().__init__(reason)
        self.delegation = Delegation(reason, is_setting)


class ConnectionSettings(NamedTuple):
    """How a client opens a connection: by calling ``connection_class(**kwargs)``."""

    connection_class: Any
    kwargs: dict[str, Any]


def is_supported(name: str, value: object) -> bool:
    """Return whether the engine supports this value of a setting. A setting that it does not know must be unset."""
    if name in _SUPPORTED_VALUES:
        return value in _SUPPORTED_VALUES[name]
    return name in SUPPORTED_SETTINGS or not value


def live_settings(client: Any) -> dict[str, Any]:
    """Return the mutable dict from which a client opens connections. Applications rotate passwords by updating it."""
    settings: dict[str, Any] = getattr(getattr(client, "connection_pool", client), "connection_kwargs", {})
    return settings


def connection_settings(client: Any) -> ConnectionSettings:
    """Return a client's connection class and connection arguments.

    Raises:
        NotNativeError: opening a connection would run user code.
    """
    if nodes := getattr(client, "nodes_manager", None):
        return _cluster_connection_settings(client, nodes)
    pool: Any = getattr(client, "connection_pool", None)
    if not (is_library_class(type(pool)) and is_library_class(pool.connection_class)):
        raise NotNativeError(f"{type(client).__qualname__} with a custom pool or connection class")
    return ConnectionSettings(pool.connection_class, pool.connection_kwargs)


def _cluster_connection_settings(client: Any, nodes: Any) -> ConnectionSettings:
    # redis-py 4.4 has no `address_remap`.
    if getattr(nodes, "address_remap", None) or getattr(client, "user_on_connect_func", None):
        raise NotNativeError("unsupported setting address_remap or redis_connect_func", is_setting=True)

    if is_async_client(client):
        kwargs = dict(client.connection_kwargs)
        # redis-py 4.3 omits the default class.
        connection_class = kwargs.pop("connection_class", None) or imported_asyncio().Connection
    else:
        connection_class, kwargs = connection_settings(default_node_client(nodes))

    # A cluster client installs its own connect callback, which the engine does not need.
    kwargs = {name: value for name, value in kwargs.items() if not name.endswith("_connect_func")}
    return ConnectionSettings(connection_class, kwargs)


def default_node_client(nodes: Any) -> Any:
    """Return the per-node client of a synchronous cluster client's default node."""
    node = nodes.default_node
    return getattr(node, "redis_connection", None) or getattr(node, "valkey_connection", None)


def settings_snapshot(clients: Iterable[Any]) -> Snapshot:
    """Return a snapshot of everything that determines where and how redis-py clients connect."""
    snapshot: list[SnapshotEntry] = []
    for client in filter(is_library_instance, clients):
        snapshot.append(SnapshotEntry(client, "__class__", client.__class__))
        for owner, name in _destination_attributes(client):
            value = getattr(owner, name)
            if isinstance(value, dict):
                value = value.copy()  # so that a change in place is detected too
            snapshot.append(SnapshotEntry(owner, name, value))
    return tuple(snapshot)


def _destination_attributes(client: Any) -> list[tuple[object, str]]:
    """Return the owner and name of each of ``_DESTINATION_ATTRIBUTES`` on a client, its pool and its Sentinel."""
    pool = vars(client).get("connection_pool")
    attributes = [(client, name) for name in vars(client).keys() & _DESTINATION_ATTRIBUTES]
    for owner in (pool, getattr(pool, "sentinel_manager", None)):
        if is_library_class(type(owner)):
            attributes += [(owner, name) for name in _DESTINATION_ATTRIBUTES if hasattr(owner, name)]
    return attributes
