"""The result of ``acquire`` before it is awaited."""

from collections.abc import Coroutine, Generator
from typing import Any, NoReturn, TypeVar

T = TypeVar("T")


class Acquisition(Coroutine[Any, Any, T]):
    """A coroutine that refuses to be true, so that ``if mutex.acquire():`` does not run its body without the lock."""

    def __init__(self, acquiring: Coroutine[Any, Any, T]) -> None:
        self._acquiring = acquiring

    def __await__(self) -> Generator[Any, None, T]:
        return self._acquiring.__await__()

    def __bool__(self) -> NoReturn:
        self._acquiring.close()
        raise TypeError("acquire() holds no lock yet: await it")

    def send(self, value: Any) -> Any:
        """Continue the coroutine until it waits."""
        return self._acquiring.send(value)

    def throw(self, *error: Any) -> Any:
        """Raise an exception where the coroutine waits."""
        return self._acquiring.throw(*error)

    def close(self) -> None:
        """End the coroutine where it waits."""
        self._acquiring.close()
