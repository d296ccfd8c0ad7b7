"""`.ci/total` counts every test once, and hides no failure. The Makefile says which tool is missing."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.check

CI = Path(__file__).parents[1] / ".ci"
SUITE = """
import pytest

def test_good(): pass
def test_bad(): assert False

@pytest.mark.parametrize("number", range(4))
def test_flaky(number, request): assert request.node.execution_count == 2
"""
MAKEFILE = f"""
good bad flaky flaky[0]: ; "{sys.executable}" -m pytest -p pytest_rerunfailures --reruns=1 'test_it.py::test_$@'
rust: ; @echo 'test result: ok. 5 passed; 0 failed; 2 ignored; 0 measured; 7 filtered out; finished in 0.01s'
lint: ; false
nothing: ; true
nested: ; "{CI}/total" rust lint
"""


@pytest.mark.parametrize(
    "targets, status, total",
    [
        (["good", "rust"], 0, "6 passed, 2 skipped"),
        (["bad good"], 1, "1 failed, 1 passed, 1 rerun"),
        (["flaky[0]"], 0, "1 passed, 1 rerun"),
        (["flaky"], 1, "4 passed, 4 rerun, 1 error"),
        (["nested rust"], 1, "10 passed, 4 skipped, 1 error"),
        (["nothing"], 1, "1 error"),
    ],
)
def test_the_last_line_is_the_total(targets, status, total, tmp_path):
    (tmp_path / "test_it.py").write_text(SUITE)
    (tmp_path / "Makefile").write_text(MAKEFILE)
    env = {"PATH": os.environ["PATH"], "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run([CI / "total", *targets], env=env, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout.splitlines()[-1].strip("= ").partition(" in ")[0]) == (status, total)


@pytest.mark.parametrize(
    "cargo, advice",
    [("exit 127", "Install Rust"), ("echo cargo 1.9.0", "Install Rust"), ("echo cargo 1.200.0", "Install Python")],
)
def test_one_line_says_what_to_install(cargo, advice, tmp_path):
    for name in ("Makefile", "Cargo.toml", "Cargo.lock", "pyproject.toml", "src", "python"):
        (tmp_path / name).symlink_to(CI.parent / name)
    (tmp_path / "cargo").write_text(f"#!/bin/sh\n{cargo}\n")
    (tmp_path / "cargo").chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(
        ["make", "demo", "PYTHON="], env=env, cwd=tmp_path, capture_output=True, text=True, check=False
    )
    (line,) = (done.stdout + done.stderr).splitlines()
    assert advice in line


HOUSE = {
    "python/redlock/one.py": '''
def used_once():
    """Three lines
    of text.
    """
    # And a comment.

    return "def no_function(): pass"  # noqa: X001


def caller():
    if used_once():
        return 5
    return caller, caller
''',
    "src/one.rs": """
/// Two comments: `fn no_function() {`
#[allow(dead_code)]
fn used_once() -> char {
    // }
    '}'
}

fn caller() {
    used_once(); caller(); caller();
}

#[cfg(test)]
mod tests {
    fn no_function() {}
}
""",
}


def test_house_script_measures_python_and_rust_code(tmp_path):
    for name, source in {".ci/house.py": (CI / "house.py").read_text(), **HOUSE}.items():
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(source)
    table = subprocess.check_output([sys.executable, tmp_path / ".ci/house.py"], text=True)
    assert [line.split()[-2:] for line in table.splitlines()] == [
        ["python/redlock", "src"],
        ["14", "13"],  # lines
        ["2", "2"],  # functions
        ["3", "3"],  # their median length
        ["4", "3"],  # the 90th percentile
        ["4", "3"],  # the longest
        ["50%", "50%"],  # used once
        ["40%", "22%"],  # comments
        ["1", "1"],  # suppressions
    ]
