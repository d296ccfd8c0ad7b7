"""The results of a run, which `make bench` writes and `make bench-docs` reads."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

OURS = "redlock-rs"
RESULTS = Path(__file__).parents[1] / "target" / "bench.json"


class Cell(NamedTuple):
    """One result, as a number for ratios and plots, and as text for tables."""

    value: float
    text: str


class Row(NamedTuple):
    """One scenario: its title, each library's result, and the offered load in requests/s if that was fixed."""

    title: str
    cells: dict[str, Cell]
    load: int = 0


def duration(seconds: float, prefix: str = "") -> Cell:
    """Return the cell for a duration, with two significant digits."""
    rounded = float(f"{seconds:.2g}")
    return Cell(seconds, f"{prefix}{rounded:g} s" if rounded >= 1 else f"{prefix}{rounded * 1000:g} ms")
