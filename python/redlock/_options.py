"""The arguments of callers, which are checked before anything is sent."""

import math
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import AsyncContextDecorator, ContextDecorator
from dataclasses import dataclass
from datetime import timedelta
from types import CoroutineType
from typing import Any, NamedTuple, TypeAlias, TypeVar

from redlock._types import Encodable, Resource, Seconds

T = TypeVar("T")

# Redis accepts half a gigabyte, and then closes the connection. A name of this length is a mistake already.
MAX_BYTES = 64 * 1024 * 1024
# A server adds the TTL to its time, and the sum must fit into 64 bits.
MAX_TTL_MS = 2**62
# In seconds, 31 years. A longer pause between two tries is a mistake, and would overflow the engine's types.
MAX_DELAY = 1e9
# In bytes. An owner is a label, such as a host and a process, and each master keeps it.
MAX_OWNER = 256
# A call with this many tries never ends, so it stands for infinity.
MAX_TRIES = 2**31 - 1
# No master has more replicas.
MAX_REPLICAS = 1000

Guards: TypeAlias = tuple[int | None, bool, int]
"""``restart_guard``, ``clock_guard`` and ``min_replicas`` for the engine. The first is the longest TTL in use, in
milliseconds (0: the longest of this program), or ``None``."""

NO_GUARDS: Guards = (None, False, 0)


def check_type(name: str, value: object) -> None:
    """Refuse a value that redis-py does not encode.

    Raises:
        TypeError: it is neither text nor bytes nor a number. A bool is not a number here.
    """
    if isinstance(value, bool) or not isinstance(value, (str, bytes, memoryview, int, float)):
        raise TypeError(
            f"{name} must be str, bytes, memoryview, int or float, not {type(value).__name__}: {value!r:.80}"
        )


def encode(name: str, value: Encodable) -> bytes:
    """Return the bytes that redis-py sends for ``value``: text as utf-8, numbers as their repr.

    Args:
        name: the name of the argument, for errors.
        value: a resource or a key.

    Raises:
        TypeError: redis-py does not encode this type.
        ValueError: text with a lone surrogate, or more than 64 MiB.
    """
    try:
        encoded = value if type(value) is bytes else value.encode() if isinstance(value, str) else _encoded(name, value)
    except UnicodeEncodeError as error:
        reason = f"{error.reason}: {name} must be text that utf-8 can hold"
        raise UnicodeEncodeError(error.encoding, error.object, error.start, error.end, reason) from None
    if len(encoded) > MAX_BYTES:
        raise ValueError(f"{name} must not be longer than {MAX_BYTES} bytes, this one is {len(encoded)}")
    return encoded


def _encoded(name: str, value: Encodable) -> bytes:
    check_type(name, value)
    return bytes(value) if isinstance(value, (bytes, memoryview)) else repr(value).encode()


def owner_label(owner: str | None) -> bytes:
    """Return the beginning of a key, before its random part. It shows who holds the lock.

    Raises:
        TypeError: not a str.
        ValueError: it is empty, longer than 256 bytes, or contains characters that cannot be printed.
    """
    if owner is None:
        return b""
    if not isinstance(owner, str):
        raise TypeError(f"owner must be a str, not {type(owner).__name__}: {owner!r:.80}")
    if not owner or not owner.isprintable() or len(label := encode("owner", owner)) > MAX_OWNER:
        raise ValueError(f"owner must be 1 to {MAX_OWNER} bytes of printable text, not {owner!r:.80}")
    return label + b":"


def names_of(resource: Resource) -> Sequence[Encodable]:
    """Return the names in ``resource``, which is one name or a sequence of names.

    Raises:
        ValueError: no name, the same name twice, or one that cannot be encoded.
        TypeError: a name of a type that cannot be sent.
    """
    if isinstance(resource, bytearray):
        check_type("resource", resource)  # this raises: a bytearray is a sequence, but not of names
    if not isinstance(resource, Sequence) or isinstance(resource, (str, bytes, memoryview)):
        return (resource,)
    names = [encode("resource", each) for each in resource]
    if not names:
        raise ValueError("resource: expected at least one name")
    if len(set(names)) < len(names):
        raise ValueError(f"resource: expected different names, not {resource!r:.200}")
    return tuple(resource)


def check_ttl(ttl: float) -> None:
    """Refuse a ttl that is not a whole number of milliseconds.

    Zero and negative numbers are accepted: callers of redlock-py test with them, and get ``False``.

    Raises:
        ValueError: a number that is not an int, or too large for a server. redlock-py has the same text.
        TypeError: not a number.
    """
    if not isinstance(ttl, int):
        try:
            ttl * 1.0
        except TypeError:
            raise TypeError(f"ttl must be an int, in milliseconds, not {type(ttl).__name__}: {ttl!r:.80}") from None
        raise ValueError(f"ttl {ttl} is not an integer")  # noqa: TRY004 - redlock-py's
    if ttl > MAX_TTL_MS:
        raise ValueError(f"ttl must be at most {MAX_TTL_MS} ms, not {ttl}")


def ttl_and_drift(ttl: float, factor: float) -> tuple[int, int]:
    """Return the ttl, and the milliseconds by which clocks may drift apart in that time, as redlock-py computes them.

    Two milliseconds are added: one for the precision with which Redis expires keys, and one as the least drift.

    Raises:
        ValueError: a factor that is negative or not finite, or a ttl that :func:`check_ttl` refuses.
        TypeError: a ttl that is not a number.
    """
    if type(ttl) is not int or ttl > MAX_TTL_MS:
        check_ttl(ttl)
    if not 0 <= factor < math.inf:
        raise ValueError(f"clock_drift_factor must be a fraction of the ttl, not {factor!r}")
    return int(ttl), int(ttl * factor) + 2


def whole_tries(retry_count: float) -> int:
    """Return how often to try. Like redlock-py, this rounds a fraction up, and takes negative numbers for zero.

    Raises:
        TypeError: not a number.
    """
    if type(retry_count) is int and retry_count < MAX_TRIES:
        return retry_count
    count = _number("retry_count", retry_count)
    return math.ceil(min(count, MAX_TRIES)) if count > 0 else 0


def milliseconds(value: T | timedelta) -> T | int:
    """Return a timedelta as whole milliseconds, and any other value as it is."""
    return value // timedelta(milliseconds=1) if isinstance(value, timedelta) else value


def check_finished(function: object, result: T) -> T:
    """Return the result of ``function``, unless it stands for work that is still to be done.

    Raises:
        TypeError: it is a coroutine, a generator, a future or the like.
    """
    if is_deferred(result):
        what = f"a {type(result).__name__}, which would run after the release"
        remedy = "await it under AsyncRedlock.synchronized" if isinstance(result, Awaitable) else "acquire in its body"
        raise TypeError(f"{function!r} returned {what}: {remedy}")
    return result


def is_deferred(result: object) -> bool:
    """Whether a result stands for work that is still to be done. A coroutine is closed, or Python would warn of it."""
    if isinstance(result, CoroutineType):
        result.close()
    lazy = (Coroutine, Generator, AsyncGenerator, ContextDecorator, AsyncContextDecorator, map, filter)
    return isinstance(result, lazy) or hasattr(type(result), "add_done_callback")


def seconds(value: Seconds, name: str = "retry_delay") -> float:
    """Return a time to wait.

    Raises:
        TypeError: not a number.
        ValueError: negative, NaN, or more than 31 years.
    """
    number = value.total_seconds() if isinstance(value, timedelta) else _number(name, value)
    if not 0 <= number <= MAX_DELAY:
        raise ValueError(f"{name} must be seconds from 0 to {MAX_DELAY:.0f}, not {value!r}")
    return number


def _number(name: str, value: float) -> float:
    """Return any real number as a float, also a Decimal or a numpy scalar."""
    try:
        return math.copysign(math.fabs(value), value)  # unlike `float`, this refuses text
    except TypeError:
        raise TypeError(f"{name} must be a number, not {type(value).__name__}: {value!r:.80}") from None


def guards(restart_guard: object, clock_guard: object, min_replicas: object) -> Guards:
    """Return the guards of the masters for the engine.

    Raises:
        TypeError: a guard of the wrong type.
        ValueError: a TTL that is not positive, or an impossible number of replicas.
    """
    restart_guard = milliseconds(restart_guard)
    if not isinstance(restart_guard, int):
        raise TypeError(
            f"restart_guard: expected a bool or a TTL in milliseconds, not {type(restart_guard).__qualname__}"
        )
    if not isinstance(clock_guard, bool):
        raise TypeError(f"clock_guard: expected a bool, not {type(clock_guard).__qualname__}")
    if isinstance(min_replicas, bool) or not isinstance(min_replicas, int):
        raise TypeError(f"min_replicas: expected an int, not {type(min_replicas).__qualname__}: {min_replicas!r:.80}")
    if not 0 <= min_replicas <= MAX_REPLICAS:
        raise ValueError(f"min_replicas: expected a number from 0 to {MAX_REPLICAS}, not {min_replicas}")
    if not isinstance(restart_guard, bool):
        check_ttl(restart_guard)
        if restart_guard < 1:
            raise ValueError(f"restart_guard: expected a TTL of at least 1 ms, not {restart_guard}")
        return restart_guard, clock_guard, min_replicas
    return 0 if restart_guard else None, clock_guard, min_replicas


class RetryPolicy(NamedTuple):
    """How hard to try.

    Attributes:
        tries: how often the masters are asked at most.
        delay: the longest pause between two tries, in seconds.
        timeout: seconds for all tries and pauses together; ``None``: no limit.
        full_pauses: as in redlock-py, each pause takes all of ``delay``, and one follows the last try.
    """

    tries: int
    delay: float
    timeout: float | None = None
    full_pauses: bool = False

    @classmethod
    def of(
        cls, timeout: Seconds | None, retry_count: float | None, retry_delay: Seconds | None, default_delay: Seconds
    ) -> "RetryPolicy":
        """Return the policy for the arguments of :meth:`Redlock.acquire`; ``default_delay`` is the manager's.

        Raises:
            TypeError: not a number.
            ValueError: a negative time, or less than one try.
        """
        tries = MAX_TRIES if retry_count is None else whole_tries(retry_count)
        if tries < 1:
            raise ValueError(f"retry_count must be at least 1, not {retry_count!r}")
        delay = seconds(default_delay if retry_delay is None else retry_delay)
        timeout = None if timeout is None else seconds(timeout, "timeout")
        # A timeout of zero means one try, which needs more time than zero.
        return cls(1, delay) if timeout == 0 else cls(tries, delay, timeout)

    def is_timeout(self, waited: float) -> bool:
        """Whether a call that failed after ``waited`` seconds has reached its timeout."""
        return bool(self.timeout) and (self.tries == MAX_TRIES or waited >= (self.timeout or 0.0))


@dataclass(frozen=True)
class RenewalOptions:
    """How a lease is renewed; see :meth:`Redlock.acquire`.

    Raises:
        ValueError: ``max_hold`` or ``on_lost`` without ``auto_extend``.
        TypeError: ``on_lost`` cannot be called.
    """

    auto_extend: bool
    max_hold: Seconds | None
    on_lost: Callable[[Any], object] | None

    def __post_init__(self) -> None:
        if not self.auto_extend and (self.max_hold is not None or self.on_lost is not None):
            raise ValueError("max_hold and on_lost are for leases that are renewed: they need auto_extend=True")
        on_lost: object = self.on_lost
        if on_lost is not None and not callable(on_lost):
            raise TypeError(f"on_lost must be callable, not {type(on_lost).__name__}: {on_lost!r:.80}")
        if self.max_hold is not None:
            seconds(self.max_hold, "max_hold")


class Request(NamedTuple):
    """The arguments of one call of :meth:`Redlock.acquire`."""

    resource: Resource
    ttl: int
    retry: RetryPolicy
    renewal: RenewalOptions
    fencing: bool
    owner: bytes = b""

    def capped(self, drift_factor: float) -> "Request":
        """Return the request with a ttl that is no longer than ``max_hold``.

        Raises:
            ValueError: ``max_hold`` leaves no validity.
        """
        max_hold = self.renewal.max_hold
        if max_hold is None:
            return self
        ttl, drift = ttl_and_drift(min(self.ttl, max(1, int(seconds(max_hold, "max_hold") * 1000))), drift_factor)
        if ttl <= drift:
            raise ValueError(f"max_hold must leave some validity; of {max_hold!r} s, {drift} ms are for drift")
        return self._replace(ttl=ttl)
