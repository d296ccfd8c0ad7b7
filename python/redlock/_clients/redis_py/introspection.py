"""Classifies the user's objects: a redis-py client, an asyncio client, a placeholder, or a patched method."""

import contextlib
from collections.abc import Mapping
from typing import Any

from redlock._core.callables import SuspendingKind, suspending_kind

_LIBRARIES = frozenset({"redis", "valkey"})
# The methods that tests patch, on a client instance or on a class.
PATCHABLE_METHODS = ("set", "eval", "execute_command")

# Tracing packages that wrap redis-py's methods. Wrappers built with `wrapt` look like the original method, so their
# packages need not be listed.
_TRACERS = frozenset({"ddtrace", "elasticapm", "newrelic", "opentelemetry", "sentry_sdk"})


def is_library_class(cls: object) -> bool:
    """Return whether ``cls`` is a class defined by redis-py or valkey-py."""
    return isinstance(cls, type) and cls.__module__.partition(".")[0] in _LIBRARIES


def is_library_instance(item: object) -> bool:
    """Return whether ``item`` is an instance of a redis-py or valkey-py class, or of a subclass."""
    return any(map(is_library_class, type(item).__mro__))


def is_async_client(item: object) -> bool:
    """Return whether ``item`` is an asyncio client of redis-py or valkey-py, or has async ``set`` and ``eval``."""
    bases = item.__class__.__mro__  # for a mock with a spec, this differs from `type`
    if any(base.__module__.startswith(("redis.asyncio", "valkey.asyncio")) for base in bases):
        return True
    return all(suspending_kind(getattr(item, name, None)) is SuspendingKind.COROUTINE for name in ("set", "eval"))


def has_lock_commands(item: Any) -> bool:
    """Return whether ``item`` has the ``set`` and ``eval`` methods."""
    try:
        return callable(item.set) and callable(item.eval)
    except Exception:  # noqa: BLE001 - an unbound proxy may raise anything
        return False


def is_unbound(item: object) -> bool:
    """Return whether ``item`` stands in for a client: ``None``, or a proxy like ``FlaskRedis`` before ``init_app``."""
    if item is None:
        return True
    cls = type(item)
    is_never_proxy = (
        cls.__module__ == "builtins" or is_library_class(cls) or issubclass(cls, Mapping) or is_value_class(cls)
    )
    return not is_never_proxy and not has_lock_commands(item)


def is_value_class(cls: type) -> bool:
    """Return whether ``cls`` is a class of plain values, such as pydantic's ``RedisDsn``, rather than a proxy."""
    if issubclass(cls, (str, tuple)):
        return True
    methods = {name for base in cls.__mro__[:-1] for name in vars(base)}
    return "__str__" in methods and methods.isdisjoint({"__getattr__", "__getattribute__", "set"})


def is_library_method(method: object, depth: int = 4) -> bool:
    """Return whether ``method`` is an original redis-py or valkey-py method, or a tracing wrapper around one.

    Tracing wrappers do not affect what the servers receive, so the engine may bypass them. At most ``depth``
    wrappers are unwrapped.
    """
    package = str(getattr(method, "__globals__", {}).get("__name__", "")).partition(".")[0]
    if package not in _TRACERS:
        return package in _LIBRARIES

    # A tracer stores the method that it wraps in `__wrapped__` or in a closure.
    wrapped = [getattr(method, "__wrapped__", None)]
    for cell in getattr(method, "__closure__", None) or ():
        with contextlib.suppress(ValueError):  # the cell is empty
            wrapped.append(cell.cell_contents)
    return depth > 0 and any(callable(each) and is_library_method(each, depth - 1) for each in wrapped)
