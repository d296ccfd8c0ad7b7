"""Common event loop implementations, and a helper that cancels a task at each of its steps."""

from __future__ import annotations

import asyncio
import importlib.util
from typing import TYPE_CHECKING, Any, TypeVar
from unittest import mock

from redlock._asyncio.loop_host import LoopHost

if TYPE_CHECKING:
    from collections.abc import Coroutine
    from types import TracebackType

    from typing_extensions import Self

T = TypeVar("T")

KINDS = ["asyncio", *(["uvloop"] if importlib.util.find_spec("uvloop") else [])]
# For the tests of how the library uses the event loop itself.
ALL_KINDS = [*KINDS, *(["rloop"] if importlib.util.find_spec("rloop") else [])]
LOOP_TIMEOUT = 60.0  # seconds: a test that takes longer hangs


def new_loop(kind: str) -> asyncio.AbstractEventLoop:
    """Return a new loop of one of `ALL_KINDS`."""
    if kind == "asyncio":
        return asyncio.SelectorEventLoop()
    loop: asyncio.AbstractEventLoop = importlib.import_module(kind).new_event_loop()
    return loop


def run(main: Coroutine[Any, Any, T], loop: asyncio.AbstractEventLoop | None = None) -> T:
    """Like `asyncio.run`, but on any loop. Errors that reach only the loop's exception handler fail the test, too."""
    loop = loop or asyncio.SelectorEventLoop()
    errors: list[dict[str, Any]] = []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    try:
        result = loop.run_until_complete(asyncio.wait_for(main, LOOP_TIMEOUT))
        loop.run_until_complete(_end_tasks())
    finally:
        loop.close()
    assert errors == []
    return result


async def _end_tasks() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    await asyncio.get_running_loop().shutdown_asyncgens()


class CancelAtTurn:
    """Cancels a task at a certain turn of the engine. A call can continue only at such a turn.

    Enter this context manager before the first call, since a loop keeps calling the function that it gets then.
    """

    def __init__(self) -> None:
        self._task: asyncio.Future[object] | None = None
        self._wanted = self._taken = 0
        self._after = False
        self._take = LoopHost._turn
        self._patch = mock.patch.object(LoopHost, "_turn", lambda host: self._turn(host))  # noqa: PLW0108 - binds host

    def __enter__(self) -> Self:
        self._patch.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._patch.stop()

    async def cancel_at(self, turn: int, work: Coroutine[Any, Any, object], *, after: bool) -> bool:
        """Run ``work`` to completion, and cancel it at the given turn.

        Args:
            turn: the number of the turn, counted from 1.
            work: the coroutine to run.
            after: cancel after that turn, when its results are available, instead of before it.

        Returns:
            Whether the work took at least ``turn`` turns.
        """
        self._wanted, self._taken, self._after = turn, 0, after
        self._task = asyncio.ensure_future(work)
        await asyncio.wait([self._task])
        if not self._task.cancelled():
            self._task.result()
        self._task = None
        return self._taken >= turn

    def _turn(self, host: LoopHost) -> None:
        self._taken += 1
        task = self._task if self._taken == self._wanted else None
        if task and not self._after:
            task.cancel()
        self._take(host)
        if task and self._after:
            task.cancel()
