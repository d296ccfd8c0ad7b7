"""Limits that the argument parser enforces before any server is contacted."""

from __future__ import annotations

import pytest

from redlock.cli import parser


@pytest.mark.parametrize("count", ["0", "-1", "many", "10001", pytest.param("9" * 5000, id="5000 digits")])
def test_doctor_rejects_invalid_sample_count(capsys, count):
    with pytest.raises(SystemExit) as caught:
        parser.build().parse_args(["doctor", f"--samples={count}"])
    assert caught.value.code == 2
    assert capsys.readouterr().err.endswith(f"--samples: {count[:80]}: expected a positive integer, at most 10000\n")


@pytest.mark.parametrize("count", [1, 10_000])
def test_doctor_accepts_sample_count(count):
    assert parser.build().parse_args(["doctor", f"--samples={count}"]).samples == count
