"""Finds the redis-py module, which a test may have replaced."""

import sys
from importlib import import_module
from types import ModuleType
from typing import Any

import redis


def is_mock_module(module: object) -> bool:
    """Return whether ``module`` was put in ``sys.modules`` by hand, instead of by an import."""
    # A mock with a spec passes `isinstance`.
    return not issubclass(type(module), ModuleType) or getattr(module, "__spec__", None) is None


def imported_redis() -> Any:
    """Return the ``redis`` module. A mock is never kept, because it would grant every lock after its test has ended."""
    return import_module("redis") if is_mock_module(redis) else redis


def imported_asyncio() -> Any:
    """Return the ``redis.asyncio`` module, which redis-py 4 does not import by itself."""
    return getattr(imported_redis(), "asyncio", None) or import_module("redis.asyncio")


def base_connection_class() -> Any:
    """Return the base class of redis-py's connections. redis-py 4.4 has no ``AbstractConnection``."""
    module = imported_redis().connection
    return getattr(module, "AbstractConnection", None) or module.Connection


def patchable_redis() -> Any:
    """Return the replacement that a test has assigned to ``redlock.redis``, or else :func:`imported_redis`."""
    return getattr(sys.modules.get("redlock"), "__dict__", {}).get("redis") or imported_redis()
