"""redis-py clients for the doctor's diagnostic commands, such as INFO and CONFIG GET."""

from typing import Any

from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock._clients.redis_py.clients import create_client, create_clients
from redlock._clients.redis_py.module import base_connection_class
from redlock._core.callables import parameters_of
from redlock.cli.servers import validate_urls


def create_probes(given: list[str], timeout: float) -> list[Any]:
    """Return one redis-py client per server, configured for diagnostic commands.

    Each command returns or raises within ``timeout``. Retries are disabled, because they would take more than ten
    seconds for a server that is down. CLIENT SETINFO is disabled too, because every denied call would appear in the
    ACL LOG.

    Args:
        given: the server URLs.
        timeout: the maximum connect and read timeout, in seconds.

    Raises:
        ValueError: a URL is invalid.
    """
    clients: list[Any] = list(create_clients(validate_urls(given), create_client))
    sentinels = [sentinel for client in clients for sentinel in sentinels_of(client)]
    for each in (*clients, *sentinels):
        settings = each.connection_pool.connection_kwargs
        for name in ("socket_timeout", "socket_connect_timeout"):
            settings[name] = min(settings.get(name) or timeout, timeout)
        if "path" in settings:  # a Unix socket connects or fails immediately, and redis-py 4.5 rejects this timeout
            del settings["socket_connect_timeout"]
        settings.update(_quiet_settings(), decode_responses=False)  # keys can be binary
    return clients


def sentinels_of(client: Any) -> list[Any]:
    """Return a client for each sentinel that ``client`` uses to find its master, if any."""
    manager = getattr(client.connection_pool, "sentinel_manager", None)
    return list(manager.sentinels) if manager else []


def _quiet_settings() -> dict[str, Any]:
    """Return the connection settings that disable retries, CLIENT SETINFO and maintenance notifications."""
    # These settings vary by redis-py version. In newer ones, `driver_info` replaces `lib_name` and `lib_version`.
    known = parameters_of(base_connection_class().__init__)
    names = ["driver_info"] if "driver_info" in known else ["lib_name", "lib_version"]
    names += ["maint_notifications_config", "maint_notifications_pool_handler"]
    settings: dict[str, Any] = dict.fromkeys(name for name in names if name in known)
    return {**settings, "retry": Retry(NoBackoff(), 0), "retry_on_error": []}
