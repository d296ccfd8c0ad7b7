"""Each alert in docs/monitoring.md fires in its outage and ends afterward, with Prometheus and with OpenTelemetry."""

from __future__ import annotations

import contextlib
import json
import time
from pathlib import Path

import pytest

from support import pages
from support.locks import flush
from support.programs import Program
from support.servers import wait_until

GUIDE = Path(__file__).parents[2] / "docs" / "monitoring.md"
LONG = 30  # seconds; a hung server counts as failing after five

# Runs after the guide's exporter. Executes each line that it hears, and replies with the values of the alerts' series.
APPLICATION = """
import contextlib, json
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import REGISTRY
from redlock import QuorumUnavailable, otel

reader = InMemoryMetricReader()
otel.instrument(dlm, meter_provider=MeterProvider([reader]))

def work(**options):
    ttl = settings.get("restart_guard", 30)  # a longer one would extend the quarantine
    with contextlib.suppress(QuorumUnavailable), dlm.mutex("r", ttl=ttl, **options):
        pass

while line := hear():
    exec(line)
    (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
    series = [m for m in scope.metrics if not m.name.endswith(".duration")]
    points = {(m.name, *p.attributes.values()): p.value for m in series for p in m.data.data_points}
    sample = REGISTRY.get_sample_value
    unavailable = sample("redlock_calls_total", {"outcome": "unavailable"})
    say(json.dumps({
        "lost": [sample("redlock_lost_total"), points["redlock.lost",]],
        "unavailable": [unavailable, points["redlock.calls", "unavailable"]],
        "failing": [sample("redlock_failing"), points.get(("redlock.failing",))],
    }))
"""


class Application:
    """A process that exports its metrics in both ways."""

    def __init__(self, program):
        self._program = program

    def run(self, line="pass"):
        self._program.say(line)
        return json.loads(self._program.hear() or pytest.fail(self._program.finish()[2]))

    def expect(self, *, lost=0, unavailable=0, failing=0, timeout=LONG):
        expected = {"lost": [lost] * 2, "unavailable": [unavailable] * 2, "failing": [failing] * 2}
        try:
            wait_until(lambda: self.run() == expected, timeout)
        except TimeoutError:
            assert self.run() == expected


@pytest.fixture
def start():
    def start_application(servers, **settings):
        (exporter,) = (block.code for block in pages.blocks(GUIDE) if "prometheus.instrument" in block.code)
        exporter = exporter.replace('os.environ["REDIS_URL"]', "sys.argv[1], **settings")
        urls = ",".join(server.url for server in servers)
        program = Program(f"settings = {settings}\n{exporter}{APPLICATION}", urls, timeout=150)
        return Application(programs.enter_context(program))

    with contextlib.ExitStack() as programs:
        yield start_application


def test_counter_alerts_fire_once_per_event(start, masters):
    (server,) = masters(1)
    application = start([server])
    application.run("work(); lease = take(dlm); assert not dlm.mutex('r').acquire(blocking=False)")
    application.expect()  # contention is not an outage

    flush([server])
    application.run("lease.owned()")
    application.expect(lost=1)

    server.kill()
    application.run("work(timeout=0)")
    application.expect(lost=1, unavailable=1, failing=1)

    server.start()
    application.run("work()")
    application.expect(lost=1, unavailable=1)


OUTAGES = {
    "down": (lambda server: server.kill(), lambda server: server.start()),
    "hung": (lambda server: server.freeze(), lambda server: server.thaw()),
    "out of memory": (
        lambda server: server.admin.config_set("maxmemory", 1),
        lambda server: server.admin.config_set("maxmemory", 0),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("outage", OUTAGES)
def test_failing_alert_covers_calls_without_timeout(start, masters, outage):
    begin, end = OUTAGES[outage]
    (server,) = masters(1)
    application = start([server])
    application.run("work()")
    begin(server)
    application.run("(waiter := threading.Thread(target=work)).start()")
    application.expect(failing=1)
    end(server)
    application.run("waiter.join()")
    application.expect()


@pytest.mark.slow
def test_failing_alert_covers_missing_replica(start, spawn):
    server, replica = spawn("--repl-diskless-sync-delay", "0"), spawn()
    application = start([server], min_replicas=1)
    application.run("(waiter := threading.Thread(target=work)).start()")
    application.expect(failing=1)
    replica.admin.replicaof("127.0.0.1", server.port)
    application.run("waiter.join()")
    application.expect()


def test_failing_alert_covers_quarantine(start, spawn):
    application = start([spawn()], restart_guard=900)
    application.run("threading.Thread(target=work).start()")
    application.expect(failing=1)
    application.run("assert 'quarantined' in dlm.stats().servers[0].failure")


@pytest.mark.timing
def test_failing_alert_ends_with_quarantine_in_idle_process(start, spawn):
    application = start([spawn()], restart_guard=3)
    application.run("work(timeout=0)")
    application.expect(unavailable=1, failing=1)
    application.expect(unavailable=1)


@pytest.mark.check
def test_failing_alert_ends_in_idle_process_only(start, masters):
    """Takes a minute. The rule is also checked in virtual time, in src/master/health.rs."""
    recovered, down = masters(2)
    idle, waiting = start([recovered]), start([down])
    recovered.kill()
    down.kill()
    waiting.run("threading.Thread(target=work).start()")
    waiting.expect(failing=1)
    idle.run("work(timeout=0)")
    idle.expect(unavailable=1, failing=1)
    recovered.start()
    time.sleep(55)
    idle.expect(unavailable=1)
    assert waiting.run()["failing"] == [1, 1]
