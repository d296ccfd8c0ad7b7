"""Compatibility with redlock-py: arguments, results and errors of `lock` and `unlock`, and deliberate changes."""

from __future__ import annotations

import enum
import itertools
import json
import logging
import math
import pickle
import random
import re
import string
import subprocess
import sys
import time
from collections import namedtuple
from decimal import Decimal
from fractions import Fraction
from types import SimpleNamespace
from unittest import mock

import pydantic
import pytest
import redis

from redlock import Lock, MultipleRedlockException, Redlock
from support.clients import CustomClient
from support.locks import HANG_TIMEOUT, TTL_MS, held, is_native, manager, nothing_left
from support.scripted import NIL
from support.servers import wait_until

LETTERS = set((string.ascii_letters + string.digits).encode())


@pytest.fixture(params=["native", "custom clients"])
def manage(request):
    """Creates managers with native connections or with custom clients: most tests apply to both."""

    def make(servers, retry_count=3, retry_delay=0.02):
        if request.param == "native":
            dlm = manager(servers, retry_count, retry_delay)
            assert is_native(dlm)
            return dlm
        clients = [server.client() for server in servers]
        for client in clients:
            client.__class__ = CustomClient
        dlm = Redlock(clients, retry_count, retry_delay)
        assert not is_native(dlm)
        return dlm

    return make


# -- lock --------------------------------------------------------------------------------------------------------------


def test_lock_returns_a_lock_or_false(masters, manage):
    servers = masters(3)
    dlm = manage(servers)
    lock = dlm.lock("r", TTL_MS)
    assert type(lock) is Lock
    assert dlm.lock("r", TTL_MS) is False
    dlm.unlock(lock)
    assert dlm.lock(resource="r", ttl=TTL_MS)


def test_outage_returns_false_and_warns(masters, manage, caplog, timed):
    servers = masters(3)
    dlm = manage(servers)
    for server in servers[:2]:
        server.kill()
    with caplog.at_level(logging.WARNING, "redlock"):
        assert dlm.lock("r", TTL_MS) is False
    messages = [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]
    for server in servers[:2]:
        assert any(str(server.port) in text and "it cannot grant locks" in text for text in messages)
    if timed:
        assert held(servers[2:]) == [None]
    nothing_left(servers[2:])


def test_outage_and_recovery_are_logged_once(masters, manage, caplog):
    (server,) = masters(1)
    dlm = manage([server])
    with caplog.at_level(logging.INFO, "redlock"):
        server.kill()
        for _ in range(3):
            assert dlm.lock("r", TTL_MS) is False
        server.restart()
        wait_until(lambda: dlm.lock("r", TTL_MS))
        dlm.lock("r", TTL_MS)
    messages = [record.getMessage() for record in caplog.records]
    assert len([text for text in messages if "it cannot grant locks" in text]) == 1
    assert len([text for text in messages if "recovered" in text]) == 1


def test_stored_key_value_and_ttl(masters, manage):
    servers = masters(3)
    dlm = manage(servers)
    dlm.unlock(Lock(0, "r", b"unknown"))  # connects to all; a lock may skip masters that are not connected
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)
    assert [server.keys() for server in servers] == [{b"r"}] * 3
    assert all(0 < server.admin.pttl("r") <= TTL_MS for server in servers)


def test_lock_fields(masters, manage):
    resource = Name("resource")
    lock = manage(masters(1)).lock(resource, TTL_MS)
    assert type(lock.validity) is int
    assert 0 < lock.validity <= TTL_MS - int(TTL_MS * 0.01) - 2
    assert lock.resource is resource
    assert type(lock.key) is bytes
    assert len(lock.key) == 22
    assert set(lock.key) <= LETTERS


class Color(enum.IntEnum):
    RED = 7


class Name(str):
    __slots__ = ()


@pytest.mark.parametrize(
    "resource",
    [
        "r",
        "",
        "ключ 🔑",
        b"bytes \xff\x00",
        memoryview(b"view"),
        5,
        -5,
        1.5,
        float("inf"),
        Color.RED,
        Name("name"),
        "nul\0",
    ],
)
def test_resource_is_encoded_as_in_redis_py(masters, manage, resource):
    (server,) = masters(1)
    dlm = manage([server])
    lock = dlm.lock(resource, TTL_MS)
    assert lock.resource is resource
    assert server.keys() == {server.admin.get_encoder().encode(resource)}
    assert server.get(resource) == lock.key
    assert dlm.lock(resource, TTL_MS) is False
    dlm.unlock(lock)
    assert server.keys() == set()


@pytest.mark.parametrize("ttl", [100.0, 0.5, float("nan"), Fraction(100)])
def test_non_integer_ttl_raises_value_error(scripted, ttl):
    server = scripted()
    with pytest.raises(ValueError, match=f"^ttl {re.escape(str(ttl))} is not an integer$"):
        Redlock([server.url]).lock("r", ttl)
    assert server.commands == []


@pytest.mark.parametrize("ttl", [None, "100", Decimal(100), [100], b"1"])
def test_wrong_ttl_type_raises_type_error(scripted, ttl):
    server = scripted()
    with pytest.raises(TypeError, match="ttl must be an int"):
        Redlock([server.url]).lock("r", ttl)
    assert server.commands == []


@pytest.mark.parametrize("ttl", [10**20, 2**63, 2**62 + 1])
def test_huge_ttl_raises_unlike_redlock_py(scripted, ttl):
    server = scripted()
    with pytest.raises(ValueError, match=f"ttl must be at most {2**62} ms, not {ttl}"):
        Redlock([server.url]).lock("r", ttl)
    assert server.commands == []


@pytest.mark.all_server_kinds
def test_longest_ttl_is_accepted(masters):
    (server,) = masters(1)
    lock = Redlock([server.url]).lock("r", 2**62)
    assert lock.validity > 2**61
    assert server.get("r") == lock.key


@pytest.mark.parametrize("ttl", [0, -1, -(10**20), True, False, 1, 2])
def test_ttl_without_validity_returns_false(scripted, ttl):
    server = scripted()
    assert Redlock([server.url], 2, 0.01).lock("r", ttl) is False
    assert server.commands == []


@pytest.mark.parametrize("resource", [None, True, False, (), ("a", "b"), [], {}, object(), bytearray(b"r")])
def test_invalid_resource_raises_unlike_redlock_py(scripted, resource):
    server = scripted()
    with pytest.raises(TypeError, match="resource must be str, bytes, memoryview, int or float, not"):
        Redlock([server.url]).lock(resource, TTL_MS)
    for client in (redis.Redis(port=server.port, encoding="latin-1"), CustomClient(port=server.port)):
        with pytest.raises(TypeError, match="resource must be"):
            Redlock([client]).lock(resource, TTL_MS)
    assert server.commands == []


def test_lone_surrogate_raises_value_error(scripted):
    server = scripted()
    with pytest.raises(ValueError, match="resource must be encodable as UTF-8"):
        Redlock([server.url]).lock("\ud800", TTL_MS)
    with pytest.raises(ValueError, match="key must be encodable as UTF-8"):
        Redlock([server.url]).unlock(Lock(0, "r", "\ud800"))
    assert server.commands == []


@pytest.mark.slow
def test_resource_size_limit(masters):
    (server,) = masters(1)
    dlm = Redlock([server.url])
    lock = dlm.lock("r" * 2**20, TTL_MS)
    dlm.unlock(lock)
    assert lock
    with pytest.raises(ValueError, match="resource must be at most 67108864 bytes long, not 68157440"):
        dlm.lock("r" * (65 * 2**20), TTL_MS)
    assert server.keys() == set()


# -- Lock --------------------------------------------------------------------------------------------------------------

LOCK = Lock(99, "r", b"key")


def test_lock_is_a_plain_named_tuple():
    reference = namedtuple("Lock", ("validity", "resource", "key"))  # noqa: PYI024 - as in redlock-py
    assert (Lock.__module__, Lock.__name__, Lock.__bases__) == ("redlock", "Lock", (tuple,))
    assert Lock._fields == reference._fields
    assert Lock(validity=99, resource="r", key=b"key") == LOCK == (99, "r", b"key")
    assert repr(LOCK) == repr(reference(*LOCK))
    assert LOCK._asdict() == {"validity": 99, "resource": "r", "key": b"key"}
    assert LOCK._replace(validity=1) == (1, "r", b"key")
    assert Lock._make([99, "r", b"key"]) == LOCK
    validity, resource, key = LOCK
    assert (validity, resource, key) == LOCK
    assert hash(LOCK) == hash((99, "r", b"key"))
    assert Lock(0, "", b"")


@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_lock_can_be_pickled(protocol):
    copy = pickle.loads(pickle.dumps(LOCK, protocol))
    assert copy == LOCK
    assert type(copy) is Lock


@pytest.mark.slow
def test_lock_pydantic_round_trip(masters, manage):
    (server,) = masters(1)
    dlm = manage([server])

    class Job(pydantic.BaseModel):
        lock: Lock

    lock = dlm.lock("r", TTL_MS)
    job = Job(lock=lock)
    assert job.lock == lock
    again = Job.model_validate_json(job.model_dump_json())
    assert again.lock == (lock.validity, "r", lock.key.decode())
    dlm.unlock(again.lock)
    assert server.keys() == set()


def test_lock_json_round_trip(masters, manage):
    (server,) = masters(1)
    dlm = manage([server])
    lock = dlm.lock("r", TTL_MS)
    text = json.dumps({**lock._asdict(), "key": lock.key.decode()})
    dlm.unlock(Lock(**json.loads(text)))
    assert server.keys() == set()


# -- unlock ------------------------------------------------------------------------------------------------------------


def test_unlock_always_returns_none(masters, manage):
    servers = masters(3)
    dlm = manage(servers)
    lock = dlm.lock("r", TTL_MS)
    assert dlm.unlock(lock=lock) is None
    nothing_left(servers)
    assert dlm.unlock(lock) is None  # the second release
    other = dlm.lock("r", TTL_MS)
    assert dlm.unlock(lock) is None  # another client holds it now
    assert dlm.unlock(Lock(0, "r", b"wrong")) is None
    assert held(servers).count(other.key) >= 2


@pytest.mark.parametrize("as_text", [False, True])
def test_unlock_accepts_duck_typed_lock(masters, manage, as_text):
    (server,) = masters(1)
    dlm = manage([server])
    lock = dlm.lock("r", TTL_MS)
    dlm.unlock(SimpleNamespace(resource="r", key=lock.key.decode() if as_text else lock.key))
    assert server.keys() == set()


@pytest.mark.parametrize("nothing", [False, None, "name", (1, "r", b"key"), 5])
def test_unlock_without_a_lock_raises_attribute_error(manage, masters, nothing):
    with pytest.raises(AttributeError, match=f"'{type(nothing).__name__}' object has no attribute 'resource'"):
        manage(masters(1)).unlock(nothing)


@pytest.mark.parametrize(
    "lock, name", [(Lock(0, None, b"key"), "resource"), (Lock(0, "r", None), "key"), (Lock(0, "r", key=True), "key")]
)
def test_unlock_with_invalid_field_logs_error(manage, masters, caplog, lock, name):
    assert manage(masters(1)).unlock(lock) is None
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert f"{name} must be str, bytes" in record.getMessage()


def test_unlock_logs_errors_and_does_not_raise(masters, manage, caplog):
    servers = masters(3)
    dlm = manage(servers)
    lock = dlm.lock("r", TTL_MS)
    wait_until(lambda: held(servers) == [lock.key] * 3)  # a release skips masters that were never sent the lock
    for server in servers:
        server.kill()
    with caplog.at_level(logging.ERROR, "redlock"):
        assert dlm.unlock(lock) is None
    messages = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert len(messages) == 3
    for server in servers:
        assert any(f"Error unlocking resource r in server 127.0.0.1:{server.port}/0: " in text for text in messages)


STRICT = """
import logging, sys
from redlock import Lock, Redlock
for lock in (Lock(0, b"r", b"key"), Lock(0, memoryview(b"r"), "key")):
    Redlock(["redis://127.0.0.1:1"], 1).unlock(lock)
"""


@pytest.mark.slow
def test_unlock_does_not_raise_bytes_warning():
    done = subprocess.run(
        [sys.executable, "-bb", "-c", STRICT], capture_output=True, text=True, timeout=HANG_TIMEOUT + 30, check=False
    )
    assert (done.returncode, "Traceback" in done.stderr) == (0, False), done.stderr
    assert "Error unlocking resource b'r' in server 127.0.0.1:1/0" in done.stderr


def test_release_failure_is_logged_once_per_outage(masters, manage, caplog):
    servers = masters(3)
    dlm = manage(servers)
    for outage in (1, 2):
        lock = dlm.lock("r", TTL_MS)
        wait_until(lambda lock=lock: held(servers) == [lock.key] * 3)  # a master without the lock logs no error
        servers[0].kill()
        with caplog.at_level(logging.ERROR, "redlock"):
            dlm.unlock(lock)
            for _ in range(2):
                dlm.unlock(dlm.lock("r", TTL_MS))
        errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
        assert len(errors) == outage
        assert errors[-1].startswith(f"Error unlocking resource r in server 127.0.0.1:{servers[0].port}/0: ")
        servers[0].start()
        wait_until(lambda: _released_everywhere(dlm), what="a release on all three")


def test_release_ignores_master_that_never_had_lock(masters, caplog):
    servers = masters(3)
    servers[0].kill()
    dlm = manager(servers)
    for _ in range(2):
        lock = dlm.lock("r", TTL_MS)
        assert lock
        dlm.unlock(lock)
    assert [record for record in caplog.records if record.levelno == logging.ERROR] == []


def _released_everywhere(dlm):
    dlm.unlock(dlm.lock("r", TTL_MS))
    return not dlm.stats().servers[0].failure and not dlm._redlock_state.failing


@pytest.mark.parametrize("between, logged", [(1, 2), (0, 2), (redis.TimeoutError(), 1)])
def test_release_failure_is_logged_again_after_reply(between, logged, caplog):
    dlm = Redlock([mock.Mock(**{"eval.side_effect": [redis.TimeoutError(), between, redis.TimeoutError()]})])
    for _ in range(3):
        dlm.unlock(Lock(0, "r", "key"))
    assert caplog.text.count("Error unlocking") == logged


def test_unlock_logs_wrongtype_error(masters, manage, caplog):
    (server,) = masters(1)
    server.admin.lpush("r", "x")
    assert manage([server]).unlock(Lock(0, "r", b"key")) is None
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "WRONGTYPE" in record.getMessage()
    assert server.keys() == {b"r"}


# -- MultipleRedlockException ------------------------------------------------------------------------------------------


def test_multiple_redlock_exception_message():
    errors = [redis.ConnectionError("refused"), redis.TimeoutError("late")]
    error = MultipleRedlockException(errors)
    assert error.errors is errors
    assert str(error) == repr(error) == "refused :: late"
    assert isinstance(error, Exception)
    assert str(MultipleRedlockException(errors, "more")) == "refused :: late"


def test_multiple_redlock_exception_can_be_pickled():
    copy = pickle.loads(pickle.dumps(MultipleRedlockException([redis.ConnectionError("refused"), ValueError("v")])))
    assert type(copy) is MultipleRedlockException
    assert [type(error) for error in copy.errors] == [redis.ConnectionError, ValueError]
    assert str(copy) == "refused :: v"


# -- deliberate differences from redlock-py ----------------------------------------------------------------------------


def test_lock_tolerates_minority_failure(masters, manage, caplog):
    servers = masters(3)
    servers[0].kill()
    dlm = manage(servers)
    with caplog.at_level(logging.WARNING, "redlock"):
        lock = dlm.lock("r", TTL_MS)
    assert lock
    assert any(f":{servers[0].port}" in record.getMessage() for record in caplog.records)
    dlm.unlock(lock)
    nothing_left(servers[1:])


def test_wall_clock_jump_does_not_extend_validity(masters, manage, monkeypatch):
    clock = iter(range(1_700_000_000, 0, -3600))
    monkeypatch.setattr(time, "time", lambda: float(next(clock)))
    lock = manage(masters(3)).lock("r", TTL_MS)
    assert lock.validity <= TTL_MS - int(TTL_MS * 0.01) - 2


def test_custom_client_retry_delay_uses_time_sleep(monkeypatch):
    held_by_another = SimpleNamespace(set=lambda *_, **__: None, eval=lambda *_: 0)
    delays = []
    monkeypatch.setattr(time, "sleep", delays.append)
    assert Redlock([held_by_another], 20, 10).lock("r", TTL_MS) is False
    assert delays == pytest.approx([10] * 20, abs=2)


def test_full_retry_delay_follows_each_attempt(scripted):
    server = scripted(lambda command: NIL if command.name == "SET" else None)
    start = time.monotonic()
    assert Redlock([server.url], 4, 0.2).lock("r", TTL_MS) is False
    assert time.monotonic() - start >= 0.8
    at = [command.at for command in server.named("SET")]
    assert [after - before >= 0.2 for before, after in itertools.pairwise(at)] == [True] * 3


def test_lock_values_ignore_random_seed(masters, manage):
    dlm = manage(masters(1))
    keys = set()
    for _ in range(3):
        random.seed(42)
        lock = dlm.lock("r", TTL_MS)
        dlm.unlock(lock)
        keys.add(lock.key)
        random.seed(42)
        keys.add(dlm.get_unique_id())
    assert len(keys) == 6


def test_lock_values_are_uniformly_distributed():
    dlm = Redlock(["redis://h"])
    letters = b"".join(dlm.get_unique_id() for _ in range(2000))
    counts = [letters.count(letter) for letter in LETTERS]
    mean = len(letters) / 62
    assert set(letters) == LETTERS
    assert max(abs(count - mean) for count in counts) < 6 * math.sqrt(mean)


def test_release_falls_back_from_evalsha_to_eval(masters, kind, timed):
    (server,) = masters(1)
    if kind.label == "valkey91":
        pytest.skip("Valkey releases without a script")
    dlm = Redlock([server.url])
    commands = ("eval", "evalsha")

    def calls():
        stats = server.admin.info("commandstats")
        return [stats.get(f"cmdstat_{command}", {"calls": 0})["calls"] for command in commands]

    start = calls()
    dlm.unlock(dlm.lock("r", TTL_MS))
    before = calls()
    for _ in range(3):
        dlm.unlock(dlm.lock("r", TTL_MS))
    cached = calls()
    server.admin.script_flush()
    dlm.unlock(dlm.lock("r", TTL_MS))
    if timed:  # the driver resends a slow release on its own connection
        assert before == [start[0] + 2, start[1] + 1]  # connecting probes both; the first release sends the script
        assert cached == [before[0], before[1] + 3]
        assert calls() == [before[0] + 1, before[1] + 4]
    assert server.keys() == set()
