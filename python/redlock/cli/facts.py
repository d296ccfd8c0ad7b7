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

# The commands that locks need, with examples of their arguments. `{name}` is the name of the lock.
NEEDED: dict[str, tuple[str, ...]] = {
    "set": ("SET", "{name}", "doctor", "NX", "PX", "1000"),
    "get": ("GET", "{name}"),
    "del": ("DEL", "{name}"),
    "eval": ("EVAL", "return 1", "1", "{name}"),
    "evalsha": ("EVALSHA", "0" * 40, "1", "{name}"),
    "pexpire": ("PEXPIRE", "{name}", "1000"),
    "pttl": ("PTTL", "{name}"),
    "client|tracking": ("CLIENT", "TRACKING", "ON"),
    "client|caching": ("CLIENT", "CACHING", "YES"),
    "psetex": ("PSETEX", "{name}::rlqueue:doctor", "1000", ""),
    "rpush": ("RPUSH", "{name}::rlqueue", "doctor"),
    "lrange": ("LRANGE", "{name}::rlqueue", "0", "1"),
    "mget": ("MGET", "{name}"),
    "lrem": ("LREM", "{name}::rlqueue", "1", "doctor"),
    "llen": ("LLEN", "{name}::rlqueue"),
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
        commands: the commands of :data:`NEEDED` that it has.
        denied: the commands of :data:`NEEDED` that the user may not call.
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
    commands: set[str] | None = None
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
    name = f"{options.name}-{secrets.token_hex(4)}"
    with ThreadPoolExecutor(len(clients)) as pool:
        found = list(pool.map(lambda client: _ask(client, name), clients))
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


def _ask(client: Any, name: str) -> Facts:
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
    facts.commands = _allowed(lambda: _existing(client))
    facts.denied = _allowed(lambda: _denied(client, name, facts.commands))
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


def _existing(client: Any) -> set[str]:
    names = [name for name in NEEDED if "|" not in name]  # subcommands have no entry before Redis 7
    found = client.execute_command("COMMAND INFO", *names)
    return {name for name, entry in zip(names, found, strict=True) if entry} | (NEEDED.keys() - names)


def _denied(client: Any, name: str, existing: set[str] | None) -> set[str]:
    user = client.acl_whoami()
    denied = set()
    for command in existing or NEEDED:
        words = [word.format(name=name) for word in NEEDED[command]]
        if client.execute_command("ACL DRYRUN", user, *words) not in ("OK", b"OK", True):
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
