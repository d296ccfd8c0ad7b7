"""What the losses of threads and of asyncio have in common."""

from typing import Generic, TypeVar

from redlock._core.lease import BaseLease
from redlock._core.types import Reason

Wait = TypeVar("Wait")


class BaseLoss(Generic[Wait]):
    """Whether a lease is lost. It is true as soon as that is found out, and at the latest when it has expired."""

    def __init__(self, lease: BaseLease, wait_for_end: Wait) -> None:
        self._lease, self._wait_for_end = lease, wait_for_end

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._lease.name!r:.80}: {self.reason or 'not lost'}>"

    @property
    def reason(self) -> Reason | None:
        """Why the lease is lost, as :attr:`LockLost.reason`; ``None`` if it is not."""
        return self._lease._loss_reason()

    def is_set(self) -> bool:
        """Whether the lease is lost. A lease that was released in time is not."""
        return self.reason is not None

    __bool__ = is_set
