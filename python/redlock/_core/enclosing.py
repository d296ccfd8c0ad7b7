"""Warns a job that asks for the lock which its own ``redlock run`` holds."""

import contextlib
import logging
import os
from typing import Any

from redlock._core import queries
from redlock._core.exceptions import QuorumUnavailable
from redlock._core.primitive import BasePrimitive
from redlock._core.route import BaseRoute
from redlock._core.types import digest
from redlock._redlock import encode

logger = logging.getLogger("redlock")

# The digests of the lock value and the Redis key of each enclosing `redlock run`. A key's is removed once checked.
ENCLOSING_RUNS = set(os.environ.get("REDLOCK_HOLDERS", "").split())


def list_checks(lock: BasePrimitive[Any], route: BaseRoute) -> list[queries.Query[None]]:
    """Return a query for each name of ``lock`` that an enclosing run uses too, unless it was returned before."""
    if route.server_set.delegated or "lock_instance" in route.overridden:  # these may not support the query
        return []
    names = {digest(route.state.encoded_prefix + encode("name", name)): name for name in lock._spec.resources}
    shared = names.keys() & ENCLOSING_RUNS
    ENCLOSING_RUNS.difference_update(shared)
    return [_warn_if_enclosed(lock, route, names[each]) for each in shared]


def _warn_if_enclosed(lock: BasePrimitive[Any], route: BaseRoute, name: Any) -> queries.Query[None]:
    """Warn if an enclosing run keeps ``lock`` out. Only the servers can tell: it may have ended, or use others."""
    status = None
    with contextlib.suppress(QuorumUnavailable):  # the acquisition reports that
        status = yield from queries.status(route, name)
    holders = [each for each in (status.holders if status else ()) if each.digest in ENCLOSING_RUNS]
    blocked = {each.permit for each in holders if not (each.state == "shared" and lock._role == "reader")}
    if blocked.issuperset(range(1, lock._permit_count + 1)):
        text = "cannot acquire lock %s: an enclosing `redlock run` already holds the lock (acquire it only there)"
        logger.warning(text, route.label(name))
