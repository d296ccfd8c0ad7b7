"""A credential that redis-py cannot send, such as pydantic's `SecretStr`, fails like a wrong password."""

from __future__ import annotations

import logging
import traceback
from unittest import mock

import pytest
import redis
from pydantic import SecretBytes, SecretStr

from redlock import QuorumUnavailable, Redlock
from support.locks import TTL_MS, is_native, occupy, take
from support.topology import SERVICE

CANARY = "canary-7c1e"


class Revealing:
    """A wrapper that does not hide its value."""

    def __repr__(self):
        return CANARY


def errors(caplog):
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.ERROR]


@pytest.mark.parametrize(
    "option, value",
    [
        ("password", SecretStr(CANARY)),
        ("password", SecretBytes(CANARY.encode())),
        ("password", Revealing()),
        ("username", SecretStr(CANARY)),
        ("client_name", Revealing()),
    ],
)
def test_call_fails_immediately_and_names_the_type(interface, masters, caplog, option, value):
    caplog.set_level(logging.DEBUG)
    (server,) = masters(1)
    dlm = interface.redlock([{"host": server.host, "port": server.port, option: value}])
    with pytest.raises(QuorumUnavailable, match=f"{option} must be a str, not {type(value).__name__}") as caught:
        take(dlm, timeout=None)
    assert dlm.lock("r", TTL_MS) is False
    assert CANARY not in caplog.text + "".join(traceback.format_exception(caught.value)) + repr(dlm.stats())


def test_from_url_fails_immediately(servers):
    dlm = Redlock.from_url(" ".join(server.url for server in servers), password=SecretStr(CANARY))
    for lock in (dlm.mutex("r"), dlm.semaphore("r", 2)):
        with pytest.raises(QuorumUnavailable, match="password must be a str, not SecretStr"):
            lock.acquire()


def test_sentinel_password_fails_immediately(masters):
    (server,) = masters(1)  # the password fails before the first command
    url = f"redis+sentinel://{server.host}:{server.port}/{SERVICE}"
    with pytest.raises(QuorumUnavailable, match="password must be a str, not SecretStr"):
        Redlock.from_url(url, sentinel_password=SecretStr(CANARY)).mutex("r").acquire()


def test_guard_names_the_type():
    with pytest.raises(ValueError, match="unsupported credential type SecretStr"):
        Redlock.from_url("redis://127.0.0.1:1", password=SecretStr(CANARY), restart_guard=True)


def test_minority_is_logged_once(interface, servers, caplog):
    caplog.set_level(logging.INFO)
    broken = {"host": servers[0].host, "port": servers[0].port, "password": SecretStr(CANARY)}
    dlm = interface.redlock([broken, *(server.url for server in servers[1:])])
    occupy(servers, "busy")
    for _ in range(5):
        with dlm.mutex("r") as lease:
            lease.extend()
            assert lease.owned()
        assert not dlm.mutex("busy").acquire(blocking=False)
    assert len(errors(caplog)) == 1
    assert "password must be a str, not SecretStr" in errors(caplog)[0]
    assert "recovered" not in caplog.text


def test_corrected_password_takes_effect(masters):
    (server,) = masters(1)
    client = redis.Redis(host=server.host, port=server.port, password=mock.Mock())
    dlm = Redlock([client])
    with pytest.raises(QuorumUnavailable, match="not Mock"):
        dlm.mutex("r").acquire()
    client.connection_pool.connection_kwargs["password"] = None
    with dlm.mutex("r"):
        assert is_native(dlm)


def test_other_data_error_keeps_its_message():
    client = mock.Mock(**{"set.side_effect": redis.DataError("px is invalid")})
    with pytest.raises(QuorumUnavailable, match="px is invalid"):
        Redlock([client]).mutex("r").acquire()
