"""A manager survives expiring authentication tokens and password rotation wherever redis-py's client does."""

from __future__ import annotations

import asyncio
import itertools
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import redis
import redis.asyncio

from redlock import AsyncRedlock, Redlock
from support.clients import needs_option
from support.locks import TTL_MS, TTL_SECONDS, nothing_left, occupy, take
from support.loops import run
from support.servers import wait_until

CredentialProvider = getattr(redis, "CredentialProvider", object)  # redis-py 4.3 has none
needs_async_providers = pytest.mark.skipif(
    not hasattr(CredentialProvider, "get_credentials_async"), reason="this redis-py has no async providers"
)


@pytest.fixture
def server(spawn):
    server = spawn()
    rotate(server, "first")
    return server


def rotate(server, password):
    """Accept only this password from now on, and close the user's connections."""
    server.admin.execute_command("ACL", "SETUSER", "app", "on", "resetpass", f">{password}", "~*", "+@all")
    server.admin.client_kill_filter(user="app")


class AsyncOnly(CredentialProvider):
    def __init__(self):
        self.loop, self.password = asyncio.get_running_loop(), "first"

    async def get_credentials_async(self):
        assert asyncio.get_running_loop() is self.loop  # as with a session of aiohttp
        return "app", self.password


class LocalTokens:
    """An identity provider whose tokens the server accepts."""

    def __init__(self, server):
        self._server, self._numbers = server, itertools.count()
        self.is_accepted = True
        self._token = pytest.importorskip("redis.auth.token", reason="this redis-py has no tokens").SimpleToken

    def request_token(self, force_refresh=False):
        token, now = f"token-{next(self._numbers)}", time.time() * 1000
        if self.is_accepted:
            self._server.admin.execute_command("ACL", "SETUSER", "app", f">{token}")
        return self._token(token, now + 400, now, {"oid": "app"})


def entra_id(tokens):
    kind = pytest.importorskip("redis_entraid.cred_provider").EntraIdCredentialsProvider
    renewal = redis.auth.token_manager
    return kind(tokens, renewal.TokenManagerConfig(0.5, 0, 1000, renewal.RetryPolicy(1, 10)))


@needs_async_providers
@pytest.mark.parametrize("form", ["client", "dict"])
def test_async_only_provider(server, form, timed):
    """The provider needs no synchronous method, and renewals continue while the event loop is blocked."""

    async def main():
        settings = {"port": server.port, "credential_provider": (provider := AsyncOnly())}
        async with redis.asyncio.Redis(**settings) as client:
            assert await client.ping()
            dlm = AsyncRedlock([client if form == "client" else settings])
            async with dlm.mutex("r", ttl=2 if timed else TTL_SECONDS, timeout=5):
                if timed:
                    time.sleep(2.5)  # noqa: ASYNC251 - the loop is blocked on purpose
            provider.password = "second"
            rotate(server, "second")
            assert await dlm.lock("r", TTL_MS)

    run(main())


@needs_async_providers
@pytest.mark.timing
@pytest.mark.parametrize("how", ["awaits", "blocks the loop"])
@pytest.mark.parametrize("protocol", [2, 3])
def test_slow_async_provider_is_awaited_after_token_expiry(server, how, protocol):
    class Slow(AsyncOnly):
        async def get_credentials_async(self):
            if self.password != "first":
                await asyncio.sleep(0.35) if how == "awaits" else time.sleep(0.35)  # noqa: ASYNC251
            return await super().get_credentials_async()

    async def main():
        settings = {"port": server.port, "protocol": protocol, "credential_provider": (provider := Slow())}
        async with redis.asyncio.Redis(**settings) as client:
            job = AsyncRedlock([client]).skip_if_locked("r")(asyncio.sleep)
            assert await client.ping()
            assert await job(0, "done") == "done"
            provider.password = "second"
            rotate(server, "second")
            assert await client.ping()  # the control: redis-py survives this
            assert await job(0, "done") == "done"

    run(main())


@pytest.mark.timing  # the refresher stops if a token expires before it is delivered
@pytest.mark.parametrize("first_user", ["nobody", "client", "dict", "threads"])
def test_shared_provider_keeps_reauthenticating_app_client(server, first_user):
    def auth_calls():
        return server.admin.info("commandstats").get("cmdstat_auth", {"calls": 0})["calls"]

    async def main():
        settings = {"port": server.port, "credential_provider": entra_id(LocalTokens(server))}
        async with redis.asyncio.Redis(**settings) as client:
            if first_user == "threads":
                assert Redlock([settings]).lock("r", TTL_MS)
            elif first_user != "nobody":
                assert await AsyncRedlock([client if first_user == "client" else settings]).lock("r", TTL_MS)
            await client.ping()
            before = auth_calls()
            await asyncio.to_thread(wait_until, lambda: auth_calls() >= before + 2, 5)
            settings["credential_provider"]._token_mgr.stop()
            await asyncio.sleep(0.05)

    run(main())


def test_reconnect_uses_updated_pool_password(interface, server, timed):
    first, client = (redis.Redis(port=server.port, username="app", password="first") for _ in range(2))
    dlm, sharing = interface.redlock([first]), interface.redlock([client])
    with first, client:
        with dlm.mutex("r", ttl=2 if timed else TTL_SECONDS) as lease:
            first.connection_pool.connection_kwargs["password"] = "second"
            rotate(server, "second")
            assert first.ping()
            if timed:
                wait_until(lambda: dlm.stats().extended)
            else:
                lease.extend()
        nothing_left([server])
        client.connection_pool.connection_kwargs["password"] = "third"
        rotate(server, "third")
        assert sharing.lock("r", TTL_MS)


def test_waiter_survives_rejected_token(interface, server, caplog):
    tokens = LocalTokens(server)
    dlm = interface.redlock([{"port": server.port, "credential_provider": entra_id(tokens)}])
    occupy([server])
    with ThreadPoolExecutor() as threads:
        standby = threads.submit(take, dlm, timeout=20)
        wait_until(server.waiters)
        tokens.is_accepted = False
        rotate(server, "another")
        wait_until(lambda: "still waiting" in caplog.text or standby.done())
        tokens.is_accepted = True
        server.admin.delete("r")
        standby.result().release()


@needs_option("credential_provider")
def test_expired_token_triggers_reconnect(scripted):
    replies = [b"-NOAUTH the token has expired\r\n"]
    proxy = scripted(lambda command: replies.pop() if replies and command.name == "SET" else None)
    provider = redis.UsernamePasswordCredentialProvider("app", "token")
    take(Redlock([{"port": proxy.port, "credential_provider": provider}]), timeout=0).release()
    assert not replies


@pytest.mark.parametrize("call", ["acquire", "owned", "release"])
def test_noauth_triggers_reconnect(interface, scripted, call):
    unauthenticated = set()
    server = scripted(
        lambda command: b"-NOAUTH Authentication required.\r\n" * (command.connection in unauthenticated) or None
    )
    dlm = interface.redlock([f"redis://:secret@{server.host}:{server.port}"])
    lease = take(dlm, renew=False)
    unauthenticated.update(command.connection for command in server.commands)
    if call == "acquire":
        assert dlm.mutex("other", renew=False).acquire(blocking=False)
    elif call == "owned":
        assert lease.owned()
    else:
        lease.release()
        assert not server.keys
