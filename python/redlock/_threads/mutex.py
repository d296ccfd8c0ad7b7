"""The mutex, for threads."""

from redlock._core import queries
from redlock._core.mutex import BaseMutex
from redlock._core.types import Seconds
from redlock._threads.lease import Lease
from redlock._threads.primitive import Primitive


class Mutex(BaseMutex[Lease], Primitive):
    """A distributed lock with the interface of :class:`threading.Lock`. :meth:`Redlock.mutex` makes it.

    Threads and greenlets can share it. A forked child can use it, but inherits no hold. If nothing refers to it any
    more while it is held, its lease expires, and a warning is logged.
    """

    __module__ = "redlock"

    def acquire(self, blocking: bool = True, timeout: Seconds | None = -1) -> bool:  # noqa: FBT001, FBT002
        """Take the lock.

        If others still hold the lock when this call's ``timeout`` is over, the call returns ``False``. A call without
        a timeout uses the one from ``mutex(name, timeout=...)``, and raises :class:`LockContended` instead. With
        neither timeout, the call waits without a limit, even through an outage, of which it logs a warning.

        Args:
            blocking: whether to wait while another client holds it.
            timeout: seconds to wait at most. -1 and ``None`` mean that this call has no timeout.

        Returns:
            Whether it was acquired. ``False`` means that others hold it, or are ahead in the queue.

        Raises:
            QuorumUnavailable: no majority of the servers answered, or a majority refuses this client.
            LockContended: the mutex's own timeout is over.
            LockLost: the lease was lost before this call could return it, or the outer hold has lost it.
            ValueError: another negative timeout, or a timeout without ``blocking``.
            OverflowError: a timeout above :data:`threading.TIMEOUT_MAX`.
        """
        return self._acquire(blocking, timeout) is not None

    def release(self) -> None:
        """End the hold that :meth:`acquire` has made.

        Any thread may do so, unless the mutex is reentrant. An outage is no error: see :meth:`Lease.release`.

        Raises:
            RuntimeError: there is no such hold. The hold of a ``with`` block ends only with that block.
            LockLost: the lease has run out, or the servers no longer have it. The hold has ended all the same.
        """
        lease, release = self._slot.prepare_release()
        lease._finish_release(release, reports_loss=True)

    def locked(self) -> bool:
        """Whether it is held through this object. If not, ask the servers whether another client holds it.

        Raises:
            QuorumUnavailable: no majority of the servers answered.
        """
        if self._slot.occupant:
            return True
        return self._manager._route().query(queries.locked(self._manager, self.name, self._spec.resources))

    def owned(self) -> bool:
        """Ask the servers whether a majority has :attr:`lease`. This extends nothing.

        Returns:
            ``False`` if this object holds nothing, otherwise the result of :meth:`Lease.owned`.

        Raises:
            QuorumUnavailable: the answers do not decide.
        """
        return (lease := self.lease) is not None and lease.owned()
