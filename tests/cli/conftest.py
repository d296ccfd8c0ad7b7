"""Fixtures shared by the CLI tests."""

from __future__ import annotations

import json
from unittest import mock

import pytest

from redlock.cli import main


@pytest.fixture
def run(capsys, monkeypatch):
    """Run the CLI in this process and return its exit code, stdout and stderr.

    Use a subprocess for `redlock run`, apart from its usage errors: that subcommand forks and installs signal handlers.
    """
    for name in ("REDLOCK_URLS", "REDLOCK_PREFIX"):
        monkeypatch.delenv(name, raising=False)

    def call(*words, env=()):
        with mock.patch.dict("os.environ", env), pytest.raises(SystemExit) as caught:
            main(list(words))
        captured = capsys.readouterr()
        return caught.value.code, captured.out, captured.err

    return call


@pytest.fixture
def run_json(run):
    """Run the CLI with --json and return its exit code and parsed output."""

    def call(*words):
        code, out, err = run("--json", *words)
        assert err == ""
        return code, json.loads(out)

    return call
