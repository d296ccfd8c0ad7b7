"""The ``AsyncLease.lost`` event for asyncio."""

from collections.abc import Awaitable, Callable

from redlock._core.loss import BaseLoss


class AsyncLoss(BaseLoss[Callable[[], Awaitable[None]]]):
    """An event that is set when a lease is lost, like a read-only :class:`asyncio.Event`.

    The event is set as soon as the loss is detected, and at the latest when the lease expires by the local clock.
    """

    async def wait(self) -> bool:
        """Wait until the lease is lost or released.

        Returns:
            ``True`` if the lease is lost; ``False`` if it was released.
        """
        while not self._lease._check_ended():
            await self._wait_for_end()  # loop, because the lease may have been extended in the meantime
        return self.is_set()
