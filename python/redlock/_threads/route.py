"""Runs operations in the calling thread."""

import contextvars

from redlock._clients.delegate import Delegate
from redlock._core.exceptions import MultipleRedlockException
from redlock._core.process import Workers
from redlock._core.queries import Query, R
from redlock._core.route import BaseRoute, BeforeWait
from redlock._redlock import Operation, Outcome, is_collecting


class Route(BaseRoute):
    """The route for a synchronous call."""

    __slots__ = ()

    def run(self, operation: Operation, before_wait: BeforeWait | None = None) -> Outcome:
        """Run an operation, wrapped in the hooks. Never leaks a lock, even on an exception or a timeout."""
        if is_collecting():  # hooks and custom clients may write context variables, which a finalizer must not
            runner = self._run_with_hooks if self.hooks else self.run_without_hooks
            return contextvars.copy_context().run(runner, operation, before_wait)
        if self.hooks:
            return self._run_with_hooks(operation, before_wait)
        return self.run_without_hooks(operation, before_wait)

    def run_without_hooks(self, operation: Operation, before_wait: BeforeWait | None = None) -> Outcome:
        """Perform each step of an operation, and release any lock that will not reach the caller.

        Most operations have a single step. An acquisition has more if it must wait for the lock, or if the lock expires
        before this thread resumes.
        """
        try:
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

    def _run_with_hooks(self, operation: Operation, before_wait: BeforeWait | None) -> Outcome:
        try:
            with self.wrap_in_hooks(operation):
                self.run_without_hooks(operation, before_wait)

            # Read the outcome again: a slow hook uses up some of the lock's validity, or all of it.
            outcome = self.server_set.engine.outcome(operation)
            if outcome.reason:
                self.perform(operation.cleanup())
        except BaseException:  # a hook may raise after the lock was acquired
            self.perform(operation.cleanup())
            raise
        return outcome

    def run_release(self, operation: Operation) -> Outcome:
        """Run a release, and log the servers on which it failed."""
        outcome = self.run(operation)
        self.state.log_release(operation, outcome)
        return outcome

    def run_query(self, query: Query[R]) -> R:
        """Run each operation that a query yields, and return the query's result."""
        operation = next(query)
        while True:
            runner = self.run_release if operation.kind == "release" else self.run
            outcome = runner(operation)
            try:
                operation = query.send(outcome)
            except StopIteration as end:
                result: R = end.value
                return result

    def perform(self, operation: Operation | None) -> None:
        """Pass one step of an operation to the engine, and wait for it to finish. Does nothing for ``None``.

        Raises:
            MultipleRedlockException: ``unlock_instance`` is overridden and raised redis-py errors.
        """
        if not operation:
            return

        if self.overridden or not self.server_set.engine.try_perform(operation):
            delegate = Delegate(self, operation)
            delegate.run()
            if delegate.errors:
                raise MultipleRedlockException(delegate.errors)

    def perform_in_background(self, operation: Operation) -> None:
        """Start an operation in a pool of its own, because the retries of a release can last for a whole TTL."""
        workers = Workers.of("redlock-retry", self.server_set.clients)
        workers.submit("Error releasing %r", operation.resources, lambda: self.perform(operation), may_block=False)
