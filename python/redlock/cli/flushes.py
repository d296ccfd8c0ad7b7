"""Finds out for ``redlock doctor`` whether the locks share a database with data that may be flushed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redlock._core import operations
from redlock._core.status import is_lock, list_entries

if TYPE_CHECKING:
    from redlock import Redlock

# In a script, because a pause of writes holds that back. During such a pause, a bare RANDOMKEY can hang a server whose
# keys have all expired.
_SAMPLE_KEYS = "local keys = {} for i = 1, 100 do keys[i] = redis.call('RANDOMKEY') end return keys"
_HELPER_INFIX = b"::rl"  # reserved for permits, fences, queues, readers and gates
_GUARD_KEY = b"redlock::failover"


def find_flushes_beside_data(client: Any, manager: Redlock) -> list[str] | None:
    """Return the flush commands that the server has run, or none of them if the database seems to hold only locks.

    The server's statistics cover all of its databases. Returns ``None`` if the sampled keys can't be read.
    """
    statistics = client.info("commandstats")
    commands = [command for command in ("FLUSHDB", "FLUSHALL") if _has_run(statistics, command)]
    if not commands:
        return []

    sample = {key for key in client.eval(_SAMPLE_KEYS, 0) if key is not None}
    names = [key for key in sample if _HELPER_INFIX not in key and key != _GUARD_KEY]
    if not names:
        return []

    route = manager._redlock_route()
    found = route.run(operations.inspect(route, names))
    if found.reason:
        return None
    return [] if all(is_lock(entry) for entry in list_entries(found)) else commands


def _has_run(statistics: dict[str, Any], command: str) -> bool:
    counts = statistics.get(f"cmdstat_{command.lower()}", {})
    return bool(counts.get("calls", 0) > counts.get("failed_calls", 0))
