"""Caches a semaphore's permits, and parses their names, such as ``exports::rlpermit:2``."""

import re

from redlock._core.weak_cache import WeakCache
from redlock._redlock import Permits, encode

# The permits in use, by the arguments of `share_permits`. Many programs create a semaphore object for each call.
_PERMITS: WeakCache[Permits] = WeakCache()


def share_permits(prefix: bytes, name: object, count: int) -> Permits:
    """Return a semaphore's permits. The first is the lock ``name`` itself, so a mutex is a one-permit semaphore."""
    identity = (prefix, encode("name", name), count, isinstance(name, str))
    return _PERMITS.get(identity, lambda: Permits(*identity))


def split_permit(name: bytes) -> tuple[bytes, int | None]:
    """Split a permit name into the semaphore name and permit number. Return ``(name, None)`` for any other name."""
    match = re.fullmatch(rb"(.*)::rlpermit:([1-9]\d{0,3})", name, re.DOTALL)
    if not match:
        return name, None
    stem, number = match.groups()
    return stem, int(number)
