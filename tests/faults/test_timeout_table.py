"""Checks the table "How long a call can take" in docs/timeouts.md against a hung server."""

from __future__ import annotations

import contextlib
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import Lock, LockContended, LockLost, QuorumUnavailable, Redlock
from support.locks import TTL_MS, occupy, take
from support.servers import wait_until

# Each call, with its duration in seconds by default and with `socket_timeout=1.5`.
CALLS = {
    "lock": (lambda dlm, _: dlm.lock("r", TTL_MS), 6.6, 5.1),
    "unlock": (lambda dlm, _: dlm.unlock(Lock(0, "r", "value")), 5, 1.5),
    "extend": (lambda _, lease: lease.extend(), 5, 1.5),
    "timeout": (lambda dlm, _: take(dlm, timeout=3), 3, 3),
    "short-timeout": (lambda dlm, _: take(dlm, timeout=0.01), 0.5, 0.5),
    "non-blocking": (lambda dlm, _: take(dlm, timeout=0), 5, 1.5),
    "semaphore": (lambda dlm, _: dlm.semaphore("r", 2).acquire(blocking=False), 5.5, 3),
    "release": (lambda _, lease: lease.release(), 0.9, 1.5),
    "owned": (lambda _, lease: lease.owned(), 5, 1.5),
    "locked": (lambda dlm, _: dlm.locked("r"), 5, 1.5),
}


def duration(call, dlm, lease):
    start = time.monotonic()
    with contextlib.suppress(LockLost, QuorumUnavailable):
        call(dlm, lease)
    return time.monotonic() - start


@pytest.mark.timing
def test_calls_take_as_long_as_documented(spawn):
    server = spawn()
    prepared = {}
    expected = {}
    for name, (call, by_default, with_timeout) in CALLS.items():
        for case, seconds in (name, by_default), (f"{name}&socket_timeout=1.5", with_timeout):
            dlm = Redlock([f"{server.url}?client_name={case}"])
            prepared[case] = call, dlm, take(dlm, case, renew=False)
            expected[case] = seconds
    server.freeze()
    with ThreadPoolExecutor(len(prepared)) as pool:
        running = {case: pool.submit(duration, *arguments) for case, arguments in prepared.items()}
    assert {case: call.result() for case, call in running.items()} == pytest.approx(expected, abs=0.4)


@pytest.mark.timing
def test_queued_call_overruns_timeout_as_documented(spawn):
    """The worst case: the holder's lock is due to expire just before the timeout, so the call starts a last round."""
    server = spawn()
    dlm = Redlock([server.url])
    occupy([server], ttl=900)
    with ThreadPoolExecutor() as pool:
        start = time.monotonic()
        waiting = pool.submit(take, dlm, timeout=1)
        wait_until(server.waiters)
        time.sleep(0.3)  # for the call to read the lock's TTL
        server.freeze()
    assert isinstance(waiting.exception(), LockContended | QuorumUnavailable)
    assert 1.2 < time.monotonic() - start < 1.8
