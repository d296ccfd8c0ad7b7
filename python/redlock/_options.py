"""Checks of what callers pass and return. The binding checks names and times: ``src/python/arguments.rs``."""

from collections.abc import AsyncGenerator, Awaitable, Coroutine, Generator, Sequence
from contextlib import AsyncContextDecorator, ContextDecorator
from datetime import timedelta
from types import CoroutineType
from typing import Any, TypeAlias, TypeVar

from redlock._redlock import encode, milliseconds
from redlock._types import Resource

T = TypeVar("T")

# In bytes. An owner is a label, such as a host and a process, and each master keeps it.
MAX_OWNER = 256
# No master has more replicas.
MAX_REPLICAS = 1000

Guards: TypeAlias = tuple[int | None, bool, int]
"""``restart_guard``, ``clock_guard`` and ``min_replicas`` for the engine. The first is the longest TTL in use, in
milliseconds (0: the longest of this program), or ``None``."""

NO_GUARDS: Guards = (None, False, 0)


def owner_label(owner: str | None) -> bytes:
    """Return the beginning of a key, before its random part. It shows who holds the lock.

    Raises:
        TypeError: not a str.
        ValueError: it is empty, longer than 256 bytes, or contains characters that cannot be printed.
    """
    if owner is None:
        return b""
    if not isinstance(owner, str):
        raise TypeError(f"owner must be a str, not {type(owner).__name__}: {owner!r:.80}")
    if not owner or not owner.isprintable() or len(label := encode("owner", owner)) > MAX_OWNER:
        raise ValueError(f"owner must be 1 to {MAX_OWNER} bytes of printable text, not {owner!r:.80}")
    return label + b":"


def names_of(resource: Resource) -> Sequence[Any]:
    """Return the names in ``resource``, which is one name or a sequence of names.

    Raises:
        ValueError: no name, the same name twice, or one that cannot be encoded.
        TypeError: a name of a type that cannot be sent.
    """
    if isinstance(resource, (str, bytes, bytearray, memoryview)) or not isinstance(resource, Sequence):
        return (resource,)
    names = [encode("resource", each) for each in resource]
    if not names:
        raise ValueError("resource: expected at least one name")
    if len(set(names)) < len(names):
        raise ValueError(f"resource: expected different names, not {resource!r:.200}")
    return tuple(resource)


def check_finished(function: object, result: T) -> T:
    """Return the result of ``function``, unless it stands for work that is still to be done.

    Raises:
        TypeError: it is a coroutine, a generator, a future or the like.
    """
    if is_deferred(result):
        what = f"a {type(result).__name__}, which would run after the release"
        remedy = "await it under AsyncRedlock.synchronized" if isinstance(result, Awaitable) else "acquire in its body"
        raise TypeError(f"{function!r} returned {what}: {remedy}")
    return result


def is_deferred(result: object) -> bool:
    """Whether a result stands for work that is still to be done. A coroutine is closed, or Python would warn of it."""
    if isinstance(result, CoroutineType):
        result.close()
    lazy = (Coroutine, Generator, AsyncGenerator, ContextDecorator, AsyncContextDecorator, map, filter)
    return isinstance(result, lazy) or hasattr(type(result), "add_done_callback")


def is_pipeline(item: object) -> bool:
    """Whether this is a pipeline, whose methods only collect commands."""
    return any(base.__name__.endswith("Pipeline") for base in type(item).__mro__)


def guards(restart_guard: object, clock_guard: object, min_replicas: object) -> Guards:
    """Return the guards of the masters for the engine.

    Raises:
        TypeError: a guard of the wrong type.
        ValueError: a TTL that is not positive, or an impossible number of replicas.
    """
    if not isinstance(restart_guard, (int, timedelta)):
        raise TypeError(
            f"restart_guard: expected a bool or a TTL in milliseconds, not {type(restart_guard).__qualname__}"
        )
    if not isinstance(clock_guard, bool):
        raise TypeError(f"clock_guard: expected a bool, not {type(clock_guard).__qualname__}")
    if isinstance(min_replicas, bool) or not isinstance(min_replicas, int):
        raise TypeError(f"min_replicas: expected an int, not {type(min_replicas).__qualname__}: {min_replicas!r:.80}")
    if not 0 <= min_replicas <= MAX_REPLICAS:
        raise ValueError(f"min_replicas: expected a number from 0 to {MAX_REPLICAS}, not {min_replicas}")
    if not isinstance(restart_guard, bool):
        if milliseconds(restart_guard) < 1:
            raise ValueError(f"restart_guard: expected a TTL of at least 1 ms, not {restart_guard}")
        return milliseconds(restart_guard), clock_guard, min_replicas
    return 0 if restart_guard else None, clock_guard, min_replicas
