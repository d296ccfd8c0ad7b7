"""Runs operations in the calling thread."""

import contextlib
import contextvars
from collections.abc import Callable
from typing import Any

from redlock._clients.delegate import Delegate
from redlock._core.exceptions import MultipleRedlockException
from redlock._core.queries import Query, R
from redlock._core.registry import start_thread
from redlock._core.route import BaseRoute
from redlock._redlock import Operation, Outcome, is_collecting


class Route(BaseRoute):
    """The route for a synchronous call."""

    __slots__ = ()

    def run(
        self,
        operation: Operation,
        *,
        before_wait: Callable[[BaseRoute, Operation], None] | None = None,
        is_reported: bool = True,
    ) -> Outcome:
        """Run an operation, wrapped in the hooks. Never leaks a lock, even on an exception or a timeout."""
        if is_collecting():  # hooks and custom clients may write context variables, which a finalizer must not
            return contextvars.copy_context().run(self._run, operation, before_wait, is_reported=is_reported)
        return self._run(operation, before_wait, is_reported=is_reported)

    def _run(
        self, operation: Operation, before_wait: Callable[[BaseRoute, Operation], None] | None, *, is_reported: bool
    ) -> Outcome:
        try:
            if self.hooks and is_reported:
                with self.reported(operation):
                    self._run(operation, before_wait, is_reported=False)
            else:
                while step := operation.next_step():
                    if before_wait and step.is_waiting:
                        before_wait(self, step)
                    self.perform(step)
            outcome = self.server_set.engine.outcome(operation)
            if outcome.reason:
                self.perform(operation.cleanup())
        except BaseException:
            self.perform(operation.cleanup())
            raise
        return outcome

    def release(self, operation: Operation) -> Outcome:
        """Run a release, and log the servers on which it failed."""
        return self.state.log_release(operation, self.run(operation))

    def query(self, steps: Query[R]) -> R:
        """Run each operation that a query yields, and return the query's result."""
        outcome: Any = None
        while True:
            try:
                step = steps.send(outcome)
            except StopIteration as end:
                result: R = end.value
                return result
            outcome = self.release(step) if step.kind == "release" else self.run(step)

    def perform(self, operation: Operation | None) -> None:
        """Send an operation to the servers and wait for it to finish. Does nothing for ``None``.

        Raises:
            MultipleRedlockException: ``unlock_instance`` is overridden and raised redis-py errors.
        """
        server_set = self.server_set
        if operation and (server_set.engine.has_delegates or self.overridden):
            delegate = Delegate(self, operation)
            delegate.run()
            if delegate.errors:
                raise MultipleRedlockException(delegate.errors)
        elif operation:
            server_set.engine.perform(operation)

    def perform_in_background(self, operation: Operation) -> None:
        """Start an operation in a new thread. Does nothing if a thread cannot be started."""
        with contextlib.suppress(RuntimeError):
            start_thread(lambda: self.perform(operation), "redlock-release")
