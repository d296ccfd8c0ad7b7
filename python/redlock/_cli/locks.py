"""``redlock lock``, ``unlock``, ``extend`` and ``status``: commands for one lock."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from datetime import timedelta

from redlock import CannotObtainLock, LockContended, LockLost, QuorumUnavailable
from redlock._cli import servers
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
from redlock._core.primitive import MAX_TIMEOUT
from redlock._core.redlock import views
from redlock._core.semaphore import permit_names
from redlock._core.types import held_on
from redlock._redlock import Operation, milliseconds, now, seconds

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Callable, Sequence

    from redlock import Lease, Semaphore, ServerView


def lock(options: argparse.Namespace) -> int:
    """Run ``redlock lock``."""
    out = Output(options)
    manager = servers.manager(options, retry_delay=options.retry_delay / 1000)
    name, ttl = servers.lock_name(options), timedelta(milliseconds=milliseconds(options.validity))

    def take(timeout: float | None) -> Lease:
        return acquired(manager.semaphore(name, 1, ttl=ttl, timeout=timeout, renew=False, owner=options.owner))

    with ended_late():
        lease = None
        try:
            if options.retry_count < 0:
                lease = wait_for(take, None, lambda: out.say(f"{options.name}: {CONTENDED}; waiting"))
            else:
                lease = take(min(options.retry_count * seconds("retry_delay", manager.retry_delay), MAX_TIMEOUT))
            key = lease.key.decode()
            out.result({"name": options.name, "key": key, "validity_ms": int(lease.remaining * 1000)}, key)
        except QuorumUnavailable as error:
            return outage(out, options.name, error.servers)
        except (LockContended, LockLost) as error:  # a very short lock may end before it is handed out
            answers = votes(error.servers if isinstance(error, LockContended) else ())
            return _conflict(out, {"name": options.name, "error": "not acquired", "servers": answers})
        except BaseException:  # without its key, the lock is of no use to the caller
            if lease:
                with suppress(LockLost):
                    lease.release()
            raise
    out.say("ok")
    return DONE


def acquired(semaphore: Semaphore) -> Lease:
    """Return a lease. Since the call sets no limit itself, a refusal raises, with the answer of each server."""
    lease = semaphore.acquire()
    assert lease is not None  # noqa: S101 - for the type checker
    return lease


def wait_for(take: Callable[[float | None], Lease], timeout: float | None, on_contended: Callable[[], None]) -> Lease:
    """Try once, and then wait for the lease. The library warns of an outage meanwhile.

    Args:
        take: gets the lease within a timeout.
        timeout: seconds to wait at most; ``None``: no limit.
        on_contended: called if the wait begins because others hold the lock.
    """
    start = now()
    try:
        return take(0)
    except CannotObtainLock as error:
        if timeout == 0:
            raise
        if isinstance(error, LockContended):
            on_contended()
    return take(None if timeout is None else max(0.0, start + timeout - now()))


def unlock(options: argparse.Namespace) -> int:
    """Run ``redlock unlock``."""
    out = Output(options)
    if options.force == (options.key is not None):
        raise ValueError("unlock needs the lock's KEY or --force, and not both")
    if options.force:
        return _force(out, options)
    manager = servers.manager(options)
    outcome, answers = servers.ask(manager, Operation.release(manager, servers.lock_name(options), options.key))
    if outcome.reason == "unavailable":
        return outage(out, options.name, answers)
    replies = votes(answers)
    if outcome.reason:
        facts = {"name": options.name, "error": "not held", "servers": replies}
        return _lost(out, "no server held this lock with this key", facts)
    out.say("ok")
    out.result({"name": options.name, "released": True, "servers": replies})
    return DONE


def _force(out: Output, options: argparse.Namespace) -> int:
    """Release a lock without its key."""
    manager, name, encoded = servers.manager(options), options.name, servers.lock_name(options)
    if sys.stdin.isatty():
        print(_format(name, manager.inspect(encoded), manager.quorum), file=sys.stderr)  # noqa: T201
        print(f"Release {name}? [y/N] ", end="", file=sys.stderr, flush=True)  # noqa: T201
        if sys.stdin.readline().strip().lower() not in ("y", "yes"):
            return _conflict(out, {"name": name, "error": "not confirmed"})
    try:
        released = manager.force_release(encoded)
    except QuorumUnavailable as error:
        return outage(out, name, error.servers)
    if not released:
        return _lost(out, "no server had this lock", {"name": name, "error": "not held"})
    out.say("ok")
    out.result({"name": name, "released": True})
    return DONE


def extend(options: argparse.Namespace) -> int:
    """Run ``redlock extend``."""
    out = Output(options)
    manager, name = servers.manager(options), servers.lock_name(options)
    outcome, answers = servers.ask(manager, Operation.extend(manager, name, options.key, options.ttl))
    if not outcome.reason:
        out.say("ok")
        out.result({"name": options.name, "validity_ms": outcome.validity})
        return DONE
    if outcome.reason == "unavailable":
        return outage(out, options.name, answers)
    facts = {"name": options.name, "error": outcome.reason, "servers": votes(answers)}
    is_taken = outcome.reason == "taken over"
    return _lost(out, CONTENDED if is_taken else "it is not held any more", facts)


def _conflict(out: Output, facts: dict[str, object]) -> int:
    out.say("failed")
    out.result(facts)
    return NOT_DONE


def _lost(out: Output, text: str, facts: dict[str, object]) -> int:
    out.warn(f"failed: {text}")
    out.result(facts)
    return NOT_DONE


def outage(out: Output, name: str, answers: Sequence[tuple[str, str]]) -> int:
    """Print that no majority answered, and the answer of each server. Return the exit code."""
    out.error(NO_MAJORITY, answers, name=name)
    return OUTAGE


# -- status ------------------------------------------------------------------------------------------------------------


def status(options: argparse.Namespace) -> int:
    """Run ``redlock status``."""
    out = Output(options)
    manager = servers.manager(options)
    found, _ = servers.ask(
        manager, Operation.inspect(manager, *permit_names(servers.lock_name(options), options.permits))
    )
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
        "majority": manager.quorum,
        "servers": [each._asdict() for each in seen],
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


def find_holder(seen: Sequence[ServerView], majority: int) -> tuple[str | None, int | None, str | None]:
    """Find the holder that has a lock on a majority of servers.

    Returns:
        The holder; ``None`` if there is none. The milliseconds until fewer servers than a majority have the lock;
        ``None`` if there is no holder, or if the lock never expires. The owner, if the holder has given one.
    """
    agreed = held_on(seen, majority)
    if not agreed:
        return None, None, None
    lefts = [math.inf if each.ttl_ms is None else each.ttl_ms for each in agreed]
    left = sorted(lefts, reverse=True)[majority - 1]
    return agreed[0].holder, None if left == math.inf else int(left), agreed[0].owner


def _format(name: str, seen: Sequence[ServerView], majority: int) -> str:
    color = use_color()
    holder, left, owner = find_holder(seen, majority)
    answered = sum(each.error is None for each in seen)
    if answered < majority:
        verdict = colorize(f"unknown: {answered} of {len(seen)} servers answered", "red", on=color)
    elif holder is None:
        verdict = colorize("free", "green", on=color)
    else:
        verdict = colorize(f"held by {printable(owner) if owner else holder}", "yellow", on=color)
        verdict += "" if left is None else f", {format_duration(left)} left"
    if waiting := sum(each.waiting for each in seen):
        verdict += f", {waiting} in the queue"
    rows = [(each.server, each.error or each.holder or "free", _left(each)) for each in seen]
    return f"{name}: {verdict}\n\n{table(('SERVER', 'HOLDER', '>LEFT'), rows, color=color)}"


def _left(each: ServerView) -> str:
    return format_duration(each.ttl_ms) or ("no end" if each.holder else "")
