"""redis-py credential providers are called for each new connection, and never delay the other masters."""

from __future__ import annotations

import asyncio
import importlib.util
import logging
import subprocess
import sys
import threading

import pytest
import redis
import redis.asyncio

from redlock import AsyncRedlock, Lock, QuorumUnavailable, Redlock
from support.locks import TTL_MS, held, is_native, log_without_stalls, nothing_left, warm
from support.loops import run as run_in_loop
from support.servers import wait_until

pytest.importorskip("redis.credentials", reason="this redis-py has no credential providers")

USER = "worker"


class Tokens(redis.CredentialProvider):
    """Returns the credentials that the servers accept now, and counts its calls."""

    def __init__(self, *credentials):
        self.credentials = credentials
        self.calls, self._counting = 0, threading.Lock()

    def get_credentials(self):
        with self._counting:  # each connection calls from its own thread
            self.calls += 1
        return self.credentials


class Broken(redis.CredentialProvider):
    """Raises an error or returns invalid credentials."""

    def __init__(self, result):
        self.result = result

    def get_credentials(self):
        if isinstance(self.result, BaseException):
            raise self.result
        return self.result


def grant(server, token):
    """Let the user authenticate with this token only."""
    server.admin.execute_command("ACL", "SETUSER", USER, "on", "resetpass", f">{token}", "~*", "+@all", "&*")


def disconnect_all(server):
    """Close all connections, as a server does when a token has expired."""
    server.admin.client_kill_filter(_type="normal", skipme=True)


def run_bare(program, *arguments):
    """Run a program in another process and return its output."""
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.fixture
def three(masters):
    """Three servers with a user that authenticates with a token, and the provider of this token."""
    servers = masters(3)
    for server in servers:
        grant(server, "first")
    yield servers, Tokens(USER, "first")
    for server in servers:
        server.admin.execute_command("ACL", "DELUSER", USER)


def items(servers, provider):
    return [{"host": server.host, "port": server.port, "credential_provider": provider} for server in servers]


@pytest.mark.all_server_kinds
def test_provider_is_called_per_connection(three, caplog, timed):
    servers, tokens = three
    dlm = Redlock(items(servers, tokens), 3, 0.02)
    assert is_native(dlm)
    warm(dlm, servers)
    calls = tokens.calls
    assert calls >= 3
    dlm.unlock(dlm.lock("r", TTL_MS))
    if timed:  # a slow release opens additional connections
        assert tokens.calls == calls  # the connections are still open
    nothing_left(servers)
    calls = tokens.calls
    for server in servers:
        grant(server, "second")
        disconnect_all(server)
    tokens.credentials = (USER, "second")
    assert dlm.lock("r", TTL_MS)
    assert tokens.calls > calls
    assert log_without_stalls(caplog) == []


def test_password_only_provider_uses_default_user(spawn):
    server = spawn(password="secret")
    dlm = Redlock(items([server], Tokens(b"secret")))
    assert dlm.lock("r", TTL_MS)


def test_asyncio_manager_calls_provider(three, timed):
    servers, tokens = three
    client_tokens = Tokens(*tokens.credentials)

    async def main():
        adlm = AsyncRedlock(items(servers, tokens), 3, 0.02)
        lock = await adlm.lock("r", TTL_MS)
        assert lock
        await adlm.unlock(lock)
        await asyncio.to_thread(wait_until, lambda: tokens.calls >= 3)  # a master may still be connecting
        if timed:  # a timeout would cause a reconnect
            assert tokens.calls == 3
        client = redis.asyncio.Redis(host=servers[0].host, port=servers[0].port, credential_provider=client_tokens)
        assert await AsyncRedlock([client]).lock("r", TTL_MS)

    run_in_loop(main())
    assert client_tokens.calls


@pytest.mark.parametrize(
    "result, text",
    [
        (ValueError("canary"), "the credential provider raised ValueError"),
        (SystemExit("canary"), "the credential provider raised SystemExit"),
        ((), "the credential provider raised ValueError"),
        (None, "the credential provider raised TypeError"),
        ((USER, ["canary"]), "the credential provider returned an unsupported credential type list"),
        ((USER, "canary"), "authentication failed"),
    ],
)
def test_provider_error_is_reported_and_redacted(three, caplog, result, text):
    servers, tokens = three
    dlm = Redlock(
        [*items(servers[:1], Broken(result)), *items(servers[1:], tokens)],
        3,
        0.02,
    )
    with caplog.at_level(logging.DEBUG):
        for _ in range(3):
            lock = dlm.lock("r", TTL_MS)
            assert lock
            # The others are a quorum, so the lock did not wait for this master.
            wait_until(lambda: dlm.stats().servers[0].failure)
            dlm.unlock(lock)
    failure = dlm.stats().servers[0].failure
    assert text in failure
    assert text in caplog.text
    assert "canary" not in caplog.text + failure
    assert [each.failure for each in dlm.stats().servers[1:]] == [None, None]


@pytest.mark.slow
def test_hung_provider_delays_only_its_master(three):
    servers, tokens = three
    over = threading.Event()

    class Hanging(redis.CredentialProvider):
        def get_credentials(self):
            over.wait()
            return tokens.get_credentials()

    dlm = Redlock([*items(servers[:1], Hanging()), *items(servers[1:], tokens)], 3, 0.02)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    assert held(servers[:1]) == [None]
    over.set()
    dlm.unlock(lock)
    wait_until(lambda: _takes_part(dlm, servers[0]), what="the master whose provider has returned")
    nothing_left(servers)


def _takes_part(dlm, server):
    lock = dlm.lock("r", TTL_MS)
    has_it = lock and server.get("r") == lock.key
    dlm.unlock(lock or Lock(0, "r", b"none"))
    return has_it


@pytest.mark.slow
def test_provider_does_not_block_event_loop(three):
    servers, tokens = three
    turned = threading.Event()

    class Slow(redis.CredentialProvider):
        def get_credentials(self):
            assert turned.wait(30)
            return tokens.get_credentials()

    async def main():
        adlm = AsyncRedlock(items(servers, Slow()), 1000, 0.02)
        task = asyncio.ensure_future(adlm.lock("r", TTL_MS))
        await asyncio.sleep(0.01)
        turned.set()
        assert await task

    run_in_loop(main())


@pytest.mark.slow
def test_signal_handler_error_propagates_during_provider_call(masters):
    (server,) = masters(1)
    program = """
import os, redis, signal, sys, time
from redlock import Redlock
class Slow(redis.CredentialProvider):
    def get_credentials(self):
        os.kill(os.getpid(), signal.SIGALRM)
        time.sleep(0.3)
        return ("default", "")
class Alarm(Exception): pass
def ring(*_): raise Alarm
signal.signal(signal.SIGALRM, ring)
try:
    Redlock([{"port": int(sys.argv[1]), "credential_provider": Slow()}], 1000).lock("r", 20_000)
except Alarm:
    print("raised")
"""
    assert run_bare(program, str(server.port)) == "raised"
    nothing_left([server])


@pytest.fixture(params=["gevent", "eventlet"])
def patch(request):
    """The monkey-patching prelude of a greenlet program."""
    if importlib.util.find_spec(request.param) is None:
        pytest.skip(f"no {request.param} on {sys.version_info}")
    return {
        "gevent": "from gevent import monkey, spawn; monkey.patch_all()",
        "eventlet": "import warnings; warnings.simplefilter('ignore')\nimport eventlet; eventlet.monkey_patch()\n"
        "from eventlet import spawn",
    }[request.param]


@pytest.mark.slow
def test_provider_does_not_block_greenlets(three, patch):
    servers, _ = three
    program = f"""
{patch}
import redis, sys, time
from redlock import Redlock
count = 0
class Slow(redis.CredentialProvider):
    def get_credentials(self):
        before = count
        time.sleep(0.1)
        assert count > before
        return ("{USER}", "first")
def tick():
    global count
    while True:
        count += 1
        time.sleep(0.001)
spawn(tick)
items = [{{"host": "127.0.0.1", "port": int(port), "credential_provider": Slow()}} for port in sys.argv[1:]]
dlm = Redlock(items, 100, 0.02)
print(bool(dlm.lock("r", 20_000)), dlm.stats().servers[0].failure)
"""
    done = run_bare(program, *(str(server.port) for server in servers))
    assert done == "True None"


@pytest.mark.slow
def test_waiting_greenlet_authenticates_with_provider(three, patch):
    """The driver waits for the lock, so it has to authenticate as well."""
    servers, _ = three
    program = f"""
{patch}
import redis, sys, time
from redlock import Redlock
class Tokens(redis.CredentialProvider):
    def get_credentials(self):
        time.sleep(0.01)
        return ("{USER}", "first")
items = [{{"host": "127.0.0.1", "port": int(port), "credential_provider": Tokens()}} for port in sys.argv[1:]]
dlm = Redlock(items, 100, 0.02)
mutex, results = dlm.mutex("r", ttl=20, timeout=20, renew=False), []
def wait():
    try:
        mutex.acquire()
        results.append(mutex.lease)
    except Exception as error:
        results.append(error)
lock = dlm.lock("r", 20_000)
spawn(wait)
time.sleep(0.3)
dlm.unlock(lock)
while not results:
    time.sleep(0.01)
print(type(results[0]).__name__)
"""
    assert run_bare(program, *(str(server.port) for server in servers)) == "Lease"


@pytest.mark.slow
def test_hung_provider_does_not_block_exit(masters):
    (server,) = masters(1)
    program = """
import redis, sys, threading
from redlock import Redlock
class Hanging(redis.CredentialProvider):
    def get_credentials(self):
        threading.Event().wait()
print(Redlock([{"port": int(sys.argv[1]), "credential_provider": Hanging()}], 1).lock("r", 20_000))
"""
    assert run_bare(program, str(server.port)) == "False"


def test_unsupported_credential_type_ends_the_wait(masters):
    dlm = Redlock(items(masters(1), Broken((USER, ["canary"]))))
    with pytest.raises(QuorumUnavailable, match="unsupported credential type list"):
        dlm.mutex("r").acquire()
