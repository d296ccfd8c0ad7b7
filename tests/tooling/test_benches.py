"""The benchmark measures what it claims to measure: its waiters really share one lock, and its load has its rate."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import time
from pathlib import Path

import pytest

pytestmark = pytest.mark.once

WORKER = Path(__file__).parents[2] / "benches" / "worker.py"


@pytest.mark.parametrize("library", ["leases", "leases-asyncio"])
def test_benchmark_waiters_take_turns(masters, library):
    command = [sys.executable, WORKER, library, *[server.url for server in masters(3)]]
    questions = "compete 3 0.002\nrest 1\nturns\n"
    done = subprocess.run(command, check=True, input=questions, capture_output=True, text=True)
    _, started, _, answer = map(json.loads, done.stdout.splitlines())
    assert started == {"waiters": 3}
    assert all(answer["turns"]), answer
    turns = sorted(turn for each in answer["turns"] for turn in each)
    assert all(freed <= held for (_, freed), (held, _) in itertools.pairwise(turns))


@pytest.mark.parametrize("library", ["redlock", "block"])
def test_benchmark_pairs_succeed(masters, library):
    command = [sys.executable, WORKER, library, *[server.url for server in masters(3)]]
    done = subprocess.run(command, check=True, input="pairs 60 5\n", capture_output=True, text=True)
    _, answer = map(json.loads, done.stdout.splitlines())
    assert (len(answer["pairs"]), answer["failed"]) == (5, {})


@pytest.mark.parametrize("library", ["redlock", "redlock-asyncio"])
def test_benchmark_leases_have_their_ttl_in_milliseconds_and_are_renewed(masters, library):
    (server,) = masters(1)
    command = [sys.executable, WORKER, library, server.url]
    done = subprocess.run(command, check=True, input="keep 2 3000\nwatch 2.5\n", capture_output=True, text=True)
    _, kept, seen = map(json.loads, done.stdout.splitlines())
    assert kept == {"leases": 2}
    assert seen["renewals"] >= 2
    assert seen["lost"] == 0


@pytest.mark.parametrize("library", ["leases", "leases-asyncio"])
def test_benchmark_load_keeps_its_rates_and_its_timeout_while_nobody_is_served(masters, library):
    (server,) = masters(1)
    server.admin.set("bench:shared", "another holder")
    command = [sys.executable, WORKER, library, server.url]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as worker:
        worker.stdout.readline()
        print("callers 30 1", file=worker.stdin, flush=True)
        worker.stdout.readline()  # a busy machine may need seconds to prepare the callers
        begin = time.perf_counter() + 2  # the worker first has to start a thread for each caller
        output, _ = worker.communicate(f"offer {begin} 0.5 0.5 10 0.5 40\n")
    answer = json.loads(output)
    calls = sorted(call for each in answer["calls"] for call in each)
    due = [begin + (n + 0.5) / 10 for n in range(5)] + [begin + 0.5 + (n + 0.5) / 40 for n in range(20)]
    assert (len(calls), answer["failed"]) == (len(due), {})
    for at, (asked, held, ended) in zip(due, calls, strict=True):
        assert held is None
        assert at - 0.01 < asked < at + 0.9  # A request that waited for an earlier one would be a timeout late.
        assert 0.9 < ended - asked < 3
