"""The lock decorator for threads."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any, ParamSpec, TypeVar, cast

from redlock._core.checks import check_finished, check_lockable, check_plain_function
from redlock._core.decorator import BaseDecorator
from redlock._core.exceptions import LockContended

if TYPE_CHECKING:
    from redlock._core.mutex import BaseMutex

P = ParamSpec("P")
R = TypeVar("R")


class Decorator(BaseDecorator[AbstractContextManager[object]]):
    """Decorator that runs each call of a function inside a ``with`` block on a lock."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function. See :meth:`Mutex.__call__` for the exceptions raised."""
        check_lockable(function)
        check_plain_function(function)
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
            cast("BaseMutex[Any]", lock)._warn_if_nested()
            return None

        return wrapper
