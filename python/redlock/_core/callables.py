"""Inspects the user's callables: their signatures, and whether a call defers its work, as a coroutine does."""

import inspect
import sys
from collections.abc import AsyncGenerator, Callable, Coroutine, Generator, Mapping
from contextlib import AsyncContextDecorator, ContextDecorator
from enum import Enum, auto
from types import CoroutineType
from typing import Any

if sys.version_info >= (3, 14):
    from annotationlib import Format

# The types of results that do their work later: when they are awaited, iterated or entered.
_LAZY_TYPES = (Coroutine, Generator, AsyncGenerator, ContextDecorator, AsyncContextDecorator, map, filter)


class SuspendingKind(Enum):
    """A kind of function whose body does not run when the function is called."""

    COROUTINE = auto()
    GENERATOR = auto()  # synchronous or asynchronous


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return a function's signature, even if its annotations use undefined names, as Python 3.14 allows."""
    if sys.version_info >= (3, 14):
        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.STRING)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


def parameters_of(function: Callable[..., object]) -> Mapping[str, inspect.Parameter]:
    """Return the parameters of a function by name."""
    return signature_of(function).parameters


def suspending_kind(function: Any) -> SuspendingKind | None:
    """Return whether a callable is a coroutine or generator function, or ``None``. A decorator may hide either."""
    for called in (function, type(function).__call__):
        code = getattr(called, "__code__", None)
        if not isinstance(getattr(code, "co_flags", 0), int):
            continue  # a mocked function, which would appear to have every flag set
        if inspect.iscoroutinefunction(called):
            return SuspendingKind.COROUTINE
        if inspect.isgeneratorfunction(called) or inspect.isasyncgenfunction(called):
            return SuspendingKind.GENERATOR
    return None


def is_deferred(result: object) -> bool:
    """Return whether ``result`` represents deferred work. Closes a coroutine, to avoid a "never awaited" warning."""
    if isinstance(result, CoroutineType):
        result.close()
    return isinstance(result, _LAZY_TYPES) or hasattr(type(result), "add_done_callback")
