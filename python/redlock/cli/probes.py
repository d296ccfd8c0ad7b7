"""Clients of redis-py, for questions to the servers that are not about locks."""

from __future__ import annotations

from typing import Any

from redis.backoff import NoBackoff
from redis.connection import AbstractConnection
from redis.retry import Retry

from redlock._clients.redis_py.clients import client, connect
from redlock._core.checks import parameters_of
from redlock.cli.servers import checked


def probes(given: list[str], timeout: float) -> list[Any]:
    """Return redis-py clients of the servers, for questions that are not about locks.

    Each command answers or raises within ``timeout`` seconds. The clients do not retry, which would take more than ten
    seconds for a server that is down. They do not send CLIENT SETINFO, since each refusal would appear in the ACL LOG.

    Args:
        given: their URLs.
        timeout: in seconds.

    Raises:
        ValueError: a URL cannot be used.
    """
    clients: list[Any] = list(connect(checked(given), client))
    for each in clients:
        settings = each.connection_pool.connection_kwargs
        for name in ("socket_timeout", "socket_connect_timeout"):
            settings[name] = min(settings.get(name) or timeout, timeout)
        settings.update(_quiet_settings())
    return clients


def _quiet_settings() -> dict[str, Any]:
    # Not every version of redis-py has all of them. In newer ones, `driver_info` replaces the two names after it.
    known = parameters_of(AbstractConnection.__init__)
    names = ["driver_info"] if "driver_info" in known else ["lib_name", "lib_version"]
    names += ["maint_notifications_config", "maint_notifications_pool_handler"]
    settings: dict[str, Any] = dict.fromkeys(name for name in names if name in known)
    return {**settings, "retry": Retry(NoBackoff(), 0), "retry_on_error": []}
