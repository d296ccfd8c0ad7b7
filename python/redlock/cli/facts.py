"""Collects facts about each server for ``redlock doctor``, with a redis-py client and a test lock."""

from __future__ import annotations

import contextlib
import ipaddress
import secrets
import ssl
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import redis
from redis.connection import SSLConnection

from redlock import Redlock
from redlock._clients.redis_py import error_text
from redlock._clients.redis_py.clients import name_of
from redlock._redlock import Operation
from redlock.cli import servers
from redlock.cli.probes import probes

if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable
    from typing import TypeVar

    T = TypeVar("T")

TIMEOUT = 2.0  # seconds for each question
CLOCK_SAMPLES = 5

# The rights of each feature, as docs/security.md shows them. Every feature also needs those of BASIC.
BASIC = "every lock"
ACL_PERMISSIONS = {
    BASIC: "+set +get +del +eval",
    "sending scripts by their hashes": "+evalsha",
    "renewal and `min_hold`": "+pttl +pexpire",
    "the wait queue": "+pttl +pexpire +zadd +zrem +zrank +zscore +zrangebyscore",
    "notifications for queued waiters": "+client|tracking +client|caching +pttl +psetex",
    "semaphores": "+mget +pttl",
    "read-write locks": "+pttl +pexpire +zadd +zrem +zscore +zrange +zremrangebyscore",
    "fencing tokens": "+pttl +pexpire +time",
    "`status`, `locked`": "+getrange +pttl +zcount +mget +type +zrange +zscore",
    "`force_release`": "+getrange +pttl +zcount +mget +type +zrange +zscore +zrem +zremrangebyscore +pexpire",
    "`locks`": "+getrange +pttl +zcount +mget +type +zrange +zscore +scan",
}
# SET comes first and DEL last, so that the other commands find a string that expires, and create no key.
_COMMANDS = [
    "set",
    *sorted({word[1:] for each in ACL_PERMISSIONS.values() for word in each.split()} - {"set", "del"}),
    "del",
]
# Harmless arguments, for the commands that do not just take a key.
_ARGUMENTS = {
    "set": "KEY 1 NX PX 60000",
    "psetex": "KEY 60000 1",
    "client|tracking": "OFF",
    "client|caching": "YES",
    "scan": "0",
    "time": "",
    **dict.fromkeys(("eval", "evalsha"), "return 1 KEY"),
    **dict.fromkeys(("pexpire", "zrank", "zrem", "zscore"), "KEY 60000"),
    **dict.fromkeys(("getrange", "zadd", "zcount", "zrange", "zrangebyscore", "zremrangebyscore"), "KEY 0 0"),
}


@dataclass
class Facts:
    """The facts about one server. A field is ``None`` or empty if the server could not be asked for it.

    Attributes:
        name: its address.
        host: the host in the URL; ``None`` for a Unix domain socket, and behind sentinels.
        tls: whether its certificate is verified; ``None`` without TLS.
        login: whether the URL has a password.
        error: why it cannot be asked.
        info: the fields of INFO.
        config: the settings of CONFIG GET.
        offset_ms: how far its clock is ahead of ours, with an error of up to ``offset_error_ms``.
        round_trips_ms: how long some round trips took.
        has_eval: whether it has the command EVAL.
        denied: the commands of :data:`ACL_PERMISSIONS` that the user may not call.
        sentinels: how many sentinels watch it.
        cluster: the least ID of a node with slots, if it is in a cluster.
        is_delegated: whether redis-py's client has to be used for its TLS.
        trial: the errors of a test lock by step; ``None`` if there was no test lock.
    """

    name: str
    host: str | None = None
    tls: bool | None = None
    login: bool = False
    by_sentinels: bool = False
    error: str | None = None
    info: dict[str, Any] = field(default_factory=dict)
    config: dict[str, str] | None = None
    offset_ms: float | None = None
    offset_error_ms: float = 0.0
    round_trips_ms: list[float] = field(default_factory=list)
    has_eval: bool | None = None
    denied: set[str] | None = None
    sentinels: int | None = None
    cluster: str | None = None
    is_delegated: bool = False
    trial: dict[str, str] | None = None

    @property
    def is_remote(self) -> bool:
        """Whether the server is on another machine."""
        if self.host is None or self.host == "localhost":
            return self.by_sentinels
        try:
            return not ipaddress.ip_address(self.host).is_loopback
        except ValueError:  # a name
            return True

    @property
    def software(self) -> tuple[str, str] | None:
        """The name of the server software, and its version."""
        if not self.info:
            return None
        if "valkey_version" in self.info:
            return "Valkey", str(self.info["valkey_version"])
        return "Redis", str(self.info.get("redis_version", "?"))


def gather(options: argparse.Namespace) -> list[Facts]:
    """Ask all servers at once. Only the round trips are measured one server after another."""
    urls = servers.urls(options)
    clients = probes(urls, TIMEOUT)
    name = f"{options.prefix}{options.name}-{secrets.token_hex(4)}"
    with ThreadPoolExecutor(len(clients)) as pool:
        found = list(pool.map(lambda client: _ask(client, name, read_only=options.read_only), clients))
    for facts, client, url in zip(found, clients, urls, strict=True):
        if facts.error is None:
            _time(facts, client, name, options.samples)
            manager = Redlock([url], retry_count=1, retry_delay=0.001)
            if facts.tls is not None:
                servers.ask(manager, Operation.inspect(manager, [name], ()))  # this shows the engine the certificate
                facts.is_delegated = manager._route().servers.engine.has_delegates
            if not options.read_only:
                facts.trial = _try_lock(manager, name, options.ttl)
        client.close()
    return found


def _ask(client: Any, name: str, *, read_only: bool) -> Facts:
    facts = _settings(client)
    try:
        _get(client, name)
    except redis.exceptions.NoPermissionError:
        pass  # the server has answered
    except (redis.RedisError, OSError) as error:
        facts.error = error_text(client, error)[:200]
        return facts
    facts.info = _allowed(client.info) or {}
    facts.config = _allowed(lambda: {_text(name): _text(value) for name, value in client.config_get("*").items()})
    facts.has_eval = _allowed(lambda: bool(client.execute_command("COMMAND INFO", "eval")[0]))
    facts.denied = _allowed(lambda: _denied(client, f"{name}-acl", read_only=read_only))
    if facts.info.get("cluster_enabled"):
        facts.cluster = _allowed(lambda: min(_text(each[2][2]) for each in client.execute_command("CLUSTER SLOTS")))
    # Sentinels talk to each other through the masters that they watch.
    facts.sentinels = _allowed(lambda: sum(dict(client.pubsub_numsub("__sentinel__:hello")).values()))
    return facts


def _get(client: Any, name: str) -> bool:
    """Make one round trip, with a command that locks need: the user may have no right to PING."""
    with contextlib.suppress(redis.exceptions.AskError):  # the name belongs to another node of this cluster
        client.get(name)
    return True


def _text(value: Any) -> str:
    return value.decode(errors="replace") if isinstance(value, bytes) else str(value)


def _allowed(question: Callable[[], T]) -> T | None:
    """Return the answer, or ``None`` if the user, the provider or the version does not allow the question."""
    try:
        return question()
    except Exception:  # noqa: BLE001 - redis-py's parsers may fail on an unusual answer
        return None


def _settings(client: Any) -> Facts:
    pool = client.connection_pool
    connection = pool.connection_class(**pool.connection_kwargs)  # never connected
    by_sentinels = hasattr(pool, "sentinel_manager")
    verified = None
    if isinstance(connection, SSLConnection):
        made: Any = connection
        verified = made.cert_reqs == ssl.CERT_REQUIRED and bool(made.check_hostname)
    host = None if by_sentinels else getattr(connection, "host", None)
    login = bool(pool.connection_kwargs.get("password"))
    return Facts(name_of(client), host, verified, login, by_sentinels)


def _denied(client: Any, name: str, *, read_only: bool) -> set[str] | None:
    """Return the commands that the user may not call. If ACL DRYRUN is not available, send each command."""
    user = _allowed(client.acl_whoami)
    is_dry = _allowed(lambda: client.execute_command("ACL DRYRUN", user, "PING")) is not None
    if read_only and not is_dry:
        return None
    denied, done = set(), set()
    for command in _COMMANDS:
        if command == "zadd" and not is_dry and "set" not in done:
            continue  # it would create a key that never expires
        words = command.split("|") + [name if w == "KEY" else w for w in _ARGUMENTS.get(command, "KEY").split()]
        try:
            answer = client.execute_command(*(("ACL DRYRUN", user) if is_dry else ()), *words)
            done.add(command)
            if is_dry and answer not in ("OK", b"OK", True):
                denied.add(command)
        except redis.ResponseError as error:  # the server checks the rights before the type and the arguments
            if isinstance(error, redis.exceptions.NoPermissionError):
                denied.add(command)
    return denied


def _time(facts: Facts, client: Any, name: str, samples: int) -> None:
    times = (_timed(lambda: _get(client, name))[0] for _ in range(samples))
    facts.round_trips_ms = [taken for taken in times if taken is not None]
    best = None
    for _ in range(CLOCK_SAMPLES):
        before = time.time() * 1000
        taken, answer = _timed(client.time)
        if taken is not None and answer is not None and (best is None or taken < best):
            best = taken
            theirs = int(answer[0]) * 1000 + int(answer[1]) / 1000
            facts.offset_ms, facts.offset_error_ms = theirs - (before + taken / 2), taken / 2


def _timed(question: Callable[[], T]) -> tuple[float | None, T | None]:
    start = time.perf_counter()
    answer = _allowed(question)
    return (None if answer is None else (time.perf_counter() - start) * 1000), answer


def _try_lock(manager: Redlock, name: str, ttl: int) -> dict[str, str]:
    """Acquire, extend and release a lock on one server.

    Returns:
        The server's error for each step that failed.
    """
    lock = Operation.lock(manager, name, ttl)
    if error := _error_of(manager, lock):
        return {"lock": error}
    replies = {
        "extend": _error_of(manager, Operation.extend(manager, name, lock.key, ttl)),
        "status": _error_of(manager, Operation.inspect(manager, [name], ())),
        "release": _error_of(manager, Operation.release(manager, name, lock.key)),
    }
    return {step: error for step, error in replies.items() if error is not None}


def _error_of(manager: Redlock, operation: Operation) -> str | None:
    outcome, answers = servers.ask(manager, operation)
    return answers[0][1] if outcome.reason else None
