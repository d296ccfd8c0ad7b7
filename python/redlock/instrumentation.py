"""Hooks: callbacks that wrap each lock operation, for logging, tracing and metrics.

>>> from contextlib import contextmanager
>>> from redlock import Redlock
>>> @contextmanager
... def log(call):
...     yield
...     print(call.operation, call.names, call.outcome)
>>> manager = Redlock.from_url("redis://localhost")
>>> manager.hooks = [*manager.hooks, log]

Set ``Redlock.hooks = [log]`` to install hooks for every ``Redlock`` that does not have its own, and likewise
``AsyncRedlock.hooks``. See :mod:`redlock.prometheus` and :mod:`redlock.otel` for ready-made hooks.
"""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from typing import Literal, Protocol, TypeAlias

from redlock._core.types import Encodable

__all__ = ["Call", "Hook"]

OperationName: TypeAlias = Literal["acquire", "extend", "release"]


@dataclass
class Call:
    """One lock operation, as reported to a hook. An acquisition is a single call, including all waiting and retries.

    Automatic renewals and background retries are not reported, nor is the release for a task that was destroyed.

    Attributes:
        operation: ``"acquire"``, ``"extend"`` or ``"release"``.
        names: The lock names, as passed by the caller: without the manager's prefix or a semaphore's permit number.
        ttl: The lock's TTL in seconds, or ``None`` for a release.
        outcome: ``"acquired"``, ``"extended"``, ``"released"``, or the ``reason`` of a
            :class:`~redlock.CannotObtainLock` or :class:`~redlock.LockLost`. The release of a lost lease has the reason
            of that loss. ``None`` while the operation is running, after an exception, or if no server was contacted.
        attempts: The number of attempts made.
        queue_place: The call's initial position in the wait queue, or 0 if it did not join the queue.
        failed: An ``(address, error message)`` pair for each server that could not be used.
        held_for: On a lease's release, the seconds since its acquisition, even if it was lost in between. A reentrant
            mutex has one release, the outermost. ``None`` otherwise, including for ``unlock()``, ``force_release()``
            and a repeated release.
    """

    operation: OperationName
    names: Sequence[Encodable]
    ttl: float | None = None
    outcome: str | None = None
    attempts: int = 0
    queue_place: int = 0
    failed: Sequence[tuple[str, str]] = ()
    held_for: float | None = None


class Hook(Protocol):
    """A callback that receives a :class:`Call` and may return a context manager to wrap the operation."""

    def __call__(self, call: Call) -> AbstractContextManager[object] | None:
        """Observe an operation that is about to start.

        If the hook returns a context manager, the operation runs inside it, and ``call`` contains the outcome on exit.
        An exception raised by a hook propagates to the caller, without leaking the lock. A hook cannot suppress an
        exception raised by the operation.
        """


@contextmanager
def enter_hooks(hooks: Sequence[Hook], call: Call) -> Iterator[Call]:
    """Enter the context manager of each hook around the ``with`` body."""
    with ExitStack() as contexts:
        for hook in hooks:
            if (context := hook(call)) is not None:
                contexts.enter_context(context)
        try:
            yield call
        except BaseException as error:
            contexts.pop_all().__exit__(type(error), error, error.__traceback__)
            raise  # even if a hook's context manager tried to suppress the exception
