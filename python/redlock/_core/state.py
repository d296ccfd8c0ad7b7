"""A manager's private state.

A subclass written for redlock-py may use any name that redlock-py leaves free, such as ``prefix`` or ``_connect``. A
manager therefore keeps its state in one object, and its few private attributes all start with ``_redlock_``.
"""

import logging
import os
import sys
from collections.abc import Mapping, Sequence
from typing import Any

from redlock._clients.servers import NO_GUARDS, Guards, ServerSet
from redlock._core.types import Encodable, Item
from redlock._redlock import Counters, Operation, Outcome, is_unchanged, printable, short_repr

logger = logging.getLogger("redlock")

UNLOCK_ERROR = "Error unlocking resource %s in server %s: %s"  # redlock-py's message, verbatim

# Avoids `socket.gethostname`, because `socket` is slow to import.
_RAW_HOST = os.environ.get("COMPUTERNAME", "") if sys.platform == "win32" else os.uname().nodename
# The host name that leases record. `ascii` escapes any undecodable bytes, and the slice removes its quotes.
HOST = ascii(_RAW_HOST)[1:-1]


class ManagerState:
    """Everything that a manager remembers, apart from its public attributes.

    Attributes:
        counters: The statistics.
        items: The connection list.
        clients: The synchronous clients for ``items``. Empty until they are created.
        guards: The ``restart_guard`` and ``min_replicas`` settings.
        prefix: The constructor's ``prefix``, for messages.
        encoded_prefix: The prefix as it is stored in Redis.
        server_set: The current servers and engine. ``None`` until the first call if a subclass skips ``__init__``.
        is_closed: Set by :meth:`close`, and cleared by the next call.
        last_custom_value: The last result of an overridden ``get_unique_id``.
        has_repeated_value: Whether the warning about a repeated lock value has been logged.
        failing: The servers on which the last release failed, by index or, for ``unlock_instance``, by client ``id()``.
    """

    def __init__(self) -> None:
        self.counters: Counters = Counters()
        self.items: Sequence[Any] = ()
        self.clients: Sequence[Any] = ()
        self.guards: Guards = NO_GUARDS
        self.prefix: Encodable = ""
        self.encoded_prefix: bytes = b""
        self.server_set: ServerSet | None = None
        self.is_closed: bool = False
        self.last_custom_value: bytes | None = None
        self.has_repeated_value: bool = False
        self.failing: frozenset[int] = frozenset()

    def current_server_set(self, async_items: Sequence[Item] = ()) -> ServerSet:
        """Return the servers for a new call, reopened after :meth:`close` and rebuilt if a client has changed."""
        server_set = self.server_set
        if server_set is None:
            raise RuntimeError("the manager has no servers, because its __init__ was not called")
        if self.is_closed:
            # Existing leases keep the closed engine, so that their connections are still closed after use.
            server_set = server_set.reopened()
            self.server_set = server_set
            self.is_closed = False
        if server_set.settings and not is_unchanged(server_set.settings):
            server_set = self.reconnect(server_set.clients or (), async_items)
        return server_set

    def reconnect(self, clients: Sequence[Any], async_items: Sequence[Item] = ()) -> ServerSet:
        """Rebuild the servers after the clients or their settings changed. Existing leases keep the old servers."""
        new = ServerSet.of_clients(clients, self.counters, self.guards, async_items)
        # Keep these together: a signal handler or another thread must not see the new servers marked as closed.
        replaced, self.server_set, self.is_closed = self.server_set, new, False
        if replaced:
            replaced.engine.close()
        return new

    def close(self) -> None:
        """Stop keeping idle connections open, until the next call."""
        if self.server_set:
            self.is_closed = True
            self.server_set.engine.close()

    def owns_client(self, server: int) -> bool:
        """Return whether the manager, rather than the caller, created the client for this server index."""
        return isinstance(self.items[server], (str, bytes, Mapping))

    def log_release(self, operation: Operation, outcome: Outcome) -> None:
        """Log each server on which a release failed, and note the servers that have recovered."""
        if not self.failing and not outcome.errors:
            return
        if sys.is_finalizing():  # the logging modules may already be gone
            return

        self.failing -= {*outcome.responded}
        resources = operation.resources
        if self.prefix:
            resources = [key.decode(errors="surrogateescape") for key in operation.names]
        for server, error in outcome.errors.items():
            self.log_failure(server, resources, outcome.names[server], error)

    def log_failure(
        self, server: int, resources: Sequence[Any], name: str, error: str, trace: Exception | None = None
    ) -> None:
        """Log that a release failed on ``server``, unless the previous release failed there too."""
        if server not in self.failing:
            self.failing |= {server}
            shown = ", ".join(printable(each) if isinstance(each, str) else short_repr(each) for each in resources)
            logger.error(UNLOCK_ERROR, shown, name, printable(error, special=""), exc_info=trace)
