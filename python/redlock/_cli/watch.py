"""``redlock watch``: shows the masters and their locks repeatedly."""

from __future__ import annotations

import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import redis

from redlock import MasterView
from redlock._cli import masters
from redlock._cli.durations import format_duration
from redlock._cli.locks import find_holder
from redlock._cli.output import DONE, OUTAGE, Output, printable, style, table, use_color
from redlock._cli.probes import error_text, probes
from redlock._redis_py.clients import name_of
from redlock._redlock import majority
from redlock._types import digest, owner_of

if TYPE_CHECKING:
    import argparse
    from collections.abc import Collection, Iterator, Sequence

TIMEOUT = 1.0  # seconds for each question
BATCH = 1_000  # keys per SCAN
MAX_KEY = 1_024  # bytes of a value that are read: a lock's key is 22
FENCE = b"::rlfence"  # the end of the names that store fencing tokens
CLEAR = "\x1b[H\x1b[2J"


@dataclass
class Look:
    """What one master has answered."""

    master: str
    error: str | None = None
    ping_ms: float | None = None
    keys: int | None = None
    locks: dict[bytes, MasterView] = field(default_factory=dict)
    """The locks by their names."""


@dataclass
class Held:
    """One lock on all masters."""

    name: str
    holder: str | None
    ttl_ms: int | None
    owner: str | None
    masters: int
    """How many masters have it, for any holder."""


def watch(options: argparse.Namespace) -> int:
    """Run ``redlock watch``."""
    out = Output(options)
    clients = probes(masters.urls(options), TIMEOUT)
    quorum = majority(len(clients))
    alive = use_color() and not out.json and options.count != 1
    for number, looks in enumerate(_looks(clients, options)):
        held = locks(looks, quorum)
        facts = {"masters": [_facts(each) for each in looks], "locks": [vars(each) for each in held]}
        out.result(facts, (CLEAR if alive else "\n" * bool(number)) + _format(looks, held, options.limit))
    return DONE if sum(each.error is None for each in looks) >= quorum else OUTAGE


def _looks(clients: Sequence[Any], options: argparse.Namespace) -> Iterator[list[Look]]:
    with ThreadPoolExecutor(len(clients)) as pool:
        number = 0
        while True:
            yield _look_at_all(pool, clients, options)
            number += 1
            if number == options.count:
                return
            time.sleep(options.interval)


def _look_at_all(pool: ThreadPoolExecutor, clients: Sequence[Any], options: argparse.Namespace) -> list[Look]:
    looks = list(pool.map(lambda client: _look(client, options.pattern, options.limit), clients))
    # Each master has its own order of names. So if there are more locks than the limit, each has found others.
    names = {name for look in looks for name in look.locks}
    list(pool.map(lambda client, look: _complete(client, look, names), clients, looks))
    return looks


def _look(client: Any, pattern: str, limit: int) -> Look:
    look = Look(name_of(client))
    try:
        start = time.perf_counter()
        client.ping()
        look.ping_ms = (time.perf_counter() - start) * 1000
        look.locks = _find(client, pattern, limit)
        look.keys = client.dbsize()
    except (redis.RedisError, OSError) as error:
        look.error = error_text(error)
    return look


def _complete(client: Any, look: Look, names: set[bytes]) -> None:
    """Add the locks that the scan of this master has not reached."""
    try:
        if look.error is None:
            look.locks.update(_read(client, names - look.locks.keys()))
    except (redis.RedisError, OSError) as error:
        look.error = error_text(error)


def _find(client: Any, pattern: str, limit: int) -> dict[bytes, MasterView]:
    found: dict[bytes, MasterView] = {}
    cursor = None
    while cursor != 0 and len(found) < limit:
        cursor, names = client.scan(cursor or 0, pattern, BATCH, "string")
        found.update(_read(client, [name for name in names if not name.endswith(FENCE)]))
    return found


def _read(client: Any, names: Collection[bytes]) -> dict[bytes, MasterView]:
    """Return those of these names that are locks. A key that never expires is none."""
    pipeline = client.pipeline(transaction=False)
    for name in names:
        pipeline.getrange(name, 0, MAX_KEY - 1).pttl(name)
    answers = pipeline.execute(raise_on_error=False) if names else []
    return {
        name: MasterView(name_of(client), digest(key), left, None, owner=owner_of(key))
        for name, key, left in zip(names, answers[::2], answers[1::2], strict=True)
        # Since the scan, a key may have been deleted or changed its type.
        if isinstance(key, bytes) and key and isinstance(left, int) and left > 0
    }


def locks(looks: Sequence[Look], quorum: int) -> list[Held]:
    """Return the locks of all masters, sorted by name."""
    by_name: dict[bytes, list[MasterView]] = defaultdict(list)
    for look in looks:
        for name, view in look.locks.items():
            by_name[name].append(view)
    return [
        Held(name.decode(errors="backslashreplace"), *find_holder(seen, quorum), len(seen))
        for name, seen in sorted(by_name.items())
    ]


def _facts(look: Look) -> dict[str, Any]:
    return {name: value for name, value in vars(look).items() if name != "locks"}


def _format(looks: Sequence[Look], held: Sequence[Held], limit: int) -> str:
    color = use_color()
    states = [
        (each.master, _state(each), format_duration(each.ping_ms), "" if each.keys is None else str(each.keys))
        for each in looks
    ]
    rows = [
        (
            printable(each.name)[:60],
            printable(each.owner)[:60] if each.owner else each.holder or "no majority",
            format_duration(each.ttl_ms),
            f"{each.masters}/{len(looks)}",
        )
        for each in held[:limit]
    ]
    more = f"\n... and {len(held) - limit} more" if len(held) > limit else ""
    heading = style(time.strftime("%H:%M:%S"), "dim", on=color)
    tables = [table(("MASTER", "STATE", ">PING", ">KEYS"), states, color=color)]
    tables.append(table(("LOCK", "HOLDER", ">LEFT", ">MASTERS"), rows, color=color) + more if rows else "no locks")
    return "\n\n".join([heading, *tables])


def _state(look: Look) -> str:
    return "up" if look.error is None else printable(look.error)[:60]
