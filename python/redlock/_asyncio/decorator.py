"""The lock decorator for asyncio."""

import functools
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast

from redlock._core.checks import check_async_function, check_finished, check_lockable
from redlock._core.decorator import BaseDecorator
from redlock._core.exceptions import LockContended

if TYPE_CHECKING:
    from redlock._core.mutex import BaseMutex

P = ParamSpec("P")
R = TypeVar("R")


class AsyncDecorator(BaseDecorator[AbstractAsyncContextManager[object]]):
    """Decorator that runs each call of a coroutine function inside an ``async with`` block on a lock."""

    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate a coroutine function. See :meth:`AsyncMutex.__call__` for the exceptions raised."""
        check_lockable(function)
        check_async_function(function)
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
            cast("BaseMutex[Any]", lock)._warn_if_nested()
            return None

        return wrapper
