"""Parses and formats durations such as ``500ms``, ``10s``, ``2m`` and ``1h``, and computes percentiles."""

import argparse
import re
from collections.abc import Iterable

_UNITS_MS = {"ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
_MAX_DAYS = 1_000  # a single OS wait cannot be much longer
_MIN_TTL_MS = 3  # a shorter TTL leaves no validity after the drift allowance
_NUMBER = re.compile(r"\d+(?:\.\d+)?")
_NUMBER_WITH_UNIT = re.compile(r"(\d+(?:\.\d+)?)(ms|s|m|h|d)")


class BareNumber(int):
    """A number of milliseconds that was given without a unit."""


def milliseconds(text: str) -> int:
    """Parse a duration and return it in whole milliseconds.

    Args:
        text: a number followed by a unit. Only ``0`` may omit the unit: other bare numbers are rejected, because many
            readers would assume seconds.

    Raises:
        argparse.ArgumentTypeError: ``text`` is not a duration, or exceeds 1000 days.
    """
    match = _NUMBER_WITH_UNIT.fullmatch(text)
    if not match:
        if text == "0":
            return 0
        if _NUMBER.fullmatch(text):
            raise argparse.ArgumentTypeError(f"{text}: missing unit; did you mean {text}s?")
        raise argparse.ArgumentTypeError(f"invalid duration: {text!r} (examples: 500ms, 10s, 2m, 1h)")

    number, unit = match.groups()
    ms = float(number) * _UNITS_MS[unit]
    if ms > _MAX_DAYS * _UNITS_MS["d"]:
        raise argparse.ArgumentTypeError(f"{text}: expected at most {_MAX_DAYS}d")
    return round(ms)


def seconds(text: str) -> float:
    """Parse a duration and return it in seconds.

    Raises:
        argparse.ArgumentTypeError: ``text`` is not a valid duration.
    """
    return milliseconds(text) / 1000


def bare_milliseconds(text: str) -> int:
    """Parse a duration, or a bare number of milliseconds as in redlock-py's CLI, and return milliseconds.

    Raises:
        argparse.ArgumentTypeError: ``text`` is neither a valid duration nor an integer.
    """
    return BareNumber(text) if re.fullmatch(r"-?\d+", text) else milliseconds(text)


def ttl(text: str) -> int:
    """Parse a lock TTL and return it in milliseconds.

    Raises:
        argparse.ArgumentTypeError: ``text`` is not a valid duration, or is too short to leave any validity.
    """
    # Bare numbers are rejected. For those below the minimum, report the minimum instead of the missing unit.
    ms = bare_milliseconds(text) if re.fullmatch(r"-\d+|[012]", text) else milliseconds(text)
    return _check_min_ttl(text, ms)


def bare_ttl(text: str) -> int:
    """Parse a lock TTL like :func:`ttl`, but also accept a bare number of milliseconds.

    Raises:
        argparse.ArgumentTypeError: ``text`` is neither a valid duration nor an integer, or is too short to leave any
            validity.
    """
    return _check_min_ttl(text, bare_milliseconds(text))


def _check_min_ttl(text: str, ms: int) -> int:
    if ms < _MIN_TTL_MS:
        raise argparse.ArgumentTypeError(f"{text}: expected at least {_MIN_TTL_MS}ms")
    return ms


def wait(text: str) -> float | None:
    """Parse a wait timeout and return it in seconds, or ``None`` for ``forever``.

    Raises:
        argparse.ArgumentTypeError: ``text`` is neither a valid duration nor ``forever``.
    """
    return None if text == "forever" else seconds(text)


def percentile(sample: Iterable[float], percent: int) -> float | None:
    """Return the nearest-rank percentile of ``sample``, or ``None`` if the sample is empty."""
    ordered = sorted(sample)
    if not ordered:
        return None
    rank = len(ordered) * percent // 100
    return ordered[min(rank, len(ordered) - 1)]


def format_duration(ms: float | None) -> str:
    """Format milliseconds for display in a suitable unit. Return an empty string for ``None``."""
    if ms is None:
        return ""
    if ms < 1:
        return f"{ms:.2f}ms"
    if round(ms) < _UNITS_MS["s"]:
        return f"{ms:.3g}ms"
    if ms < _UNITS_MS["m"]:
        return f"{ms / 1_000:.1f}s"
    minutes, rest = divmod(round(ms / 1_000), 60)
    hours, minutes = divmod(minutes, 60)
    return f"{hours}h{minutes:02}m" if hours else f"{minutes}m{rest:02}s"
