"""`redlock unlock --force`."""

from __future__ import annotations

import io

import pytest

from support.command import command, urls
from support.locks import held, nothing_left

pytestmark = pytest.mark.one_python

TTL = "20s"


# -- unlock --force ----------------------------------------------------------------------------------------------------


def test_force_unlock_without_key(masters, run):
    servers = masters(3)
    run(*urls(servers), "lock", "r", TTL)
    assert run(*urls(servers), "unlock", "--force", "r") == (0, "", "ok\n")
    nothing_left(servers)
    assert run(*urls(servers), "unlock", "--force", "r") == (1, "", "failed: no server held the lock\n")


@pytest.mark.parametrize("answer, code, end", [("y", 0, "ok\n"), ("", 1, "failed\n")])
def test_force_unlock_prompts_on_terminal(masters, run, monkeypatch, answer, code, end):
    servers = masters(3)
    run(*urls(servers), "lock", "r", TTL, "--owner=worker-7")
    terminal = io.StringIO(f"{answer}\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    found, out, err = run(*urls(servers), "unlock", "--force", "r")
    assert (found, out) == (code, "")
    assert err.startswith("r: held by worker-7 (")
    assert err.endswith(f"\nRelease r? [y/N] {end}")
    if code:
        assert any(held(servers))
    else:
        nothing_left(servers)


def test_force_unlock_wakes_waiter(masters, run):
    servers = masters(3)
    run(*urls(servers), "lock", "r", "1h")
    with command(*urls(servers), "run", "r", "--wait=forever", "--", "true") as waiting:
        assert waiting.stderr.readline().endswith("; waiting\n")
        assert run(*urls(servers), "unlock", "--force", "r")[0] == 0
        assert waiting.wait(timeout=60) == 0


def test_force_unlock_exits_3_in_outage(masters, run):
    (server,) = masters(1)
    server.kill()
    code, out, err = run(*urls([server]), "unlock", "--force", "r")
    assert (code, out) == (3, "")
    assert f"{server.host}:{server.port}" in err


@pytest.mark.parametrize("words, message", [([], "requires the KEY"), (["key", "--force"], "not both")])
def test_usage_error_says_what_is_wrong(run, words, message):
    code, _, err = run("--redis=redis://h", "unlock", "r", *words)
    assert code == 2
    assert message in err
