"""The semaphore, for threads."""

from redlock._core.semaphore import BaseSemaphore
from redlock._core.types import Seconds
from redlock._threads.lease import Lease
from redlock._threads.primitive import Primitive


class Semaphore(BaseSemaphore[Lease], Primitive):
    """A distributed lock for a limited number of holders. :meth:`Redlock.semaphore` makes it.

    Threads and greenlets can share it. It has no ``release``: each holder releases its own lease. A class that
    wraps it should keep that lease, and not call ``__enter__`` and ``__exit__``: the exit could not tell which permit
    is its own, so a second such block at the same time is refused.
    """

    __module__ = "redlock"

    def acquire(self, blocking: bool = True, timeout: Seconds | None = None) -> Lease | None:  # noqa: FBT001, FBT002
        """Take a permit. The arguments and the errors are those of :meth:`Mutex.acquire`.

        Returns:
            The lease of the permit, for a ``with`` block or for :meth:`Lease.release`. ``None`` if others hold all
            permits.
        """
        return self._acquire(blocking, timeout)
