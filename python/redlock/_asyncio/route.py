"""Runs operations in the running event loop."""

import asyncio
from collections.abc import Awaitable, Coroutine
from typing import Any, Protocol

from redlock._asyncio.loop_host import LoopHost
from redlock._clients.delegate import Delegate
from redlock._core.queries import Query, R
from redlock._core.route import BaseRoute, BeforeWait, Manager
from redlock._redlock import Operation, Outcome


class _AsyncManager(Manager["AsyncRoute"], Protocol):
    def _redlock_loop_client(self, index: int) -> Any: ...


class AsyncRoute(BaseRoute):
    """The route for an asyncio call."""

    __slots__ = ()

    manager: _AsyncManager

    def run(
        self, operation: Operation, before_wait: BeforeWait | None = None, *, started: Awaitable[None] | None = None
    ) -> Coroutine[Any, Any, Outcome]:
        """Run an operation, wrapped in the hooks. Never leaks a lock, even on an exception or a timeout.

        If the operation was already started with :meth:`start`, pass that method's result as ``started``.
        """
        if self.hooks:
            return self._run_with_hooks(operation, before_wait, started=started)
        return self.run_without_hooks(operation, before_wait, started=started)

    async def run_without_hooks(
        self, operation: Operation, before_wait: BeforeWait | None = None, *, started: Awaitable[None] | None = None
    ) -> Outcome:
        """Perform each step of an operation, and release any lock that will not reach the caller."""
        try:
            if started:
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
            # This finds nothing to do after a cancellation, because `LoopHost.run` has already cleaned up.
            await self.perform(operation.cleanup())
            raise
        return outcome

    async def _run_with_hooks(
        self, operation: Operation, before_wait: BeforeWait | None, *, started: Awaitable[None] | None
    ) -> Outcome:
        try:
            with self.wrap_in_hooks(operation):
                await self.run_without_hooks(operation, before_wait, started=started)

            # Read the outcome again: a slow hook uses up some of the lock's validity, or all of it.
            outcome = self.server_set.engine.outcome(operation)
            if outcome.reason:
                await self.perform(operation.cleanup())
        except GeneratorExit:
            operation.abandon()  # a closed coroutine cannot await the cleanup
            raise
        except BaseException:  # a hook may raise after the lock was acquired
            await self.perform(operation.cleanup())
            raise
        return outcome

    async def run_release(self, operation: Operation) -> Outcome:
        """Run a release, and log the servers on which it failed."""
        outcome = await self.run(operation)
        self.state.log_release(operation, outcome)
        return outcome

    async def run_query(self, query: Query[R]) -> R:
        """Run each operation that a query yields, and return the query's result."""
        operation = next(query)
        while True:
            runner = self.run_release if operation.kind == "release" else self.run
            outcome = await runner(operation)
            try:
                operation = query.send(outcome)
            except StopIteration as end:
                result: R = end.value
                return result

    async def perform(self, operation: Operation | None) -> None:
        """Pass one step of an operation to the engine, and wait for it to finish. Does nothing for ``None``."""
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
        if self._hook_state:  # the hooks run in a task, which may start much later
            self._hook_state.end_hold()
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
