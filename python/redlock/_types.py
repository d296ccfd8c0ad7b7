"""The types of arguments and results."""

from collections import namedtuple
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol, TypeAlias

if TYPE_CHECKING:
    from typing_extensions import Self as Self  # noqa: PLC0414 - exports it

    class Lock(NamedTuple):
        """A lock that was acquired; see the class of the same name below."""

        validity: int
        resource: Any
        key: Any

else:
    Self = Any  # `typing` has it from Python 3.11 on

    # A plain namedtuple, in redlock-py's module: locks that either library pickled can be loaded by the other.
    Lock = namedtuple("Lock", ("validity", "resource", "key"), module="redlock")  # noqa: PYI024
    Lock.__doc__ = """A lock that was acquired. A named tuple, as in redlock-py.

    Attributes:
        validity: milliseconds for which it can be relied on after ``lock`` has returned: ttl - elapsed - drift.
        resource: the resource, the very object that was passed.
        key: the proof of ownership, 22 random letters and digits (bytes): the value of the resource's key in Redis.
    """

Encodable: TypeAlias = str | bytes | memoryview | int | float
"""The types that redis-py encodes, for resources and keys."""

Resource: TypeAlias = Encodable | Sequence[Encodable]
"""The resource of a lease: one name, or several."""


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


RawView: TypeAlias = tuple[bytes | None, int | None, str | None, int]
"""What one master knows about a lock: the holder's key, the milliseconds until it expires, the master's error, and how
many calls wait in the queue that it keeps."""

NotObtained: TypeAlias = Literal["contended", "timeout", "unavailable"]
"""Why a lease was not granted."""

Reason: TypeAlias = Literal["expired", "taken over", "unavailable", "forked", "released"]
"""Why a lease cannot be relied on."""

NotGranted: TypeAlias = Literal["contended", "expired", "unavailable", "unfenced"]
"""Why votes did not grant a lock."""

NotReleased: TypeAlias = Literal["expired", "unavailable"]
"""Why a release failed."""

NotExtended: TypeAlias = Literal["taken over", "expired", "unavailable"]
"""Why a lock was not extended."""

NotDone: TypeAlias = Literal["contended", "taken over", "expired", "unavailable"]
"""Why an attempt failed."""
