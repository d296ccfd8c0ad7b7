"""Asynchronous exceptions at random points in a call: from signal handlers, thread injection and gevent timeouts.

Wherever a call is interrupted, no keys are left on the masters, held leases are still renewed, and nothing busy-loops.
`STORM_SECONDS=n` sets the duration of each storm of exceptions. `SEED=n` selects different interruption points.
"""

from __future__ import annotations

import importlib.util
import os
import sys
import uuid
from fractions import Fraction
from types import SimpleNamespace

import pytest
import redis

from redlock import Redlock
from redlock._clients.redis_py.logins import SharedProvider
from redlock._core.process import Workers
from redlock.testing import MemoryServers
from support.locks import nothing_left
from support.programs import Program, source_of

pytestmark = pytest.mark.newest_python

SECONDS = float(os.environ.get("STORM_SECONDS") or 2)
SEED = int(os.environ.get("SEED") or 1)  # `make` passes an empty value


def storm(servers, method):
    """Run a storm. Return how many exceptions it raised."""
    words = [str(SEED), str(SECONDS), *(server.url for server in servers)]
    with Program(source_of("exception_storm"), method, *words, timeout=120 + 2 * SECONDS) as program:
        output = program.hear()
        assert output.isdigit(), (output, *program.finish())
        nothing_left(servers)
        program.say()
        assert program.finish() == (0, "", "")
    return int(output)


@pytest.mark.timing
def test_signal_handler_exceptions_leave_no_keys(masters):
    assert storm(masters(3), "by_signals") > 10


@pytest.mark.timing
def test_injected_exceptions_leave_no_keys(masters):
    assert storm(masters(3), "into_threads") > 10


@pytest.mark.timing
@pytest.mark.skipif(importlib.util.find_spec("gevent") is None, reason="gevent is not installed")
def test_gevent_timeouts_leave_no_keys(masters):
    assert storm(masters(3), "by_timeouts") > 10


def used(lock):
    with lock:
        return lock


IN_MEMORY = MemoryServers()
TEMPORARIES = {
    "semaphore": lambda dlm: used(dlm.semaphore("temporary", 2)),
    "manager": lambda _: used(Redlock(IN_MEMORY).mutex("r", renew=False)),
    "credential provider": SharedProvider.of,
    "thread pool": lambda _: Workers.of("temporary", ()),
}


@pytest.mark.parametrize("create", TEMPORARIES.values(), ids=TEMPORARIES)
def test_freeing_runs_no_python_code(create):
    """A signal handler would run in that code, and Python would discard its exception."""
    dlm, calls = Redlock(MemoryServers()), []
    temporaries = [create(dlm)]
    sys.setprofile(lambda frame, event, _: event == "call" and calls.append(frame.f_code))
    temporaries.clear()
    sys.setprofile(None)
    assert calls == []


def interrupting(base, method, *args):
    """Return an instance of ``base`` whose ``method`` is hit by Ctrl-C."""

    def interrupt(_self):
        raise KeyboardInterrupt

    return type("Interrupting", (base,), {method: interrupt})(*args)


def lock_with(dlm, **attributes):
    vars(dlm).update(attributes)
    dlm.lock("r", 1000)


def fail(*_args, **_options):
    raise interrupting(redis.ResponseError, "__str__")


INTERRUPTED_CALLS = {
    "name": lambda dlm: dlm.mutex(interrupting(object, "__repr__")),
    "UUID": lambda dlm: dlm.mutex(interrupting(uuid.UUID, "__str__", "0" * 32)),
    "empty name": lambda dlm: dlm.mutex(interrupting(str, "__repr__")),
    "tuple": lambda dlm: dlm.mutex((interrupting(object, "__repr__"),)),
    "duplicates": lambda dlm: dlm.mutex([interrupting(str, "__repr__", "r")] * 2),
    "owner": lambda dlm: dlm.mutex("r", owner=interrupting(str, "__repr__")),
    "negative timeout": lambda dlm: dlm.mutex("r", timeout=interrupting(int, "__repr__", -5)),
    "fraction": lambda dlm: dlm.mutex("r", timeout=interrupting(Fraction, "__float__", 1)),
    "long TTL": lambda dlm: dlm.mutex("r", ttl=interrupting(int, "__str__", 5000)),
    "float TTL": lambda dlm: dlm.lock("r", interrupting(float, "__str__", 1.5)),
    "retry_count": lambda dlm: lock_with(dlm, retry_count=interrupting(Fraction, "__float__", 1)),
    "drift": lambda dlm: lock_with(dlm, clock_drift_factor=interrupting(float, "__repr__", -1)),
    "client's error": lambda _: Redlock([SimpleNamespace(set=fail, eval=lambda *_: 0)]).lock("r", 1000),
}


@pytest.mark.parametrize("call", INTERRUPTED_CALLS.values(), ids=INTERRUPTED_CALLS)
def test_interrupted_conversion_reaches_caller(call):
    with pytest.raises(KeyboardInterrupt):
        call(Redlock(MemoryServers()))
