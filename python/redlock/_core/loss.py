"""Base class for ``Lease.lost`` and ``AsyncLease.lost``."""

from typing import Generic, TypeVar

from redlock._core.lease import BaseLease
from redlock._core.types import Reason
from redlock._redlock import short_repr

Wait = TypeVar("Wait")


class BaseLoss(Generic[Wait]):
    """An event that is set, and truthy, once a lease is known to be lost: at the latest, when the lease expires."""

    def __init__(self, lease: BaseLease, wait_for_end: Wait) -> None:
        self._lease = lease
        self._wait_for_end = wait_for_end

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {short_repr(self._lease.name)}: {self._lease._loss_reason() or 'not lost'}>"

    @property
    def reason(self) -> Reason | None:
        """Why the lease was lost (see :attr:`LockLost.reason`), or ``None`` if it has not been lost."""
        reason = self._lease._loss_reason()
        if reason:
            self._lease._on_holder_told()
        return reason

    def is_set(self) -> bool:
        """Return whether the lease is lost. A lease that was released in time does not count as lost."""
        return self.reason is not None

    __bool__ = is_set
