"""``redlock watch``: shows the servers and their locks repeatedly."""

from __future__ import annotations

import itertools
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import redis

from redlock import ServerView
from redlock._cli import servers
from redlock._cli.durations import format_duration
from redlock._cli.locks import find_holder
from redlock._cli.output import DONE, OUTAGE, Output, colorize, printable, table, use_color
from redlock._cli.probes import error_text, probes
from redlock._clients.redis_py.clients import name_of
from redlock._core.types import digest, owner_of
from redlock._redlock import majority

if TYPE_CHECKING:
    import argparse
    from collections.abc import Collection, Sequence

TIMEOUT = 1.0  # seconds for each question
BATCH = 1_000  # keys per SCAN
MAX_KEY = 1_024  # bytes of a value that are read: a lock's key is 22
FENCE = b"::rlfence"  # a part of the names that store fencing tokens
CLEAR = "\x1b[H\x1b[2J"


@dataclass
class Scan:
    """What one server has answered."""

    server: str
    error: str | None = None
    ping_ms: float | None = None
    keys: int | None = None
    locks: dict[bytes, ServerView] = field(default_factory=dict)
    """The locks by their names."""


@dataclass
class Held:
    """One lock on all servers."""

    name: str
    holder: str | None
    ttl_ms: int | None
    owner: str | None
    servers: int
    """How many servers have it, for any holder."""


def watch(options: argparse.Namespace) -> int:
    """Run ``redlock watch``."""
    out = Output(options)
    clients = probes(servers.urls(options), TIMEOUT)
    needed = majority(len(clients))
    alive = use_color() and not out.json and options.count != 1
    scans: list[Scan] = []
    with ThreadPoolExecutor(len(clients)) as pool:
        for number in itertools.count(1):
            scans = list(pool.map(lambda client: _scan(client, options.pattern, options.limit), clients))
            # Each server has its own order of names. So if there are more locks than the limit, each has found others.
            names = {name for scan in scans for name in scan.locks}
            list(pool.map(_complete, clients, scans, itertools.repeat(names)))
            held = locks(scans, needed)
            states = [{name: value for name, value in vars(scan).items() if name != "locks"} for scan in scans]
            text = (CLEAR if alive else "\n" * (number > 1)) + _format(scans, held, options.limit)
            out.result({"servers": states, "locks": [vars(each) for each in held]}, text)
            if number == options.count:
                break
            time.sleep(options.interval)
    return DONE if sum(each.error is None for each in scans) >= needed else OUTAGE


def _scan(client: Any, pattern: str, limit: int) -> Scan:
    scan = Scan(name_of(client))
    try:
        start = time.perf_counter()
        client.ping()
        scan.ping_ms = (time.perf_counter() - start) * 1000
        scan.locks = _find(client, pattern, limit)
        scan.keys = client.dbsize()
    except (redis.RedisError, OSError) as error:
        scan.error = error_text(error)
    return scan


def _complete(client: Any, scan: Scan, names: set[bytes]) -> None:
    """Add the locks that the scan of this server has not reached."""
    try:
        if scan.error is None:
            scan.locks.update(_read(client, names - scan.locks.keys()))
    except (redis.RedisError, OSError) as error:
        scan.error = error_text(error)


def _find(client: Any, pattern: str, limit: int) -> dict[bytes, ServerView]:
    found: dict[bytes, ServerView] = {}
    cursor = None
    while cursor != 0 and len(found) < limit:
        cursor, names = client.scan(cursor or 0, pattern, BATCH, "string")
        found.update(_read(client, [name for name in names if FENCE not in name]))
    return found


def _read(client: Any, names: Collection[bytes]) -> dict[bytes, ServerView]:
    """Return those of these names that are locks. A key that never expires is none."""
    pipeline = client.pipeline(transaction=False)
    for name in names:
        pipeline.getrange(name, 0, MAX_KEY - 1).pttl(name)
    answers = pipeline.execute(raise_on_error=False) if names else []
    return {
        name: ServerView(name_of(client), digest(key), left, None, owner=owner_of(key))
        for name, key, left in zip(names, answers[::2], answers[1::2], strict=True)
        # Since the scan, a key may have been deleted or changed its type.
        if isinstance(key, bytes) and key and isinstance(left, int) and left > 0
    }


def locks(scans: Sequence[Scan], needed: int) -> list[Held]:
    """Return the locks of all servers, sorted by name."""
    by_name: dict[bytes, list[ServerView]] = defaultdict(list)
    for scan in scans:
        for name, view in scan.locks.items():
            by_name[name].append(view)
    return [
        Held(name.decode(errors="backslashreplace"), *find_holder(seen, needed), len(seen))
        for name, seen in sorted(by_name.items())
    ]


def _format(scans: Sequence[Scan], held: Sequence[Held], limit: int) -> str:
    color = use_color()
    states = [
        (
            each.server,
            "up" if each.error is None else printable(each.error)[:60],
            format_duration(each.ping_ms),
            "" if each.keys is None else str(each.keys),
        )
        for each in scans
    ]
    rows = [
        (
            printable(each.name)[:60],
            printable(each.owner)[:60] if each.owner else each.holder or "no majority",
            format_duration(each.ttl_ms),
            f"{each.servers}/{len(scans)}",
        )
        for each in held[:limit]
    ]
    more = f"\n... and {len(held) - limit} more" if len(held) > limit else ""
    heading = colorize(time.strftime("%H:%M:%S"), "dim", on=color)
    tables = [table(("SERVER", "STATE", ">PING", ">KEYS"), states, color=color)]
    tables.append(table(("LOCK", "HOLDER", ">LEFT", ">SERVERS"), rows, color=color) + more if rows else "no locks")
    return "\n\n".join([heading, *tables])
