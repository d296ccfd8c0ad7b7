"""Finds out for ``redlock doctor`` whether the locks share a database with data that may be flushed."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from redlock._core import operations
from redlock._core.status import is_lock, list_entries

if TYPE_CHECKING:
    from redlock import Redlock

# Returns up to 100 random keys. Skips those with "::rl", which is reserved for permits, queues, readers, gates and
# fences, because a day's fences can far outnumber a cache's keys.
# This is a script, because a pause of writes holds that back. During such a pause, a bare RANDOMKEY can hang a server
# whose keys have all expired.
_SAMPLE_KEYS = """
local keys = {}
for _ = 1, 2000 do
    local key = redis.call('RANDOMKEY')
    if not key or #keys == 100 then break end
    if not string.find(key, '::rl', 1, true) then table.insert(keys, key) end
end
return keys
"""
_GUARD_KEY = b"redlock::failover"


def find_flushes_beside_data(client: Any, manager: Redlock) -> list[str] | None:
    """Return the flush commands that the server has run, or none of them if the database seems to hold only locks.

    The server's statistics cover all of its databases. Returns ``None`` if the sampled keys can't be read.
    """
    statistics = client.info("commandstats")
    commands = [command for command in ("FLUSHDB", "FLUSHALL") if _has_run(statistics, command)]
    if not commands:
        return []

    names = list(set(client.eval(_SAMPLE_KEYS, 0)) - {_GUARD_KEY})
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
