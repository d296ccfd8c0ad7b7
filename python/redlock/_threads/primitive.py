"""What the mutexes and semaphores of threads have in common: the wait for a lease, the block and the decorator."""

import functools
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, ParamSpec, TypeVar

from redlock._core.block import Block, exit_method
from redlock._core.checks import check_finished, check_plain_function
from redlock._core.exceptions import LockContended
from redlock._core.primitive import POLL_INTERVAL, BasePrimitive, may_return_false
from redlock._core.types import Seconds
from redlock._redlock import Hold, now
from redlock._threads.lease import Lease, end_block

P = ParamSpec("P")
R = TypeVar("R")


class Primitive(BasePrimitive[Lease]):
    """A mutex or a semaphore for threads."""

    _blocks = True
    _lease_class = Lease

    def __enter__(self) -> Lease:
        """Wait for the lock, and return its lease. The end of the block releases it.

        Raises:
            LockContended: others still hold it at the end of this object's ``timeout``.
            QuorumUnavailable: no majority of the servers answered until then, or a majority refuses this client.
            FencingUnavailable: no majority of the servers runs the scripts of ``fencing``.
            LockLost: at the end of the block, if the lock was not held all the time and the body raised nothing.
        """
        block = Block.entering(self)
        return self._take(block.hold, self._timeout(), block)

    if TYPE_CHECKING:

        def __exit__(self, *error: object) -> None: ...

    else:
        __exit__ = exit_method(
            lambda block, self, _, error, __: end_block(block.leaving(self, self._slot.lease), error)
        )

    def __call__(self, function: Callable[P, R]) -> Callable[P, R]:
        """Decorate a function, so that each call runs in a ``with`` block of this lock.

        Raises:
            TypeError: the function is async or a generator function, or a call returns a coroutine, a generator, a
                future, or the result of a ``@contextmanager``. All of these would run after the release.
        """
        check_plain_function(function)

        @functools.wraps(function)
        def wrapper(*args: P.args, **kwargs: P.kwargs) -> R:
            with self:
                return check_finished(function, function(*args, **kwargs))

        return wrapper

    def _acquire(self, blocking: bool, timeout: Seconds | None) -> Lease | None:  # noqa: FBT001
        try:
            return self._take(Hold(is_block=False), self._timeout(blocking, timeout))
        except LockContended:
            if may_return_false(blocking, timeout):
                return None
            raise

    def _take(self, hold: Hold, timeout: float, block: Block | None = None) -> Lease:
        """Get a lease for ``hold``. Whatever is raised, and whenever, no lock is left behind."""
        deadline, route, caller = now() + timeout, self._manager._route(), self._current_caller()
        lease: Lease | None = None
        operation = None
        try:
            if lease := self._slot.reenter(hold):
                return self._hand_out(lease, block, is_new=False)
            while True:
                while self._must_wait(deadline, block):
                    time.sleep(POLL_INTERVAL)
                operation = self._acquisition(route, timeout, deadline, self._role(route, caller, timeout))
                lease = self._lease_of(route, operation, route.run(operation), hold)
                self._record(lease, caller, block)
                if self._claim(lease, block):
                    return self._hand_out(lease, block, is_new=True)
                lease._send(hold.undo())
        except BaseException:
            release = hold.undo()
            if lease and release:
                lease._send(release)
            else:
                route.perform(release or (operation and operation.cleanup()))
            raise
