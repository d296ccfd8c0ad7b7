"""What the routes of threads and of asyncio have in common. A route is the one way to run an operation."""

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, TypeVar

from redlock._clients.delegate import check_not_overridden
from redlock._clients.servers import Servers
from redlock._core.exceptions import FencingUnavailable, failures, refusal_reason
from redlock._core.types import Encodable
from redlock._redlock import Operation, Options, Outcome
from redlock.instrumentation import Call, Hook, reported

_SUCCESSES = {"acquire": "acquired", "extend": "extended", "release": "released"}


Route_co = TypeVar("Route_co", bound="BaseRoute", covariant=True)


class Manager(Protocol[Route_co]):
    """What routes, locks and leases need of a manager, whose own module imports theirs."""

    hooks: Sequence[Hook]
    prefix: Encodable
    quorum: int

    def _route(self) -> Route_co: ...
    def _log_release(self, operation: Operation, outcome: Outcome) -> Outcome: ...


class BaseRoute:
    """How a call reaches the servers. A manager makes one for each call, and a lease keeps that of its grant.

    Attributes:
        manager: the manager.
        servers: its servers.
        overridden: its methods that the caller has replaced, by name.
        hooks: its hooks.
    """

    __slots__ = ("hooks", "manager", "overridden", "servers")

    manager: "Manager[BaseRoute]"
    servers: Servers
    overridden: Mapping[str, Callable[..., Any]]

    def __init__(
        self, manager: "Manager[BaseRoute]", servers: Servers, overridden: Mapping[str, Callable[..., Any]]
    ) -> None:
        self.manager, self.servers, self.overridden = manager, servers, overridden
        self.hooks: Sequence[Hook] = manager.hooks
        if servers.clusters:
            servers.update_seeds()

    def client(self, server: int) -> Any:
        """Return the client through which a delegate asks the server with this index."""
        return self.servers.clients[server]

    def perform_in_background(self, operation: Operation) -> None:
        """Start an operation for which no caller waits."""
        raise NotImplementedError

    def check_supports(self, name: object, options: Options) -> None:
        """Refuse options that the caller's own clients and methods cannot carry out.

        Raises:
            NotImplementedError: ``lock_instance`` is overridden, so the lock cannot be renewed.
            FencingUnavailable: the fencing scripts cannot run.
        """
        if self.overridden and options.changes_ttl:
            check_not_overridden(self.manager, self.overridden, "extend")
        servers = self.servers
        if servers.delegated and options.fencing and ("lock_instance" in self.overridden or not servers.world):
            why = "no fencing: custom clients are not supported"
            failed = [(servers.names[index], why) for index in servers.delegated]
            message = f"no fencing token for {name!r:.80}: {failed[0][0]}: {why}"
            raise FencingUnavailable(message, name=name, reason="unavailable", servers=failed, failed=failed)

    @contextlib.contextmanager
    def reported(self, operation: Operation) -> Iterator[None]:
        """Report the operation that runs in this block to the hooks."""
        if operation.kind == "inspect" or operation.kind == "scan":  # noqa: PLR1714 - mypy narrows only this
            yield
            return
        with reported(self.hooks, Call(operation.kind, tuple(operation.resources), operation.ttl)) as call:
            yield
            outcome = self.servers.engine.outcome(operation)
            if outcome.votes or call.operation == "extend":
                reason = outcome.reason and (refusal_reason(outcome) if call.operation == "acquire" else outcome.reason)
                call.outcome = reason or _SUCCESSES[call.operation]
                (call.attempts, call.queue_place), call.failed = operation.progress, failures(outcome)
