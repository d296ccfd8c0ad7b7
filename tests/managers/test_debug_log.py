"""The `redlock` logger at DEBUG level, and `redlock -v`, report the engine's activity."""

from __future__ import annotations

import contextlib
import logging
import threading

import pytest

from redlock import Lease, Lock, Redlock
from support.command import run_cli, urls
from support.locks import TTL_MS, TTL_SECONDS, take
from support.programs import run
from support.servers import wait_until


def test_rounds_votes_and_reconnects_are_logged(interface, spawn, caplog):
    server = spawn(password="hunter2")
    dlm = interface.manager([server])
    assert dlm.lock("too early", TTL_MS)
    with caplog.at_level(logging.DEBUG, "redlock"):
        server.restart()
        lock = dlm.lock("r\n%s", TTL_MS)
        assert not dlm.mutex("r\n%s").acquire(blocking=False)
        dlm.unlock(lock)
    assert dlm.lock("too late", TTL_MS)
    for text in ('lock "r\\n%s": round begins', "connected to", "Granted", "Refused", "not acquired", "Released"):
        assert text in caplog.text
    for text in ("too early", "too late", "hunter2", lock.key.decode()):
        assert text not in caplog.text


@pytest.mark.timing
def test_background_renewals_and_repairs_are_logged(interface, servers, caplog):
    with interface.manager(servers).mutex("r", ttl=3):
        caplog.set_level(logging.DEBUG, "redlock")
        wait_until(lambda: 'renew "r"' in caplog.text and 'extend "r": extended' in caplog.text)
        servers[0].admin.delete("r")
        wait_until(lambda: f'repair lock "r": server {servers[0].host}:{servers[0].port}' in caplog.text)


def test_waiting_call_logs_rounds(interface, masters, caplog):
    (server,) = masters(1)
    server.admin.set("r", "another")
    caplog.set_level(logging.DEBUG, "redlock")
    waiter = threading.Thread(
        target=lambda: take(interface.manager([server]), "r", ttl=TTL_SECONDS, renew=False, timeout=30).release()
    )
    waiter.start()
    wait_until(lambda: "Refused" in caplog.text)
    server.admin.delete("r")
    waiter.join()


@pytest.mark.slow
def test_log_backlog_is_bounded_and_keeps_timestamps(server):
    """In a new process, because the backlog would also hold the retries that earlier tests left behind."""
    source = """
        import logging, time
        from redlock._redlock import sync_debug_log
        dlm, names, records = Redlock(sys.argv[1:]), list(range(3400)), []
        def acquire_locks(record):
            records.append(record)
            while names:
                assert dlm.lock(f"r{names.pop()}", 10_000)
        logging.getLogger("redlock").addFilter(acquire_locks)
        logging.getLogger("redlock").setLevel("DEBUG")
        dlm.lock("first", 10_000)
        end = time.time()
        sync_debug_log()
        (dropped,) = (record for record in records if "debug records were dropped" in record.getMessage())
        say(len(records), dropped.created < end)
    """
    count, has_original_time = run(source, server.url).split()
    assert int(count) < 10_100
    assert has_original_time == "True"


def test_lease_checks_do_not_flush_debug_records(masters, caplog, monkeypatch):
    """If each check did, a slow handler would make one pass over the leases long enough to delay reporting a loss."""
    dlm = Redlock([masters(1)[0].url])
    records_at_check: list[int] = []

    def refill_backlog(record):
        if "round begins" in record.msg:
            dlm.extend(Lock(0, "absent", b"key"), TTL_MS)
        return True

    monkeypatch.setattr("redlock._core.registry.CHECK_INTERVAL", 0.05)
    with contextlib.ExitStack() as stack, monkeypatch.context() as patch:
        leases = [stack.enter_context(dlm.mutex(name)) for name in range(100)]
        caplog.set_level(logging.DEBUG, "redlock")
        patch.setattr(caplog.handler, "filters", [refill_backlog])
        dlm.extend(Lock(0, "absent", b"key"), TTL_MS)
        patch.setattr(Lease, "_check_holder", lambda _: records_at_check.append(len(caplog.records)))
        wait_until(lambda: len(records_at_check) >= len(leases))
        first, *_, last = records_at_check[: len(leases)]
        wait_until(lambda: len(caplog.records) > last, what="more records in the backlog")
    assert last - first < len(leases)


def test_handler_error_does_not_fail_lock(masters, caplog, monkeypatch):
    errors: list[object] = []
    monkeypatch.setattr("sys.unraisablehook", errors.append)
    monkeypatch.setattr(caplog.handler, "filters", [lambda _: 1 / 0])
    caplog.set_level(logging.DEBUG, "redlock")
    assert Redlock([masters(1)[0].url]).lock("r", TTL_MS)
    assert errors


@pytest.mark.slow
def test_forked_child_logs_only_own_records(masters):
    source = """
        import logging, os, sys, redlock
        dlm = redlock.Redlock(sys.argv[1:])
        def fork_during_a_flush(record):
            if '"first": acquired' in record.msg:
                dlm.lock("parent", 10_000)
                if fork() == 0:
                    dlm.lock("child", 10_000)
                    os._exit(0)
                os.wait()
            return True
        logging.basicConfig(level="DEBUG", stream=sys.stdout)
        logging.getLogger("redlock").addFilter(fork_during_a_flush)
        dlm.lock("first", 10_000)
    """
    log = run(source, masters(1)[0].url)
    assert [log.count(f'"{name}": acquired') for name in ("first", "parent", "child")] == [1, 1, 1]


@pytest.mark.slow
@pytest.mark.parametrize("level", ["DEBUG", "WARNING"])
def test_exit_while_daemon_thread_is_logging(level):
    source = """
        import logging, sys, threading, time, redlock
        class SlowExit:
            def __del__(self, sleep=time.sleep):
                sleep(0.5)
        sys.slow_exit, is_logging = SlowExit(), threading.Event()
        logging.getLogger("redlock").setLevel(sys.argv.pop())
        logging.getLogger("redlock").addFilter(lambda _: is_logging.set() or time.sleep(0.2))
        threading.Thread(target=redlock.Redlock(sys.argv[1:]).lock, args=("r", 10_000), daemon=True).start()
        is_logging.wait()
    """
    run(source, "redis://127.0.0.1:1", level)


@pytest.mark.slow
def test_cli_verbose_logs_to_stderr(servers):
    code, key, log = run_cli("-v", *urls(servers), "lock", "r", "60000")
    assert code == 0
    assert 'DEBUG lock "r": acquired' in log
    assert key.strip() not in log
    assert 'DEBUG release "r"' in run_cli(*urls(servers), "unlock", "r", key.strip(), "--verbose")[2]
