"""docs/performance.md lists every benchmark row in which another library beats ours."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest


@pytest.mark.parametrize(
    "ours, theirs, is_loss",
    [
        ("0.25 ms", "0.2 ms", True),
        ("23 ms", "23 ms", False),
        ("17 ms", "5 s", False),
        ("860 ms", "raises after 5.3 ms", True),
        ("over 30 s", "5 s", True),
        ("84%", "93%", True),
        ("100%", "78%", False),
        ("45/s (260 ms)", "57/s (1.1 s)", True),
        ("36/s (350 ms)", "36/s (320 ms)", True),
        ("44/s (260 ms)", "36/s (5 s)", False),
    ],
)
def test_row_is_listed_if_any_figure_is_worse(monkeypatch, ours, theirs, is_loss):
    monkeypatch.syspath_prepend(Path(__file__).parents[2])
    docs = importlib.import_module("benches.docs")
    row = docs.Row("a scenario", {docs.OURS: docs.Cell(0, ours), "another": docs.Cell(0, theirs)})
    assert ("a scenario" in docs.losses([row])) == is_loss
