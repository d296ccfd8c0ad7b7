"""A cache that does not keep its values alive."""

from collections.abc import Callable
from functools import partial
from typing import Generic, TypeVar
from weakref import ref

T = TypeVar("T")


class WeakCache(Generic[T]):
    """Like a ``WeakValueDictionary``, whose Python callback would discard an exception from a signal handler."""

    def __init__(self) -> None:
        self._refs: dict[object, ref[T]] = {}

    def get(self, key: object, create: Callable[[], T]) -> T:
        """Return the value for ``key``, from ``create`` if there is none."""
        known = self._refs.get(key)
        value = known() if known else None
        if value is None:
            value = create()
            self._refs[key] = ref(value, partial(self._refs.pop, key))
        return value
