"""The types of arguments and results."""

import typing
from collections import namedtuple
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from hashlib import sha256
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, NoReturn, Protocol, TypeAlias, TypedDict
from uuid import UUID

if TYPE_CHECKING:
    from typing_extensions import Self as Self  # noqa: PLC0414 - exports it
    from typing_extensions import Unpack as Unpack  # noqa: PLC0414

    class Lock(NamedTuple):
        """A lock that was acquired. A named tuple, as in redlock-py.

        Attributes:
            validity: milliseconds for which it can be relied on after ``lock`` has returned: ttl - elapsed - drift.
            resource: the resource, the very object that was passed.
            key: the proof of ownership, 22 random letters and digits (bytes): the value of the resource's key in Redis.
        """

        validity: int
        resource: Any
        key: Any

else:
    Self = getattr(typing, "Self", typing.TypeVar("Self"))  # `typing` has both from Python 3.11 on
    Unpack = getattr(typing, "Unpack", Mapping)

    # A plain namedtuple, in redlock-py's module: locks that either library pickled can be loaded by the other.
    Lock = namedtuple("Lock", ("validity", "resource", "key"), module="redlock")  # noqa: PYI024
    Lock.__doc__ = "A lock that was acquired: its ``validity`` in milliseconds, its ``resource`` and its ``key``."

Encodable: TypeAlias = str | bytes | memoryview | int | float
"""The types that redis-py encodes, for resources and keys."""

Per: TypeAlias = Callable[..., str | int | UUID]
"""Gets the arguments of a decorated call, and returns the last part of the name of its lock."""

Milliseconds: TypeAlias = int | timedelta
"""A ttl in the calls of redlock-py. A number is in milliseconds."""

Seconds: TypeAlias = float | timedelta
"""A time in all other calls. A number is in seconds."""

Name: TypeAlias = Encodable | UUID
"""A lock name, except in redlock-py's API. It must not be empty. A UUID is equivalent to its text."""

Names: TypeAlias = Name | list[Any]
"""The name of a mutex: one name, or a list of names that are taken together."""

Snapshot: TypeAlias = tuple[tuple[object, str, object], ...]
"""Objects or dicts, each with the name and the value of an attribute or an item. ``None`` is a missing item."""


class LockOptions(TypedDict, total=False):
    """The options of all kinds of lock, but for ``on_lost``. :meth:`redlock.Redlock.mutex` describes them."""

    ttl: Seconds
    timeout: Seconds | None
    renew: bool
    min_hold: Seconds | None
    max_hold: Seconds | None
    fencing: bool
    owner: str | None


class UrlWithOptions(str):
    """A URL, and the keyword arguments with which redis-py's ``from_url`` is to read it."""

    __slots__ = ("options",)

    options: Mapping[str, Any]


class PluginDocstring(str):
    """A package docstring that opts out of pytest's assertion rewriting without showing the marker in ``help()``.

    pytest warns if a package with a plugin was imported before pytest started, unless its docstring has the marker.
    """

    __slots__ = ()

    def __contains__(self, text: Any) -> bool:
        return text == "PYTEST_DONT_REWRITE" or super().__contains__(text)


class Unpicklable:
    """An object that belongs to its process."""

    def __reduce__(self) -> NoReturn:
        raise TypeError(f"cannot pickle a {type(self).__name__}; create the manager and its locks in each process")


class SupportsSetEval(Protocol):
    """A client, synchronous or for asyncio, with the ``set`` and ``eval`` of redis-py's clients."""

    @property
    def set(self) -> Callable[..., Any]:
        """``set(name, value, nx=True, px=ttl)``: true if it was set."""

    @property
    def eval(self) -> Callable[..., Any]:
        """``eval(script, 1, resource, key)``: what the script returned."""


Item: TypeAlias = str | bytes | Mapping[str, Any] | SupportsSetEval
"""An item of a connection list."""


class SupportsUnlock(Protocol):
    """A lock, or any other object with its resource and key."""

    @property
    def resource(self) -> Encodable:
        """The resource, as passed to ``lock``."""

    @property
    def key(self) -> Encodable:
        """The lock's key."""


class InMemory:
    """A server of :mod:`redlock.testing`, which has a virtual clock.

    Attributes:
        name: its name in logs and errors.
    """

    def __init__(self, name: str, world: Any) -> None:
        self.name: str = name
        self._world = world


def world_of(clients: Iterable[object]) -> Any:
    """Return the :class:`redlock.testing._World` of these clients, or ``None`` if any of them is from elsewhere."""
    worlds = {client._world if isinstance(client, InMemory) else None for client in clients}
    return worlds.pop() if len(worlds) == 1 else None


NotObtained: TypeAlias = Literal["contended", "timeout", "unavailable"]
"""Why a lease was not granted."""

Reason: TypeAlias = Literal["expired", "taken over", "unavailable", "forked", "released"]
"""Why a lease cannot be relied on."""


def printable(text: str) -> str:
    """Return a text that another program has chosen, with its control characters escaped."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


def digest(key: bytes) -> str:
    """Return 16 hexadecimal digits that tell holders apart and do not reveal the key."""
    return sha256(key).hexdigest()[:16]


def as_text(resource: Name) -> str:
    """Return a resource as text. `str` of bytes is an error under ``python -bb``."""
    if isinstance(resource, UUID):
        return str(resource)
    return resource if isinstance(resource, str) else repr(resource)
