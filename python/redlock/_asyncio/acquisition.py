"""The results of ``acquire`` and ``__aexit__`` before they are awaited."""

from collections.abc import Coroutine, Generator
from typing import Any, NoReturn, TypeVar

T = TypeVar("T")


class CoroutineWrapper(Coroutine[Any, Any, T]):
    """Behaves as the coroutine that it is given."""

    def __init__(self, coroutine: Coroutine[Any, Any, T]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, T]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        """Continue the coroutine until it waits."""
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception where the coroutine waits."""
        return self._coroutine.throw(*error)

    def close(self) -> None:
        """End the coroutine where it waits."""
        self._coroutine.close()


class Acquisition(CoroutineWrapper[T]):
    """A coroutine that refuses to be true, so that ``if mutex.acquire():`` does not run its body without the lock."""

    def __bool__(self) -> NoReturn:
        self.close()
        raise TypeError("acquire() returned a coroutine, so the lock is not held yet; await it")
