"""Sanity checks for the benchmarks: callers really acquire the lock."""

from __future__ import annotations

import json
import subprocess
import sys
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
