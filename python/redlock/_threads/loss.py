"""The loss of a lease, for threads."""

import math
from collections.abc import Callable

from redlock._core.loss import BaseLoss
from redlock._core.types import Seconds
from redlock._redlock import now, seconds


class Loss(BaseLoss[Callable[[float], None]]):
    """The loss of a lease as an event, with the methods of a :class:`threading.Event` that wait.

    It is set when the lease is found to be lost, and at the latest when it has expired by the local clock.
    """

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            timeout: seconds to wait at most; ``None``: no limit.

        Returns:
            Whether the lease is lost. ``False`` if it was released, or the timeout is over.
        """
        if not isinstance(timeout, (int, float)):
            timeout = math.inf if timeout is None else seconds("timeout", timeout)
        end, lease = now() + timeout, self._lease
        while lease._check() is None and (left := end - now()) > 0:
            self._wait_for_end(left)  # if the lease was extended meanwhile, wait again
        return self.is_set()
