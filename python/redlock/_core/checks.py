"""Checks of what callers pass and return. The binding checks names and times: ``src/python/arguments.rs``."""

import inspect
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Mapping
from contextlib import AsyncContextDecorator, ContextDecorator
from datetime import timedelta
from enum import Enum, auto
from types import CoroutineType
from typing import Any, NoReturn, TypeAlias, TypeVar

from redlock._redlock import Options, seconds

if sys.version_info >= (3, 14):
    from annotationlib import Format

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

# No server has more replicas.
MAX_REPLICAS = 1000

Guards: TypeAlias = tuple[int | None, int]
"""``restart_guard`` and ``min_replicas`` for the engine. The first is the longest TTL in use, in milliseconds (0: the
longest of this program), or ``None``."""

NO_TTL: Any = ...
NO_GUARDS: Guards = (None, 0)


class SuspendingKind(Enum):
    """A kind of function whose body does not run when the function is called."""

    COROUTINE = auto()
    GENERATOR = auto()  # synchronous or asynchronous


def refuse_lock_arguments(unknown: Mapping[str, object]) -> NoReturn:
    """Refuse a call of ``lock`` that is written for redis-py's method of that name."""
    mistake = (
        f"got an unexpected keyword argument {min(unknown)!r}" if unknown else "is missing the required argument 'ttl'"
    )
    raise TypeError(f"lock(resource, ttl) {mistake}: for a with statement, use mutex(name, ttl=..., timeout=...)")


def with_public_signature(lock: F) -> F:
    """Hide from ``help()`` the parts of ``lock``'s signature that exist only for :func:`refuse_lock_arguments`."""
    signature = inspect.signature(lock)
    manager, resource, ttl, _unknown = signature.parameters.values()
    vars(lock)["__signature__"] = signature.replace(parameters=[manager, resource, ttl.replace(default=ttl.empty)])
    return lock


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of a function, even if its annotations use undefined names, as Python 3.14 allows."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function by name."""
    return signature_of(function).parameters


def suspending_kind(function: Any) -> SuspendingKind | None:
    """Return the kind of a function whose call does not run it. Decorators may hide that."""
    for called in (function, type(function).__call__):
        if not isinstance(getattr(getattr(called, "__code__", None), "co_flags", 0), int):
            continue  # the mock of a function, whose flags would seem to be of every kind
        if inspect.iscoroutinefunction(called):
            return SuspendingKind.COROUTINE
        if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
            return SuspendingKind.GENERATOR
    return None


def checked_options(options: Any, *, allows_async: bool) -> Options:
    """Validate the options of a lock. ``allows_async`` permits a coroutine function as ``on_lost``."""
    checked = Options(**options)
    if checked.on_lost is not None:
        _check_on_lost(checked.on_lost, allows_async=allows_async)
    return checked


def _check_on_lost(callback: Callable[..., object], *, allows_async: bool) -> None:
    """Reject an ``on_lost`` callback that would otherwise fail only when the lock is lost, with a ``TypeError``."""
    kind = suspending_kind(callback)
    if kind and not (allows_async and kind is SuspendingKind.COROUTINE):
        what = "a coroutine function" if kind is SuspendingKind.COROUTINE else "a generator function"
        raise TypeError(f"on_lost: {callback!r:.80} is {what}, so calling it would not run its body")
    try:
        signature = signature_of(callback, follow_wrapped=False)  # a decorator may supply arguments of its own
    except (TypeError, ValueError):  # some built-in functions and mocks have no signature
        return
    try:
        signature.bind(None)
    except TypeError as error:
        raise TypeError(
            f"on_lost must accept one argument, the lease, but {callback!r:.80} does not: {error}"
        ) from None


def check_plain_function(function: Callable[..., Any]) -> None:
    """Refuse a function that a lock of :class:`redlock.Redlock` cannot decorate, with a ``TypeError``."""
    if not callable(function):
        raise TypeError(f"a lock can only decorate a callable, not {function!r:.80}")
    if (kind := suspending_kind(function)) is SuspendingKind.COROUTINE:
        raise TypeError(
            f"{function!r} is a coroutine function; use AsyncRedlock, since Redlock would block the event loop"
        )
    if kind:
        is_async = inspect.isasyncgenfunction(function) or inspect.isasyncgenfunction(type(function).__call__)
        remedy = "acquire the lock in the function body" + (", using AsyncRedlock" if is_async else "")
        raise TypeError(f"{function!r} is a generator function, which would run after the lock is released; {remedy}")


def check_async_function(function: Callable[..., Any]) -> None:
    """Refuse a function that a lock of :class:`redlock.AsyncRedlock` cannot decorate, with a ``TypeError``."""
    # A decorator may hide that the function is async, or may have made a plain function async.
    kind = suspending_kind(inspect.unwrap(function, stop=lambda each: suspending_kind(each) is not None))
    if kind is SuspendingKind.GENERATOR:
        remedy = "acquire the lock in the function body"
        raise TypeError(f"{function!r} is a generator function, which would run after the lock is released; {remedy}")
    if not kind:
        raise TypeError(f"{function!r} is not a coroutine function; use Redlock instead of AsyncRedlock")


def check_finished(function: object, result: T) -> T:
    """Return the result of ``function``, unless it stands for work that is still to be done.

    Raises:
        TypeError: it is a coroutine, a generator, a future or the like.
    """
    if is_deferred(result):
        what = f"a {type(result).__name__}, which would run after the lock is released"
        remedy = (
            "await it while holding an AsyncRedlock lock"
            if isinstance(result, Awaitable)
            else "acquire the lock in the function body"
        )
        raise TypeError(f"{function!r} returned {what}; {remedy}")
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


def guards(restart_guard: object, min_replicas: object) -> Guards:
    """Return the guards of the servers for the engine.

    Raises:
        TypeError: a guard of the wrong type.
        ValueError: a TTL that is not positive, or an impossible number of replicas.
    """
    if not isinstance(restart_guard, (int, float, timedelta)):
        raise TypeError(f"restart_guard: expected a bool or a TTL in seconds, not {type(restart_guard).__qualname__}")
    if isinstance(min_replicas, bool) or not isinstance(min_replicas, int):
        raise TypeError(f"min_replicas: expected an int, not {type(min_replicas).__qualname__}: {min_replicas!r:.80}")
    if not 0 <= min_replicas <= MAX_REPLICAS:
        raise ValueError(f"min_replicas: expected a number from 0 to {MAX_REPLICAS}, not {min_replicas}")
    if not isinstance(restart_guard, bool):
        if (ttl_ms := round(seconds("restart_guard", restart_guard) * 1000)) < 1:
            raise ValueError(f"restart_guard: expected a TTL of at least 0.001 seconds, not {restart_guard}")
        return ttl_ms, min_replicas
    return 0 if restart_guard else None, min_replicas
