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
        """The lease while the lock is held through this object, even if that lease is lost; otherwise ``None``.

        A caller sees the lease that it acquired, or inherited with its ``contextvars`` context. A ``with`` block that
        has lost its lock does not keep the next caller out, but code that runs for that block never sees the next
        caller's lease: after the block exits, the tasks that it started see ``None``.

        All other callers see the current lease. The exception is while a lost block is still open: they see that
        block's lease, because a plain thread may be working for it. Pass the lease itself to such threads.
        """
        lease: L | None = self._slot.lease
        return lease

    def _must_wait(self, occupant: L, deadline: float, hold: Hold) -> bool:  # noqa: ARG002
        """The servers would grant a lock that is lost, but its holder has to release this object first."""
        if not occupant._check():
            return False
        if now() >= deadline:
            message = f"lock {self.name!r:.80} was lost, but its holder has not released this mutex yet"
            raise LockContended(message, name=self.name, reason="contended")
        occupant._warn_of_waiter()
        return True

    def _claim(self, lease: L, hold: Hold) -> bool:
        if holder := self._slot.occupant:
            holder._state.yield_to(lease._state)  # two grants of one name show that the older one is lost
            holder._check()  # notifies the holder, which may have no renewal to do so
            if self._slot.occupant:  # the older one is lost now, but does not make way
                return False
        return self._slot.claim(lease, lease._state, hold)
