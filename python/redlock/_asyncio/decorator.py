"""The decorator, for asyncio."""

import functools
from collections.abc import Callable, Coroutine
from contextlib import AbstractAsyncContextManager
from typing import Any, ParamSpec, TypeVar

from redlock._core.checks import check_async_function, check_finished
from redlock._core.decorator import BaseDecorator
from redlock._core.exceptions import LockContended

P = ParamSpec("P")
R = TypeVar("R")


class AsyncDecorator(BaseDecorator[AbstractAsyncContextManager[object]]):
    """Runs each call of a function in an ``async with`` block."""

    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
        """Decorate a function. :meth:`AsyncMutex.__call__` lists the errors."""
        check_async_function(function)
        self._check_name(function)

        @functools.wraps(function)
        async def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            lock, lease = self._lock_for(args, kwargs), None
            try:
                async with lock as lease:
                    return check_finished(function, await function(*args, **kwargs))
            except LockContended:
                if lease or not self._skips:  # with a lease, it is about another lock, which the function takes
                    raise
            return None

        return wrapper
