"""The CI scripts and the Makefile: every test is counted once, no failure is hidden, and missing tools are reported."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from support.tools import require_modules, require_program

pytestmark = pytest.mark.check

CI = Path(__file__).parents[2] / ".ci"
SUITE = """
import pytest

def test_good(): pass
def test_bad(): assert False

@pytest.mark.parametrize("number", range(4))
def test_flaky(number, request): assert request.node.execution_count == 2
"""
FAIL_ONCE = """
import ctypes, pytest
from support.overlaps import OverlapError, skip_overlap_after_stall

@pytest.mark.timing
def test_overlap(request):
    if request.node.execution_count == 1: raise OverlapError

@pytest.mark.timing
def test_overlap_after_stall():
    with skip_overlap_after_stall():
        ctypes.PyDLL(None).sleep(1)  # keeps the GIL
        raise OverlapError

@pytest.mark.timing
def test_duration(request, servers): assert request.node.execution_count == 2
def test_exclusion(request): assert request.node.execution_count == 2
"""
MAKEFILE = f"""
good bad flaky flaky[0]: ; "{sys.executable}" -m pytest -p pytest_rerunfailures --reruns=1 'test_it.py::test_$@'
rust: ; @echo 'test result: ok. 5 passed; 0 failed; 2 ignored; 0 measured; 7 filtered out; finished in 0.01s'
lint: ; false
test-nothing build: ; true
test-rust: rust
test-filtered: ; @echo 'test result: ok. 0 passed; 0 failed; 1 ignored; 0 measured; 7 filtered out; finished in 0.01s'
nested: ; "{CI}/total" 'rust | lint'
"""


def run_total(folder, *stages):
    require_program("make")
    (folder / "test_it.py").write_text(SUITE)
    (folder / "Makefile").write_text(MAKEFILE)
    env = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    return subprocess.run([CI / "total", *stages], env=env, cwd=folder, capture_output=True, text=True, check=False)


def test_summary_lists_each_step(tmp_path):
    summary = run_total(tmp_path, "nested").stdout.partition("Steps:")[2]
    assert re.findall(r"(\w+) +(\w+) +\d+ s +(.+)", summary) == [
        ("rust", "ok", "make rust"),
        ("lint", "FAILED", "make lint"),
        ("nested", "FAILED", "make nested"),
    ]


@pytest.mark.parametrize(
    "targets, status, total",
    [
        (["good | rust"], 0, "6 passed, 2 skipped"),
        (["lint", "rust"], 1, "5 passed, 2 skipped, 1 error"),
        (["bad good"], 1, "1 failed, 1 passed, 1 rerun"),
        (["flaky[0]"], 0, "1 passed, 1 rerun"),
        (["flaky"], 1, "4 passed, 4 rerun, 1 error"),
        (["nested rust"], 1, "10 passed, 4 skipped, 1 error"),
        (["test-nothing"], 1, "1 error"),
        (["test-rust"], 0, "5 passed, 2 skipped"),
        (["test-rust test-nothing"], 1, "5 passed, 2 skipped, 1 error"),
        (["test-rust | test-filtered"], 1, "5 passed, 3 skipped, 1 error"),
        (["build"], 0, "no tests ran"),
    ],
)
def test_last_line_totals_all_suites(targets, status, total, tmp_path):
    done = run_total(tmp_path, *targets)
    assert (done.returncode, done.stdout.splitlines()[-1].strip("= ").partition(" in ")[0]) == (status, total)


def ci_run(folder, command):
    """Return the output of `.ci/run`, which runs this command instead of the targets, and installs nothing."""
    (folder / ".ci").mkdir()
    (folder / ".ci/run").symlink_to(CI / "run")
    (folder / "Cargo.toml").symlink_to(CI.parent / "Cargo.toml")
    for name, script in {
        ".ci/total": command,
        "bash_env": "type() { :; }; micromamba() { :; }",
    }.items():
        (folder / name).write_text(f"#!/bin/sh\n{script}\n")
        (folder / name).chmod(0o755)
    env = {"PATH": os.environ["PATH"], "BASH_ENV": folder / "bash_env", "PYTHONPATH": CI.parent / "tests"}
    return subprocess.run([folder / ".ci/run"], env=env, capture_output=True, text=True, check=False).stdout


def test_ci_reruns_only_timing_tests_without_overlap(tmp_path):
    (tmp_path / "test_it.py").write_text(FAIL_ONCE)
    command = f'"{sys.executable}" -m pytest -c "{CI.parent}/pyproject.toml" --rootdir=. -p conftest test_it.py'
    output = ci_run(tmp_path, command)
    assert "FAILED test_it.py::test_exclusion" in output
    assert "FAILED test_it.py::test_overlap " in output
    assert "the machine was too slow for this test" in output
    assert "2 failed, 1 passed, 1 skipped, 1 rerun" in output


@pytest.mark.parametrize("require", [require_modules, require_program])
@pytest.mark.parametrize("ci, outcome", [("true", pytest.fail.Exception), ("", pytest.skip.Exception)])
def test_missing_tool_fails_only_in_ci(monkeypatch, require, ci, outcome):
    monkeypatch.setenv("CI", ci)
    with pytest.raises((pytest.fail.Exception, pytest.skip.Exception), match="nonexistent") as caught:
        require("nonexistent")
    assert caught.type is outcome


@pytest.mark.parametrize("name", ["cc", "ip", "nsenter", "openssl", "unshare", "valgrind"])
def test_optional_program_is_installed(name):
    """The tests that use these programs always skip without them, because they also run on other CI machines."""
    require_program(name)


@pytest.mark.parametrize(
    "tag, version, section, status",
    [
        ("v1.0.0", "1.0.0", "1.0.0", 0),
        ("v1.0.1", "1.0.0", "1.0.0", 1),
        ("v1.0.0", "1.0.0-rc.2", "1.0.0", 1),
        ("v1.0.0", "1.0.0", "Unreleased", 1),
    ],
)
def test_release_versions_must_match(tag, version, section, status, tmp_path):
    (tmp_path / "Cargo.toml").write_text(f'[package]\nrust-version = "1.88"\nversion = "{version}"\n')
    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {section}\n\n## 1.0.0\n")
    assert subprocess.run([CI / "check-version", tag], cwd=tmp_path, check=False).returncode == status


@pytest.mark.parametrize(
    "cargo, advice",
    [("exit 127", "Install Rust"), ("echo cargo 1.9.0", "Install Rust"), ("echo cargo 1.200.0", "Install Python")],
)
def test_make_names_missing_prerequisite(cargo, advice, tmp_path):
    require_program("make")
    for name in ("Makefile", ".ci", "Cargo.toml", "Cargo.lock", "pyproject.toml", "src", "python"):
        (tmp_path / name).symlink_to(CI.parent / name)
    (tmp_path / "cargo").write_text(f"#!/bin/sh\n{cargo}\n")
    (tmp_path / "cargo").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["make", "demo", "PYTHON="], env=env, cwd=tmp_path, capture_output=True, text=True, check=False
    )
    (line,) = (done.stdout + done.stderr).splitlines()
    assert advice in line
