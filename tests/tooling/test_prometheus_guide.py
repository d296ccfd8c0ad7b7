"""The Prometheus example of docs/monitoring.md counts exactly under real workers, and `promtool` accepts its alerts."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import re
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from redlock import Redlock, prometheus
from support.applications import LONG, running, serving
from support.metrics import read_sample
from support.pages import blocks
from support.programs import Program
from support.servers import wait_until
from support.tools import require_modules, require_program

with contextlib.suppress(ModuleNotFoundError):  # reported by `server`
    import celery
    import httpx
    import rq

pytestmark = pytest.mark.check

ROOT = Path(__file__).parents[2]
RULES = ROOT / "examples" / "alerts.yml"
EXAMPLE, SERVER = (each.code for each in blocks(ROOT / "docs" / "monitoring.md") if "prometheus" in each.code)
RUNBOOK = (ROOT / "docs" / "runbook.md").read_text()

# Loses a lock in each call. The module also acquires one on import, so a parent that forks is already exporting.
SHOP = """
import time, redis
from celery import Celery
from redlock import LockLost

app = Celery(broker=os.environ["REDIS_URL"])
record = redis.Redis.from_url(os.environ["REDIS_URL"])

with dlm.mutex("invoices:startup"):
    record.incr("imports")

def lose():
    try:
        with dlm.mutex(f"invoices:{os.urandom(8).hex()}") as lease:
            record.incr("begun")
            while not record.exists("enough"):
                time.sleep(0.01)
            record.delete(lease.name)
    except LockLost:
        pass

app.task(lose)

def application(environ, start_response):
    lose()
    start_response("200 OK", [])
    return []
"""


@pytest.fixture
def server(server, tmp_path, monkeypatch):
    """Write the application, and point it at the server."""
    require_modules("celery", "gevent", "gunicorn", "httpx", "rq")
    monkeypatch.setenv("REDIS_URL", server.url)
    (tmp_path / "shop.py").write_text(EXAMPLE + SHOP)
    return server


@pytest.fixture
def sample(tmp_path, monkeypatch):
    """Turn on multiprocess mode for subprocesses. Return a function that reads a series, over all of them."""
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    return functools.partial(read_sample, tmp_path)


def assert_calls_are_counted(server, sample, count, *, concurrent):
    """Wait until the ``concurrent`` first calls hang, and then let all of them lose their locks."""
    wait_until(lambda: server.get("begun") == b"%d" % concurrent and sample("held") == concurrent, LONG)
    wait_until(lambda: sample("oldest_hold_seconds", group="invoices"), LONG)
    server.admin.set("enough", 1)

    def mismatches():
        blocks = count + int(server.get("imports"))
        differences = {
            "lost": sample("lost_total") - count,
            "calls": sample("calls_total", outcome="acquired") - blocks,
            "waits": sample("wait_seconds_count", outcome="acquired", group="invoices") - blocks,
            "holds": sample("hold_seconds_count", group="invoices") - blocks,
            "held": sample("held"),
            "age": sample("oldest_hold_seconds", group="invoices"),
        }
        return {name: difference for name, difference in differences.items() if difference}

    with contextlib.suppress(TimeoutError):
        wait_until(lambda: not mismatches(), LONG)
    assert mismatches() == {}


@pytest.mark.parametrize("options", ["", "--preload", "--worker-class=gevent", "--worker-class=gevent --preload"])
def test_counts_in_gunicorn_workers(server, tmp_path, sample, options):
    words = ("gunicorn", "--workers=2", *options.split(), "--no-control-socket", "--bind=fd://{}", "shop:application")
    with ThreadPoolExecutor() as threads, serving(tmp_path, *words) as browser:
        responses = [threads.submit(browser.get, "/") for _ in range(2)]
        assert_calls_are_counted(server, sample, 2, concurrent=2)
        assert [response.result().status_code for response in responses] == [200, 200]


def test_counts_in_celery_workers_that_exit_after_each_task(server, tmp_path, sample):
    worker = ("celery", "--app=shop", "worker", "--concurrency=2", "--max-tasks-per-child=1", "--loglevel=warning")
    with celery.Celery(broker=server.url) as app, running(tmp_path, *worker):
        for _ in range(4):
            app.send_task("shop.lose")
        assert_calls_are_counted(server, sample, 4, concurrent=2)


def test_counts_in_rq_work_horses(server, tmp_path, sample):
    for _ in range(4):
        rq.Queue(connection=server.admin).enqueue("shop.lose")
    with running(tmp_path, "rq.cli", "worker", "--quiet", f"--url={server.url}"):
        assert_calls_are_counted(server, sample, 4, concurrent=1)


def test_served_metrics_show_when_rq_job_met_failing_server(server, spawn, tmp_path, sample, monkeypatch):
    down, slow = spawn(), spawn()
    down.kill()
    monkeypatch.setenv("REDIS_URL", ",".join(each.url for each in (server, down, slow)))
    job = "def job():\n    dlm.servers[2].client_pause(100)\n    with dlm.mutex('r'):\n        pass\n"
    (tmp_path / "jobs.py").write_text(EXAMPLE + job)
    rq.Queue(connection=server.admin).enqueue("jobs.job")
    started = time.time()
    with running(tmp_path, "rq.cli", "worker", "--quiet", "--burst", f"--url={server.url}") as worker:
        assert worker.wait(LONG) == 0
    ended = time.time()

    on_free_port = SERVER.replace("8000", '0, "127.0.0.1"').replace("thread.join", "say(_.server_port); thread.join")
    with Program(on_free_port) as program:
        text = httpx.get(f"http://127.0.0.1:{program.hear()}/metrics", timeout=LONG, trust_env=False).text
    (failed_at,) = re.findall(r"^redlock_last_failure_timestamp_seconds (.*)", text, re.MULTILINE)
    assert started < float(failed_at) < ended
    assert 'redlock_calls_total{outcome="acquired"} 1.0' in text


def test_runbook_finds_killed_worker_and_uncovers_younger_hold(server, tmp_path, sample, monkeypatch):
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)

    def run(start, pid=None):
        (command,) = set(re.findall(rf"(?<=\$ ){start}.*|(?<=`){start}[^`]*", RUNBOOK))
        command = command.replace("=DIR", f"={tmp_path}").replace(" DIR", f" {tmp_path}").replace("PID", str(pid))
        return subprocess.check_output(command, shell=True, cwd=ROOT / "examples", text=True)

    def ages():
        return {
            int(pid): age for pid, age in re.findall(r"PID (\d+): group 'invoices', age (.*) s", run("python print"))
        }

    holder = f"{EXAMPLE}lease = take(dlm, f'invoices:{{os.getpid()}}'); hear()"
    with Program(holder) as killed:
        wait_until(lambda: sample("oldest_hold_seconds", group="invoices"), LONG)
    with Program(holder) as hung:
        monkeypatch.delenv("PROMETHEUS_MULTIPROC_DIR")  # as in an operator's shell
        wait_until(lambda: len(ages()) == 2, LONG)
        before = ages()
        wait_until(lambda: ages()[hung.pid] != before[hung.pid], LONG)
        assert ages()[killed.pid] == before[killed.pid]
        run("PROMETHEUS_MULTIPROC_DIR=", killed.pid)
        assert (list(ages()), sample("held")) == ([hung.pid], 1)


def test_alerts_use_exported_series():
    dlm, registry = Redlock.from_url("memory://"), CollectorRegistry()
    prometheus.instrument(dlm, registry)
    with dlm.mutex("r"):
        exported = set(re.findall(r"^\w+", generate_latest(registry).decode(), re.MULTILINE))
    used = set(re.findall(r"redlock_\w+", RULES.read_text()))
    assert len(used) == 4
    assert used <= exported


def test_alert_links_to_section_of_runbook():
    (anchor,) = re.findall(r"docs/runbook.md#(.*)", RULES.read_text())
    assert f"\n## {anchor.replace('-', ' ').capitalize()}\n" in RUNBOOK


# A series with one value for each minute, and the alert that it fires after twelve.
ALERTS = [
    ("redlock_lost_total", "0x9 1x3", "RedlockLeaseLost"),
    ("redlock_lost_total", "0 1x12", None),
    ('redlock_calls_total{outcome="unavailable"}', "0x9 1x3", "RedlockUnavailable"),
    ('redlock_calls_total{outcome="contended"}', "0+1x13", None),
    ("redlock_last_failure_timestamp_seconds", "0+60x13", "RedlockServerFailing"),
    ("redlock_last_failure_timestamp_seconds", "0x10 630x2", "RedlockServerFailing"),  # one short job
    ("redlock_last_failure_timestamp_seconds", "0x9 570x3", None),
    ("redlock_last_failure_timestamp_seconds", "0x13", None),
    ("redlock_failing", "1x13", None),  # left by a worker that has ended
    ('redlock_oldest_hold_seconds{group="invoices"}', "0+60x13", "RedlockHolderHung"),
    ("redlock_oldest_hold_seconds", "0+60x13", "RedlockHolderHung"),
    ('redlock_oldest_hold_seconds{group="leader"}', "0+60x13", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "0+30x13", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "640 700x12", "RedlockHolderSilent"),
    ('redlock_oldest_hold_seconds{group="invoices"}', "640 700x10 0x1", None),  # marked as dead
    ('redlock_oldest_hold_seconds{group="invoices"}', "500x13", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "_x12 700", None),  # the first scrape shows no change
    ('redlock_oldest_hold_seconds{group="leader"}', "700x13", None),
    # Prometheus renames our label if the target has its own.
    ('redlock_oldest_hold_seconds{group="canary", exported_group="leader"}', "0+60x13", None),
    ('redlock_oldest_hold_seconds{group="canary", exported_group="leader"}', "700x13", None),
    ('redlock_oldest_hold_seconds{group="canary", exported_group="invoices"}', "0+60x13", "RedlockHolderHung"),
    ('redlock_oldest_hold_seconds{group="canary", exported_group="invoices"}', "700x13", "RedlockHolderSilent"),
]


def test_each_alert_fires_for_its_own_fault_only(tmp_path):
    require_program("promtool")

    def case(series, values, alert):
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
        firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
        check = {"expr": firing, "eval_time": "12m", "exp_samples": expected}
        return {"interval": "1m", "input_series": [{"series": series, "values": values}], "promql_expr_test": [check]}

    cases = tmp_path / "cases.yml"
    cases.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case(*each) for each in ALERTS]}))
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    subprocess.run(["promtool", "test", "rules", cases], check=True)
