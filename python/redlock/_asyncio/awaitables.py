"""The awaitables returned by ``acquire()``, ``locked()`` and ``__aexit__``."""

import inspect
import sys
from collections.abc import Callable, Coroutine, Generator
from typing import Any, NoReturn, TypeVar

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


def returns_awaitable(function: F) -> F:
    """Mark a plain function as awaitable for ``inspect`` and ``unittest.mock``. Needs Python 3.12 to have an effect."""
    if sys.version_info >= (3, 12):
        inspect.markcoroutinefunction(function)
    return function


class CoroutineWrapper(Coroutine[Any, Any, T]):
    """A coroutine that delegates to another, so that subclasses can add behavior."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        """Resume the coroutine until it next suspends."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception at the point where the coroutine is suspended."""
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """Close the wrapped coroutine."""
        self._coroutine.close()


class MustAwait(CoroutineWrapper[T]):
    """A coroutine that raises on truth testing, so that ``if mutex.acquire():`` cannot run without the lock."""

    def __bool__(self) -> NoReturn:
        self.close()
        raise TypeError("this call returned a coroutine, which has not run yet; await it")
