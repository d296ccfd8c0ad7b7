"""Reads, compares and formats durations such as ``500ms``, ``10s``, ``2m`` and ``1h``."""

from __future__ import annotations

import argparse
import re

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterable

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_MAX_DAYS = 1_000  # the system cannot wait for much longer at once
_MIN_TTL_MS = 3  # less leaves no validity
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_TEXT = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")


def milliseconds(text: str) -> int:
    """Return a duration in whole milliseconds.

    Args:
        text: a number and its unit; ``0`` needs none. Other numbers without a unit are refused, since many readers
            would take them for seconds.

    Raises:
        argparse.ArgumentTypeError: not a duration, or one of more than 1000 days.
    """
    found = _TEXT.fullmatch(text)
    if not found:
        if text == "0":
            return 0
        if _NUMBER.fullmatch(text):
            raise argparse.ArgumentTypeError(f"{text}: missing unit; did you mean {text}s?")
        raise argparse.ArgumentTypeError(f"invalid duration: {text!r} (examples: 500ms, 10s, 2m, 1h)")
    ms = float(found[1]) * _UNITS_MS[found[2]]
    if ms > _MAX_DAYS * _UNITS_MS["d"]:
        raise argparse.ArgumentTypeError(f"{text}: expected at most {_MAX_DAYS}d")
    return round(ms)


def seconds(text: str) -> float:
    """Return a duration in seconds.

    Raises:
        argparse.ArgumentTypeError: not a duration.
    """
    return milliseconds(text) / 1000


def bare_milliseconds(text: str) -> int:
    """Return a duration in milliseconds. Like redlock-py's command, this also accepts a number without a unit.

    Raises:
        argparse.ArgumentTypeError: neither a duration nor a number.
    """
    return int(text) if re.fullmatch(r"-?\d+", text) else milliseconds(text)


def ttl(text: str) -> int:
    """Return how long a lock lasts, in milliseconds.

    Raises:
        argparse.ArgumentTypeError: not a duration, or one that leaves no validity.
    """
    # A number without a unit is refused. But if it is too short in any unit, the error says that instead.
    short = bare_milliseconds(text) if re.fullmatch(r"-\d+|[012]", text) else milliseconds(text)
    return _lasting(text, short)


def bare_ttl(text: str) -> int:
    """Do the same as :func:`ttl`, but also accept a number of milliseconds without a unit.

    Raises:
        argparse.ArgumentTypeError: neither a duration nor a number, or one that leaves no validity.
    """
    return _lasting(text, bare_milliseconds(text))


def _lasting(text: str, ms: int) -> int:
    if ms < _MIN_TTL_MS:
        raise argparse.ArgumentTypeError(f"{text}: expected at least {_MIN_TTL_MS}ms")
    return ms


def wait(text: str) -> float | None:
    """Return how long to wait, in seconds, or ``None`` for ``forever``.

    Raises:
        argparse.ArgumentTypeError: neither a duration nor ``forever``.
    """
    return None if text == "forever" else seconds(text)


def percentile(sample: Iterable[float], percent: int) -> float | None:
    """Return a percentile by the nearest rank, or ``None`` for an empty sample."""
    ordered = sorted(sample)
    return ordered[min(len(ordered) - 1, len(ordered) * percent // 100)] if ordered else None


def format_duration(ms: float | None) -> str:
    """Format a duration for readers, in a suitable unit. The text for ``None`` is empty."""
    if ms is None:
        return ""
    if ms < 1:
        return f"{ms:.2f}ms"
    if ms < _UNITS_MS["s"]:
        return f"{ms:.3g}ms"
    if ms < _UNITS_MS["m"]:
        return f"{ms / 1_000:.1f}s"
    minutes, rest = divmod(round(ms / 1_000), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours else f"{minutes}m{rest:02}s"
