"""`redlock extend`."""

from __future__ import annotations

from support.command import urls

TTL = "20s"


# -- extend ------------------------------------------------------------------------------------------------------------


def test_extend_increases_ttl(masters, run):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", TTL)
    key = key.strip()
    assert run(*urls(servers), "extend", "r", key, "1h") == (0, "", "ok\n")
    assert sum(server.admin.pttl("r") > 3_000_000 for server in servers) >= 2
    run(*urls(servers), "unlock", "r", key)
    assert run(*urls(servers), "extend", "r", key, "1h") == (1, "", "failed: the lock is no longer held\n")


def test_extend_never_shortens_lock(masters, run):
    servers = masters(1)
    key = run(*urls(servers), "lock", "r", "1h")[1].strip()
    assert run(*urls(servers), "extend", "r", key, TTL) == (0, "", "ok\n")
    assert servers[0].admin.pttl("r") > 3_000_000
    manual = " ".join(run("extend", "--help")[1].split())
    assert "Ensure that at least TTL remains on a lock. Never shortens the lock." in manual
    assert "TTL keep the lock for at least this long" in manual


def test_extend_with_wrong_key_exits_1(masters, run):
    servers = masters(1)
    run(*urls(servers), "lock", "r", TTL)
    assert run(*urls(servers), "extend", "r", "wrong", "1h") == (1, "", "failed: another client holds the lock\n")


def test_extend_exits_3_in_outage(masters, run):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", TTL)
    for server in servers[:2]:
        server.kill()
    code, out, err = run(*urls(servers), "extend", "r", key.strip(), "1h")
    assert (code, out) == (3, "")
    assert err.startswith("error: cannot use a majority of the Redis servers\n")
