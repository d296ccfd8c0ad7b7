"""`redlock watch` and `redlock bench`."""

from __future__ import annotations

import re

import pytest

from redlock import Redlock
from redlock._cli import watch
from redlock._core.types import digest
from support.command import urls
from support.locks import nothing_left

pytestmark = pytest.mark.once


def place(server):
    return f"127.0.0.1:{server.port}/0"


# -- watch and bench ---------------------------------------------------------------------------------------------------


def test_watch_shows_servers_and_locks(masters, run, decoded):
    servers = masters(3)
    with Redlock([server.url for server in servers]).mutex("lock:one", ttl=20, renew=False, fencing=True) as lease:
        servers[0].admin.set("lock:rest", "left behind", px=20_000)
        servers[0].admin.set("lock:no end", "not a lock")
        servers[0].admin.rpush("lock:list", "not a lock")
        servers[0].admin.set("other", "not asked for", px=20_000)
        code, facts = decoded(*urls(servers), "watch", "lock:*", "--count=1")
        assert code == 0
        assert [each["server"] for each in facts["servers"]] == [place(server) for server in servers]
        assert [each["error"] for each in facts["servers"]] == [None] * 3
        one, rest = facts["locks"]
        assert (one["name"], one["holder"]) == ("lock:one", digest(lease.key))
        assert one["servers"] >= 2
        assert 0 < one["ttl_ms"] <= 20_000
        assert (rest["name"], rest["holder"], rest["servers"]) == ("lock:rest", None, 1)
        _, out, _ = run(*urls(servers), "watch", "--count=2", "--interval=10ms")
        assert out.count("lock:one") == 2
        assert lease.key.decode() not in out


def test_watch_continues_if_one_server_is_down(masters, decoded):
    servers = masters(3)
    servers[1].kill()
    code, facts = decoded(*urls(servers), "watch", "--count=1")
    assert code == 0
    assert [each["error"] is None for each in facts["servers"]] == [True, False, True]


def test_watch_exits_with_3_without_a_majority(masters, run):
    servers = masters(1)
    servers[0].kill()
    assert run(*urls(servers), "watch", "--count=1")[0] == 3


@pytest.mark.parametrize("option", ["watch --count 0", "watch --count -1", "watch --limit 0", "doctor --samples 0"])
def test_counts_below_1_are_usage_errors(run, option):
    subcommand, name, number = option.split()
    code, out, err = run("--redis", "redis://127.0.0.1:1", subcommand, name, number)
    assert (code, out) == (2, "")
    assert f"argument {name}: {number}: expected a number from 1" in err


def test_watch_escapes_control_characters_in_names(masters, run):
    (server,) = masters(1)
    server.admin.set("\x1b[2J\nname", "key", px=20_000)
    _, out, _ = run(*urls([server]), "watch", "--count=1")
    assert "\x1b" not in out
    assert "\\x1b[2J\\nname" in out


def test_watch_shows_no_more_locks_than_its_limit(masters, run):
    (server,) = masters(1)
    for number in range(30):
        server.admin.set(f"lock:{number:02}", "key", px=20_000)
    _, out, _ = run(*urls([server]), "watch", "--count=1", "--limit=10")
    assert len(re.findall(r"^lock:\d\d ", out, re.MULTILINE)) == 10
    assert "... and " in out


def test_watch_finds_each_lock_on_all_servers_if_there_are_more_than_its_limit(masters, decoded, monkeypatch):
    monkeypatch.setattr(watch, "BATCH", 10)
    servers = masters(3)
    for server in servers:
        for number in range(100):
            server.admin.set(f"lock:{number}", "key", px=20_000)
    _, facts = decoded(*urls(servers), "watch", "--count=1", "--limit=10")
    assert {each["servers"] for each in facts["locks"]} == {3}


def test_bench_measures_and_leaves_no_keys(masters, run, decoded):
    servers = masters(3)
    code, facts = decoded(*urls(servers), "bench", "--time=200ms")
    assert (code, facts["failed"]) == (0, 0)
    assert facts["rounds"] > 0
    for step in ("lock", "extend", "unlock", "lock + unlock"):
        figures = facts["ms"][step]
        assert 0 < figures["p50"] <= figures["p90"] <= figures["p99"] <= figures["p100"]
    nothing_left(servers)
    assert "lock + unlock" in run(*urls(servers), "bench", "--time=100ms")[1]


def test_bench_exits_with_3_in_an_outage(masters, run):
    servers = masters(3)
    for server in servers[:2]:
        server.kill()
    code, out, err = run(*urls(servers), "bench", "--time=100ms")
    assert (code, out) == (3, "")
    assert err.startswith("error: no majority of the servers answered\n  127.0.0.1:")
