"""Fixtures shared by the CLI tests."""

from __future__ import annotations

import json

import pytest

from redlock.cli import main


@pytest.fixture
def run(capsys):
    """Run the CLI in this process and return its exit code, stdout and stderr."""

    def call(*words):
        with pytest.raises(SystemExit) as caught:
            main(list(words))
        captured = capsys.readouterr()
        return caught.value.code, captured.out, captured.err

    return call


@pytest.fixture
def decoded(run):
    """Run the CLI with --json and return its exit code and parsed output."""

    def call(*words):
        code, out, err = run("--json", *words)
        assert err == ""
        return code, json.loads(out)

    return call
