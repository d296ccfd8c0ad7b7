"""Sanity checks for the benchmarks: callers really acquire the lock, and the load generator keeps its target rate."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.one_python

WORKER = Path(__file__).parents[2] / "benches" / "worker.py"


def send(worker, *command):
    print(json.dumps(command), file=worker.stdin, flush=True)
    return json.loads(worker.stdout.readline())


def start(adapter, server):
    command = [sys.executable, WORKER, adapter, server.url]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.mark.slow
@pytest.mark.parametrize("adapter", ["mutex", "async_mutex", "lock", "async_lock", "redis_py"])
def test_adapter_acquires_and_releases_lock(masters, adapter):
    (server,) = masters(1)
    with start(adapter, server) as worker:
        send(worker, "prepare", 1, "r", 5)
        ((call,),) = send(worker, "offer", [0])
        assert call == sorted(call)
        send(worker, "enter")
        assert server.get("r")
        _, has_raised = send(worker, "exit")
        assert not has_raised
        assert not server.get("r")


@pytest.mark.timing
@pytest.mark.parametrize("adapter", ["mutex", "async_mutex"])
def test_load_keeps_rate_and_timeout_while_lock_is_held(masters, adapter):
    (server,) = masters(1)
    server.admin.set("r", "another holder")
    with start(adapter, server) as worker:
        send(worker, "prepare", 30, "r", 1)
        begin = time.perf_counter() + 2  # the worker first has to start a thread for each caller
        due = [begin + number / 25 for number in range(25)]
        calls = sorted(call for calls in send(worker, "offer", due) for call in calls)
    for at, (requested, held, ended) in zip(due, calls, strict=True):
        assert held is None
        assert at - 0.01 < requested < at + 0.9  # A request that waited for an earlier one would be a timeout late.
        assert 0.9 < ended - requested < 3
