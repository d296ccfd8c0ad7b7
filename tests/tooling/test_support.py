"""Tests of the test support code: servers, proxy, scripted servers, TLS and ports."""

from __future__ import annotations

import itertools
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path
from subprocess import PIPE
from textwrap import dedent

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from support.background import _FIRST, BUS, free_port, reserve_port
from support.locks import HANG_TIMEOUT
from support.processes import is_gone, state
from support.proxy import Mode, syn_black_hole
from support.scripted import NIL, Action, DelayedReply
from support.servers import NO_SETINFO, ServerKind, ServerPool, wait_until

VERSIONS = {ServerKind.REDIS62: (6, 2), ServerKind.REDIS82: (8, 2), ServerKind.VALKEY91: (9, 0)}


def client_of(place, **options) -> redis.Redis:
    """Return a redis-py client of a server, proxy or script. The client never retries."""
    settings = {"protocol": 2, "retry": Retry(NoBackoff(), 0), "socket_timeout": HANG_TIMEOUT, **NO_SETINFO}
    return redis.Redis(host=place.host, port=place.port, **settings | options)


def assert_no_reply(client, *words):
    """Send a command on a single-connection client, and check that the connection stays open without a reply."""
    client.connection.send_command(*words)
    assert not client.connection.can_read(timeout=0.2)


# -- servers -----------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_server_has_expected_version(masters, kind):
    (server,) = masters(1)
    field = "valkey_version" if kind is ServerKind.VALKEY91 else "redis_version"
    assert tuple(map(int, server.info(field).split("."))) >= VERSIONS[kind]
    assert server.url == f"redis://127.0.0.1:{server.port}"


def test_second_masters_call_raises_and_keeps_keys(masters, servers):
    servers[0].admin.set("k", "v")
    with pytest.raises(RuntimeError, match="already called"):
        masters(1)
    assert servers[0].get("k") == b"v"


@pytest.fixture
def pool():
    pool = ServerPool()
    yield pool
    pool.stop()


@pytest.mark.all_server_kinds
def test_pool_resets_server(pool, kind):
    (server,) = pool.take(kind, 1)
    server.admin.set("k", "v")
    server.admin.config_set("maxmemory", "1mb")
    server.admin.config_set("min-replicas-to-write", "3")
    server.admin.execute_command("ACL", "SETUSER", "someone", "on", "nopass", "~*", "+get")
    server.admin.config_set("requirepass", "secret")
    (again,) = pool.take(kind, 1)
    assert again is server
    assert again.keys() == set()
    assert again.admin.acl_users() == ["default"]
    assert again.admin.config_get("maxmemory") == {"maxmemory": "0"}
    assert client_of(again).set("k", "v")


@pytest.mark.parametrize("fault", ["kill", "freeze"])
def test_pool_revives_killed_or_frozen_server(pool, kind, fault):
    (server,) = pool.take(kind, 1)
    getattr(server, fault)()
    (again,) = pool.take(kind, 1)
    assert again is server
    assert client_of(again).ping()


@pytest.mark.linux
def test_server_ignores_signals_to_test_group_but_ends_with_test_process(kind):
    source = f"""
        import os, signal, sys
        sys.path.insert(0, {str(Path(__file__).parents[1])!r})
        from support.servers import Server, ServerKind
        os.setsid()
        server = Server(ServerKind.{kind.name})
        server.freeze()
        os.killpg(0, signal.SIGCONT)
        print(server.pid, server.directory, flush=True)
        input()
        os.killpg(0, signal.SIGKILL)
    """
    with subprocess.Popen([sys.executable, "-c", dedent(source)], stdin=PIPE, stdout=PIPE, text=True) as test:
        pid, directory = test.stdout.readline().split()
        state_after_signal = state(int(pid))
        test.communicate("\n")
    shutil.rmtree(directory)
    assert state_after_signal == "T"
    wait_until(lambda: is_gone(int(pid)))


def test_frozen_server_is_unresponsive_until_thawed(masters):
    (server,) = masters(1)
    client = client_of(server, socket_timeout=0.2)
    server.freeze()
    with pytest.raises(redis.TimeoutError):
        client.set("k", "v")
    server.thaw()
    assert client_of(server).ping()


def test_killed_server_restarts_empty_on_same_port(masters):
    (server,) = masters(1)
    server.admin.set("k", "v")
    port = server.port
    server.kill()
    with pytest.raises(redis.ConnectionError):
        client_of(server).ping()
    server.restart()
    assert server.port == port
    assert server.keys() == set()


def test_killed_server_with_aof_keeps_its_keys(spawn):
    server = spawn(aof=True)
    server.admin.set("k", "v")
    server.restart()
    assert server.get("k") == b"v"


def test_connections_lists_only_other_clients(masters):
    (server,) = masters(1)
    assert server.connections() == []
    client = client_of(server, client_name="other")
    client.ping()
    assert [other["name"] for other in server.connections()] == ["other"]


# -- proxy -------------------------------------------------------------------------------------------------------------


@pytest.fixture
def proxied(masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    client = client_of(proxy, single_connection_client=True)
    assert client.ping()
    return server, proxy, client


def test_proxy_forwards_and_counts_bytes(proxied):
    server, proxy, client = proxied
    before = proxy.sent
    client.set("k", "v" * 100_000)
    assert server.get("k") == b"v" * 100_000
    assert 100_000 < proxy.sent - before < 100_100
    assert proxy.links[0].received == len(b"+PONG\r\n+OK\r\n")


@pytest.mark.parametrize("attribute", ["delay", "delay_requests", "jitter"])
def test_proxy_delays_requests_and_replies(proxied, attribute):
    _, proxy, _ = proxied
    setattr(proxy, attribute, 0.1)
    start = time.monotonic()
    with client_of(proxy) as client:
        for _ in range(3):
            client.ping()
    assert time.monotonic() - start > 0.05  # the sum of the seeded jitter is larger, too


def test_proxy_can_drop_all_traffic(proxied):
    server, proxy, client = proxied
    proxy.mode = Mode.SWALLOW
    assert_no_reply(client, "SET", "k", "v")
    assert server.keys() == set()


def test_proxy_can_drop_only_replies(proxied):
    server, proxy, client = proxied
    proxy.mode = Mode.SWALLOW_REPLIES
    assert_no_reply(client, "SET", "k", "v")
    wait_until(lambda: server.get("k") == b"v")


def test_proxy_can_deliver_single_bytes(proxied):
    _, proxy, _ = proxied
    client = client_of(proxy)
    proxy.mode, proxy.drip = Mode.DRIP, 0.01
    start = time.monotonic()
    assert client.ping()
    assert time.monotonic() - start > 0.1


def test_proxy_can_leave_connection_half_open(proxied):
    server, proxy, client = proxied
    proxy.mode = Mode.HALF_OPEN
    assert_no_reply(client, "PING")
    wait_until(lambda: server.connections() == [])


@pytest.mark.parametrize("end", ["reset", "close"])
def test_proxy_can_reset_and_close_connections(proxied, end):
    _, proxy, _ = proxied
    raw = socket.create_connection((proxy.host, proxy.port))
    raw.settimeout(5)
    raw.sendall(b"PING\r\n")
    assert raw.recv(100) == b"+PONG\r\n"
    getattr(proxy, end)()
    with raw:
        if end == "close":
            assert raw.recv(100) == b""
        else:
            with pytest.raises(ConnectionResetError):
                raw.recv(100)
    assert client_of(proxy).ping()


def test_proxy_refuses_and_accepts_again(proxied):
    _, proxy, _ = proxied
    proxy.refuse()
    with pytest.raises(redis.ConnectionError, match="refused"):
        client_of(proxy).ping()
    proxy.accept()
    assert client_of(proxy).ping()


def test_proxy_disconnects_if_server_is_dead(proxied):
    server, proxy, _ = proxied
    server.kill()
    with pytest.raises(redis.ConnectionError):
        client_of(proxy).ping()


@pytest.mark.linux("a backlog of 0")
def test_syn_black_hole_neither_accepts_nor_refuses():
    with syn_black_hole() as port, pytest.raises(TimeoutError):
        socket.create_connection(("127.0.0.1", port), timeout=0.3)


# -- scripts -----------------------------------------------------------------------------------------------------------


def test_scripted_server_follows_script(scripted):
    replies = iter([b"-LOADING wait\r\n", NIL, DelayedReply(0.2, b"+OK\r\n"), Action.SILENCE])
    server = scripted(lambda command: next(replies) if command.name == "SET" else None)
    with pytest.raises(redis.exceptions.BusyLoadingError):
        client_of(server).set("k", "v")
    assert client_of(server).set("k", "v") is None
    start = time.monotonic()
    assert client_of(server).set("k", "v")
    assert time.monotonic() - start >= 0.2
    assert_no_reply(client_of(server, single_connection_client=True), "SET", "k", "v")
    assert client_of(server).ping()


@pytest.mark.parametrize("act", [Action.CLOSE, Action.RESET])
def test_script_can_close_and_reset_the_connection(scripted, act):
    server = scripted(lambda _: act)
    with pytest.raises(redis.ConnectionError):
        client_of(server).ping()


# -- ports -------------------------------------------------------------------------------------------------------------


def test_free_port_skips_reserved_port(monkeypatch):
    # Other test sessions take ports, too. So the next port may not be free either.
    with reserve_port() as reserved:
        port = reserved.getsockname()[1]
        monkeypatch.setattr("support.background._PORTS", itertools.count(port - _FIRST))
        monkeypatch.setattr("os.getpid", lambda: 0)
        assert free_port() != port


def test_free_port_skips_busy_cluster_bus_port():
    port = free_port()
    assert port + BUS < 32_768  # where the kernel's ephemeral ports begin
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", port + 1 + BUS))
        assert free_port() != port + 1
