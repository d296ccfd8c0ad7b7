"""The ``Lease.lost`` event for threads."""

import math
from collections.abc import Callable
from datetime import timedelta

from redlock._core.loss import BaseLoss
from redlock._core.types import Seconds
from redlock._redlock import now, seconds


class Loss(BaseLoss[Callable[[float], None]]):
    """An event that is set when a lease is lost, like a read-only :class:`threading.Event`.

    The event is set as soon as the loss is detected, and at the latest when the lease expires by the local clock.
    """

    def wait(self, timeout: Seconds | None = None) -> bool:
        """Wait until the lease is lost or released.

        Args:
            timeout: The maximum time to wait, in seconds, or ``None`` to wait indefinitely.

        Returns:
            ``True`` if the lease is lost; ``False`` if it was released or the timeout elapsed.
        """
        number: object = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
        if not isinstance(number, (int, float)):
            number = math.inf if timeout is None else seconds("timeout", timeout)
        deadline = now() + number

        while not self._lease._check_ended() and (remaining := deadline - now()) > 0:
            self._wait_for_end(remaining)  # loop, because the lease may have been extended in the meantime
        return self.is_set()
