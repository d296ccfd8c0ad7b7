"""What the semaphores of threads and of asyncio have in common."""

import re
from collections.abc import Sequence

from redlock._core.primitive import BasePrimitive, L
from redlock._core.route import BaseRoute, Manager
from redlock._core.types import Encodable, Name
from redlock._redlock import Hold, Options, encode, lock_name

# Each try reads all permits, and the first waiters watch all of them.
MAX_PERMITS = 1000


class BaseSemaphore(BasePrimitive[L]):
    """A semaphore hands out leases, and keeps none of them. Each is released through its own handle."""

    def __init__(self, manager: Manager[BaseRoute], name: Name, permits: int, options: Options) -> None:
        names = permit_names(name, permits)
        self._permits = names if permits > 1 else ()
        super().__init__(manager, name, options)

    def __repr__(self) -> str:
        return f"<redlock.{type(self).__name__} object {self.name!r:.80}, permits={len(self._permits) or 1}>"

    def _must_wait(self, occupant: L, deadline: float, hold: Hold) -> bool:  # noqa: ARG002
        """An exit that is called directly cannot tell which permit is its own. So only one block may begin that way."""
        if hold.is_unpaired_block:
            remedy = "use a with statement or an ExitStack, or keep the lease that acquire() returns"
            raise RuntimeError(f"{self!r} does not support overlapping direct calls to its enter method; {remedy}")
        return False

    def _claim(self, lease: L, hold: Hold) -> bool:
        return not hold.is_unpaired_block or self._slot.claim(lease, lease._state, hold)


def permit_names(name: Name, permits: int) -> Sequence[Encodable]:
    """Return the locks of a semaphore. The first is ``name`` itself, so a mutex is a semaphore with one permit.

    Raises:
        TypeError: ``permits`` is not an int, or ``name`` cannot be sent.
        ValueError: ``permits`` is out of range, or ``name`` is empty.
    """
    if isinstance(permits, bool) or not isinstance(permits, int):
        raise TypeError(f"permits must be an int, not {type(permits).__name__}: {permits!r:.80}")
    if not 1 <= permits <= MAX_PERMITS:
        raise ValueError(f"permits must be from 1 to {MAX_PERMITS}, not {permits}")
    name = lock_name(name)
    stem = encode("name", name)
    others = (b"%s::rlpermit:%d" % (stem, number) for number in range(2, permits + 1))
    return (name, *(each.decode() if isinstance(name, str) else each for each in others))


def split_permit(name: bytes) -> tuple[bytes, int | None]:
    """Return the semaphore and the number of the permit that has this name, or else the name itself and ``None``."""
    permit = re.fullmatch(rb"(.*)::rlpermit:([1-9]\d{0,3})", name, re.DOTALL)
    return (permit[1], int(permit[2])) if permit else (name, None)
