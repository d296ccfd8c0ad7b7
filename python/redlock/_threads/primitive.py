"""What the mutexes and semaphores of threads have in common: the wait for a lease, the block and the decorator."""

from collections.abc import Callable
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from redlock._core.exceptions import LockContended
from redlock._core.primitive import POLL_INTERVAL, BasePrimitive, may_return_false
from redlock._core.route import Manager
from redlock._core.types import Seconds
from redlock._redlock import ExitMethod, Hold, Latch, entering, now
from redlock._threads.decorator import Decorator
from redlock._threads.lease import BlockExit, Lease
from redlock._threads.route import Route

P = ParamSpec("P")
R = TypeVar("R")


class Primitive(BasePrimitive[Lease]):
    """A mutex or a semaphore for threads."""

    _blocks = True
    _manager: Manager[Route]
    _lease_class = Lease

    def __enter__(self) -> Lease:
        """Wait for the lock, and return its lease. The end of the block releases it.

        Raises:
            LockContended: others still hold it when the ``timeout`` that it was created with is over.
            QuorumUnavailable: no majority of the servers answered until then, or a majority refuses this client.
            FencingUnavailable: no majority of the servers runs the scripts of ``fencing``.
            LockLost: at the end of the block, if the lock was not held all the time and the body raised nothing.
        """
        hold = entering(self)
        try:
            return self._take(hold, self._options.timeout)
        except BaseException:
            hold.undo()  # Python 3.10 may run a signal handler as that call returns; the driver then sends the release
            raise

    if TYPE_CHECKING:

        def __exit__(self, *error: object) -> None: ...

    else:
        __exit__ = ExitMethod(BlockExit)

    def __call__(self, function: Callable[P, R] | None = None) -> Callable[P, R]:
        """Decorate a function, so that each call runs in a ``with`` block of this lock.

        Raises:
            TypeError: the function is async or a generator function, or a call returns a coroutine, a generator, a
                future, or the result of a ``@contextmanager``. All of these would run after the release.
            ValueError: braces in the name hold a parameter of the function. Use ``per`` for a lock for each argument.
        """
        if function is None:
            raise TypeError(
                f"{self!r} was called without a function to decorate; omit the parentheses, as in `with rw.read:`"
            )
        return Decorator(lambda _: self, self.name)(function)

    def _acquire(self, blocking: bool, timeout: Seconds | None) -> Lease | None:  # noqa: FBT001
        try:
            return self._take(Hold(is_block=False), self._timeout(blocking, timeout))
        except LockContended:
            if may_return_false(blocking, timeout):
                return None
            raise

    def _take(self, hold: Hold, timeout: float) -> Lease:
        """Get a lease for ``hold``. Whatever is raised, and whenever, no lock is left behind."""
        deadline, route = now() + timeout, self._manager._route()
        lease: Lease | None = None
        operation = None
        try:
            lease = self._slot.reenter(hold)
            while not lease:
                while (occupant := self._slot.occupant) and self._must_wait(occupant, deadline, hold):
                    Latch().wait(POLL_INTERVAL)  # `time.sleep` may not yield to other greenlets
                operation = self._acquisition(route, timeout, deadline)
                lease = self._lease_of(route, operation, route.run(operation, before_wait=self._before_wait), hold)
                if self._claim(lease, hold):
                    lease._activate()
                else:
                    lease._send(hold.undo())
                    lease = None
            lease._begin(hold)
        except BaseException:
            release = hold.undo()
            if lease and release:
                lease._send(release)
            else:
                route.perform(release or (operation and operation.cleanup()))
            raise
        return lease
