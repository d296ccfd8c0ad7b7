"""Replies that differ between server versions. Those of versions without a wheel were recorded from real servers."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Redlock
from redlock._redlock import EXTEND_SCRIPT, SHORTEN_SCRIPT
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, assert_refused, take
from support.servers import ServerKind, wait_until


def bulk(text):
    return b"$%d\r\n%b\r\n" % (len(text), text)


def redis_60(mode=b"standalone", role=b"master", *, may_hello=True):
    """Return a script that responds to HELLO as Redis 6.0.9 does."""

    def script(command):
        if command.name != "HELLO":
            return None
        if len(command.words) == 1:
            return b"-ERR wrong number of arguments for 'hello' command\r\n"
        if not may_hello and b"AUTH" not in command.words:
            return b"-NOPERM this user has no permissions to run the 'hello' command or its subcommand\r\n"
        version = command.words[1]
        fields = {
            b"server": bulk(b"redis"),
            b"version": bulk(b"6.0.9"),
            b"proto": b":%b\r\n" % version,
            b"id": b":4\r\n",
            b"mode": bulk(mode),
            b"role": bulk(role),
            b"modules": b"*0\r\n",
        }
        head = b"%7\r\n" if version == b"3" else b"*14\r\n"
        return head + b"".join(bulk(name) + value for name, value in fields.items())

    return script


@pytest.mark.parametrize("protocol", [b"2", b"3"])
@pytest.mark.parametrize("role", [b"master", b"replica"])
def test_redis_60_grants_locks_only_as_master(scripted, role, protocol):
    server = scripted(redis_60(role=role))
    dlm = Redlock([server.url + ("?protocol=2" if protocol == b"2" else "")], 1)
    assert bool(dlm.lock("r", TTL_MS)) == bool(server.keys) == (role == b"master")
    assert {command.words[1:] for command in server.named("HELLO")} == {(protocol,)}


@pytest.mark.parametrize("mode", [b"standalone", b"cluster"])
def test_redis_60_cluster_is_asked_for_its_shards(scripted, mode):
    server = scripted(redis_60(mode=mode))
    assert Redlock([server.url], 1).lock("r", TTL_MS)
    assert bool(server.named("CLUSTER")) == (mode == b"cluster")


@pytest.mark.parametrize("may_hello", [False, True])
def test_redis_60_user_without_hello_can_lock_and_is_warned(scripted, caplog, may_hello):
    server = scripted(redis_60(may_hello=may_hello))
    assert Redlock([f"redis://user:secret@{server.host}:{server.port}"], 1).lock("r", TTL_MS)
    assert ("+hello" in caplog.text) != may_hello


@pytest.mark.parametrize("uptime, is_granted", [(b"-3600", False), (b"-1", False), (b"0", False), (b"3600", True)])
def test_negative_uptime_is_quarantined(scripted, uptime, is_granted):
    """The server subtracts two readings of its wall clock, which may have been set back in between."""
    info = bulk(b"run_id:abc\r\nuptime_in_seconds:%b\r\n" % uptime)
    server = scripted(lambda command: info if command.name == "INFO" else None)
    assert bool(Redlock([server.url], 1, restart_guard=600).lock("r", TTL_MS)) == is_granted


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
def test_server_without_lua_grants_no_lease(spawn):
    server = spawn("--enable-module-command", "yes")
    take(Redlock([f"{server.url}/1"]), timeout=HANG_TIMEOUT).release()
    server.admin.module_unload("lua")
    assert "load the server's Lua module" in str(assert_refused(Redlock([server.url]), timeout=HANG_TIMEOUT))
    assert server.keys() == set()


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
@pytest.mark.parametrize("user", ["app", "backend"])
def test_denial_in_script_is_logged_for_any_username(spawn, caplog, user):
    """Since Redis 7.2, the error names the user. Proxies also mention a backend, but in transient errors."""
    server = spawn()
    server.admin.execute_command("ACL", "SETUSER", user, "on", ">pw", "~*", "+@all", "-zadd")
    server.admin.set("r", "another", px=10 * TTL_MS)
    dlm = Redlock([f"redis://{user}:pw@{server.host}:{server.port}?socket_timeout=5"])
    with ThreadPoolExecutor(1) as pool:
        waiter = pool.submit(take, dlm, ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False)
        try:
            wait_until(lambda: "the wait queue is unavailable" in caplog.text)
        finally:
            server.admin.delete("r")
        waiter.result().release()


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("left", [TTL_MS, 2 * 10**17])
def test_extension_keeps_very_long_ttl(spawn, left):
    server = spawn()
    dlm = Redlock([f"{server.url}?socket_timeout=5"])
    lock = dlm.lock("r", left)
    assert dlm.extend(lock, 1000)
    assert server.admin.pttl("r") > left / 2


@pytest.mark.parametrize("script", [EXTEND_SCRIPT, SHORTEN_SCRIPT], ids=["extend", "shorten"])
def test_scripts_pass_ttls_as_text(spawn, script):
    """Redis 7.2.4 converts the Lua number 100000000 to "1e+8", which PEXPIRE and SET reject."""
    server = spawn()
    only_text = """
        local function call(...)
            for _, word in ipairs({...}) do assert(type(word) == "string", "a number as an argument") end
            return redis.call(...)
        end
        local redis = {call = call, pcall = call}"""
    server.admin.set("r", "value", px=2 * 10**8)
    assert server.admin.eval(only_text + script, 1, "r", "value", 10**8)
    assert server.admin.pttl("r") > 10**7
