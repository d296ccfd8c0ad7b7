"""What the managers of threads and of asyncio have in common: their settings, and everything that does not wait."""

import logging
import os
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib import import_module
from typing import Any, Literal, TypeVar

from redlock._clients.servers import Servers, split_urls, with_hostname_check
from redlock._core.checks import NO_GUARDS, guards, parameters_of
from redlock._core.exceptions import CannotObtainLock
from redlock._core.registry import Registry
from redlock._core.route import BaseRoute
from redlock._core.stats import ServerStats, Stats
from redlock._core.types import Encodable, Item, Lock, LockOptions, Seconds, Self, Unpicklable, UrlWithOptions, as_text
from redlock._redlock import UNLOCK_SCRIPT, Counters, Operation, Outcome, encode, majority, random_key
from redlock.instrumentation import Hook

logger = logging.getLogger("redlock")

_Route = TypeVar("_Route", bound=BaseRoute)

_LOCK_OPTIONS = {*LockOptions.__optional_keys__, "on_lost", "reentrant", "per"}

# `socket` would take longer to import. `ascii` escapes bytes that are no text.
_HOST = ascii(os.environ.get("COMPUTERNAME", "") if sys.platform == "win32" else os.uname().nodename)[1:-1]


class BaseRedlock(Unpicklable):
    """The common part of :class:`Redlock` and :class:`AsyncRedlock`. The engine reads its attributes for each call."""

    default_retry_count: float = 3
    """How often ``lock`` tries, unless the constructor gets a ``retry_count``."""
    default_retry_delay: float = 0.2
    """The longest pause between two tries of ``lock`` in seconds, unless the constructor gets a ``retry_delay``."""
    clock_drift_factor: float = 0.01
    """The share of the ttl by which clocks may differ. The validity is shorter by that share, and by 2 milliseconds."""
    unlock_script: str = UNLOCK_SCRIPT
    """The Lua script that deletes a key only if it still has the holder's value, as in redlock-py."""
    prefix: Encodable = ""
    hooks: Sequence[Hook] = ()

    quorum: int
    retry_count: float
    retry_delay: Seconds

    # These have defaults, since some subclasses do not call `__init__`.
    _servers: Servers
    _items: Sequence[Any] = ()
    _guards = NO_GUARDS
    _is_closed = False
    _last_key: bytes | None = None  # the last result of an overridden `get_unique_id`
    _has_repeated_key = False
    _host = _HOST
    _records_holder = True  # if false, only a lease with an `owner` records its holder
    _failing: frozenset[object] = frozenset()  # the servers on which the last release failed

    def __init__(
        self,
        connection_list: Collection[Item],
        retry_count: float | None = None,
        retry_delay: Seconds | None = None,
        *,
        restart_guard: bool | Seconds = False,
        min_replicas: int = 0,
        prefix: Encodable = "",
    ) -> None:
        """Make a manager for the servers in ``connection_list``. It connects when it is first used.

        Args:
            connection_list: for each server a URL (``redis://``, ``rediss://``, ``valkey://``, ``valkeys://``,
                ``unix://`` or ``redis+sentinel://``, with redis-py's options), a mapping of ``redis.StrictRedis``
                arguments, or a client. The engine reads a client's settings and connects itself. If it cannot, the
                client's own ``set`` and ``eval`` are called.
            retry_count: how often :meth:`lock` tries; 0 and ``None`` stand for ``default_retry_count``. If it is
                negative, :meth:`lock` always returns ``False``.
            retry_delay: the longest pause between two tries, in seconds; 0 and ``None`` stand for
                ``default_retry_delay``.
            restart_guard: do not count a server that has restarted without all its data, or was replaced, until its old
                locks have expired. Pass the longest ttl that any of your programs uses, in seconds. ``True`` stands for
                the longest ttl that this manager has used. The guard does not work on a cluster, and each call there
                fails. See "Performance, crash recovery and fsync" in the Redis documentation.
            min_replicas: count a server's grant or extension only when this many of its replicas have confirmed it,
                for which they have 125 ms. See ``WAIT`` in the Redis documentation.
            prefix: put this before each name in Redis, for example ``"app:"``. Locks and exceptions have the name
                that you passed. Their messages show it with the prefix, as it is stored in Redis.

        Raises:
            Warning: a server that cannot be used or guarded, or one that is listed twice.
            CannotObtainLock: ``connection_list`` is empty.
            TypeError: ``connection_list`` is not iterable, or ``prefix`` cannot be sent.
            ValueError: a ``restart_guard`` that is not positive, or a negative ``min_replicas``.
        """
        if prefix:
            encode("prefix", prefix)
            self.prefix = prefix
        self._guards = guards(restart_guard, min_replicas)
        try:
            self._items = _listed(connection_list)
            self._connect()
        except Warning as warning:
            # Error trackers show the variables of every frame, and these contain passwords.
            connection_list = self._items = ()
            raise warning.with_traceback(None) from None
        if not self._items:
            raise CannotObtainLock("Failed to connect to the majority of redis servers")
        self.quorum = majority(len(self._items))
        self.retry_count = retry_count or self.default_retry_count
        self.retry_delay = retry_delay or self.default_retry_delay

    @classmethod
    def from_url(cls, urls: str, **settings: Any) -> Self:
        """Make a manager from the URL of a server, or from those of several. Nothing connects yet.

        Args:
            urls: one URL, or several that are separated by whitespace or commas. ``memory://`` stands for three servers
                in memory, which all such managers of the process share: see :mod:`redlock.testing`.
            **settings: the other arguments of the constructor, and redis-py's options for connections, such as
                ``password``. Those apply to each URL that does not set them itself, as in ``redis.from_url``.

        Returns:
            The manager.

        Raises:
            TypeError: ``urls`` is not a string.
            ValueError: there is no URL, a URL cannot be used, or a setting is unknown or belongs to :meth:`mutex`.
                The message contains no password.
        """
        if not isinstance(urls, str):
            raise TypeError(f"urls must be a str such as 'redis://localhost:6379', not {type(urls).__name__}")
        own = {*parameters_of(cls), *parameters_of(BaseRedlock)} if settings else set()
        options = {name: settings.pop(name) for name in settings.keys() - own}
        misplaced = min(options.keys() & _LOCK_OPTIONS, default=None)
        if options and urls.strip() == "memory://":  # a wrong option must fail in tests, too
            cls.from_url("rediss://localhost", **options, **settings)
        items: list[Any] = _Items(_item_of(url, options) for url in split_urls(urls))
        urls, options = "", {}  # error trackers show the variables of every frame
        if misplaced:
            hint = "; for connections, use socket_timeout" if misplaced == "timeout" else ""
            advice = f"use mutex(name, {misplaced}=...){hint}"
            raise ValueError(f"{misplaced} is an option of mutex(), not of from_url(): {advice}")
        if not items:
            raise ValueError("urls is empty: expected a URL such as 'redis://localhost:6379'")
        if len(items) > 1 and not all("://" in each for each in items):  # the other part may end with a password
            raise ValueError("urls contains an item that is not a URL; percent-encode any whitespace in a password")
        if items == ["memory://"]:
            items = import_module("redlock.testing").MemoryServers.shared()
        try:
            return cls(items, **settings)
        except Warning as warning:  # redlock-py's type, for the constructor
            raise ValueError(*warning.args) from None

    def __copy__(self) -> Self:
        """Copy the attributes, as for a manager of redlock-py."""
        twin = object.__new__(type(self))
        vars(twin).update(vars(self))
        return twin

    def __repr__(self) -> str:
        """Show the number of servers, but not the clients, whose repr contains passwords."""
        count = len(vars(self).get("servers") or self._items)
        servers = "1 server" if count == 1 else f"{count} servers"
        return f"<{type(self).__name__} over {servers}, quorum {getattr(self, 'quorum', None)}>"

    def get_unique_id(self) -> Encodable:
        """Make the key for one try of :meth:`lock`. Subclasses may override this.

        The result must not repeat. Redis knows a lock only by its key, so any release that arrives with this key ends
        the lock, also one that the network has delayed or a client has repeated. The manager warns if it sees a repeat.

        As in redlock-py, a release of such a key that has failed is not repeated in the background.

        A lease does not call this: its key is always random, and of type ``bytes``.
        Use its ``owner`` option to label it.

        Returns:
            22 random letters and digits, as bytes.
        """
        return random_key()

    def _with_custom_keys(self, route: _Route) -> _Route:
        """Have this route call ``get_unique_id``, if it is overridden. Only :meth:`lock` does so."""
        if type(self).get_unique_id is not _GET_UNIQUE_ID or "get_unique_id" in self.__dict__:
            route.overridden = {**route.overridden, "get_unique_id": self._custom_key}
        return route

    def _custom_key(self) -> Encodable:
        """Call ``get_unique_id``, and warn once if it repeats a key."""
        key = self.get_unique_id()
        encoded = self._encode("key", key)
        if encoded == self._last_key and not self._has_repeated_key:
            self._has_repeated_key = True
            logger.warning(
                "%s.get_unique_id returned the same lock value twice, so Redis cannot tell one holder from the next; "
                "include a random component in the value",
                type(self).__name__,
            )
        self._last_key = encoded
        return key

    def stats(self) -> Stats:
        """Count what this manager has done so far.

        Returns:
            These counts, and the state of the servers.
        """
        servers = self._route().servers
        held = len(Registry.current().held(self._counters))
        health = tuple(
            ServerStats(name, *each) for name, each in zip(servers.names, servers.engine.health(), strict=True)
        )
        return Stats(**self._counters.totals(), held=held, waiting=servers.engine.waiting, servers=health)

    @property
    def _counters(self) -> Counters:
        """The counters of this manager. They are made at their first use, since a subclass may skip ``__init__``."""
        counters: Counters = vars(self).get("_counters") or vars(self).setdefault("_counters", Counters())
        return counters

    def _connect(self) -> None:
        """Make ``_servers`` from ``_items``."""
        raise NotImplementedError

    def _route(self) -> BaseRoute:
        """Return the way to the servers for one call."""
        raise NotImplementedError

    def _reconnect(self, clients: Collection[Any], async_items: Sequence[Item] = ()) -> Servers:
        """Make ``_servers`` anew, since the clients or their logins have changed. Leases keep the old ones."""
        new = Servers.of_clients(clients, self._counters, self._guards, async_items)
        replaced, self._servers = vars(self).get("_servers"), new
        if replaced:
            replaced.engine.close()
        return self._servers

    def _is_owned(self, server: int) -> bool:
        """Whether this server's client is made here. The others belong to the caller."""
        return isinstance(self._items[server], (str, bytes, Mapping))

    def _reopen(self) -> None:
        """Keep connections again after ``close``. Leases from before still close theirs."""
        self._servers, self._is_closed = self._servers.reopened(), False

    def _encode(self, name: str, value: Any) -> bytes:
        """Return a resource or a key as bytes. Overridden methods may accept any type, and get the object itself."""
        try:
            return encode(name, value)
        except TypeError:
            if self.prefix or not self._route().overridden:
                raise
            return repr(value).encode()

    def _log_release(self, operation: Operation, outcome: Outcome) -> Outcome:
        """Log the servers on which a release has failed, unless the last one failed, too."""
        if (self._failing or outcome.errors) and not sys.is_finalizing():  # then the modules that log may be gone
            self._failing -= {*outcome.answered}
            for server, error in outcome.errors.items():
                self._log_failure(server, operation.resources, outcome.names[server], error)
        return outcome

    def _log_failure(
        self, server: object, resources: Sequence[Any], name: str, error: str, trace: Exception | None = None
    ) -> None:
        if server not in self._failing:
            self._failing |= {server}
            text = "Error unlocking resource %s in server %s: %s"  # redlock-py's
            logger.error(text, ", ".join(map(as_text, resources)), name, error, exc_info=trace)


_GET_UNIQUE_ID = BaseRedlock.get_unique_id


def _item_of(url: str, options: Mapping[str, Any]) -> str:
    """Return the item of a connection list for one URL of ``from_url``."""
    if "ssl_check_hostname" not in options and options.get("ssl_cert_reqs", "required") not in {None, 0, "none"}:
        url = with_hostname_check(url)
    if options:
        url = UrlWithOptions(url)
        url.options = options
    return url


def lock_of(resource: Encodable, operation: Operation, outcome: Outcome) -> Lock | Literal[False]:
    """Return the result of ``lock`` or ``extend``."""
    return False if outcome.reason else Lock(outcome.validity, resource, operation.key)


class _Items(list[Item]):
    """A connection list that does not show its passwords to debuggers and error trackers."""

    __repr__ = object.__repr__


def _listed(items: Collection[Item]) -> list[Item]:
    """Return a copy of a connection list.

    Raises:
        Warning: it is a single item. The text does not quote it, since it may contain a password.
    """
    if isinstance(items, (str, bytes, Mapping)) or hasattr(type(items), "execute_command"):
        raise Warning(f"expected a list of servers, not a single {type(items).__name__}; wrap it in a list")
    return _Items(dict(item) if isinstance(item, Mapping) else item for item in items)
