"""The lock decorator for asyncio, which accepts only coroutine functions."""

import functools
import inspect
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, ParamSpec, TypeVar

from redlock._core.callables import SuspendingKind, suspending_kind
from redlock._core.decorator import BaseDecorator, check_finished, check_lockable
from redlock._core.exceptions import LockContended

P = ParamSpec("P")
R = TypeVar("R")


class AsyncDecorator(BaseDecorator[AbstractAsyncContextManager[object]]):
    """Decorator that runs each call of a coroutine function inside an ``async with`` block on a lock."""

    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate a coroutine function. See :meth:`AsyncMutex.__call__` for the exceptions raised."""
        check_lockable(function)
        _check_async_function(function)
        self._check_name(function)

        @functools.wraps(function)
        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            lock = self._lock_for(args, kwargs)
            lease = None
            try:
                async with lock as lease:
                    return check_finished(function, await function(*args, **kwargs))
            except LockContended:
                if lease or not self._skips:  # with a lease, the error came from a lock inside the function
                    raise
            self._on_skip(lock)
            return None

        return wrapper


def _check_async_function(function: Callable[..., Any]) -> None:
    """Raise ``TypeError`` unless a :class:`redlock.AsyncRedlock` lock can decorate ``function``."""
    # Check each layer: a decorator may hide a coroutine function, or turn a plain function into one.
    layer = inspect.unwrap(function, stop=lambda each: suspending_kind(each) is not None)
    kind = suspending_kind(layer)
    if kind is SuspendingKind.GENERATOR:
        advice = "acquire the lock in the function body"
        raise TypeError(f"{function!r} is a generator function, which would run after the lock is released; {advice}")
    if not kind:
        raise TypeError(
            f"{function!r} is not a coroutine function; for synchronous code, use Redlock instead of AsyncRedlock, "
            "and otherwise put the decorator directly above the async def, without Django's method_decorator"
        )
