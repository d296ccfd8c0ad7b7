"""Runs operations in the running event loop."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from redlock._asyncio.loop_host import LoopHost
from redlock._clients.delegate import Delegate
from redlock._core.queries import Query, R
from redlock._core.route import BaseRoute, Manager
from redlock._redlock import Operation, Outcome


class _AsyncManager(Manager["AsyncRoute"], Protocol):
    def _redlock_loop_client(self, index: int) -> Any: ...


class AsyncRoute(BaseRoute):
    """The route for an asyncio call."""

    __slots__ = ()

    manager: _AsyncManager

    async def run(
        self,
        operation: Operation,
        started: Awaitable[None] | None = None,
        *,
        before_wait: Callable[[BaseRoute, Operation], None] | None = None,
        is_reported: bool = True,
    ) -> Outcome:
        """Run an operation, wrapped in the hooks. Never leaks a lock, even on an exception or a timeout.

        If the operation was already started with :meth:`start`, pass that method's result as ``started``.
        """
        try:
            if self.hooks and is_reported:
                with self.reported(operation):
                    await self.run(operation, started, before_wait=before_wait, is_reported=False)
            elif started:
                await started
            else:
                while step := operation.next_step():
                    if before_wait and step.is_waiting:
                        before_wait(self, step)
                    await self.perform(step)
            outcome = self.server_set.engine.outcome(operation)
            if outcome.reason:
                await self.perform(operation.cleanup())
        except GeneratorExit:
            operation.abandon()  # a closed coroutine cannot await the cleanup
            raise
        except BaseException:
            # For example, a hook raised. After a cancellation, `LoopHost.run` has already taken care of the grant.
            await self.perform(operation.cleanup())
            raise
        return outcome

    async def release(self, operation: Operation) -> Outcome:
        """Run a release, and log the servers on which it failed."""
        return self.state.log_release(operation, await self.run(operation))

    async def query(self, steps: Query[R]) -> R:
        """Run each operation that a query yields, and return the query's result."""
        outcome: Any = None
        while True:
            try:
                step = steps.send(outcome)
            except StopIteration as end:
                result: R = end.value
                return result
            outcome = await (self.release(step) if step.kind == "release" else self.run(step))

    async def perform(self, operation: Operation | None) -> None:
        """Send an operation to the servers and wait for it to finish. Does nothing for ``None``."""
        for provider in self.server_set.providers:
            provider.loop = asyncio.get_running_loop()
        if operation:
            await LoopHost.of(self.server_set.engine).run(operation, self._delegate(operation))

    def perform_in_background(self, operation: Operation) -> None:
        """Start an operation without waiting for the result. The operation stops when the event loop does."""
        LoopHost.of(self.server_set.engine).start_now(operation, self._delegate(operation))

    def start(self, release: Operation) -> Awaitable[None] | None:
        """Send a release immediately, and return an awaitable for the replies.

        If the clients cannot block, the release finishes here, without an event loop, and the result is ``None``.
        """
        if not self.server_set.backend.can_block:
            Delegate(self, release).run()
            return None
        return LoopHost.of(self.server_set.engine).start_now(release, self._delegate(release))

    def _delegate(self, operation: Operation) -> Delegate | None:
        return Delegate(self, operation) if self.overridden or self.server_set.engine.has_delegates else None

    def client(self, server: int) -> Any:
        """Return the client for this server index. A client that does I/O belongs to the running loop."""
        if self.server_set.backend.can_block:
            return self.manager._redlock_loop_client(server)
        return super().client(server)
