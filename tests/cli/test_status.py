"""`redlock status`."""

from __future__ import annotations

import re

import pytest

from redlock import Redlock
from redlock._core.types import digest
from support.command import command, urls
from support.locks import nothing_left
from support.servers import wait_until

pytestmark = pytest.mark.once

TTL = "20s"


def place(server):
    return f"127.0.0.1:{server.port}/0"


# -- status ------------------------------------------------------------------------------------------------------------


def test_status_shows_the_holder_and_the_remaining_time(masters, run, decoded):
    servers = masters(3)
    with Redlock([server.url for server in servers]).mutex("r", ttl=20, renew=False) as lease:
        code, facts = decoded(*urls(servers), "status", "r")
        assert (code, facts["name"], facts["held"], facts["holder"], facts["majority"]) == (
            0,
            "r",
            True,
            digest(lease.key),
            2,
        )
        assert 0 < facts["ttl_ms"] <= 20_000
        assert [each["server"] for each in facts["servers"]] == [place(server) for server in servers]
        code, out, err = run(*urls(servers), "status", "r")
        assert (code, err) == (0, "")
        assert re.match(rf"r: held by {digest(lease.key)}, \d+\.\ds left\n\nSERVER +HOLDER +LEFT\n", out)
        assert lease.key.decode() not in out
    nothing_left(servers)
    assert decoded(*urls(servers), "status", "r")[0] == 1
    assert run(*urls(servers), "status", "r")[1].startswith("r: free\n")


def test_status_needs_a_majority_for_one_holder(masters, decoded):
    servers = masters(3)
    for server, key in zip(servers, ("one", "two", "three"), strict=True):
        server.admin.set("r", key, px=20_000)
    code, facts = decoded(*urls(servers), "status", "r")
    assert (code, facts["held"], facts["holder"], facts["ttl_ms"]) == (1, False, None, None)


def test_status_shows_how_long_a_majority_will_have_the_key(masters, decoded):
    servers = masters(3)
    for server, ttl in zip(servers, (10_000, 20_000, 30_000), strict=True):
        server.admin.set("r", "key", px=ttl)
    assert 15_000 < decoded(*urls(servers), "status", "r")[1]["ttl_ms"] <= 20_000
    servers[1].admin.persist("r")
    assert 20_000 < decoded(*urls(servers), "status", "r")[1]["ttl_ms"] <= 30_000


def test_status_shows_how_many_clients_wait(masters, run, decoded):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", TTL)
    with command(*urls(servers), "lock", "r", TTL, "--retry-count=-1") as waiting:
        wait_until(lambda: decoded(*urls(servers), "status", "r")[1]["waiting"] == 1)
        assert " left, 1 in the queue\n" in run(*urls(servers), "status", "r")[1]
        run(*urls(servers), "unlock", "r", key.strip())
        assert waiting.wait(timeout=60) == 0


def test_status_exits_with_3_in_an_outage(masters, run, decoded):
    servers = masters(3)
    for server in servers[:2]:
        server.kill()
    code, facts = decoded(*urls(servers), "status", "r")
    assert (code, facts["held"]) == (3, None)
    assert [each["error"] is None for each in facts["servers"]] == [False, False, True]
    assert run(*urls(servers), "status", "r")[1].startswith("r: unknown: 1 of 3 servers answered\n")
