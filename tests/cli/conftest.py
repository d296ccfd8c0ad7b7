"""Fixtures of several files."""

from __future__ import annotations

import json

import pytest

from redlock.cli import main


@pytest.fixture
def run(capsys):
    """Run the command in this process; return its exit code, standard output and standard error."""

    def call(*words):
        with pytest.raises(SystemExit) as caught:
            main(list(words))
        said = capsys.readouterr()
        return caught.value.code, said.out, said.err

    return call


@pytest.fixture
def decoded(run):
    """Run the command with --json; return its exit code and the object that it printed."""

    def call(*words):
        code, out, err = run("--json", *words)
        assert err == ""
        return code, json.loads(out)

    return call
