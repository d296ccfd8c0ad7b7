"""The loss of a lease, for asyncio."""

from collections.abc import Awaitable, Callable

from redlock._core.loss import BaseLoss


class AsyncLoss(BaseLoss[Callable[[], Awaitable[None]]]):
    """The loss of a lease as an event, with the methods of an :class:`asyncio.Event` that wait.

    It is set when the lease is found to be lost, and at the latest when it has expired by the local clock.
    """

    async def wait(self) -> bool:
        """Wait until the lease is lost or released.

        Returns:
            Whether the lease is lost.
        """
        while self._lease._check() is None:
            await self._wait_for_end()  # if the lease was extended meanwhile, wait again
        return self.is_set()
