"""In a grace period, an attempt is a dry run: a holder refuses it, and a server that rejects writes fails it."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import LockContended, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, assert_refused, log_without_stalls, occupy, take, warm
from support.restarts import GRACE_PERIOD, LONG_TTL, WITHOUT_LATENCY, as_user, grace_periods, lock_once, stranger
from support.servers import wait_until
from support.topology import replicate

pytestmark = pytest.mark.two_pythons  # for its default server: tracking and promotion differ from Redis 7 on

# Each kind of lock, and another one that conflicts with it.
CONFLICTS = {
    "mutex": (lambda dlm, **options: dlm.mutex("r", **options),) * 2,
    "fenced": (lambda dlm, **options: dlm.mutex("fenced", fencing=True, **options),) * 2,
    "several names": (
        lambda dlm, **options: dlm.mutex(["free", "taken"], **options),
        lambda dlm, **options: dlm.mutex("taken", **options),
    ),
    "semaphore": (lambda dlm, **options: dlm.semaphore("permits", 1, **options),) * 2,
    "reader": (
        lambda dlm, **options: dlm.rwlock("written", **options).read,
        lambda dlm, **options: dlm.rwlock("written", **options).write,
    ),
    "writer": (
        lambda dlm, **options: dlm.rwlock("read", **options).write,
        lambda dlm, **options: dlm.rwlock("read", **options).read,
    ),
}

# A setting that makes a server reject all writes, and the code of its error.
REJECTIONS = {"min-replicas-to-write": "NOREPLICAS", "maxmemory": "OOM"}


def restarted(server, place=None, interface=None):
    """Return a manager whose next call will notice that the server has restarted."""
    dlm = interface.manager([place or server]) if interface else Redlock([(place or server).url])
    lock_once(dlm)
    server.restart()
    return dlm


@pytest.fixture
def lagging_failover(spawn, make_proxy):
    """An address, its master, and a promoted replica that would miss a release of the lock that both have."""
    master, replica = spawn(), spawn()
    replicate(master, replica)
    occupy([master], ttl=LONG_TTL * 1000)
    wait_until(lambda: replica.get("r"))
    replica.admin.replicaof("NO", "ONE")
    return make_proxy(master), master, replica


# -- a holder ----------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
def test_holder_refuses_single_attempt_without_wait(interface, spawn, caplog):
    server = spawn()
    dlm = restarted(server, interface=interface)
    other = stranger(server)
    holders = [conflict(other, ttl=LONG_TTL) for _, conflict in CONFLICTS.values()]
    results = [holder.acquire() for holder in holders]
    keys, sets = server.keys(), server.info("cmdstat_set")["calls"]
    for lock, _ in CONFLICTS.values():
        with pytest.raises(LockContended), lock(dlm, timeout=0):
            pass
    assert server.info("cmdstat_set")["calls"] - sets <= len(CONFLICTS) + 1, "a call that waits repeats its dry run"
    assert grace_periods(caplog) == 1
    assert server.keys() == keys
    for holder, result in zip(holders, results, strict=True):
        (holder if result is True else result).release()


@pytest.mark.timing
def test_lock_is_refused_silently_but_lease_call_logs_the_failover(interface, lagging_failover, caplog):
    address, _, replica = lagging_failover
    dlm = interface.manager([address])
    assert_refused(dlm, timeout=0)
    address.repoint(replica)
    assert dlm.lock("r", TTL_MS) is False
    assert grace_periods(caplog) == 0
    for _ in range(2):
        assert_refused(dlm, timeout=0)
    assert grace_periods(caplog) == 1


@pytest.mark.slow
def test_queued_call_logs_the_failover(lagging_failover, caplog):
    address, master, replica = lagging_failover
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(lock_once, Redlock([address.url]))
        wait_until(master.waiters)
        address.repoint(replica)
        wait_until(replica.waiters)
        wait_until(lambda: grace_periods(caplog), 3)
        replica.admin.delete("r")
        waiter.result()
    assert grace_periods(caplog) == 1


@pytest.mark.timing
def test_single_attempt_sees_holder_that_comes_and_goes(spawn, caplog):
    server = spawn()
    job = restarted(server).skip_if_locked("order")(lambda: "charged")
    with ThreadPoolExecutor() as threads:
        duplicate = threads.submit(job)
        wait_until(lambda: grace_periods(caplog))
        with stranger(server).mutex("order", timeout=0):
            time.sleep(0.5)
        assert duplicate.result() is None


@pytest.mark.timing
def test_wait_for_another_lock_does_not_prolong_refused_call(spawn, caplog):
    server = spawn()
    dlm = restarted(server)
    occupy([server], "order", ttl=1000)
    with ThreadPoolExecutor() as threads:
        threads.submit(lock_once, dlm, "unrelated")
        wait_until(lambda: grace_periods(caplog))
        assert_refused(dlm, "order", timeout=0.1)


@pytest.mark.slow
def test_reader_is_not_refused_by_readers(spawn):
    server = spawn()
    dlm = restarted(server)
    start = time.monotonic()
    with stranger(server).rwlock("r").read, dlm.rwlock("r", timeout=0).read:
        assert time.monotonic() - start >= GRACE_PERIOD


@pytest.mark.slow
@pytest.mark.all_server_kinds
@pytest.mark.parametrize("permissions", ["+set +get +del +eval +info", "+set +get +pexpire +eval +info"])
def test_dry_run_leaves_no_key(spawn, caplog, permissions):
    """Another client never finds the key set, so a holder can restore it at any moment."""
    server = spawn("--user", "app", "on", ">secret", "~*", *permissions.split())
    dlm = Redlock([as_user(server).url])
    assert dlm.lock("first contact", TTL_MS)
    server.restart()
    mutex = dlm.mutex("r", ttl=LONG_TTL, renew=False)
    with ThreadPoolExecutor() as threads:
        attempt = threads.submit(mutex.acquire, timeout=0)
        seen = set()
        while not attempt.done():
            seen.add(server.get("r"))
        assert attempt.result()
    assert seen <= {None, mutex.lease.key}
    assert all("new leases wait" in message for message in log_without_stalls(caplog))
    server.admin.execute_command("ACL SETUSER app +del")
    mutex.release()


@pytest.mark.timing
@pytest.mark.parametrize("timeout", [0.5, 1])
@WITHOUT_LATENCY
def test_grace_period_does_not_use_up_timeouts(spawn, timeout):
    dlm = restarted(spawn())
    job = dlm.mutex("r", timeout=timeout)(lambda: time.sleep(0.01))
    with ThreadPoolExecutor(30) as threads:
        calls = [time.sleep(0.1) or threads.submit(job) for _ in range(30)]
    assert [call.exception() for call in calls] == [None] * 30


@pytest.mark.timing
def test_grace_period_prolongs_call_by_at_most_its_length(spawn, caplog):
    server = spawn()
    dlm = restarted(server)
    with ThreadPoolExecutor() as threads:
        start = time.monotonic()
        call = threads.submit(assert_refused, dlm, timeout=0.5)
        wait_until(lambda: grace_periods(caplog))
        occupy([server])
        call.result()
    assert 0.5 + GRACE_PERIOD * 0.9 < time.monotonic() - start < 0.5 + GRACE_PERIOD * 1.2


# -- rejected writes ---------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("setting", ["min-replicas-to-write", pytest.param("maxmemory", marks=pytest.mark.slow)])
def test_grace_period_starts_with_first_accepted_write(spawn, setting):
    server = spawn()
    dlm = restarted(server)
    server.admin.config_set(setting, 1)
    start = time.monotonic()
    while time.monotonic() < start + GRACE_PERIOD / 2:
        with pytest.raises(QuorumUnavailable, match=REJECTIONS[setting]):
            take(dlm, timeout=0)
        time.sleep(0.05)
    writable_at = time.monotonic()
    server.admin.config_set(setting, 0)
    lock_once(dlm)
    assert time.monotonic() >= writable_at + GRACE_PERIOD


@pytest.mark.slow
def test_grace_period_does_not_elapse_while_process_only_reads(spawn):
    server = spawn()
    dlm = restarted(server)
    server.admin.config_set("min-replicas-to-write", 1)
    assert not dlm.locked("r")
    time.sleep(GRACE_PERIOD)
    server.admin.config_set("min-replicas-to-write", 0)
    assert lock_once(dlm) >= GRACE_PERIOD


@pytest.mark.timing
def test_renewal_starts_grace_period(spawn):
    server = spawn(aof=True)
    dlm = Redlock([server.url])
    with dlm.mutex("held", ttl=LONG_TTL):
        server.restart()
        time.sleep(GRACE_PERIOD + 1)
        assert lock_once(dlm) < GRACE_PERIOD / 2


@pytest.mark.timing
def test_queued_processes_wait_concurrently(spawn):
    server = spawn(aof=True)
    occupy([server], ttl=LONG_TTL * 1000)
    with ThreadPoolExecutor(8) as threads:
        calls = [threads.submit(lock_once, stranger(server)) for _ in range(8)]
        wait_until(lambda: server.waiters() == len(calls))
        server.restart()
        server.admin.delete("r")
    assert max(call.result() for call in calls) < 2.5 * GRACE_PERIOD


@pytest.mark.timing
def test_server_that_is_full_now_and_then_grants_leases(spawn):
    server = spawn()
    dlm = restarted(server)
    with ThreadPoolExecutor() as threads:
        call = threads.submit(lock_once, dlm)
        others = 0
        while not call.done() and others < 10:
            server.admin.config_set("maxmemory", 1)
            with pytest.raises(QuorumUnavailable, match="OOM"):
                take(dlm, f"other{others}", timeout=0)
            server.admin.config_set("maxmemory", 0)
            others += 1
            time.sleep(0.7)
        assert call.result() < GRACE_PERIOD * 1.5


@pytest.mark.parametrize("setting", REJECTIONS)
def test_rejected_writes_without_restart_cause_no_wait(spawn, caplog, setting):
    server = spawn()
    dlm = Redlock([server.url])
    lock_once(dlm)
    server.admin.config_set(setting, 1)
    with pytest.raises(QuorumUnavailable, match=REJECTIONS[setting]):
        take(dlm, timeout=0)
    server.admin.config_set(setting, 0)
    lock_once(dlm)
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_restarted_minority_that_rejects_writes_causes_no_wait(spawn, caplog):
    servers = [spawn("--min-replicas-to-write", "1"), spawn(), spawn()]
    servers[0].admin.config_set("min-replicas-to-write", 0)
    dlm = Redlock([server.url for server in servers])
    warm(dlm, servers)
    servers[0].restart()
    for number in range(20):
        take(dlm, f"r{number}", timeout=HANG_TIMEOUT).release()
    assert grace_periods(caplog) == 0


@pytest.mark.slow
def test_denied_key_does_not_keep_grace_period_from_ending(spawn):
    server = spawn("--user", "app", "on", ">secret", "~r*", "+@all")
    dlm = restarted(server, as_user(server))
    with pytest.raises(QuorumUnavailable, match="NOPERM"):
        take(dlm, "denied", timeout=0)
    take(dlm, timeout=0).release()
