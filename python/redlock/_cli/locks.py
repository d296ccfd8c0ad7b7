"""``redlock lock``, ``unlock``, ``extend`` and ``status``: commands for one lock."""

from __future__ import annotations

import math
import sys
from functools import partial

from redlock import Lock, QuorumUnavailable
from redlock._cli import masters
from redlock._cli.durations import format_duration
from redlock._cli.output import (
    CONTENDED,
    DONE,
    NO_MAJORITY,
    NOT_DONE,
    OUTAGE,
    Output,
    colorize,
    printable,
    table,
    use_color,
    votes,
)
from redlock._cli.process import ended_late
from redlock._manager import views
from redlock._mutex import permit_names
from redlock._redlock import Operation
from redlock._types import held_on

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence

    from redlock import Attempt, MasterView


def lock(options: argparse.Namespace) -> int:
    """Run ``redlock lock``."""
    out = Output(options)
    manager = masters.manager(options, retry_delay=options.retry_delay / 1000)
    with ended_late():
        attempt = None
        try:
            tries, resource = max(1, options.retry_count + 1), masters.resource(options)
            take = partial(manager.try_lock, resource, options.validity, timeout=None, owner=options.owner)
            attempt = take(retry_count=tries)
            if options.retry_count < 0 and not attempt:
                if attempt.reason == "unavailable":
                    out.warn(f"{options.name}: {NO_MAJORITY}; waiting", attempt.masters)
                else:
                    out.say(f"{options.name}: {CONTENDED}; waiting")
                attempt = take()
            if attempt.lock:
                key = attempt.lock.key.decode()
                out.result({"name": options.name, "key": key, "validity_ms": attempt.lock.validity}, key)
        except BaseException:  # without its key, the lock is of no use to the caller
            if attempt and attempt.lock:
                manager.unlock(attempt.lock)
            raise
    if attempt:
        out.say("ok")
        return DONE
    if attempt.reason == "unavailable":
        return outage(out, options.name, attempt)
    return _conflict(out, {"name": options.name, "error": "not acquired", "masters": votes(attempt.masters)})


def unlock(options: argparse.Namespace) -> int:
    """Run ``redlock unlock``."""
    out = Output(options)
    if options.force == (options.key is not None):
        raise ValueError("unlock needs the lock's KEY or --force, and not both")
    if options.force:
        return _force(out, options)
    attempt = masters.manager(options).try_unlock(Lock(0, masters.resource(options), options.key))
    if attempt.reason == "unavailable":
        return outage(out, options.name, attempt)
    replies = votes(attempt.masters)
    if not attempt:
        facts = {"name": options.name, "error": "not held", "masters": replies}
        return _lost(out, "no master held this lock with this key", facts)
    out.say("ok")
    out.result({"name": options.name, "released": True, "masters": replies})
    return DONE


def _force(out: Output, options: argparse.Namespace) -> int:
    """Release a lock without its key."""
    manager, name, resource = masters.manager(options), options.name, masters.resource(options)
    if sys.stdin.isatty():
        print(_format(name, manager.inspect(resource), manager.quorum), file=sys.stderr)  # noqa: T201
        print(f"Release {name}? [y/N] ", end="", file=sys.stderr, flush=True)  # noqa: T201
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            return _conflict(out, {"name": name, "error": "not confirmed"})
    try:
        released = manager.force_release(resource)
    except QuorumUnavailable as error:
        out.error(NO_MAJORITY, error.masters, name=name)
        return OUTAGE
    if not released:
        return _lost(out, "no master had this lock", {"name": name, "error": "not held"})
    out.say("ok")
    out.result({"name": name, "released": True})
    return DONE


def extend(options: argparse.Namespace) -> int:
    """Run ``redlock extend``."""
    out = Output(options)
    held = Lock(0, masters.resource(options), options.key)
    attempt = masters.manager(options).try_extend(held, options.ttl)
    if attempt.lock:
        out.say("ok")
        out.result({"name": options.name, "validity_ms": attempt.lock.validity})
        return DONE
    if attempt.reason == "unavailable":
        return outage(out, options.name, attempt)
    facts = {"name": options.name, "error": attempt.reason, "masters": votes(attempt.masters)}
    is_taken = attempt.reason == "taken over"
    return _lost(out, CONTENDED if is_taken else "it is not held any more", facts)


def _conflict(out: Output, facts: dict[str, object]) -> int:
    out.say("failed")
    out.result(facts)
    return NOT_DONE


def _lost(out: Output, text: str, facts: dict[str, object]) -> int:
    out.warn(f"failed: {text}")
    out.result(facts)
    return NOT_DONE


def outage(out: Output, name: str, attempt: Attempt) -> int:
    """Print that no majority answered, and the answer of each master. Return the exit code."""
    out.error(NO_MAJORITY, attempt.masters, name=name)
    return OUTAGE


# -- status ------------------------------------------------------------------------------------------------------------


def status(options: argparse.Namespace) -> int:
    """Run ``redlock status``."""
    out = Output(options)
    manager = masters.manager(options)
    found = manager._run(Operation.inspect(manager, *permit_names(masters.resource(options), options.permits)))
    seen = views(found)
    permits = {
        number: find_holder(views(each), manager.quorum)
        for number, each in enumerate((found, *found.permits), 1)
        if each.is_locked
    }
    holder, left, owner = find_holder(seen, manager.quorum)
    answered = sum(each.error is None for each in seen)
    facts: dict[str, object] = {
        "name": options.name,
        "held": bool(permits) if answered >= manager.quorum else None,
        "holder": holder,
        "owner": owner,
        "ttl_ms": left,
        "waiting": sum(each.waiting for each in seen),
        "quorum": manager.quorum,
        "masters": [each._asdict() for each in seen],
    }
    text = _format(options.name, seen, manager.quorum)
    if permits.keys() - {1}:
        fields = "permit", "holder", "ttl_ms", "owner"
        facts["permits"] = [dict(zip(fields, (number, *each), strict=True)) for number, each in permits.items()]
        rows = [(str(n), printable(label or key or ""), format_duration(ms)) for n, (key, ms, label) in permits.items()]
        text = f"{options.name}: {len(permits)} of its permits held, {facts['waiting']} in the queue\n\n"
        text += table(("PERMIT", "HOLDER", ">LEFT"), rows, color=use_color())
    out.result(facts, text)
    if answered < manager.quorum:
        return OUTAGE
    return DONE if permits else NOT_DONE


def find_holder(seen: Sequence[MasterView], quorum: int) -> tuple[str | None, int | None, str | None]:
    """Find the holder that has a lock on a quorum of masters.

    Returns:
        The holder; ``None`` if there is none. The milliseconds until fewer masters than a quorum have the lock;
        ``None`` if there is no holder, or if the lock never expires. The owner, if the holder has given one.
    """
    agreed = held_on(seen, quorum)
    if not agreed:
        return None, None, None
    lefts = [math.inf if each.ttl_ms is None else each.ttl_ms for each in agreed]
    left = sorted(lefts, reverse=True)[quorum - 1]
    return agreed[0].holder, None if left == math.inf else int(left), agreed[0].owner


def _format(name: str, seen: Sequence[MasterView], quorum: int) -> str:
    color = use_color()
    holder, left, owner = find_holder(seen, quorum)
    answered = sum(each.error is None for each in seen)
    if answered < quorum:
        verdict = colorize(f"unknown: {answered} of {len(seen)} masters answered", "red", on=color)
    elif holder is None:
        verdict = colorize("free", "green", on=color)
    else:
        verdict = colorize(f"held by {printable(owner) if owner else holder}", "yellow", on=color)
        verdict += "" if left is None else f", {format_duration(left)} left"
    if waiting := sum(each.waiting for each in seen):
        verdict += f", {waiting} in the queue"
    rows = [(each.master, each.error or each.holder or "free", _left(each)) for each in seen]
    return f"{name}: {verdict}\n\n{table(('MASTER', 'HOLDER', '>LEFT'), rows, color=color)}"


def _left(each: MasterView) -> str:
    return format_duration(each.ttl_ms) or ("no end" if each.holder else "")
