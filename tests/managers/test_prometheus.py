"""`redlock.prometheus` in one process. `tests/runtime/test_prometheus_processes.py` has multiprocess mode."""

from __future__ import annotations

import enum
import gc
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
from prometheus_client import CollectorRegistry, Counter, generate_latest
from prometheus_client.parser import text_string_to_metric_families

from redlock import LockLost, Redlock, otel, prometheus
from redlock.testing import MemoryServers
from support import loops, programs
from support.locks import HANG_TIMEOUT, TTL_MS, amanager, flush, manager, take
from support.servers import wait_until


@pytest.fixture
def registry():
    return CollectorRegistry()


def scrape(registry):
    """Return each series' value by its name and its labels' values, without the buckets, sums and creation times."""
    families = text_string_to_metric_families(generate_latest(registry).decode())
    samples = [each for family in families for each in family.samples]
    wanted = [each for each in samples if not each.name.endswith(("_bucket", "_sum", "_created"))]
    return {(each.name.removeprefix("redlock_"), *each.labels.values()): each.value for each in wanted}


def test_every_series_matches_calls(masters, interface, registry):
    (server,) = masters(1)
    dlm = interface.manager([server], prefix="app:")
    prometheus.instrument(dlm, registry, group={"r": "a"}.get)
    with pytest.raises(LockLost), dlm.mutex("r"):
        assert not dlm.mutex("r").acquire(blocking=False)
        assert not dlm.mutex("r").acquire(timeout=0.05)
        during = scrape(registry)
        flush([server])
    dlm.unlock(dlm.lock("plain", TTL_MS))
    server.kill()
    assert not dlm.lock("plain", TTL_MS)

    assert (during["held",], during["oldest_hold_seconds", "a"] > 0.04) == (1, True)
    assert during["last_failure_timestamp_seconds",] == 0
    assert scrape(registry) == {
        ("held",): 0,
        ("oldest_hold_seconds", "a"): 0,
        ("waiting",): 0,
        ("failing",): 1,
        ("last_failure_timestamp_seconds",): pytest.approx(time.time(), abs=HANG_TIMEOUT),
        ("lost_total",): 1,
        ("calls_total", "acquired"): 2,
        ("calls_total", "contended"): 2,
        ("calls_total", "unavailable"): 1,
        ("hold_seconds_count", "a"): 1,
        ("wait_seconds_count", "a", "acquired"): 1,
        ("wait_seconds_count", "a", "contended"): 1,
        ("wait_seconds_count", "a", "timeout"): 1,
        ("wait_seconds_count", "", "acquired"): 1,
        ("wait_seconds_count", "", "unavailable"): 1,
    }
    bounds = "0.001", "0.032", "4194.304"
    buckets = {le: registry.get_sample_value("redlock_hold_seconds_bucket", {"group": "a", "le": le}) for le in bounds}
    assert buckets == {"0.001": 0, "0.032": 0, "4194.304": 1}


def test_managers_share_series_and_second_call_replaces_first(masters, registry):
    servers, elsewhere = masters(1), CollectorRegistry()
    dlm, adlm = manager(servers), amanager(servers)
    for each in dlm, adlm:
        prometheus.instrument(each, registry)
    prometheus.instrument(dlm, registry, group=str.upper)
    prometheus.instrument(dlm, elsewhere)
    assert loops.run(adlm.lock("a", TTL_MS))
    with ThreadPoolExecutor() as threads, dlm.mutex("r"):
        threads.submit(dlm.mutex("r")(lambda: None))
        wait_until(lambda: scrape(registry)["waiting",] == 1)

    found, found_elsewhere = scrape(registry), scrape(elsewhere)
    assert found["calls_total", "acquired"] == 3
    assert [found["wait_seconds_count", group, "acquired"] for group in ("", "R")] == [1, 2]
    assert found_elsewhere["calls_total", "acquired"] == found_elsewhere["wait_seconds_count", "", "acquired"] == 2


def test_unregistered_metrics_are_registered_again(registry):
    dlm = Redlock(MemoryServers())
    for count in 1, 2:
        prometheus.instrument(dlm, registry)
        take(dlm).release()
        assert scrape(registry)["hold_seconds_count", ""] == count
        for collector in list(registry._collector_to_names):
            registry.unregister(collector)

    Counter("redlock_lost", "Lost locks.", registry=registry)
    with pytest.raises(ValueError, match="redlock_lost"):
        prometheus.instrument(dlm, registry)


@pytest.mark.parametrize("create_mock", [mock.Mock, mock.MagicMock, mock.create_autospec])
@pytest.mark.parametrize("spec", [CollectorRegistry, CollectorRegistry()], ids=["class", "instance"])
def test_registry_may_be_mock(create_mock, spec):
    registry = create_mock(spec)
    for _ in range(2):
        prometheus.instrument(dlm := Redlock(MemoryServers()), registry)
        take(dlm).release()
    assert registry.register.called


class WrappingRegistry(CollectorRegistry):
    def register(self, collector):
        super().register(mock.Mock(wraps=collector))


def test_registry_may_wrap_its_collectors():
    registry, managers = WrappingRegistry(), [Redlock(MemoryServers()) for _ in range(2)]
    for dlm in managers:
        prometheus.instrument(dlm, registry)
        take(dlm).release()
    assert scrape(registry)["calls_total", "acquired"] == 2


def test_conflict_in_wrapping_registry_raises():
    registry = WrappingRegistry()
    Counter("redlock_lost", "Lost locks.", registry=registry)
    for _ in range(2):
        with pytest.raises(ValueError, match=r"redlock_lost.* another registry"):
            prometheus.instrument(Redlock(MemoryServers()), registry)


def test_metrics_are_registered_after_mocked_registration(registry):
    dlm = Redlock(MemoryServers())
    with mock.patch.object(registry, "register"):
        prometheus.instrument(dlm, registry)
    prometheus.instrument(dlm, registry)
    assert scrape(registry)["lost_total",] == 0


def test_second_call_does_not_wait_for_registry(registry):
    """A forked child can inherit the registry's lock from another thread."""
    first, second = Redlock(MemoryServers()), Redlock(MemoryServers())
    prometheus.instrument(first, registry)
    with ThreadPoolExecutor() as threads, registry._lock:
        threads.submit(prometheus.instrument, second, registry).result(HANG_TIMEOUT)
    assert second.hooks


def test_hooks_of_collected_registries_are_dropped(registry):
    dlm = Redlock(MemoryServers())
    dlm.hooks = [own := lambda _: None]
    prometheus.instrument(dlm, registry)
    for _ in range(3):
        gc.collect()
        prometheus.instrument(dlm, CollectorRegistry())
    assert (len(dlm.hooks), dlm.hooks[0]) == (3, own)
    take(dlm).release()
    assert scrape(registry)["hold_seconds_count", ""] == 1


def test_manager_is_not_kept_alive_even_by_its_group(registry):
    class Grouping(Redlock):
        def group(self, name):
            return name

    dlm = Grouping(MemoryServers())
    prometheus.instrument(dlm, registry, group=dlm.group)
    take(dlm).release()
    alive = weakref.ref(dlm)
    del dlm
    gc.collect()
    assert alive() is None
    found = scrape(registry)
    assert found["calls_total", "acquired"] == found["hold_seconds_count", "r"] == 1


def test_group_stays_text(registry):
    dlm, name = Redlock(MemoryServers()), 'é"} 1\nredlock_held 9\\'
    prometheus.instrument(dlm, registry, group=str)
    with dlm.mutex(name):
        found = scrape(registry)
    assert (found["held",], found["wait_seconds_count", name, "acquired"]) == (1, 1)


def test_lone_surrogate_in_group_is_escaped(registry):
    dlm = Redlock(MemoryServers())
    prometheus.instrument(dlm, registry, group=lambda _: "a\udce9")
    with dlm.mutex("r"):
        assert ("oldest_hold_seconds", r"a\udce9") in scrape(registry)


def test_group_may_be_member_of_string_enum(registry):
    dlm, groups = Redlock(MemoryServers()), enum.Enum("Group", {"LEADER": "leader"}, type=str)
    prometheus.instrument(dlm, registry, group=groups)
    with dlm.mutex("leader"):
        assert ("oldest_hold_seconds", "leader") in scrape(registry)


def test_invalid_arguments_change_nothing(registry):
    dlm = Redlock(MemoryServers())
    with pytest.raises(TypeError, match="group must be a function"):
        prometheus.instrument(dlm, registry, group="orders")
    with pytest.raises(TypeError, match="registry must be a CollectorRegistry, not method_descriptor"):
        prometheus.instrument(dlm, str.upper)
    rival = Counter("redlock_lost", "Lost locks.", registry=registry)
    with pytest.raises(ValueError, match=r"redlock_lost.* another registry"):
        prometheus.instrument(dlm, registry)
    assert not dlm.hooks

    registry.unregister(rival)
    prometheus.instrument(dlm, registry)
    assert scrape(registry)["lost_total",] == 0


@pytest.mark.parametrize("exporter", [prometheus, otel], ids=["prometheus", "otel"])
@pytest.mark.parametrize("wrong", [Redlock, None, "redis://:secret@a"], ids=["class", "None", "URL"])
def test_wrong_manager_changes_nothing(exporter, wrong):
    with pytest.raises(TypeError, match=r"^manager must be an instance of Redlock or AsyncRedlock, not \w+$"):
        exporter.instrument(wrong)
    assert not Redlock.hooks


def test_manager_may_be_forwarding_wrapper(registry):
    dlm = Redlock(MemoryServers())

    class Wrapper:
        __getattr__ = dlm.__getattribute__
        __setattr__ = dlm.__setattr__

    prometheus.instrument(wrapper := Wrapper(), registry)
    take(wrapper).release()
    found = scrape(registry)
    assert found["calls_total", "acquired"] == found["hold_seconds_count", ""] == 1


@pytest.mark.parametrize("extra, package", [("prometheus", "prometheus_client"), ("otel", "opentelemetry")])
def test_import_without_extra_says_what_to_install(extra, package):
    source = f"""
    sys.modules["{package}"] = None
    try:
        from redlock import {extra}
    except ImportError as error:
        say(error)
    """
    assert programs.run(source).endswith(f"pip install 'redlock-rs[{extra}]'\n")


def test_unscraped_process_keeps_no_backlog():
    source = """
    from prometheus_client import REGISTRY
    from redlock import prometheus

    dlm = Redlock.from_url("memory://")
    prometheus.instrument(dlm)
    for _ in range(600):
        take(dlm).release()
    while len(prometheus._publisher()._updates) > 200:
        time.sleep(0.01)
    say(REGISTRY.get_sample_value("redlock_hold_seconds_count", {"group": ""}))
    """
    assert programs.run(source) == "600.0\n"
