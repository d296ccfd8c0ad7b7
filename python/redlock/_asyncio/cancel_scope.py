"""Cancellation of an ``async with`` block whose lease is lost."""

import asyncio
from typing import Any, cast


class CancelScope:
    """Cancels a lease's block, and distinguishes that cancellation from others, as :func:`asyncio.timeout` does.

    Attributes:
        task: The task running the block.
        depth: The number of nested blocks on a reentrant mutex that share this scope.
    """

    def __init__(self) -> None:
        task = cast("asyncio.Task[Any]", asyncio.current_task())  # never None inside a coroutine
        self.task: asyncio.Task[Any] = task
        # Tasks count their cancellation requests since Python 3.11.
        self._earlier_requests = task.cancelling() if hasattr(task, "cancelling") else 0
        self._is_cancelled = False
        self.depth = 0

    def cancel(self) -> None:
        """Cancel the block's task. Later calls do nothing."""
        if not self._is_cancelled:
            self._is_cancelled = True
            self.task.cancel()

    def uncancel(self, error: BaseException | None) -> bool:
        """Undo this scope's cancellation, if any, after the block exited with ``error``.

        Returns:
            Whether the block exited because of this cancellation alone, with no other cancellation pending.
        """
        if not self._is_cancelled:
            return False
        pending_requests = 0
        if hasattr(self.task, "uncancel"):
            pending_requests = self.task.uncancel()
        return isinstance(error, asyncio.CancelledError) and pending_requests <= self._earlier_requests
