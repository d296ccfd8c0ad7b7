"""Finds out for ``redlock doctor`` whether the locks share a database with data that may be flushed."""

import itertools
from collections.abc import Iterator
from typing import Any

from redlock import Redlock
from redlock._core.status import is_lock, list_entries
from redlock._redlock import Operation
from redlock.cli.internals import route_of

# Each SCAN does a bounded amount of work. RANDOMKEY does not: it blocks the server until it finds an unexpired key.
_MAX_PAGES = 20
_PAGE_SIZE = 100
_MAX_SAMPLES = 100
_GUARD_KEY = b"redlock::failover"


def find_flushes_beside_data(client: Any, manager: Redlock) -> list[str] | None:
    """Return the flush commands that the server has run, or none of them if the database seems to hold only locks.

    The server's statistics cover all of its databases. Returns ``None`` if the sampled keys can't be read.
    """
    statistics = client.info("commandstats")
    commands = [command for command in ("FLUSHDB", "FLUSHALL") if _has_run(statistics, command)]
    if not commands:
        return []

    keys = list(itertools.islice(_scan_candidates(client), _MAX_SAMPLES))
    route = route_of(manager)
    # Read one key first, so that a user with a key pattern doesn't fill the server's ACL log with denials.
    for batch in filter(None, (keys[:1], keys[1:])):
        found = route.run(Operation.inspect(route, batch, brief=True))
        if found.reason:
            return None
        if not all(map(is_lock, list_entries(found))):
            return commands
    return []


def _scan_candidates(client: Any) -> Iterator[bytes]:
    """Yield the keys in the first pages of a scan that may be other data.

    Skips those with "::rl", which is reserved for permits, queues, readers, gates and fences, because a day's fences
    can far outnumber a cache's keys.
    """
    cursor = 0
    for _ in range(_MAX_PAGES):
        cursor, keys = client.scan(cursor, count=_PAGE_SIZE)
        yield from (key for key in keys if b"::rl" not in key and key != _GUARD_KEY)
        if not cursor:
            return


def _has_run(statistics: dict[str, Any], command: str) -> bool:
    counts = statistics.get(f"cmdstat_{command.lower()}", {})
    return bool(counts.get("calls", 0) > counts.get("failed_calls", 0))
