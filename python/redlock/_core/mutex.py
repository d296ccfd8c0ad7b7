"""What the mutexes of threads and of asyncio have in common."""

from redlock._core.exceptions import LockContended
from redlock._core.primitive import BasePrimitive, L
from redlock._redlock import Hold, now


class BaseMutex(BasePrimitive[L]):
    """A mutex has at most one lease that ``acquire`` holds, also after a loss. So ``release`` is never ambiguous."""

    def __repr__(self) -> str:
        """Show whether it is held through this object. This asks no server."""
        state = "locked" if self._slot.occupant else "unlocked"
        return f"<{state} redlock.{type(self).__name__} object {self.name!r:.80} at {id(self):#x}>"

    @property
    def lease(self) -> L | None:
        """Its lease while it is held through this object, even if that lease is lost; otherwise ``None``.

        A block that has lost its lease does not keep the next caller out. Neither that block nor a task that has
        inherited its context ever sees the next caller's lease here. Pass the lease itself to other threads: they
        cannot be told apart, and see the lease of the oldest open block.
        """
        lease: L | None = self._slot.lease
        return lease

    def _must_wait(self, occupant: L, deadline: float, hold: Hold) -> bool:  # noqa: ARG002
        """The servers would grant a lock that is lost, but its holder has to release this object first."""
        if not occupant._check():
            return False
        if now() >= deadline:
            message = f"lock {self.name!r:.80} is lost, but the holder of this mutex has not released it yet"
            raise LockContended(message, name=self.name, reason="contended")
        occupant._warn_of_waiter()
        return True

    def _claim(self, lease: L, hold: Hold) -> bool:  # noqa: ARG002
        if holder := self._slot.occupant:
            holder._state.yield_to(lease._state)  # two grants of one name show that the older one is lost
            if self._slot.occupant:  # the older one is lost now, but does not make way
                return False
        return self._slot.claim(lease, lease._state)
