"""The Prometheus example of docs/monitoring.md counts exactly under real workers, and `promtool` accepts its alerts."""

from __future__ import annotations

import contextlib
import functools
import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry, generate_latest

from redlock import Redlock, prometheus
from support.applications import LONG, running, serving
from support.metrics import read_sample
from support.pages import blocks
from support.servers import wait_until
from support.tools import require_modules, require_program

with contextlib.suppress(ModuleNotFoundError):  # reported by `server`
    import celery
    import rq

pytestmark = pytest.mark.check

ROOT = Path(__file__).parents[2]
RULES = ROOT / "examples" / "alerts.yml"
(EXAMPLE,) = (each.code for each in blocks(ROOT / "docs" / "monitoring.md") if "prometheus.instrument" in each.code)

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
def server(masters, tmp_path, monkeypatch):
    """Write the application, and start its server."""
    require_modules("celery", "gevent", "gunicorn", "httpx", "rq")
    (server,) = masters(1)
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


def test_alerts_use_exported_series():
    dlm, registry = Redlock.from_url("memory://"), CollectorRegistry()
    prometheus.instrument(dlm, registry)
    with dlm.mutex("r"):
        exported = set(re.findall(r"^\w+", generate_latest(registry).decode(), re.MULTILINE))
    used = set(re.findall(r"redlock_\w+", RULES.read_text()))
    assert len(used) == 4
    assert used <= exported


# A series with one value for each minute, and the alert that it fires after twelve.
ALERTS = [
    ("redlock_lost_total", "0x9 1x3", "RedlockLeaseLost"),
    ("redlock_lost_total", "0 1x12", None),
    ('redlock_calls_total{outcome="unavailable"}', "0x9 1x3", "RedlockUnavailable"),
    ('redlock_calls_total{outcome="contended"}', "0+1x13", None),
    ("redlock_failing", "0x9 1x3", "RedlockServerFailing"),
    ("redlock_failing", "1x9 0x3", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "0+60x13", "RedlockHolderHung"),
    ("redlock_oldest_hold_seconds", "0+60x13", "RedlockHolderHung"),
    ('redlock_oldest_hold_seconds{group="leader"}', "0+60x13", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "0+30x13", None),
    ('redlock_oldest_hold_seconds{group="invoices"}', "640 700x12", None),
]


def test_each_alert_fires_for_its_own_fault_only(tmp_path):
    require_program("promtool")

    def case(series, values, alert):
        expected = [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else []
        check = {"expr": "count by (alertname) (ALERTS)", "eval_time": "12m", "exp_samples": expected}
        return {"interval": "1m", "input_series": [{"series": series, "values": values}], "promql_expr_test": [check]}

    cases = tmp_path / "cases.yml"
    cases.write_text(json.dumps({"rule_files": [str(RULES)], "tests": [case(*each) for each in ALERTS]}))
    subprocess.run(["promtool", "check", "rules", RULES], check=True)
    subprocess.run(["promtool", "test", "rules", cases], check=True)
