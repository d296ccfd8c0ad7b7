"""A mutex without a timeout waits out an outage, but fails if the servers reject the client's credentials or setup."""

from __future__ import annotations

import contextlib
import socketserver
import ssl
import threading
from concurrent.futures import Future
from types import SimpleNamespace

import pytest

from redlock import QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, nothing_left
from support.scripted import NIL, OK, DelayedReply
from support.servers import ServerKind, wait_until

FAIL_FAST = 3.0  # seconds; the limit on a slow machine, not a measurement
PROTOCOLS = [pytest.param(2, marks=pytest.mark.slow), 3]


def start(call):
    """Return the future of a call. It runs in a daemon thread, so that an endless wait only fails the test."""
    future = Future()

    def run():
        try:
            future.set_result(call())
        except QuorumUnavailable as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@pytest.fixture
def assert_rejected(interface, masters):
    """Checks that a mutex fails fast if two of three servers reject the client, and reports which ones and why."""

    def check(places, urls, reason, db=0):
        (healthy,) = masters(1)
        mutex = interface.redlock([*urls, healthy.url]).mutex("r")
        with pytest.raises(QuorumUnavailable) as caught:
            start(mutex.acquire).result(FAIL_FAST)
        failed = dict(caught.value.failed)
        for name in (f"{place.host}:{place.port}/{db}" for place in places):
            assert reason in failed[name]
            assert f"{name}: {failed[name]}".rstrip(".") in str(caught.value)
        assert "canary" not in str(caught.value)
        nothing_left([healthy])

    return check


@pytest.mark.parametrize(
    "credentials, protocol, reason",
    [(":canary@", 3, "WRONGPASS"), (":canary@", 2, "WRONGPASS"), ("", 3, "NOAUTH"), ("", 2, "NOAUTH")],
)
def test_wrong_or_missing_password_fails_fast(assert_rejected, spawn, credentials, protocol, reason):
    servers = [spawn(password="right") for _ in range(2)]
    assert_rejected(
        servers, [f"redis://{credentials}{each.host}:{each.port}?protocol={protocol}" for each in servers], reason
    )


def test_denied_key_fails_fast(assert_rejected, spawn):
    servers = [spawn("--user", "locker", "on", ">canary", "~lock:*", "+@all") for _ in range(2)]
    assert_rejected(servers, [each.url.replace("//", "//locker:canary@") for each in servers], "NOPERM")


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(
    "settings, reason",
    [
        (("--databases", "1"), "DB index"),
        (("--user", "default", "on", "nopass", "~*", "+@all", "-select"), "no permissions"),
        (("--cluster-enabled", "yes"), ""),
        (("--rename-command", "SELECT", ""), "unknown command"),
        (("--requirepass", "right"), ""),
    ],
    ids=["missing", "forbidden", "cluster", "disabled", "password"],
)
def test_rejected_database_fails_fast(assert_rejected, spawn, settings, reason, protocol):
    servers = [spawn(*settings) for _ in range(2)]
    assert_rejected(servers, [f"redis://{each.host}:{each.port}/1?protocol={protocol}" for each in servers], reason, 1)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_denied_select_fails_fast(assert_rejected, spawn, protocol):
    # The error repeats the name of the user, which must not be read as "too many connections".
    servers = [spawn("--user", "connections", "on", ">canary", "~*", "+@all", "-select") for _ in range(2)]
    urls = [f"redis://connections:canary@{each.host}:{each.port}/1?protocol={protocol}" for each in servers]
    assert_rejected(servers, urls, "no permissions", 1)


def test_untrusted_server_certificate_fails_fast(assert_rejected, spawn, make_tls_proxy, authority, other_authority):
    places = [make_tls_proxy(spawn(), other_authority.server) for _ in range(2)]
    assert_rejected(places, [f"{each.url}?ssl_ca_certs={authority.ca}" for each in places], "UnknownIssuer")


@contextlib.contextmanager
def requiring_client_certificate(authority, version):
    """Reject each handshake with an alert, as Redis does. `make_tls_proxy` would only close the connection."""
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=authority.ca)
    context.load_cert_chain(authority.server)
    context.maximum_version = version
    context.verify_mode = ssl.CERT_REQUIRED

    def reject(connection, *_):
        with contextlib.suppress(OSError):
            context.wrap_socket(connection, server_side=True).close()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), reject) as server:
        server.daemon_threads = True
        start(lambda: server.serve_forever(0.01))
        try:
            yield SimpleNamespace(host="127.0.0.1", port=server.server_address[1])
        finally:
            server.shutdown()


@pytest.mark.parametrize("settings", ["protocol=3", "protocol=2", "protocol=2&password=any"])
@pytest.mark.parametrize(
    "version, reason", [(ssl.TLSVersion.TLSv1_3, "CertificateRequired"), (ssl.TLSVersion.TLSv1_2, "client certificate")]
)
def test_missing_client_certificate_fails_fast(assert_rejected, authority, settings, version, reason):
    with (
        requiring_client_certificate(authority, version) as one,
        requiring_client_certificate(authority, version) as two,
    ):
        urls = [f"rediss://{each.host}:{each.port}?ssl_ca_certs={authority.ca}&{settings}" for each in (one, two)]
        assert_rejected([one, two], urls, reason)


@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize("password", [pytest.param(None, marks=pytest.mark.slow), "right"])
def test_maxclients_error_is_retried(interface, spawn, password, protocol):
    server = spawn(password=password)
    wait_until(lambda: server.info("connected_clients") == 1)
    server.admin.config_set("maxclients", 1)
    mutex = interface.redlock([f"{server.url}?protocol={protocol}"]).mutex("r")
    call = start(mutex.acquire)
    wait_until(lambda: call.done() or server.info("rejected_connections") >= 3, HANG_TIMEOUT)
    assert not call.done()
    server.admin.config_set("maxclients", 100)
    assert call.result(HANG_TIMEOUT)
    with mutex.lease:
        assert server.get("r") == mutex.lease.key


@pytest.mark.parametrize(
    "reply",
    [
        pytest.param(b"-ERR backend temporarily unavailable\r\n", marks=pytest.mark.slow),
        b"-ERR authentication of canary timed out\r\n",
        pytest.param(b"-LOADING please wait\r\n", marks=pytest.mark.slow),
    ],
)
def test_transient_auth_error_is_retried(interface, scripted, caplog, reply):
    server = scripted(lambda _: reply)
    mutex = interface.redlock([f"redis://:canary@{server.host}:{server.port}?protocol=2"]).mutex("r")
    call = start(mutex.acquire)
    wait_until(lambda: call.done() or server.connections >= 3, HANG_TIMEOUT)
    assert not call.done()
    server.script = lambda _: None
    assert call.result(HANG_TIMEOUT)
    mutex.release()
    assert "cannot check the password" in caplog.text
    assert "canary" not in caplog.text


@pytest.mark.parametrize("reply", [b"-ERR access denied\r\n", b"-canary is no valid token\r\n"])
def test_nonstandard_auth_error_fails_fast(assert_rejected, scripted, reply):
    servers = [scripted(lambda _: reply) for _ in range(2)]
    assert_rejected(servers, [f"redis://:canary@{each.host}:{each.port}?protocol=2" for each in servers], "password")


@pytest.mark.parametrize("name", ["AUTH", "SELECT"])
def test_unconfirmed_auth_or_select_prevents_lock(scripted, name):
    server = scripted(lambda command: NIL if command.name == name else None)
    assert Redlock([f"redis://:canary@{server.host}:{server.port}/1?protocol=2"], 1, 0.002).lock("r", TTL_MS) is False
    assert not server.named("SET")


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_nonstandard_select_error_fails_fast(assert_rejected, scripted, protocol):
    reply = b"-ERR Only 0th database is supported! Selected DB: 1\r\n"
    servers = [scripted(lambda command: reply if command.name == "SELECT" else None) for _ in range(2)]
    assert_rejected(servers, [f"redis://{each.host}:{each.port}/1?protocol={protocol}" for each in servers], "0th", 1)


@pytest.mark.parametrize("protocol", PROTOCOLS)
def test_select_error_during_outage_is_retried(interface, scripted, protocol):
    server = scripted(lambda command: None if command.name == "HELLO" else b"-ERR internal error\r\n")
    mutex = interface.redlock([f"redis://{server.host}:{server.port}/1?protocol={protocol}"]).mutex("r")
    call = start(mutex.acquire)
    wait_until(lambda: call.done() or server.connections >= 3, HANG_TIMEOUT)
    assert not call.done()
    server.script = lambda _: None
    assert call.result(HANG_TIMEOUT)
    mutex.release()


@pytest.mark.slow
def test_slow_auth_uses_connect_timeout(scripted):
    server = scripted(lambda command: DelayedReply(1.0, OK) if command.name == "AUTH" else None)
    query = f"protocol=2&socket_timeout=0.5&socket_connect_timeout={HANG_TIMEOUT}"
    with Redlock([f"redis://:canary@{server.host}:{server.port}?{query}"]).mutex("r", timeout=HANG_TIMEOUT):
        assert server.named("AUTH")


def test_disabled_auth_fails_fast_without_leaking_password(assert_rejected, spawn):
    servers = [spawn("--rename-command", "AUTH", "") for _ in range(2)]
    urls = [f"redis://:canary@{each.host}:{each.port}?protocol=2" for each in servers]
    assert_rejected(servers, urls, "password")


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
@pytest.mark.parametrize("path, db", [("", 0), ("/2", 2)])
def test_forbidden_database_is_named_as_the_cause(interface, spawn, path, db):
    server = spawn("--user", "app", "on", ">canary", "~*", "+@all", "db=3")
    url = f"redis://app:canary@{server.host}:{server.port}"
    with pytest.raises(QuorumUnavailable, match=f"/{db}: the user may not use this database; ") as caught:
        start(interface.redlock([url + path]).mutex("r").acquire).result(HANG_TIMEOUT)
    assert "+eval" not in str(caught.value)
    with interface.redlock([f"{url}/3"]).mutex("r") as lease:
        assert lease.owned()
