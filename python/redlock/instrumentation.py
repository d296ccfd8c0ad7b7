"""Hooks: functions that are called around each operation at the servers, for logs, traces and metrics.

>>> from contextlib import contextmanager
>>> from redlock import Redlock
>>> @contextmanager
... def log(call):
...     yield
...     print(call.operation, call.names, call.outcome)
>>> manager = Redlock.from_url("redis://localhost")
>>> manager.hooks = [log]

``Redlock.hooks = [log]`` sets them for all managers without hooks of their own. :mod:`redlock.otel` has such a hook.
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
    """One operation at the servers, such as the whole wait for a lock with all its tries.

    Renewals are not reported.

    Attributes:
        operation: ``"acquire"``, ``"extend"`` or ``"release"``.
        names: the names, as the caller passed them.
        ttl: how long the servers keep the lock, in seconds; ``None`` for a release.
        outcome: how it ended: ``"acquired"``, ``"extended"``, ``"released"``, or the reason of
            :class:`~redlock.CannotObtainLock` or :class:`~redlock.LockLost`. ``None`` before the end, after
            an exception, and if no server was asked.
        attempts: how often the servers were asked.
        queue_place: the call's first place in the queue for the lock; 0: it did not wait there.
        failed: the address and the error of each server that could not be used.
    """

    operation: OperationName
    names: Sequence[Encodable]
    ttl: float | None = None
    outcome: str | None = None
    attempts: int = 0
    queue_place: int = 0
    failed: Sequence[tuple[str, str]] = ()


class Hook(Protocol):
    """A function that gets the :class:`Call`, and returns a context manager to enter around that operation."""

    def __call__(self, call: Call) -> AbstractContextManager[object] | None:
        """Look at the call.

        If this returns a context manager, the operation runs in it, and ``call`` has the outcome at its end. If a hook
        raises, the caller gets the exception, and no lock is left behind. A hook cannot swallow an exception of the
        operation.
        """


@contextmanager
def reported(hooks: Sequence[Hook], call: Call) -> Iterator[Call]:
    """Run an operation within the contexts of the hooks."""
    with ExitStack() as contexts:
        for hook in hooks:
            if (context := hook(call)) is not None:
                contexts.enter_context(context)
        try:
            yield call
        except BaseException as error:
            contexts.pop_all().__exit__(type(error), error, error.__traceback__)
            raise  # even if a context says that it has handled the exception
