"""`redlock status` and `redlock list`."""

from __future__ import annotations

import os
import re
import socket
import sys
import time
from datetime import datetime
from types import SimpleNamespace

import pytest

from redlock.cli import status
from support.command import command, urls
from support.locks import TTL_MS, held, manager, nothing_left, occupy, warm
from support.servers import queue_key, wait_until

ME = f"{socket.gethostname()}:{os.getpid()}"
SINCE = r"since \d{4}-\d\d-\d\d \d\d:\d\d:\d\d UTC \([\d.]+m?s ago\)"


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


def test_status_shows_holder_and_acquisition_time(servers, dlm, run, run_json):
    with dlm.mutex("r", owner="worker-7") as lease:
        wait_until(lambda: all(held(servers)))
        code, facts = run_json(*urls(servers), "status", "r")
        assert (code, facts["name"], facts["held"], facts["owner"], facts["servers"]) == (0, "r", True, "worker-7", 3)
        assert datetime.fromisoformat(facts["since"]) == dlm.status("r").since
        assert (facts["holders"][0]["pid"], 0 < facts["remaining"] <= 30) == (os.getpid(), True)
        code, out, err = run(*urls(servers), "status", "r")
        assert (code, err) == (0, "")
        details = rf"\d+\.\ds left, on 3 of 3 servers, digest {facts['holders'][0]['digest']}"
        assert re.fullmatch(rf"r: held by worker-7 \({ME}\) {SINCE}, {details}\n", out)
        assert facts["waiters"] == []
        assert lease.key[-22:].decode() not in out + str(facts) + run(*urls(servers), "list")[1]
    assert run_json(*urls(servers), "status", "r") == (1, {"name": "r", "held": False, "holders": []})
    assert run(*urls(servers), "status", "r") == (1, "r: free\n", "")


@pytest.mark.slow
def test_waiter_count_is_labeled_as_processes(servers, run):
    _, key, _ = run(*urls(servers), "lock", "r", "5m")
    with command(*urls(servers), "run", "r", "--wait=forever", "--", "true") as waiting:
        assert waiting.stderr.readline().endswith("; waiting\n")
        wait_until(lambda: run(*urls(servers), "status", "r")[1].partition("\n")[0].endswith("; 1 process waiting"))
        wait_until(lambda: " 1 process " in run(*urls(servers), "list")[1])
        run(*urls(servers), "unlock", "r", key.strip())
        assert waiting.wait(timeout=60) == 0


def test_status_lists_waiters(masters, run, run_json):
    (server,) = masters(1)
    occupy([server], value="k" * 22)
    server.admin.zadd(queue_key("r"), {"w:0:redlock/web-1/7/1500/k": -2, "\x1b[2J": -1})
    head, first, second = run(*urls([server]), "status", "r")[1].splitlines()
    assert head.endswith("; 2 processes waiting")
    assert re.fullmatch(r"  waiter 1: web-1:7 since 1970-01-01 00:00:01 UTC \(\w+ ago\)", first)
    assert second == "  waiter 2: an unknown process"

    (listed,) = run_json(*urls([server]), "list")[1]["locks"]
    for facts in (listed, run_json(*urls([server]), "status", "r")[1]):
        known, unknown = facts["waiters"]
        assert known.pop("age") > 10**9
        assert known == {"host": "web-1", "pid": 7, "since": "1970-01-01T00:00:01.500000+00:00"}
        assert unknown == {"host": None, "pid": None, "since": None, "age": None}


@pytest.mark.parametrize("words", [["status", "r"], ["list"]])
def test_outage_exits_3_but_dead_minority_does_not(servers, dlm, run, words):
    assert dlm.lock("r", TTL_MS)
    wait_until(lambda: all(held(servers)))
    servers[0].kill()
    assert run(*urls(servers), *words)[0] == 0
    servers[1].kill()
    code, out, err = run(*urls(servers), *words)
    assert (code, out) == (3, "")
    assert err.startswith("error: cannot use a majority of the Redis servers\n  127.0.0.1:")


def test_list_shows_only_locks(servers, dlm, run, run_json):
    assert run(*urls(servers), "list") == (0, "no locks\n", "")
    for server in servers:
        server.admin.set("cache", "data", px=TTL_MS)
    with dlm.mutex("done", min_hold=60):
        pass
    semaphore = dlm.semaphore("exports", 2)
    with semaphore, semaphore:
        time.sleep(0.002)  # locks that were acquired in the same millisecond are listed by name
        with dlm.mutex("\x1b[2J\nname"):
            lines = [re.split(r"  +", line.strip()) for line in run(*urls(servers), "list")[1].splitlines()]
        assert lines[0] == ["NAME", "HOLDER", "AGE", "LEFT", "WAITING", "SERVERS"]
        assert [line[1] for line in lines[1:]] == [f"min_hold of {ME}", "2 holders", ME, ME, ME]
        assert [line[0] for line in (*lines[1:3], lines[5])] == ["done", "exports", "\\x1b[2J\\nname"]
        (facts,) = run_json(*urls(servers), "list", "ex*")[1]["locks"]
        assert sorted(holder["permit"] for holder in facts["holders"]) == [1, 2]
    assert re.match(rf"done: released by {ME}, kept by min_hold {SINCE}", run(*urls(servers), "status", "done")[1])


def test_ambiguous_value_is_marked_unverified(servers, dlm, run, run_json):
    for server in servers:
        server.admin.set("session:1", "Zq3hVnXw8TkLmB0aYcR7sA", px=TTL_MS)  # from secrets.token_urlsafe(16)
    assert dlm.lock("plain", TTL_MS)
    with dlm.mutex("leased"):
        states = {each["name"]: each["holders"][0]["state"] for each in run_json(*urls(servers), "list")[1]["locks"]}
        assert states == {"leased": "held", "plain": "unverified", "session:1": "unverified"}
        rows = run(*urls(servers), "list")[1].splitlines()
        assert [row.split()[0] for row in rows if "unverified" in row] == ["plain", "session:1"]
    assert "held by lock() or other data (unverified, " in run(*urls(servers), "status", "session:1")[1]


@pytest.mark.parametrize("is_terminal", [False, True])
def test_list_shows_progress_only_on_terminal(servers, run, monkeypatch, is_terminal):
    monkeypatch.setattr(status, "PROGRESS_DELAY", 0)
    monkeypatch.setattr(type(sys.stderr), "isatty", lambda _: is_terminal, raising=False)
    err = run(*urls(servers), "list")[2]
    assert re.fullmatch(r"\rscanning: 3,000 keys so far\r +\r" if is_terminal else "", err)


def test_force_unlock_lists_and_releases_permits(servers, dlm, run):
    semaphore = dlm.semaphore("exports", 3, renew=False)
    leases = {lease.name: lease for lease in (semaphore.acquire() for _ in range(3))}
    leases["exports"].release()
    code, _, err = run(*urls(servers), "unlock", "--force", "exports")
    assert (code, err.splitlines()[0]) == (0, "exports: 2 permits held")
    assert sorted(re.findall(rf"permit (\d): held by {ME}", err)) == ["2", "3"]
    nothing_left(servers)


def test_force_unlock_aborts_if_holder_changes_during_prompt(servers, dlm, run, monkeypatch):
    old, new = dlm.lock("r", TTL_MS), []

    def answer():
        dlm.unlock(old)
        new.append(dlm.lock("r", TTL_MS))
        return "y\n"

    monkeypatch.setattr(sys, "stdin", SimpleNamespace(isatty=lambda: True, readline=answer))
    code, _, err = run(*urls(servers), "unlock", "--force", "r")
    assert (code, err.endswith("failed: the lock has since changed hands\n")) == (1, True)
    assert dlm.extend(new[0], TTL_MS)


def test_force_unlock_does_not_delete_other_data(servers, run):
    for server in servers:
        server.admin.set("orders", "data")
    code, out, err = run(*urls(servers), "unlock", "--force", "orders")
    assert (code, out) == (1, "")
    assert re.fullmatch(r"error: 'orders' does not look like a lock .* string that never expires.* DEL .orders.\n", err)
    assert [server.get("orders") for server in servers] == [b"data"] * 3
    holder = "another program (the key contains a Redis string that this library did not write)"
    assert f"held by {holder}, never expires" in run(*urls(servers), "status", "orders")[1]


@pytest.mark.parametrize("subcommand", ["list", "status"])
@pytest.mark.parametrize("scheme", ["redis", "valkeys", "redis+sentinel"])
def test_server_url_is_rejected_as_lock_name(servers, dlm, run, monkeypatch, subcommand, scheme):
    monkeypatch.setenv("REDLOCK_URLS", " ".join(server.url for server in servers))
    with dlm.mutex("https://example.org/"):
        code, out, err = run(subcommand, f"{scheme}://:Secret@host")
        assert (code, out) == (2, "")
        assert "--redis URL" in err
        assert "Secret" not in err
        assert run(subcommand, "https://example.org/")[0] == 0
