"""With --json, every failure has the same fields, and a condition has the same error code in every subcommand."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import get_args

import pytest

from redlock.cli.output import ErrorCode
from support.command import WORDS, run_cli, urls
from support.locks import occupy, with_long_timeout

LOCK = ["lock", "r", "20s", "--retry-count=0"]
RUN = ["run", "r", "--", "true"]
EXTEND = ["extend", "r", "key", "20s"]
UNLOCK = ["unlock", "r", "key"]
FORCE = ["unlock", "--force", "r"]


@pytest.fixture
def failure(run):
    """Run a subcommand that fails, check the fields that every failure has, and return its JSON."""

    def call(servers, words):
        if words[0] == "run":
            code, _, text = run_cli("--json", *urls(servers), *words)
        else:
            code, text, _ = run("--json", *urls(servers), *words)
        result = json.loads(text)
        assert code != 0
        assert " " in result["message"]
        assert all(reply.keys() == {"server", "reply"} for reply in result["replies"])
        assert result.keys() <= {"error", "message", "replies", "name", "reason", "exit_code"}
        return result

    return call


def test_documented_codes_match_cli():
    page = (Path(__file__).parents[2] / "docs" / "cli.md").read_text()
    (table,) = re.findall(r"^\| `error` .*?\n(.*?)\n\n", page, re.MULTILINE | re.DOTALL)
    first_column = "".join(row.split("|")[1] for row in table.splitlines())
    assert set(re.findall(r"`(.*?)`", first_column)) == set(get_args(ErrorCode))


@pytest.mark.parametrize("words", [LOCK, RUN], ids=" ".join)
def test_conflict_is_contended(masters, failure, words):
    servers = masters(1)
    occupy(servers)
    result = failure(servers, words)
    assert (result["error"], result["replies"][0]["reply"]) == ("contended", "refused")


@pytest.mark.parametrize("words", [LOCK, RUN, EXTEND, UNLOCK, FORCE, ["status", "r"], ["list"]], ids=" ".join)
def test_outage_is_unavailable(failure, words):
    result = failure([SimpleNamespace(url="redis://127.0.0.1:1")], words)
    assert (result["error"], result["replies"][0]["server"]) == ("unavailable", "127.0.0.1:1/0")


def test_doctor_reports_unreachable_server_as_unavailable(run_json):
    (server,) = run_json("doctor", "redis://127.0.0.1:1")[1]["servers"]
    assert server["error"] == "unavailable"
    assert "refused" in server["message"]


@pytest.mark.parametrize("words", [EXTEND, UNLOCK, FORCE], ids=" ".join)
def test_missing_lock_is_not_held(masters, failure, words):
    assert failure(masters(1), words)["error"] == "not-held"


@pytest.mark.parametrize("words", [EXTEND, UNLOCK], ids=" ".join)
def test_wrong_lock_value_is_not_held(masters, failure, words):
    servers = masters(1)
    occupy(servers)
    assert failure(servers, words)["error"] == "not-held"


def test_lock_deleted_during_run_is_lost(masters, failure):
    servers = [with_long_timeout(masters(1)[0])]  # a release that times out reports no loss
    result = failure(servers, ["run", "r", "--", *WORDS, *urls(servers), "--quiet", *FORCE])
    assert (result["error"], result["reason"]) == ("lost", "expired")
    assert "exit_code" in result


def test_missing_program_is_cannot_run(masters, failure):
    assert failure(masters(1), ["run", "r", "--", "/nonexistent"])["error"] == "cannot-run"


def test_denied_token_is_fencing_unavailable(spawn, failure):
    server = spawn("--rename-command", "TIME", "")
    assert failure([server], ["run", "--fencing", "r", "--", "true"])["error"] == "fencing-unavailable"


def test_forced_release_of_data_is_not_a_lock(masters, failure):
    (server,) = masters(1)
    server.admin.set("r", "data")
    assert failure([server], FORCE)["error"] == "not-a-lock"


@pytest.mark.parametrize("answer, code", [("n", "declined"), ("y", "new-holder")])
def test_prompt_has_code_for_each_refusal(masters, failure, monkeypatch, answer, code):
    servers = masters(1)

    def lock_and_answer():
        occupy(servers, value="k" * 22)
        return answer

    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True, readline=lock_and_answer))
    assert failure(servers, FORCE)["error"] == code


@pytest.mark.parametrize(
    "words",
    [["status", ""], ["unlock", "--force", ""], ["unlock", "r"], ["run", "--shared", "--fencing", "r", "--", "true"]],
    ids=" ".join,
)
def test_invalid_input_is_usage(masters, failure, words):
    assert failure(masters(1), words)["error"] == "usage"


@pytest.mark.parametrize("words", [["lock", "r"], ["extend", "r", "key"]], ids=["lock", "extend"])
def test_small_bare_ttl_is_json_warning(masters, run, words):
    _, out, err = run("--json", *urls(masters(1)), *words, "60")
    assert json.loads(out)["name"] == "r"
    assert json.loads(err.splitlines()[0]) == {"warning": "60 means 60 milliseconds; write 60s for seconds, or 60ms"}


def test_duplicate_server_is_json_warning(masters, run):
    (server,) = masters(1)
    _, _, err = run("--json", "--redis", f"{server.url}/0", "--redis", f"{server.url}/1", "status", "r")
    assert "several databases" in json.loads(err)["warning"]
