"""Run the failover script of docs/runbook.md as pasted."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from redlock import Redlock
from support.locks import HANG_TIMEOUT
from support.overlaps import OverlapError, skip_overlap_after_stall
from support.pages import blocks
from support.servers import wait_until
from support.topology import Sentinel, SentinelGroup

pytestmark = [pytest.mark.check, pytest.mark.timing]  # the script has timeouts of its own

(SCRIPT,) = blocks(Path(__file__).parents[2] / "docs" / "runbook.md")


def run_script(sentinels):
    env = {**os.environ, "SENTINEL_URLS": " ".join(each.url for each in sentinels), "REDIS_PASSWORD": "secret"}
    command = [sys.executable, "-c", SCRIPT.code]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=HANG_TIMEOUT, check=False)


def test_busy_lock_survives_planned_failover(kind):
    inside, is_over = threading.Lock(), threading.Event()
    turns = []

    def work():
        with Redlock.from_url(group.url) as dlm:
            while not is_over.is_set():
                with dlm.mutex("r", timeout=15):  # a lost release blocks the lock for 30 seconds
                    if not inside.acquire(blocking=False):
                        raise OverlapError
                    turns.append(None)
                    time.sleep(0.02)
                    inside.release()

    def wait_for_turns():
        goal = len(turns) + 10
        wait_until(lambda: len(turns) >= goal or any(each.done() for each in workers), HANG_TIMEOUT)

    with skip_overlap_after_stall(), contextlib.ExitStack() as stack:
        group = SentinelGroup(kind, "secret", "another", round_trips=(0.005, 0.002))
        stack.callback(group.stop)
        old, new = group.servers
        threads = stack.enter_context(ThreadPoolExecutor())
        stack.callback(is_over.set)
        workers = [threads.submit(work) for _ in range(3)]
        wait_for_turns()

        done = run_script(group.sentinels)
        assert done.returncode == 0, done.stderr
        assert (old.info("role"), new.info("role")) == ("slave", "master")

        wait_for_turns()
        is_over.set()
        for worker in workers:
            worker.result()


def test_rejected_failover_leaves_master_writable(kind, spawn):
    master = spawn(password="secret")
    with contextlib.ExitStack() as stack:
        sentinel = Sentinel(kind, master, None)
        stack.callback(sentinel.stop)
        assert "NOGOODSLAVE" in run_script([sentinel]).stderr
    assert master.client(socket_timeout=1).set("key", "value")
