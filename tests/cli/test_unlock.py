"""`redlock unlock --force`."""

from __future__ import annotations

import io
import re
from types import SimpleNamespace

import pytest

from redlock import Redlock
from support.command import command, urls
from support.locks import held, nothing_left, occupy

TTL = "20s"


# -- unlock --force ----------------------------------------------------------------------------------------------------


def test_force_unlock_without_key(masters, run):
    servers = masters(3)
    run(*urls(servers), "lock", "r", TTL)
    assert run(*urls(servers), "unlock", "--force", "r") == (0, "", "ok\n")
    nothing_left(servers)
    assert run(*urls(servers), "unlock", "--force", "r") == (1, "", "failed: no server held the lock\n")


@pytest.mark.parametrize("words", [[], ["--holder", "0" * 16]])
def test_empty_name_is_usage_error(masters, run_json, words):
    code, facts = run_json(*urls(masters(1)), "unlock", "--force", "", *words)
    assert (code, facts["error"], facts["message"]) == (2, "usage", "name must not be empty: ''")


@pytest.mark.parametrize(
    "words",
    [["unlock", "--force"], ["unlock", "--force", "--holder", "0" * 16], ["unlock", "key"], ["extend", "key", TTL]],
)
def test_name_pasted_with_prefix_gets_hint(masters, run, words):
    servers = masters(1)
    occupy(servers, "app:r", value="a" * 22)
    code, _, err = run(*urls(servers), "--prefix=app:", words[0], "app:r", *words[1:])
    assert (code, held(servers, "app:r")) == (1, [b"a" * 22])
    assert "so the key app:app:r was checked; did you mean r?\n" in err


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


def type_answer(monkeypatch, readline):
    monkeypatch.setattr("sys.stdin", SimpleNamespace(isatty=lambda: True, readline=readline))


def test_prompt_spares_successor_that_arrives_after_the_last_check(masters, run, monkeypatch):
    servers = masters(1)
    occupy(servers, value="a" * 22)
    read_status = Redlock.status

    def status_then_handoff(*arguments):
        status = read_status(*arguments)
        occupy(servers, value="b" * 22)
        return status

    def answer():
        monkeypatch.setattr(Redlock, "status", status_then_handoff)
        return "y"

    type_answer(monkeypatch, answer)
    code, _, err = run(*urls(servers), "unlock", "--force", "r")
    assert (code, held(servers)) == (1, [b"b" * 22])
    assert err.endswith("failed: the holder is gone\n")


@pytest.mark.parametrize("values", ["a", "abc"])
def test_prompt_also_releases_leftovers_on_a_minority(servers, run, monkeypatch, values):
    for server, letter in zip(servers, values, strict=False):
        occupy([server], value=letter * 22)
    type_answer(monkeypatch, lambda: "y")
    assert run(*urls(servers), "unlock", "--force", "r")[0] == 0
    nothing_left(servers)


def test_other_data_is_reported_without_a_prompt(masters, run, monkeypatch):
    servers = masters(1)
    occupy(servers, value="data")
    type_answer(monkeypatch, lambda: pytest.fail("prompted"))
    code, _, err = run(*urls(servers), "unlock", "--force", "r")
    assert (code, held(servers)) == (1, [b"data"])
    assert err.startswith("error: 'r' does not look like a lock")


def test_digest_from_status_releases_only_that_holder(masters, run, run_json):
    servers = masters(1)
    occupy(servers, "app:r", "a" * 22)
    occupy(servers, "app:r::rlpermit:2", "b" * 22)
    options = [*urls(servers), "--prefix=app:"]
    first, second = re.findall(r"digest (\w+)", run(*options, "status", "r")[1])

    code, facts = run_json(*options, "unlock", "--force", "r", "--holder", second)
    assert (code, [each["digest"] for each in facts["holders"]]) == (0, [second])
    code, facts = run_json(*options, "unlock", "--force", "r", "--holder", second)
    assert (code, facts["error"]) == (1, "not-held")
    assert servers[0].keys() == {b"app:r"}
    assert run(*options, "unlock", "--force", "r", "--holder", f" {first.upper()} ") == (0, "", "ok\n")
    nothing_left(servers)


@pytest.mark.parametrize("answer, value, code", [("y", "a", 0), ("n", "a", 1), ("y", "b", 1)])
def test_holder_is_confirmed_on_terminal(masters, run, run_json, monkeypatch, answer, value, code):
    servers = masters(1)
    occupy(servers, value="a" * 22)
    digest = run_json(*urls(servers), "status", "r")[1]["holders"][0]["digest"]

    def hand_off_and_answer():
        occupy(servers, value=value * 22)
        return answer

    type_answer(monkeypatch, hand_off_and_answer)
    found, _, err = run(*urls(servers), "unlock", "--force", "r", "--holder", digest)
    assert f"\nRelease holder {digest} of r? [y/N] " in err
    assert (found, held(servers)) == (code, [value.encode() * 22 if code else None])


@pytest.mark.parametrize("digest", ["", "0123abcd", "null"])
def test_invalid_digest_never_means_everyone(masters, run_json, digest):
    servers = masters(1)
    occupy(servers, value="a" * 22)
    code, facts = run_json(*urls(servers), "unlock", "--force", "r", "--holder", digest)
    assert (code, facts["error"], held(servers)) == (2, "usage", [b"a" * 22])
    assert f"16 hexadecimal digits, not '{digest}'" in facts["message"]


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


@pytest.mark.parametrize(
    "words, message",
    [([], "requires the KEY"), (["key", "--force"], "not both"), (["key", "--holder="], "requires --force")],
)
def test_usage_error_says_what_is_wrong(run, words, message):
    code, _, err = run("--redis=redis://h", "unlock", "r", *words)
    assert code == 2
    assert message in err
