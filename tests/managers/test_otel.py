"""OpenTelemetry spans and metrics, and hooks."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import subprocess
import sys
import time
import uuid
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import ANY, Mock, patch

import pytest
from opentelemetry.sdk.metrics import Meter, MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from redlock import CannotObtainLock, Lease, LockContended, LockLost, QuorumUnavailable, Redlock, otel
from support import loops, programs
from support.clients import also_through_delegates
from support.locks import (
    HANG_TIMEOUT,
    TTL_MS,
    TTL_SECONDS,
    amanager,
    atake,
    flush,
    held,
    manager,
    nothing_left,
    occupy,
    take,
    warm,
)
from support.scripted import NIL
from support.servers import wait_until


class Collected:
    """Spans and metrics of managers."""

    def __init__(self, *managers, **options):
        self.exporter, self.reader = InMemorySpanExporter(), InMemoryMetricReader()
        self.tracers = TracerProvider(shutdown_on_exit=False)
        self.tracers.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.meters = MeterProvider([self.reader], shutdown_on_exit=False)
        for dlm in managers:
            otel.instrument(dlm, self.tracers, self.meters, **options)

    def spans(self, operation="acquire"):
        return tuple(span for span in self.exporter.get_finished_spans() if span.name == f"redlock.{operation}")

    def metrics(self):
        """Return each gauge's and counter's value, and each histogram's number of samples."""
        return {key: point.count if hasattr(point, "count") else point.value for key, point in self.points().items()}

    def durations(self):
        return {key: count for key, count in self.metrics().items() if key[0].endswith(".duration")}

    def points(self):
        data = self.reader.get_metrics_data()
        scopes = [scope for resource in (data.resource_metrics if data else []) for scope in resource.scope_metrics]
        return {
            (metric.name, *point.attributes.values()): point
            for scope in scopes
            for metric in scope.metrics
            for point in metric.data.data_points
        }


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


def test_span_records_acquire_outcome(servers, dlm):
    collected = Collected(dlm)
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False):
        (span,) = collected.spans()
        assert span.name == "redlock.acquire"
        expected = {"redlock.name": "r", "redlock.ttl": TTL_SECONDS, "redlock.attempts": 1}
        assert span.attributes == {**expected, "redlock.outcome": "acquired"}
        assert span.status.is_ok or span.status.is_unset
        with pytest.raises(LockContended):
            take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0)
    for server in servers[1:]:
        server.kill()
    with pytest.raises(QuorumUnavailable):
        take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0)
    _, contended, unavailable = collected.spans()
    assert contended.attributes["redlock.outcome"] == "contended"
    assert contended.status.is_unset
    assert unavailable.attributes["redlock.outcome"] == "unavailable"
    votes = [event for event in unavailable.events if event.name == "redlock.vote"]
    assert [event.attributes["redlock.server"] for event in votes] == [f"127.0.0.1:{s.port}/0" for s in servers[1:]]


def test_span_records_attempts(scripted):
    server = scripted(lambda command: NIL if command.name == "SET" else None)
    dlm = manager([server], retry_count=3, retry_delay=0.001)
    collected = Collected(dlm)
    assert dlm.lock("r", TTL_MS) is False
    (refused,) = collected.spans()
    assert refused.attributes["redlock.attempts"] == len(server.named("SET")) == 3


def test_span_and_hook_record_queue_position(servers, dlm):
    calls, collected = [], Collected(dlm)
    dlm.hooks = [*dlm.hooks, calls.append]
    other = manager(servers)
    lock = other.lock("r", TTL_MS)
    with ThreadPoolExecutor(1) as waiting:
        lease = waiting.submit(lambda: take(dlm, "r", ttl=TTL_SECONDS, renew=False))
        wait_until(lambda: other.status("r").waiting)
        other.unlock(lock)
        lease.result().release()
    (span,) = collected.spans()
    assert span.attributes["redlock.queue_place"] == calls[0].queue_place == 1


def test_gauge_counts_held_leases(dlm):
    collected = Collected(dlm)
    before = collected.metrics()
    assert before["redlock.held",] == 0
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False), dlm.mutex("s", ttl=TTL_SECONDS, renew=False):
        assert dlm.lock("r", TTL_MS) is False
        assert collected.metrics()["redlock.held",] == 2
    after = collected.metrics()
    assert after["redlock.held",] == after["redlock.lost",] == 0
    assert after["redlock.calls", "acquired"] - before["redlock.calls", "acquired"] == 2
    assert after["redlock.calls", "contended"] - before["redlock.calls", "contended"] == 1


def test_instrumentation_does_not_keep_a_manager_alive(servers):
    dlm = manager(servers)
    collected = Collected(dlm)
    alive = weakref.ref(dlm)
    del dlm
    gc.collect()
    assert alive() is None
    assert collected.metrics()["redlock.held",] == 0


def test_metrics_include_garbage_collected_managers(servers):
    """Otherwise a counter would decrease."""
    first, second = manager(servers), manager(servers)
    collected = Collected(first, second)
    leases = [take(second, f"r{number}", ttl=TTL_SECONDS, renew=False) for number in range(5)]
    assert first.lock("s", TTL_MS)
    before = collected.metrics()
    assert (before["redlock.held",], before["redlock.calls", "acquired"]) == (5, 6)
    del first
    gc.collect()
    assert collected.metrics() == before | {("redlock.hold.age",): ANY}
    for lease in leases:
        lease.release()


def test_failed_span_has_error_type(masters):
    (server,) = masters(1)
    dlm = manager([server], retry_count=1)
    collected = Collected(dlm)
    assert dlm.lock("r", TTL_MS)
    assert not dlm.lock("r", TTL_MS)
    assert not dlm.mutex("r").acquire(timeout=0.05)
    server.kill()
    assert not dlm.lock("r", TTL_MS)
    for error in (KeyError, subprocess.SubprocessError):
        dlm.get_unique_id = Mock(side_effect=error)
        with pytest.raises(error):
            dlm.lock("r", TTL_MS)
    types = [span.attributes.get("error.type") for span in collected.spans()]
    assert types == [None, None, "timeout", "unavailable", "KeyError", "subprocess.SubprocessError"]
    assert [span.status.is_ok for span in collected.spans()] == [True, True, False, False, False, False]


def test_failing_gauge_counts_each_server_once(servers):
    first, second = manager(servers), amanager(servers)
    collected = Collected(first, second)
    servers[0].kill()
    assert first.lock("r", TTL_MS)
    wait_until(lambda: first.stats().servers[0].failure)
    assert collected.metrics()["redlock.failing",] == 1


COUNTED = """
import gc
from opentelemetry import metrics
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from redlock import otel

reader = InMemoryMetricReader()
provider = MeterProvider([reader], shutdown_on_exit=False)

def used_manager(name):
    dlm = Redlock([sys.argv[1]])
    assert dlm.lock(name, 20_000)
    return dlm

def acquired(reader=reader):
    (scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
    (calls,) = (metric for metric in scope.metrics if metric.name == "redlock.calls")
    return sum(point.value for point in calls.data.data_points)
"""


@pytest.mark.linux("fork")
def test_forked_child_counts_only_its_own_calls(masters):
    source = """
kept, dropped, late = map(used_manager, "abc")
otel.instrument(kept, meter_provider=provider)
otel.instrument(dropped, meter_provider=provider)
del dropped
gc.collect()
say(acquired())
if fork() == 0:
    otel.instrument(late, meter_provider=provider)
    say(acquired(), kept.stats().acquired)
    assert kept.lock("d", 20_000)
    say(acquired(), kept.stats().acquired)
    os._exit(0)
os.wait()
say(acquired(), kept.stats().acquired)
"""
    assert programs.run(COUNTED + source, masters(1)[0].url).splitlines() == ["2", "0 0", "1 1", "2 1"]


@pytest.mark.linux("fork")
def test_forked_child_exports_no_negative_delta(masters):
    source = """
from opentelemetry.sdk.metrics import ObservableCounter
from opentelemetry.sdk.metrics.export import AggregationTemporality

reader = InMemoryMetricReader({ObservableCounter: AggregationTemporality.DELTA})
dlm = Redlock([sys.argv[1]])
otel.instrument(dlm, meter_provider=MeterProvider([reader], shutdown_on_exit=False))
for count in 5, 2, 1:
    for _ in range(count):
        dlm.unlock(dlm.lock("r", 20_000))
    say(acquired(reader), acquired(reader))
    if fork():
        os.wait()
        break
"""
    assert programs.run(COUNTED + source, masters(1)[0].url).splitlines() == ["5 0", "2 0", "1 0"]


@pytest.mark.parametrize(
    "steps",
    [
        "explicit; make_global; default",
        "explicit; default; make_global",
        "default; explicit; make_global",
        "make_global; explicit; default",
    ],
)
def test_provider_counts_all_managers_whenever_it_becomes_global(masters, steps):
    source = """
first, second, other = map(used_manager, "abc")
other_reader = InMemoryMetricReader()
otel.instrument(other, meter_provider=(other_provider := MeterProvider([other_reader], shutdown_on_exit=False)))
explicit = lambda: otel.instrument(first, meter_provider=provider)
default = lambda: otel.instrument(second)
make_global = lambda: metrics.set_meter_provider(provider)
for step in sys.argv[2].split("; "):
    globals()[step]()
say(acquired(), acquired(other_reader))
"""
    assert programs.run(COUNTED + source, masters(1)[0].url, steps) == "2 1\n"


BYTES = """
from redlock import otel
from redlock.instrumentation import Call
with otel.hook()(Call("acquire", [b"r"])):
    print("traced")
"""


@pytest.mark.slow
def test_bytes_name_does_not_raise_bytes_warning():
    assert subprocess.check_output([sys.executable, "-bb", "-c", BYTES], text=True) == "traced\n"


def test_asyncio_manager_can_be_instrumented(masters):
    adlm = amanager(masters(1))  # with more servers, a possible split vote causes a retry
    collected = Collected(adlm)

    async def main():
        async with adlm.mutex("r", ttl=TTL_SECONDS, renew=False):
            with pytest.raises(LockContended):
                await atake(adlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0)
            assert collected.metrics()["redlock.held",] == 1

    loops.run(main())
    outcomes = [(s.attributes["redlock.outcome"], s.attributes["redlock.attempts"]) for s in collected.spans()]
    assert outcomes == [("acquired", 1), ("contended", 1)]


# -- histograms and groups ---------------------------------------------------------------------------------------------

WAIT, HOLD = "redlock.wait.duration", "redlock.hold.duration"


def test_histograms_record_waits_by_outcome_and_holds(masters, interface):
    (server,) = masters(1)
    dlm = interface.manager([server])
    warm(dlm, [server])
    collected = Collected(dlm)
    started = time.monotonic()
    with dlm.mutex("r"):
        assert not dlm.mutex("r").acquire(blocking=False)
        assert not dlm.mutex("r").acquire(timeout=0.05)
    elapsed = time.monotonic() - started
    dlm.unlock(dlm.lock("r", TTL_MS))
    server.kill()
    assert not dlm.lock("r", TTL_MS)

    outcomes = {(WAIT, "acquired"): 2, (WAIT, "contended"): 1, (WAIT, "timeout"): 1, (WAIT, "unavailable"): 1}
    assert collected.durations() == {**outcomes, (HOLD,): 1}
    wait, hold = collected.points()[WAIT, "timeout"], collected.points()[HOLD,]
    assert 0.04 < wait.sum < hold.sum < elapsed
    assert wait.explicit_bounds == hold.explicit_bounds
    assert (hold.explicit_bounds[0], hold.explicit_bounds[-1]) == (0.001, 3600)
    (scope,) = collected.reader.get_metrics_data().resource_metrics[0].scope_metrics
    assert {metric.unit for metric in scope.metrics if metric.name in (WAIT, HOLD)} == {"s"}


def test_canceled_wait_is_recorded(masters):
    adlm = amanager(masters(1))
    collected = Collected(adlm)

    async def main():
        async with adlm.mutex("r"):
            waiter = asyncio.ensure_future(adlm.mutex("r").acquire())
            while not collected.metrics()["redlock.waiting",]:  # noqa: ASYNC110
                await asyncio.sleep(0.001)
            waiter.cancel()
            await asyncio.wait([waiter])

    loops.run(main())
    assert collected.durations() == {(WAIT, "acquired"): 1, (WAIT, "interrupted"): 1, (HOLD,): 1}


def test_waiting_gauge_counts_each_call_once(servers):
    """The first two managers share their connections, and each one's `stats().waiting` includes the other's calls."""
    managers = [manager(servers), manager(servers), Redlock([f"{each.url}?socket_timeout=77" for each in servers])]
    collected = Collected(*managers)
    with ThreadPoolExecutor(3) as threads, managers[0].mutex("r"):
        for dlm in managers:
            threads.submit(dlm.mutex("r")(lambda: None))
        wait_until(lambda: [dlm.stats().waiting for dlm in managers] == [2, 2, 1])
        assert collected.metrics()["redlock.waiting",] == 3
    assert collected.metrics()["redlock.waiting",] == 0


def test_group_receives_name_as_text():
    dlm = Redlock.from_url("memory://", prefix="groups:")
    collected = Collected(dlm, group=lambda name: name)
    number = uuid.uuid4()
    for name in ("é", "é".encode(), memoryview("é".encode()), b"\xff", 7, number, ["a", "b"]):
        with dlm.mutex(name):
            pass
    with dlm.semaphore("s", 2), dlm.semaphore("s", 2):
        pass
    counts = {"é": 3, "\\xff": 1, "7": 1, str(number): 1, "a": 1, "s": 2}
    waits = {(WAIT, group, "acquired"): count for group, count in counts.items()}
    assert collected.durations() == waits | {(HOLD, group): count for group, count in counts.items()}
    assert collected.points()[HOLD, "s"].attributes == {"redlock.group": "s"}


@pytest.mark.parametrize(
    "group, warning",
    [(lambda _: None, None), (lambda name: name.split(":")[1], "raised IndexError"), (str.split, "returned list")],
)
def test_lock_works_without_a_group(dlm, group, warning, caplog):
    collected = Collected(dlm, group=group)
    for name in "rs":
        with dlm.mutex(name):
            pass
    assert collected.durations() == {(WAIT, "acquired"): 2, (HOLD,): 2}
    assert [warning in message for message in caplog.messages] == ([True] if warning else [])


def test_group_must_be_callable(dlm):
    with pytest.raises(TypeError, match="group must be a function"):
        otel.instrument(dlm, group="orders")
    assert not dlm.hooks


def test_each_manager_is_timed_once_with_its_latest_group(servers):
    first, second = manager(servers), manager(servers)
    collected = Collected(first, second)
    otel.instrument(second, meter_provider=collected.meters, group=str.upper)
    elsewhere = Collected(second)
    assert first.lock("r", TTL_MS)
    assert second.lock("s", TTL_MS)
    assert collected.durations() == {(WAIT, "acquired"): 1, (WAIT, "S", "acquired"): 1}
    assert elsewhere.durations() == {(WAIT, "acquired"): 1}


def test_second_call_replaces_spans_of_same_provider_only(dlm):
    collected, elsewhere = Collected(dlm), Collected(dlm)
    otel.instrument(dlm, collected.tracers, collected.meters)
    for _ in range(2):
        otel.instrument(dlm)
    assert dlm.lock("r", TTL_MS)
    assert (len(collected.spans()), len(elsewhere.spans()), len(dlm.hooks)) == (1, 1, 6)


def test_age_of_oldest_hold_is_reported_by_group(masters, interface):
    dlm = interface.manager(masters(1), prefix="app:")
    early = take(dlm, "a:early")
    collected = Collected(dlm, group={"a:early": "a", "a:late": "a", "s": "s"}.get)
    time.sleep(0.02)
    started = time.monotonic()
    assert dlm.lock("plain", TTL_MS)
    first, second = (dlm.semaphore("s", 2).acquire() for _ in range(2))
    first.release()
    late = take(dlm, "a:late")

    def ages():
        return {key[1:]: value for key, value in collected.metrics().items() if key[0] == "redlock.hold.age"}

    before = ages()
    assert before.keys() == {("a",), ("s",)}
    assert before["a",] - 0.02 > before["s",] > 0
    early.release()
    assert 0 < ages()["a",] < time.monotonic() - started
    assert ages()["s",] > before["s",]
    late.release()
    second.release()
    assert ages() == {("a",): 0, ("s",): 0}


def test_age_covers_restored_key_but_does_not_tell_holder(masters):
    (server,) = masters(1)
    dlm = manager([server])
    collected = Collected(dlm)
    with pytest.raises(LockLost), dlm.mutex("r"):
        server.restart()
        wait_until(lambda: server.get("r"), HANG_TIMEOUT)
        with patch.object(Lease, "_on_holder_told") as tell:
            metrics = collected.metrics()
        assert (metrics["redlock.held",], metrics["redlock.hold.age",] > 0, tell.called) == (0, True, False)
    assert collected.metrics()["redlock.hold.age",] == 0


@pytest.mark.linux("SIGALRM")
def test_signal_handler_may_release_while_sdk_records():
    """The signal arrives at each line in turn that the SDK's metrics run for another release."""
    source = """
dlm = Redlock.from_url("memory://")
otel.instrument(dlm, meter_provider=provider)
signal.signal(signal.SIGALRM, lambda *_: inner.release())

def trace(frame, *_):
    global lines_left
    if "sdk/metrics" in frame.f_code.co_filename:
        if not (lines_left := lines_left - 1):
            signal.raise_signal(signal.SIGALRM)
        return trace

for line in range(1, 1000):
    outer, inner, lines_left = take(dlm, "outer"), take(dlm, "inner"), line
    sys.settrace(trace)
    outer.release()
    sys.settrace(None)
    inner.release()
    if lines_left > 0:
        break
(scope,) = reader.get_metrics_data().resource_metrics[0].scope_metrics
(holds,) = (metric.data.data_points[0].count for metric in scope.metrics if metric.name == "redlock.hold.duration")
say(line > 20, holds == 2 * line)
"""
    assert programs.run(COUNTED + source) == "True True\n"


def test_finalizer_leaves_its_duration_to_next_call(dlm):
    """The garbage collector may run while its thread holds one of the SDK's locks, which are not reentrant."""
    collected = Collected(dlm)

    def generate():
        with dlm.mutex("r"):
            yield

    cycle = [generate()]
    cycle.append(cycle)
    next(cycle[0])
    del cycle
    gc.collect()
    assert len(collected.spans("release")) == 1
    assert collected.durations() == {(WAIT, "acquired"): 1}
    assert dlm.lock("r", TTL_MS)
    assert collected.durations() == {(WAIT, "acquired"): 2, (HOLD,): 1}


def test_opentelemetry_without_bucket_advice_works(dlm, monkeypatch, caplog):
    create = Meter.create_histogram

    def create_as_before_1_30(self, name, unit="", description=""):
        return create(self, name, unit, description)

    monkeypatch.setattr(Meter, "create_histogram", create_as_before_1_30)
    collected = Collected(dlm)
    assert dlm.lock("r", TTL_MS)
    assert collected.durations() == {(WAIT, "acquired"): 1}
    assert caplog.text.count("upgrade opentelemetry-api and -sdk to 1.32") == 1


# -- a processor that raises -------------------------------------------------------------------------------------------


class Raising(SpanProcessor):
    """Raises like a slow exporter that is interrupted by Ctrl-C."""

    def __init__(self, moment):
        setattr(self, moment, self.fail)

    def fail(self, *_, **__):
        raise KeyboardInterrupt


def raise_in(moment, dlm):
    tracers = TracerProvider(shutdown_on_exit=False)
    tracers.add_span_processor(Raising(moment))
    otel.instrument(dlm, tracers, MeterProvider(shutdown_on_exit=False))


@pytest.mark.parametrize("moment", ["on_start", "on_end"])
@pytest.mark.parametrize("renew", [False, True])
def test_span_processor_error_leaves_no_lease(servers, dlm, moment, renew):
    raise_in(moment, dlm)
    with pytest.raises(KeyboardInterrupt):
        take(dlm, "r", ttl=TTL_SECONDS, renew=renew)
    nothing_left(servers)
    assert dlm.stats().held == 0


@pytest.mark.parametrize("moment", ["on_start", "on_end"])
@pytest.mark.parametrize("renew", [False, True])
def test_span_processor_error_leaves_no_asyncio_lease(servers, moment, renew):
    adlm = amanager(servers)
    raise_in(moment, adlm)

    async def main():
        with pytest.raises(KeyboardInterrupt):
            await atake(adlm, "r", ttl=TTL_SECONDS, renew=renew)
        assert adlm.stats().held == 0

    loops.run(main())
    nothing_left(servers)


@pytest.mark.parametrize("moment", ["on_start", "on_end"])
@pytest.mark.parametrize("make", [manager, amanager])
def test_span_processor_error_leaves_no_plain_lock(servers, moment, make):
    plain, watched = make(servers), make(servers)
    raise_in(moment, watched)

    async def main():
        with pytest.raises(KeyboardInterrupt):
            await watched.lock("r", TTL_MS)
        held = await plain.lock("r", TTL_MS)
        with pytest.raises(KeyboardInterrupt):
            await watched.unlock(held)

    def call():
        with pytest.raises(KeyboardInterrupt):
            watched.lock("r", TTL_MS)
        held = plain.lock("r", TTL_MS)
        with pytest.raises(KeyboardInterrupt):
            watched.unlock(held)

    loops.run(main()) if make is amanager else call()
    nothing_left(servers)


# -- hooks -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [manager, amanager])
def test_hook_is_called_for_every_operation(masters, make):
    seen = []

    @contextlib.contextmanager
    def hook(call):
        assert call.outcome is None
        yield
        seen.append((call.operation, *call.names, call.ttl, call.outcome, call.attempts > 0))

    dlm = make(masters(1))  # with more servers, the second unlock could find the lock on a late one
    dlm.hooks = [lambda _: None, hook]

    async def main():
        lock = await dlm.lock("r", TTL_MS)
        assert not await dlm.mutex("r", ttl=TTL_SECONDS).acquire(blocking=False)
        await dlm.extend(lock, TTL_MS + 1)
        await dlm.unlock(lock)
        await dlm.unlock(lock)
        async with dlm.mutex(["r", "s"], ttl=TTL_SECONDS, renew=False) as lease:
            await lease.extend()

    def call():
        lock = dlm.lock("r", TTL_MS)
        assert not dlm.mutex("r", ttl=TTL_SECONDS).acquire(blocking=False)
        dlm.extend(lock, TTL_MS + 1)
        dlm.unlock(lock)
        dlm.unlock(lock)
        with dlm.mutex(["r", "s"], ttl=TTL_SECONDS, renew=False) as lease:
            lease.extend()

    loops.run(main()) if make is amanager else call()
    assert seen == [
        ("acquire", "r", TTL_SECONDS, "acquired", True),
        ("acquire", "r", TTL_SECONDS, "contended", True),
        ("extend", "r", (TTL_MS + 1) / 1000, "extended", False),
        ("release", "r", None, "released", False),
        ("release", "r", None, "expired", False),
        ("acquire", "r", "s", TTL_SECONDS, "acquired", True),
        ("extend", "r", "s", TTL_SECONDS, "extended", False),
        ("release", "r", "s", None, "released", False),
    ]


@also_through_delegates
def test_hooks_and_spans_see_semaphore_name_for_every_permit(masters, interface, delegates):
    servers, calls = masters(1), []
    dlm = interface.manager(servers, delegates=delegates, prefix="app:")
    dlm.hooks = [calls.append]
    collected = Collected(dlm)
    semaphore = dlm.semaphore("vendor:7", 3)
    for lease in [semaphore.acquire() for _ in range(3)]:
        lease.extend()
        lease.release()
    nothing_left(servers)
    assert [call.names for call in calls] == [("vendor:7",)] * 9
    assert {span.attributes["redlock.name"] for span in collected.exporter.get_finished_spans()} == {"vendor:7"}
    assert sum(call.held_for is not None for call in calls) == 3


def test_forced_release_reports_callers_name_and_no_hold(masters, interface):
    servers, calls = masters(1), []
    dlm = interface.manager(servers)
    dlm.hooks = [calls.append]
    leases = [manager(servers).semaphore("vendor:7", 2, renew=False).acquire() for _ in range(2)]
    assert dlm.force_release("vendor:7")
    assert [(call.names, call.held_for) for call in calls] == [(("vendor:7",), None)] * 2
    assert not any(lease.owned() for lease in leases)


LOCKS = {
    "mutex": lambda dlm: dlm.mutex("r"),
    "several names": lambda dlm: dlm.mutex(["r", "s"]),
    "min_hold": lambda dlm: dlm.mutex("r", min_hold=900),
    "semaphore": lambda dlm: dlm.semaphore("r", 2),
    "reader": lambda dlm: dlm.rwlock("r").read,
    "writer": lambda dlm: dlm.rwlock("r").write,
}


@pytest.mark.parametrize("lock", LOCKS)
def test_only_release_of_lease_has_held_for(masters, interface, lock):
    dlm, seen = interface.manager(masters(1)), []
    dlm.hooks = [lambda call: seen.append(call.held_for)]
    dlm.unlock(dlm.lock("plain", TTL_MS))
    started = time.monotonic()
    with LOCKS[lock](dlm) as lease:
        time.sleep(0.01)
        lease.extend()
    elapsed = time.monotonic() - started
    lease.release()
    *others, held_for = seen
    assert others == [None] * 4
    assert 0.009 < held_for < elapsed


def test_reentrant_hold_lasts_until_outermost_release(dlm):
    calls = []
    dlm.hooks = [calls.append]
    mutex = dlm.mutex("r", reentrant=True)
    with mutex:
        time.sleep(0.01)
        with mutex:
            pass
        time.sleep(0.01)
    _, release = calls
    assert release.held_for > 0.019


def test_lost_lease_is_held_until_its_release(masters, interface):
    servers, calls = masters(1), []
    dlm = interface.manager(servers)
    dlm.hooks = [calls.append]
    lease = take(dlm, "r", ttl=TTL_SECONDS)
    flush(servers)
    assert not lease.owned()
    time.sleep(0.01)
    with pytest.raises(LockLost):
        lease.release()
    assert calls[-1].outcome == "expired"
    assert calls[-1].held_for > 0.009


def restart_and_await_restoration(server, _lease):
    server.restart()
    wait_until(lambda: server.get("r"), HANG_TIMEOUT)


def outlast_max_hold(server, lease):
    server.admin.pexpire("r", TTL_MS)  # so that the release still finds the key
    wait_until(lambda: lease.lost, HANG_TIMEOUT)


def take_over(server, lease):
    occupy([server])
    with pytest.raises(LockLost):
        lease.extend()


@pytest.mark.parametrize(
    "lose, options, reason",
    [
        (restart_and_await_restoration, {}, "expired"),
        pytest.param(outlast_max_hold, {"max_hold": 1}, "expired", marks=pytest.mark.timing),
        (take_over, {}, "taken over"),
    ],
)
def test_release_of_lost_lease_reports_reason_of_loss(masters, interface, lose, options, reason):
    (server,) = masters(1)
    dlm, calls = interface.manager([server]), []
    dlm.hooks = [calls.append]
    collected = Collected(dlm)
    with pytest.raises(LockLost) as caught, dlm.mutex("r", **options) as lease:
        lose(server, lease)
    (span,) = collected.spans("release")
    assert caught.value.reason == calls[-1].outcome == span.attributes["error.type"] == reason


def test_hold_is_reported_once_and_ends_when_release_is_called(masters):
    """The hooks of a release that is not awaited run later, in a task."""
    adlm, calls = amanager(masters(1)), []
    adlm.hooks = [calls.append]

    async def main():
        started = time.monotonic()
        lease = await atake(adlm, "r", ttl=TTL_SECONDS)
        releases = [lease.release(), lease.release()]
        elapsed = time.monotonic() - started
        time.sleep(0.05)  # noqa: ASYNC251
        await asyncio.gather(*releases)
        return elapsed

    elapsed = loops.run(main())
    _, first, second = calls
    assert 0 < first.held_for < elapsed
    assert second.held_for is None


@also_through_delegates
def test_call_fails_if_lock_expires_during_hook(servers, interface, delegates):
    @contextlib.contextmanager
    def slow(call):
        yield
        for server in servers:
            server.admin.pexpire("r", TTL_MS)  # so that only a release removes the key
        time.sleep(0.11)

    dlm = interface.manager(servers, delegates=delegates)
    lock = dlm.lock("a", TTL_MS)
    dlm.hooks = [slow]
    assert dlm.lock("r", 100) is False
    wait_until(lambda: not any(held(servers)))
    with pytest.raises(CannotObtainLock):
        take(dlm, "r", ttl=0.1, renew=False, timeout=0)
    assert dlm.extend(lock, 100) is False


@also_through_delegates
def test_release_hook_error_leaves_no_lock(servers, interface, delegates):
    def hook(call):
        if call.operation == "release":
            raise ZeroDivisionError

    dlm = interface.manager(servers, delegates=delegates)
    dlm.hooks = [hook]  # a lease keeps the hooks it was acquired with
    lock = dlm.lock("a", TTL_MS)
    lease = take(dlm, "b", ttl=TTL_SECONDS, renew=False)
    kept = take(dlm, "c", ttl=TTL_SECONDS)
    for release in (lambda: dlm.unlock(lock), lease.release, kept.release):
        with pytest.raises(ZeroDivisionError):
            release()
    nothing_left(servers)


def test_class_hooks_apply_to_all_managers(servers, monkeypatch):
    seen = []
    monkeypatch.setattr(Redlock, "hooks", [seen.append])
    manager(servers).lock("r", TTL_MS)
    assert [call.outcome for call in seen] == ["acquired"]


def test_hook_cannot_suppress_exception(masters, interface):
    dlm = interface.manager(masters(1))
    dlm.hooks = [lambda _: contextlib.suppress(ZeroDivisionError)]
    dlm.get_unique_id = lambda: 1 / 0
    with pytest.raises(ZeroDivisionError):
        dlm.lock("r", TTL_MS)


@pytest.mark.parametrize("body_error", [None, KeyError])
def test_release_hook_error_never_replaces_body_error(masters, interface, body_error, caplog):
    def hook(call):
        if call.operation == "release":
            raise OSError

    def block():
        with dlm.mutex("r"):
            if body_error:
                raise body_error

    servers = masters(1)
    dlm = interface.manager(servers)
    dlm.hooks = [hook]
    with pytest.raises(body_error or OSError):
        block()
    assert ("Error releasing 'r'" in caplog.text) == bool(body_error)
    nothing_left(servers)
