"""The interface to whatever is behind a manager's client objects, and its implementation for Redis clients.

:mod:`redlock.testing` has the other implementation. :func:`choose_backend` chooses one for each list of clients.
"""

import time
from collections.abc import Iterable
from typing import Any, Protocol

from redlock._redlock import ClientCommand, Counters, now


class Backend(Protocol):
    """What a manager's delegated servers support, and the steps that depend on the kind of server.

    Attributes:
        supports_fencing: whether a lock with fencing tokens may be created on delegated servers.
        supports_read_locks: whether a read-write lock may be created on delegated servers.
        can_block: whether a client call may wait for I/O. If not, asyncio code can make the call without an event loop.
        can_restart: whether a server can restart or fail over. If not, the guards are unnecessary.
        is_fallback: whether the clients stand in for native connections, which is worth a log message.
        scope: a value that identifies the servers for all of their managers, or ``None`` if the backend has none.
    """

    supports_fencing: bool
    supports_read_locks: bool
    can_block: bool
    can_restart: bool
    is_fallback: bool
    scope: object

    def register_manager(self, counters: Counters, prefix: bytes, /) -> None:
        """Record that the manager identified by ``counters`` is about to run an operation."""

    def run_fencing_script(self, client: Any, command: ClientCommand.Fence, name: Any, value: Any, /) -> object:
        """Run a fencing script on one server. ``name`` and ``value`` are the caller's original objects."""

    def start_delay(self, shortest: float, longest: float, /, *, may_sleep: bool) -> float:
        """Start a retry delay, and return how many seconds were skipped. The engine waits for whatever remains.

        Args:
            shortest: the delay that the engine chose, in seconds.
            longest: the most that a virtual clock may skip, in seconds.
            may_sleep: whether the current thread has nothing else to do during the delay.
        """


class ClientBackend:
    """The :class:`Backend` for redis-py clients and custom clients."""

    supports_fencing = False
    supports_read_locks = False
    can_block = True
    can_restart = True
    is_fallback = True
    scope: object = None

    def register_manager(self, _counters: Counters, _prefix: bytes, /) -> None:
        """Do nothing: Redis servers don't need to know their managers."""

    def run_fencing_script(self, client: Any, command: ClientCommand.Fence, _name: Any, value: Any, /) -> object:
        """Send the script. Only a native server that fell back to redis-py after a TLS handshake gets here."""
        if command.ttl_ms is None:
            arguments = [value, command.token, command.fence_ttl_ms]
        else:
            arguments = [value, command.ttl_ms, command.token, command.fence_ttl_ms]
        return client.eval(command.script, len(command.keys), *command.keys, *arguments)

    def start_delay(self, shortest: float, _longest: float, /, *, may_sleep: bool) -> float:
        """Call ``time.sleep`` as redlock-py does, because tests patch that function to skip the delay."""
        if not may_sleep:
            return 0.0
        end = now() + shortest
        time.sleep(shortest)
        return max(0.0, end - now())


class ClientWithBackend:
    """Base class for a client that brings its own backend. Threads and event loops can both use such a client.

    Attributes:
        name: The server's name in log messages and errors.
    """

    def __init__(self, name: str, backend: Backend) -> None:
        self.name: str = name
        self._backend = backend


_DEFAULT_BACKEND: Backend = ClientBackend()


def choose_backend(clients: Iterable[object]) -> Backend:
    """Return the backend that all ``clients`` share. Any mixture is treated as a list of custom clients."""
    backends = {client._backend if isinstance(client, ClientWithBackend) else _DEFAULT_BACKEND for client in clients}
    if len(backends) == 1:
        return backends.pop()
    return _DEFAULT_BACKEND


def is_pipeline(item: object) -> bool:
    """Return whether ``item`` is a Redis pipeline, whose methods buffer commands instead of sending them."""
    return any(base.__name__.endswith("Pipeline") for base in type(item).__mro__)
