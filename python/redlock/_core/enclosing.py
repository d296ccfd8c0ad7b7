"""Warns a job that is refused the lock which its own ``redlock run`` holds."""

import os
from typing import Any

from redlock._clients.servers import warn_once
from redlock._core.route import BaseRoute
from redlock._core.types import digest
from redlock._redlock import Operation

# The digests of the lock value and the Redis key of each enclosing `redlock run`.
ENCLOSING_RUNS = tuple(os.environ.get("REDLOCK_HOLDERS", "").split())


def warn_if_enclosed(route: BaseRoute, refused: Operation, name: Any) -> None:
    """Warn, once per lock, if enclosing runs hold one of the refused names, or all permits of a semaphore."""
    if not ENCLOSING_RUNS:
        return
    is_enclosing = (digest(key) in ENCLOSING_RUNS for key in refused.permits or refused.names)
    is_blocked = all(is_enclosing) if refused.permits else any(is_enclosing)
    if is_blocked:
        warn_once(
            "lock %s is not free, and an enclosing `redlock run` already holds the lock of that name "
            "(if both use the same servers, acquire it only there)",
            route.label(name),
        )
