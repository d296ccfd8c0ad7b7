"""The benchmark measures what it claims to measure: its waiters really share one lock."""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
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
