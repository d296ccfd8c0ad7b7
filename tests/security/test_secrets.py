"""Passwords never appear in logs, reprs, exceptions, tracebacks or pickles, even after errors.

`make test-redis-py-7` repeats these tests on a redis-py that shows the password in a client's repr.
"""

from __future__ import annotations

import gc
import logging
import pickle
import re
import traceback
from unittest import mock

import pytest
import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

from redlock import AsyncRedlock, Lock, QuorumUnavailable, Redlock
from redlock._clients.redis_py.endpoints import endpoint_of
from support.clients import AsyncCustomClient, CustomClient
from support.command import run_cli
from support.locks import TTL_MS, is_native
from support.topology import SERVICE, Sentinel

CANARY = "canary-5f3a"


@pytest.fixture
def logged(caplog):
    """Returns everything that was logged, at every level and by all loggers, with tracebacks."""
    caplog.set_level(logging.DEBUG)
    formatter = logging.Formatter("%(name)s %(message)s")
    return lambda: "\n".join(formatter.format(record) for record in caplog.records)


def items_for(server, password):
    """One master in every form that a connection list accepts. For the last two, the client itself is called."""
    url = f"redis://:{password}@{server.host}:{server.port}"
    place = {"host": server.host, "port": server.port, "password": password}
    own = {"encoding": "latin-1", "retry": Retry(NoBackoff(), 0)}
    return [
        url,
        url.encode(),
        f"redis://default:{password}@{server.host}:{server.port}",
        f"redis://{server.host}:{server.port}?password={password}",
        f"unix://:{password}@{server.socket_path}",
        place,
        redis.Redis(**place),
        {**place, **own},
        redis.Redis(**place, **own),
    ]


FORMS = range(9)


def shown(dlm):
    """All texts that a log or a debugger would show of a manager and its parts, except those of redis-py."""
    servers = dlm._redlock_state.server_set
    parts = [dlm, servers, servers.engine, *servers.names, *map(endpoint_of, dlm.servers)]
    return "\n".join(f"{part!r} {part!s}" for part in parts)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("state", ["right", "wrong", "down"])
def test_lock_and_unlock_do_not_leak_password(spawn, logged, capsys, form, state):
    server = spawn(password=CANARY if state == "right" else "another")
    dlm = Redlock([items_for(server, CANARY)[form]], 1, 0.002)
    if state == "down":
        server.kill()
    lock = dlm.lock("r", TTL_MS)
    dlm.unlock(lock or Lock(0, "r", b"key"))
    assert bool(lock) is (state == "right")
    assert ("cannot grant locks" in logged()) is (state != "right")
    everything = logged() + shown(dlm) + repr(pickle.dumps(lock)) + "".join(capsys.readouterr())
    assert CANARY not in everything
    for client in dlm.servers:
        client.close()


BAD = [
    f"redis://:{CANARY}@h:port",
    f"redis://:{CANARY}/x@h",
    f"redis://:x/{CANARY}@h",
    f"redis://:{CANARY}#@h",
    f"redis://u:p:{CANARY}@h:p",
    f"redis://:{CANARY}@[::1",
    f"redis://:%63anary-5f3a:{CANARY}@h:x",
    f"http://:{CANARY}@h",
    f"redis://:{CANARY}@h?cat=hog",
    f"redis://:{CANARY}@h?db=-1",
    f"redis://:{CANARY}@h?socket_timeout=soon",
    f"redis://h:port?password={CANARY}",
    f"redis://:{CANARY}@h:port".encode(),
    b"\xff" + CANARY.encode(),
    {"host": "h", "password": CANARY, "cat": "hog"},
    {"host": "h", "password": CANARY, "port": CANARY},
    {"host": "h", "password": CANARY, "db": -1},
    {"host": "h", "password": CANARY, "socket_timeout": "soon"},
    {"host": "h", "password": CANARY, "ssl": True, "ssl_cert_reqs": "perhaps"},
    redis.Redis(host="h", port=CANARY, password=CANARY),
    redis.Redis(host="h", db=-1, password=CANARY),
]


@pytest.mark.parametrize("item", BAD, ids=range(len(BAD)))
def test_invalid_item_error_does_not_leak_password(item):
    with pytest.raises(Warning) as caught:
        Redlock([item])
    error = caught.value
    texts = [repr(error), str(error), repr(pickle.dumps(error)), "".join(traceback.format_exception(error))]
    while error := error.__context__ or error.__cause__:
        texts += [repr(error), *traceback.format_exception(error)]
    # The source lines in the traceback are those of this test.
    assert CANARY not in "\n".join(texts)


@pytest.mark.parametrize("twice", [True, False])
def test_duplicate_master_report_does_not_leak_password(logged, twice):
    items = [f"redis://:{CANARY}@h/{db}" for db in ((0, 0) if twice else (0, 1))]
    if twice:
        with pytest.raises(Warning, match="listed twice: h:6379/0") as caught:
            Redlock(items)
        assert CANARY not in str(caught.value)
    else:
        Redlock(items)
        assert "several databases" in logged()
    assert CANARY not in logged()


@pytest.mark.parametrize("where", ["argument", "environment"])
@pytest.mark.slow
def test_cli_does_not_leak_password(spawn, where):
    server = spawn(password="another")
    url = f"redis://:{CANARY}@{server.host}:{server.port}"
    before = ["--redis", url] if where == "argument" else []
    for words in (["lock", "r", "1000", "--retry-count=0"], ["unlock", "r", "key"]):
        code, out, err = run_cli(*before, *words, env={"REDLOCK_URLS": url})
        assert code == 3
        assert "authentication failed" in err
        assert CANARY not in out + err


def test_garbage_collection_does_not_leak_password(logged, capsys):
    dlm = Redlock([f"redis://:{CANARY}@localhost:1"], 1, 0.002)
    dlm.lock("r", TTL_MS)
    del dlm
    gc.collect()
    assert CANARY not in logged() + "".join(capsys.readouterr())


@pytest.mark.parametrize("url", ["redis://:Secret\n@host", "redis://app:Secret x@host", "redis://:1?Secret=1@host"])
def test_malformed_url_is_not_quoted(url):
    with pytest.raises(ValueError) as caught:
        Redlock.from_url(url)
    assert "Secret" not in str(caught.value)


@pytest.mark.parametrize(
    "url",
    [
        "redis://cache:6379&password=Secret",
        "redis://cache:6379&password=Se'cr\"et\\Secret",
        "redis://cache&password=Secret",
        "redis://cache:Secret",
        "redis://cache\N{ACCOUNT OF}Secret",
        "redis://cache?password:Secret=1",
        "rediss://cache?ssl_cert_reqs=none;password=Secret",
        "redis+sentinel://cache:6379&password=Secret/service",
    ],
)
@pytest.mark.parametrize("manager", [Redlock, AsyncRedlock])
def test_misplaced_password_in_url_is_not_quoted(manager, url):
    with pytest.raises(ValueError) as caught:
        manager.from_url(url)
    assert not re.search("(?i)secret|cache|6379", str(caught.value))


@pytest.mark.parametrize(
    "url",
    [
        "redis://:/Secret@cache",
        "redis://app:12/Secret=@cache:6379/1",
        "redis://app:12?Secret@cache",
        "redis://app:12?Secret=1@cache",
        "redis://app:12#Secret@cache",
        "redis://app:12?password=x#Secret@cache",
        "redis://app:p@Secret/x@cache",
        "redis://app:Secret/x@cache",
        "VALKEYS://app:12/Secret@cache",
        "redis+sentinel://app:12/Secret@cache/0",
        "unix://:12/Secret@/run/cache.sock",
        "unix:///run/cache.sock&password=Secret",
        "redis://cache/1&password=Secret",
        "redis://cache?password=x#Secret&db=1",
        "redis://cache?password=x&Secret=1",
    ],
)
@pytest.mark.parametrize("manager", [Redlock, AsyncRedlock])
def test_url_split_inside_password_is_rejected(manager, url, logged):
    with pytest.raises(Warning, match="/ as %2F") as from_list:
        manager([url])
    with pytest.raises(ValueError, match="/ as %2F") as from_url:
        manager.from_url(url)
    assert not re.search("(?i)secret|cache|12", f"{from_list.value} {from_url.value} {logged()}")


@pytest.mark.parametrize(
    "url, setting, value",
    [
        ("redis://:12%2F%3F%23%40%26@cache/1", "password", "12/?#@&"),
        ("redis://:p@ss=&;'@cache/1", "password", "p@ss=&;'"),
        ("redis://cache?password=p@/?ss&db=1", "password", "p@/?ss"),
        ("redis://cache/1?username=me@example.com&client_name=app@host", "client_name", "app@host"),
        ("rediss://cache?ssl_ca_certs=/home/me@corp/ca.pem", "ssl_ca_certs", "/home/me@corp/ca.pem"),
        ("redis+sentinel://:pw@a,b/main/1?sentinel_password=p@ss", "password", "pw"),
        ("unix:///run/redis@1/sock", "path", "/run/redis@1/sock"),
        ("unix://:pw@/run/redis@1/sock", "path", "/run/redis@1/sock"),
    ],
)
def test_unambiguous_special_characters_in_url_are_accepted(url, setting, value):
    for dlm in (Redlock([url]), Redlock.from_url(url)):
        assert dlm.servers[0].connection_pool.connection_kwargs[setting] == value


@pytest.mark.parametrize("setting", ["ssl_keyfile", "ssl_certfile", "ssl_ca_certs", "host"])
def test_secret_in_wrong_setting_is_not_quoted(masters, authority, setting):
    secret = "redis://:Secret@host" if setting == "host" else "-----BEGIN PRIVATE KEY-----\nSecret/Secret\n"
    place = {"port": masters(1)[0].port, "ssl": True, "ssl_certfile": str(authority.client), setting: secret}
    with pytest.raises(Warning if setting == "host" else QuorumUnavailable, match="expected") as caught:
        Redlock([place]).mutex("r").acquire()
    assert "Secret" not in str(caught.value)


@pytest.mark.parametrize("code", [b"WRONGPASS", b"LOADING", b"ERR"])
@pytest.mark.parametrize("is_native", [True, False])
def test_auth_reply_is_not_quoted(interface, scripted, caplog, code, is_native):
    proxy = scripted(lambda _: b"-%s Secret is no password\r\n" % code)
    items = [{"port": proxy.port, "password": "Secret"}] if is_native else interface.clients([proxy], password="Secret")
    with pytest.raises(QuorumUnavailable) as caught:
        interface.redlock(items).mutex("r").acquire(timeout=0)
    assert "Secret" not in f"{caught.value} {caplog.text}"


# -- Sentinel: redis-py's error quotes each sentinel's client ----------------------------------------------------------

# Neither password contains the other, so masking one does not hide the other.
MASTER_PASSWORD, SENTINEL_PASSWORD = f"master-{CANARY}", f"sentinel-{CANARY}"


@pytest.fixture(params=["wrong", "down"])
def failing_sentinel(request, masters, kind):
    """A sentinel that rejects `SENTINEL_PASSWORD`, or is down."""
    sentinel = Sentinel(kind, masters(1)[0], "another")
    if request.param == "down":
        sentinel.kill()
    yield sentinel
    sentinel.stop()


def url_through(sentinel):
    address = f"{sentinel.host}:{sentinel.port}"
    return f"redis+sentinel://:{MASTER_PASSWORD}@{address}/{SERVICE}?sentinel_password={SENTINEL_PASSWORD}"


def custom_client_through(sentinel, interface):
    """A custom client without retries, which discovers its master through ``sentinel``."""
    if interface.is_async:
        discovery_class, client_class, retry = redis.asyncio.Sentinel, AsyncCustomClient, AsyncRetry(NoBackoff(), 0)
    else:
        discovery_class, client_class, retry = redis.Sentinel, CustomClient, Retry(NoBackoff(), 0)
    options = {"password": SENTINEL_PASSWORD, "retry": retry}
    discovery = discovery_class([(sentinel.host, sentinel.port)], sentinel_kwargs=options)
    client = discovery.master_for(SERVICE, client_class, password=MASTER_PASSWORD, retry=retry)
    for each in (client, *discovery.sentinels):
        interface.close_later(each)
    return client


class Wrapper:
    """Hides a client's `connection_pool`, and so the passwords that would be masked."""

    def __init__(self, client):
        self.set, self.eval = client.set, client.eval


class AsyncWrapper:
    """The same for asyncio."""

    def __init__(self, client):
        self._client = client

    async def set(self, *args, **options):
        return await self._client.set(*args, **options)

    async def eval(self, *args):
        return await self._client.eval(*args)


@pytest.mark.parametrize("form", ["native", "custom client", "wrapper"])
def test_sentinel_failure_does_not_leak_passwords(interface, failing_sentinel, logged, form):
    item = url_through(failing_sentinel) if form == "native" else custom_client_through(failing_sentinel, interface)
    if form == "wrapper":
        item = AsyncWrapper(item) if interface.is_async else Wrapper(item)
    dlm = interface.redlock([item], 1)
    assert is_native(dlm) is (form == "native")

    assert dlm.lock("r", TTL_MS) is False
    dlm.unlock(Lock(0, "r", b"key"))
    with pytest.raises(QuorumUnavailable) as caught:
        dlm.mutex("r").acquire(timeout=0)

    error = caught.value
    texts = [logged(), repr(dlm.stats()), repr(pickle.dumps(error)), *traceback.format_exception(error)]
    assert CANARY not in "\n".join(texts)


@pytest.mark.parametrize("interface", ["threads"], indirect=True)
def test_unlock_instance_does_not_leak_sentinel_password(interface, failing_sentinel, logged):
    dlm = Redlock([custom_client_through(failing_sentinel, interface)])
    dlm.unlock_instance(dlm.servers[0], "r", b"key")
    assert "Error unlocking resource" in logged()
    assert CANARY not in logged()


@pytest.mark.parametrize("options", [[], ["--json"]], ids=["text", "json"])
@pytest.mark.slow
def test_doctor_does_not_leak_sentinel_password(failing_sentinel, options):
    _, out, err = run_cli(*options, "doctor", env={"REDLOCK_URLS": url_through(failing_sentinel)})
    assert "is unavailable" in out
    assert CANARY not in out + err


@pytest.mark.parametrize("start", ["", "a,db=", "a,host=", "a)>)>)>", "a\n"])
@pytest.mark.parametrize("settings", ["password={},db=0,host=s1,port=1", "host=s1,port=1,password={}"])
def test_password_in_quoted_client_is_masked_whole(settings, start):
    """The message is that of redis-py 6.3 to 7.3, so that `make test` checks it on any version."""
    connection = f"<redis.connection.Connection({settings.format(start + CANARY)})>"
    failure = f"<redis.client.Redis(<redis.connection.ConnectionPool({connection})>)> - TimeoutError()"
    client = mock.Mock()
    client.set.side_effect = redis.ConnectionError(f"No master found for 'main' : {failure}, {failure}")
    with pytest.raises(QuorumUnavailable) as caught:
        Redlock([client]).mutex("r").acquire(timeout=0)
    text = str(caught.value)
    assert CANARY not in text
    assert "host=s1,port=1" in text
    assert "TimeoutError()" in text
