"""Collects facts about each server for ``redlock doctor``, using a redis-py client and a test lock."""

import argparse
import contextlib
import ipaddress
import math
import secrets
import ssl
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar

import redis
from redis.connection import SSLConnection

from redlock import Redlock
from redlock._clients.redis_py.clients import create_client
from redlock._clients.redis_py.endpoints import name_of
from redlock._clients.redis_py.redaction import error_text
from redlock._redlock import FAILOVER_CHANNELS, Operation
from redlock.cli import servers
from redlock.cli.doctor.flushes import find_flushes_beside_data
from redlock.cli.doctor.probes import create_probes, sentinels_of
from redlock.cli.internals import route_of

T = TypeVar("T")

TIMEOUT = 2.0  # seconds per command
CLOCK_SAMPLES = 5
DATABASE_DENIED = "the user may not use this database"

# The ACL permissions that each feature requires in addition to those of BASIC. Must match docs/security.md.
BASIC = "every lock"
ACL_PERMISSIONS = {
    BASIC: "+set +get +del +eval",
    "sending scripts by their hashes": "+evalsha",
    "telling a restart from an outage": "+info",
    "renewal and `min_hold`": "+pttl +pexpire",
    "the wait queue": "+pttl +pexpire +zadd +zrem +zrank +zscore +zrangebyscore",
    "notifications for queued waiters": "+client|tracking +client|caching +pttl +psetex",
    "noticing a flush": "+client|tracking",
    "semaphores": "+mget +pttl",
    "read-write locks": "+pttl +pexpire +zadd +zrem +zscore +zrange +zremrangebyscore",
    "fencing tokens": "+pttl +pexpire +time",
    "`status`, `locked`": "+getrange +pttl +zcount +mget +type +zrange +zscore",
    "`force_release`": "+getrange +pttl +zcount +mget +type +zrange +zscore +zrem +zremrangebyscore +pexpire",
    "`locks`": "+getrange +pttl +zcount +mget +type +zrange +zscore +scan",
}
_ACL_COMMANDS = {word.removeprefix("+") for permissions in ACL_PERMISSIONS.values() for word in permissions.split()}
# SET runs first and DEL last, so the other commands operate on an expiring string and never create a key.
_COMMANDS_IN_TEST_ORDER = ["set", *sorted(_ACL_COMMANDS - {"set", "del"}), "del"]
# Harmless arguments for the commands that take something other than a single key.
_ARGUMENTS = {
    "set": "KEY 1 NX PX 60000",
    "psetex": "KEY 60000 1",
    "client|tracking": "OFF",
    "client|caching": "YES",
    "info": "server",
    "scan": "0",
    "time": "",
    **dict.fromkeys(("eval", "evalsha"), "return 1 KEY"),
    **dict.fromkeys(("pexpire", "zrank", "zrem", "zscore"), "KEY 60000"),
    **dict.fromkeys(("getrange", "zadd", "zcount", "zrange", "zrangebyscore", "zremrangebyscore"), "KEY 0 0"),
}


@dataclass
class Facts:
    """What the doctor knows about one server. A field is ``None`` or empty if its value could not be queried.

    Attributes:
        name: the server's address.
        host: the host in the URL; ``None`` for a Unix domain socket or a Sentinel URL.
        is_tls_verified: whether the server's certificate and host name are verified; ``None`` without TLS.
        has_password: whether the URL includes a password.
        uses_sentinel: whether the server is discovered through Sentinel.
        socket_timeout: the ``socket_timeout`` in the URL, in seconds.
        error: why the server could not be queried; ``None`` if the server responded.
        info: the fields returned by INFO.
        config: the settings returned by CONFIG GET.
        offset_ms: how far the server's clock is ahead of the local clock.
        offset_error_ms: the maximum measurement error of ``offset_ms``.
        round_trips_ms: the sampled round-trip times.
        has_eval: whether the server runs Lua scripts.
        denied: the commands in :data:`ACL_PERMISSIONS` that the user is not permitted to run.
        sentinel_denied: the ACL rules that the sentinel user lacks to subscribe to failovers, by sentinel address.
        sentinels: the number of sentinels that monitor the server.
        cluster: identifies the server's cluster, if any, by the lowest ID among the nodes that own slots.
        shard_replicas: the number of replicas of each shard in the server's cluster, including any that are down.
        flushes_beside_data: the flush commands that the server has run, if the database has other keys than locks.
        is_delegated: whether TLS connections to the server must fall back to redis-py's client.
        test_lock_errors: the error for each failed step of the test lock; ``None`` if no test lock was attempted.
    """

    name: str
    host: str | None = None
    is_tls_verified: bool | None = None
    has_password: bool = False
    uses_sentinel: bool = False
    socket_timeout: float | None = None
    error: str | None = None
    info: dict[str, Any] = field(default_factory=dict)
    config: dict[str, str] | None = None
    offset_ms: float | None = None
    offset_error_ms: float = 0.0
    round_trips_ms: list[float] = field(default_factory=list)
    has_eval: bool | None = None
    denied: set[str] | None = None
    sentinel_denied: dict[str, list[str]] = field(default_factory=dict)
    sentinels: int | None = None
    cluster: str | None = None
    shard_replicas: list[int] | None = None
    flushes_beside_data: list[str] | None = None
    is_delegated: bool = False
    test_lock_errors: dict[str, str] | None = None

    @property
    def is_remote(self) -> bool:
        """Whether the server is on another machine."""
        if self.host is None or self.host == "localhost":
            return self.uses_sentinel
        try:
            return not ipaddress.ip_address(self.host).is_loopback
        except ValueError:  # a host name, not an IP address
            return True

    @property
    def may_evict(self) -> bool:
        """Whether the server evicts keys when its memory is full, or hides the settings that would rule that out."""
        return self.info.get("maxmemory") != 0 and self.info.get("maxmemory_policy") != "noeviction"

    @property
    def software(self) -> tuple[str, str] | None:
        """The server software's name and version, or ``None`` if INFO is unavailable."""
        if not self.info:
            return None
        if "valkey_version" in self.info:
            return "Valkey", str(self.info["valkey_version"])
        return "Redis", str(self.info.get("redis_version", "?"))


def collect_facts(options: argparse.Namespace) -> list[Facts]:
    """Collect facts from all servers in parallel, then measure latency and test a lock on one server at a time."""
    urls = servers.urls(options)
    clients = create_probes(urls, TIMEOUT)
    name = f"{options.prefix}{options.name}-{secrets.token_hex(4)}"

    with ThreadPoolExecutor(len(clients)) as pool:
        all_facts = list(pool.map(lambda client: _query_server(client, name, read_only=options.read_only), clients))

    for facts, client, url in zip(all_facts, clients, urls, strict=True):
        if facts.error is None:
            facts.round_trips_ms = _measure_round_trips(client, name, options.samples)
            _measure_clock_offset(facts, client)
            manager = Redlock([url], retry_count=1, retry_delay=0.001)
            facts.socket_timeout = _find_socket_timeout(url)
            if facts.is_tls_verified is not None:
                facts.is_delegated = _falls_back_to_redis_py(manager, name)
            if facts.info and "flush" not in options.ignore:
                facts.flushes_beside_data = _query_or_none(partial(find_flushes_beside_data, client, manager))
            if not options.read_only:
                facts.test_lock_errors = _run_test_lock(manager, name, options.ttl)
        client.close()
    return all_facts


def _find_socket_timeout(url: str) -> float | None:
    client: Any = create_client(url)  # a probe's own timeout is capped
    timeout: float | None = client.connection_pool.connection_kwargs.get("socket_timeout")
    return timeout


def _query_server(client: Any, name: str, *, read_only: bool) -> Facts:
    facts = _facts_from_settings(client)
    try:
        _round_trip(client, name)
    except redis.exceptions.NoPermissionError as error:
        # Any other ACL error still proves that the server is reachable.
        if "to access database" in str(error) or "'select' command" in str(error):
            facts.error = DATABASE_DENIED
            return facts
    except (redis.RedisError, OSError) as error:
        facts.error = error_text(client, error)[:200]
        return facts

    facts.info = _query_or_none(client.info) or {}
    facts.config = _query_or_none(lambda: _query_config(client))
    facts.has_eval = _query_or_none(lambda: _runs_lua(client))
    facts.denied = _query_or_none(lambda: _find_denied_commands(client, f"{name}-acl", read_only=read_only))
    facts.sentinel_denied = _query_sentinel_permissions(client)
    if facts.info.get("cluster_enabled"):
        facts.cluster = _query_or_none(lambda: _query_cluster_id(client))
        facts.shard_replicas = _query_or_none(lambda: _count_shard_replicas(client))
    facts.sentinels = _query_or_none(lambda: _count_sentinels(client))
    return facts


def _query_config(client: Any) -> dict[str, str]:
    return {_decode(name): _decode(value) for name, value in client.config_get("*").items()}


def _runs_lua(client: Any) -> bool | None:
    """Run a script that does nothing. Valkey lists EVAL among its commands even without its Lua module."""
    try:
        return bool(client.eval("return 1", 0))
    except redis.ResponseError as error:
        return False if "unknown command" in str(error) or "scripting engine" in str(error) else None


def _count_shard_replicas(client: Any) -> list[int]:
    # Each line is: ID, address, flags, master's ID, ping time, pong time, epoch, link state, and any slots.
    nodes = [line.split() for line in _decode(client.execute_command("CLUSTER", "NODES")).splitlines()]
    followed = [node[3] for node in nodes]
    return [followed.count(node[0]) for node in nodes if node[8:]]


def _query_cluster_id(client: Any) -> str:
    """Return the lowest ID among the nodes that own slots, which is the same on every node of a cluster."""
    slot_ranges = client.execute_command("CLUSTER SLOTS")
    masters = [master for _first_slot, _last_slot, master, *_replicas in slot_ranges]
    return min(_decode(node_id) for _host, _port, node_id, *_ in masters)


def _count_sentinels(client: Any) -> int:
    # Each sentinel subscribes to this channel on the masters that it monitors.
    subscribers = dict(client.pubsub_numsub("__sentinel__:hello"))
    return sum(subscribers.values())


def _round_trip(client: Any, name: str) -> None:
    """Perform one round trip. Uses GET, which locks require, because the user may not be permitted to run PING."""
    try:
        client.get(name)
    except redis.ResponseError as error:
        # A redirect to another cluster node is a valid reply. redis-py 5 reports one as a plain ResponseError.
        if not isinstance(error, redis.exceptions.AskError) and not str(error).startswith(("MOVED ", "ASK ")):
            raise


def _decode(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _query_or_none(query: Callable[[], T]) -> T | None:
    """Return ``query()``, or ``None`` on any error, such as a command that is denied, disabled or unsupported."""
    try:
        return query()
    except Exception:  # noqa: BLE001 - redis-py's parsers may fail on an unusual reply
        return None


def _facts_from_settings(client: Any) -> Facts:
    """Return the facts that are known without contacting the server."""
    pool = client.connection_pool
    connection = pool.connection_class(**pool.connection_kwargs)  # never connected
    uses_sentinel = hasattr(pool, "sentinel_manager")
    is_tls_verified = None
    if isinstance(connection, SSLConnection):
        is_tls_verified = connection.cert_reqs == ssl.CERT_REQUIRED and bool(connection.check_hostname)
    return Facts(
        name=name_of(client),
        host=None if uses_sentinel else getattr(connection, "host", None),
        is_tls_verified=is_tls_verified,
        has_password=bool(pool.connection_kwargs.get("password")),
        uses_sentinel=uses_sentinel,
    )


def _find_denied_commands(client: Any, name: str, *, read_only: bool) -> set[str] | None:
    """Return the commands that the user is not permitted to run.

    Without ACL DRYRUN, each command is actually run on the test key. With ``read_only`` that is not an option, and the
    result is ``None``.
    """
    user = _query_or_none(client.acl_whoami)
    has_dry_run = _query_or_none(lambda: client.execute_command("ACL DRYRUN", user, "PING")) is not None
    if read_only and not has_dry_run:
        return None
    prefix = ("ACL DRYRUN", user) if has_dry_run else ()

    denied = set()
    succeeded = set()
    for command in _COMMANDS_IN_TEST_ORDER:
        if command == "zadd" and not has_dry_run and "set" not in succeeded:
            continue  # ZADD would create a key that never expires
        try:
            reply = client.execute_command(*prefix, *_test_command(command, name))
        except redis.exceptions.NoPermissionError:
            denied.add(command)
        except redis.ResponseError:
            pass  # permitted: the server checks permissions before key type and arguments
        else:
            succeeded.add(command)
            if has_dry_run and reply not in ("OK", b"OK", True):
                denied.add(command)
    return denied


def _test_command(command: str, key: str) -> list[str]:
    """Return the words of a harmless call to ``command``, which is written as in an ACL rule."""
    arguments = _ARGUMENTS.get(command, "KEY").split()
    return command.split("|") + [key if argument == "KEY" else argument for argument in arguments]


def _query_sentinel_permissions(client: Any) -> dict[str, list[str]]:
    """Return :attr:`Facts.sentinel_denied`. Omits the sentinels that fail for another reason, such as an outage."""
    denied = {}
    for sentinel in sentinels_of(client):
        if rules := _query_or_none(partial(_find_denied_subscriptions, sentinel)):
            denied["{host}:{port}".format_map(sentinel.connection_pool.connection_kwargs)] = rules
    return denied


def _find_denied_subscriptions(sentinel: Any) -> list[str]:
    """Return the ACL rules that the user lacks to subscribe. Without the command, the channels can't be tested."""
    rules = []
    with sentinel, sentinel.pubsub() as subscriber:
        for channel in FAILOVER_CHANNELS:
            subscriber.subscribe(channel)
            try:
                subscriber.parse_response(block=False, timeout=TIMEOUT)
            except redis.exceptions.NoPermissionError as error:
                if "'subscribe'" in str(error):
                    return ["+subscribe"]
                rules.append(f"&{channel}")
    return rules


def _measure_round_trips(client: Any, name: str, samples: int) -> list[float]:
    """Attempt ``samples`` round trips, and return the milliseconds that each successful one took."""
    round_trips_ms = []
    for _ in range(samples):
        start = time.perf_counter()
        with contextlib.suppress(Exception):
            _round_trip(client, name)
            round_trips_ms.append((time.perf_counter() - start) * 1000)
    return round_trips_ms


def _measure_clock_offset(facts: Facts, client: Any) -> None:
    """Set the clock offset in ``facts`` from the fastest of several TIME commands, which has the smallest error."""
    fastest_ms = math.inf
    for _ in range(CLOCK_SAMPLES):
        sent_at_ms = time.time() * 1000
        start = time.perf_counter()
        reply = _query_or_none(client.time)
        round_trip_ms = (time.perf_counter() - start) * 1000
        if reply is None or round_trip_ms >= fastest_ms:
            continue

        fastest_ms = round_trip_ms
        seconds, microseconds = reply
        server_time_ms = int(seconds) * 1000 + int(microseconds) / 1000
        # Assume that the server read its clock halfway through the round trip.
        facts.offset_ms = server_time_ms - (sent_at_ms + round_trip_ms / 2)
        facts.offset_error_ms = round_trip_ms / 2


def _falls_back_to_redis_py(manager: Redlock, name: str) -> bool:
    """Force a TLS handshake, and return whether the engine then switched to redis-py's client."""
    route = route_of(manager)
    route.run(Operation.inspect(route, [name]))
    return route_of(manager).server_set.engine.has_delegates


def _run_test_lock(manager: Redlock, name: str, ttl: int) -> dict[str, str]:
    """Acquire, extend, inspect and release a test lock on one server.

    Returns:
        The server's error message for each failed step, keyed by step name.
    """
    route = route_of(manager)
    lock = Operation.lock(route, name, ttl)
    if error := _error_of(manager, lock):
        return {"lock": error}
    errors = {
        "extend": _error_of(manager, Operation.extend(route, name, lock.lock_value, ttl)),
        "status": _error_of(manager, Operation.inspect(route, [name])),
        "release": _error_of(manager, Operation.release(route, name, lock.lock_value)),
    }
    return {step: error for step, error in errors.items() if error is not None}


def _error_of(manager: Redlock, operation: Operation) -> str | None:
    """Run an operation on a manager with one server, and return the server's reply if the operation failed."""
    outcome = route_of(manager).run(operation)
    return outcome.votes[0] if outcome.reason else None
