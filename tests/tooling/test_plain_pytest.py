"""Running pytest without make: the setup instructions, and which tests are selected."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.check

ROOT = Path(__file__).parents[2]
SUITE = """
import pytest

def test_fast(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.timing
def test_timing(): pass

@pytest.mark.check
def test_check(): pass
"""


def test_missing_package_prints_only_install_commands():
    source = "import sys, pytest; sys.modules['trustme'] = None; sys.exit(pytest.main([]))"
    done = subprocess.run([sys.executable, "-c", source], cwd=ROOT, capture_output=True, text=True, check=False)
    message, *commands = [line for line in (done.stdout + done.stderr).splitlines() if line]
    assert done.returncode != 0
    assert "trustme" in message
    assert [command.partition(" pip install ")[2].split()[0] for command in commands] == ["--upgrade", "--group"]


@pytest.mark.parametrize(
    "words, count, is_default",
    [
        ([], 1, True),
        (["--numprocesses=1"], 1, True),
        (["tests"], 4, False),
        (["-k", "not test_fast"], 3, False),
        (["-m", "slow or timing"], 2, False),
        (["-m", ""], 4, False),
        (["--last-failed"], 4, False),
    ],
)
def test_only_fast_tests_run_unless_others_are_selected(tmp_path, words, count, is_default):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests" / "test_it.py").write_text(SUITE)
    (tmp_path / "pyproject.toml").write_text((ROOT / "pyproject.toml").read_text())
    env = {**os.environ, "PYTHONPATH": str(ROOT / "tests")}
    command = [sys.executable, "-m", "pytest", "-p", "conftest", *words]
    out = subprocess.run(command, cwd=tmp_path, env=env, capture_output=True, text=True, check=True).stdout
    assert f" {count} passed" in out
    assert ("To run the others" in out) == is_default
