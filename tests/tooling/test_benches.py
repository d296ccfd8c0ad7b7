"""Sanity checks for the benchmarks: callers really acquire the lock."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

WORKER = Path(__file__).parents[2] / "benches" / "worker.py"


def send(worker, *command):
    print(json.dumps(command), file=worker.stdin, flush=True)
    return json.loads(worker.stdout.readline())


def start(adapter, server):
    command = [sys.executable, WORKER, adapter, server.url]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


@pytest.mark.slow
@pytest.mark.parametrize(
    "adapter", ["mutex", "async_mutex", "lock", "async_lock", "redis_py", "prometheus_multiprocess", "otel"]
)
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


@pytest.mark.slow
def test_scale_counts_commands_and_compares_them_with_redis_py():
    root = WORKER.parents[1]
    command = [sys.executable, "-m", "benches", "scale", "locked(): length, threads"]
    output = subprocess.check_output(command, cwd=root, env=os.environ | {"PYTHONPATH": "tests"}, text=True)
    (row,) = [line for line in output.splitlines() if line.startswith("locked()")]
    commands, ratio = row.partition(" MB")[2].split()[1:3]
    assert float(ratio.removesuffix("x")) == int(commands) / 10 >= 1  # redis-py sends one for each of ten calls


@pytest.mark.parametrize(
    "largest, misses",
    [
        ({}, []),
        ({"cpu": 201}, ["CPU"]),
        ({"memory": 2010e6}, ["memory"]),
        ({"commands": 501}, ["commands"]),
        ({"longest_command": 0.011}, ["longest command"]),
    ],
)
def test_scale_marks_each_missed_bound(monkeypatch, largest, misses):
    monkeypatch.syspath_prepend(WORKER.parents[1])
    scale = pytest.importorskip("benches.scale")  # needs `fork`
    case = scale.Case("title", scale.HOLD, "leases", 10)
    usual, peer = scale.Cost(1, 10e6, 1, 0), scale.Cost(0, 0, 100, 0)
    costs = [usual, scale.Cost(10, 100e6, 10, 0), scale.Cost(200, 2000e6, 500, 0.01)._replace(**largest)]
    assert scale.judge(case, costs, peer)[1] == misses
    assert scale.judge(case, [usual, "failed"], peer)[1] == ["size 100: failed"]
