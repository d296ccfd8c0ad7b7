"""The lock decorator for threads, which rejects coroutine and generator functions."""

import functools
import inspect
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, ParamSpec, TypeVar

from redlock._core.callables import SuspendingKind, suspending_kind
from redlock._core.decorator import BaseDecorator, check_finished, check_lockable
from redlock._core.exceptions import LockContended

P = ParamSpec("P")
R = TypeVar("R")


class Decorator(BaseDecorator[AbstractContextManager[object]]):
    """Decorator that runs each call of a function inside a ``with`` block on a lock."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function. See :meth:`Mutex.__call__` for the exceptions raised."""
        check_lockable(function)
        _check_plain_function(function)
        self._check_name(function)

        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            lock = self._lock_for(args, kwargs)
            lease = None
            try:
                with lock as lease:
                    return check_finished(function, function(*args, **kwargs))
            except LockContended:
                if lease or not self._skips:  # with a lease, the error came from a lock inside the function
                    raise
            self._on_skip(lock)
            return None

        return wrapper


def _check_plain_function(function: Callable[..., Any]) -> None:
    """Raise ``TypeError`` unless a :class:`redlock.Redlock` lock can decorate ``function``."""
    if not callable(function):
        raise TypeError(f"a lock can only decorate a callable, not {function!r:.80}")

    kind = suspending_kind(function)
    if kind is SuspendingKind.COROUTINE:
        raise TypeError(
            f"{function!r} is a coroutine function; use AsyncRedlock, since Redlock would block the event loop, "
            "and put its decorator directly above the async def"
        )
    if kind is SuspendingKind.GENERATOR:
        is_async = inspect.isasyncgenfunction(function) or inspect.isasyncgenfunction(type(function).__call__)
        advice = "acquire the lock in the function body" + (", using AsyncRedlock" if is_async else "")
        raise TypeError(f"{function!r} is a generator function, which would run after the lock is released; {advice}")
