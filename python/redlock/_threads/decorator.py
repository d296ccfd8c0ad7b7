"""The decorator, for threads."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any, ParamSpec, TypeVar

from redlock._core.checks import check_finished, check_plain_function
from redlock._core.decorator import BaseDecorator
from redlock._core.exceptions import LockContended

P = ParamSpec("P")
R = TypeVar("R")


class Decorator(BaseDecorator[AbstractContextManager[object]]):
    """Runs each call of a function in a ``with`` block."""

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function. :meth:`Mutex.__call__` lists the errors."""
        check_plain_function(function)
        self._check_name(function)

        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> Any:
            lock, lease = self._lock_for(args, kwargs), None
            try:
                with lock as lease:
                    return check_finished(function, function(*args, **kwargs))
            except LockContended:
                if lease or not self._skips:  # with a lease, it is about another lock, which the function takes
                    raise
            return None

        return wrapper
