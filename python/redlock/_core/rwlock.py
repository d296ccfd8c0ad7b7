"""Read-write lock logic shared by threads and asyncio."""

from collections.abc import Callable
from typing import Any, Generic, NoReturn, TypeVar

from redlock._core.primitive import BasePrimitive, L
from redlock._core.route import BaseRoute, Manager
from redlock._core.types import Unpicklable
from redlock._redlock import Options, short_repr

R = TypeVar("R")
W = TypeVar("W")


class BaseReader(BasePrimitive[L]):
    """The read side of a read-write lock. Every read gets its own lease, including a nested read."""

    _role = "reader"

    def __repr__(self) -> str:
        return f"<redlock read lock {short_repr(self.name)}>"


class BaseWriter(BasePrimitive[L]):
    """The write side of a read-write lock."""

    _role = "writer"


class BaseRWLock(Unpicklable, Generic[R, W]):
    """A read lock and a write lock that share one name.

    Attributes:
        name: The lock name (the same object that was passed in).
    """

    name: Any

    _reader_class: Callable[..., R]
    _writer_class: Callable[..., W]

    def __init__(self, manager: Manager[BaseRoute], name: Any, options: Options) -> None:
        if isinstance(name, list):
            raise TypeError(f"a read-write lock takes one name, not a list: {short_repr(name)}")
        self.name = name
        self._options = options
        self._write: W = self._writer_class(manager, name, options)
        self._read: R = self._reader_class(manager, name, permits=1, options=options)

    def __repr__(self) -> str:
        return f"<redlock.{type(self).__name__} object {short_repr(self.name)}>"

    def __bool__(self) -> NoReturn:
        raise TypeError(
            f"{self!r} has no truth value: to acquire the lock, use .read or .write; "
            "to check that a variable is set, use `is not None`"
        )

    @property
    def read(self) -> R:
        """The read lock, which behaves like a semaphore with unlimited permits.

        Raises:
            ValueError: The lock was created with ``fencing`` or ``min_hold``, which only writers support.
        """
        if self._options.fencing or self._options.has_min_hold:
            option = "fencing" if self._options.fencing else "min_hold"
            advice = f"for reads, use rwlock({self.name!r}) without that option"
            raise ValueError(f"{option} is only for writers, because readers share the lock; {advice}")
        return self._read

    @property
    def write(self) -> W:
        """The write lock, which is a mutex. A waiting writer blocks new readers."""
        return self._write
