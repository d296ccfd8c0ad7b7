"""Cancellation of an ``async with`` block whose lease is lost."""

import asyncio
from collections.abc import Callable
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
        self._on_task_done: Callable[[object], None] | None = None  # set once the task is canceled
        self.depth = 0

    def cancel(self, on_task_done: Callable[[], None]) -> None:
        """Cancel the block's task, unless that has been done or the task has finished.

        Args:
            on_task_done: Called if the canceled task ends while the block is still open, as in an exit stack.
        """
        if not self._on_task_done and self.task.cancel():
            self._on_task_done = lambda _: on_task_done()
            self.task.add_done_callback(self._on_task_done)

    def uncancel(self, error: BaseException | None) -> bool:
        """Undo this scope's cancellation, if any, after the block exited with ``error``.

        Returns:
            Whether the block exited because of this cancellation alone, with no other cancellation pending.
        """
        if not self._on_task_done:
            return False
        self.task.remove_done_callback(self._on_task_done)
        pending_requests = 0
        if hasattr(self.task, "uncancel"):
            pending_requests = self.task.uncancel()
        return isinstance(error, asyncio.CancelledError) and pending_requests <= self._earlier_requests
