"""Cancels a block whose lease is lost."""

import asyncio
from typing import Any, cast


class CancelScope:
    """Cancels the block of a lease, and tells this cancellation apart from others, as :func:`asyncio.timeout` does.

    Attributes:
        task: the task that runs the block.
        depth: how many blocks of a reentrant mutex share this.
    """

    def __init__(self) -> None:
        task = cast("asyncio.Task[Any]", asyncio.current_task())  # a coroutine runs in a task
        self.task: asyncio.Task[Any] = task
        self._cancelling = task.cancelling() if hasattr(task, "cancelling") else 0  # 3.10 does not count them
        self._is_cancelled = False
        self.depth = 0

    def cancel(self) -> None:
        """Cancel the block, once."""
        if not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()

    def is_ended_by_us(self, error: BaseException | None) -> bool:
        """Undo the cancellation after the block has ended with ``error``.

        Returns:
            Whether this cancellation ended the block, and not another one that came as well.
        """
        if not self._is_cancelled:
            return False
        left = self.task.uncancel() if hasattr(self.task, "uncancel") else 0
        return isinstance(error, asyncio.CancelledError) and left <= self._cancelling
