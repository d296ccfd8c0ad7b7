"""Stalled waits log a warning, and release detects a lost lock. Neither ever raises a false alarm."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace
from unittest import mock

import pytest
import redis

from redlock import LockContended, LockLost, QuorumUnavailable, Redlock
from redlock._core.lease import _DEADLOCK_WARNINGS
from redlock.testing import MemoryServers
from support.background import free_port
from support.clients import CustomClient
from support.command import WORDS, run_cli
from support.locks import HANG_TIMEOUT, amanager, held, manager, nothing_left, occupy, take, warm, with_long_timeout
from support.loops import run
from support.programs import Program
from support.proxy import Mode, syn_black_hole
from support.servers import ServerKind, wait_until

# -- waits -------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["refused", "unknown host", "black hole", "frozen"])
def outage(request, masters):
    """The URL of an unreachable server, and part of the expected warning."""
    if request.param == "refused":
        yield f"redis://127.0.0.1:{(port := free_port())}", f"cannot connect to Redis at 127.0.0.1:{port}/0: "
    elif request.param == "unknown host":
        yield "redis://nowhere.invalid", "Redis at nowhere.invalid:6379/0"
    elif request.param == "black hole":
        with syn_black_hole() as port:
            yield f"redis://127.0.0.1:{port}", f"Redis at 127.0.0.1:{port}/0 timed out"
    else:
        (server,) = masters(1)
        server.freeze()
        yield server.url, f"Redis at 127.0.0.1:{server.port}/0 timed out"


CALLS = {
    "mutex": "Redlock.from_url(url).mutex('invoices').acquire()",
    "other thread": "threading.Thread(target=Redlock.from_url(url).mutex('invoices').acquire).start()",
    "asyncio": "asyncio.run(AsyncRedlock.from_url(url).mutex('invoices').acquire())",
    "lock": "Redlock([url], 10_000).lock('invoices', 30_000)",
}


@pytest.mark.timing
@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_wait_without_majority_warns(outage, call):
    url, cause = outage
    source = f"""
        import asyncio
        from redlock import AsyncRedlock
        logging.getLogger("redlock").addFilter(lambda record: "waiting" in record.msg and say(record.getMessage()))
        url = sys.argv[1]
        {call}
    """
    with Program(source, url, timeout=4) as program:  # the first attempt alone may take five seconds
        warning = program.hear()
    assert cause in warning
    assert warning.endswith("; still waiting for lock 'invoices'")


def test_waiter_warns_once_per_outage(interface, masters, caplog):
    (server,) = masters(1)
    occupy([server])
    waiter = threading.Thread(target=lambda: take(interface.manager([server]), timeout=30).release())
    waiter.start()
    wait_until(server.waiters)
    assert not caplog.records
    server.kill()
    wait_until(lambda: "still waiting for lock 'r'" in caplog.text)
    time.sleep(0.3)  # ten more attempts
    server.start()
    waiter.join()
    assert caplog.text.count("still waiting") == 1


@pytest.mark.parametrize("count", [1, 3])
def test_calls_share_one_warning_per_outage(interface, masters, caplog, count):
    servers = masters(count)
    dlm = interface.manager(servers)
    for outages in (1, 2):
        for server in servers:
            server.kill()
        for number in range(20):
            with pytest.raises(QuorumUnavailable):
                take(dlm, f"r{number}", timeout=0.01)
        assert caplog.text.count("still waiting") == outages
        for server in servers:
            server.start()
        take(dlm).release()


@pytest.mark.parametrize("call", [pytest.param("release", marks=pytest.mark.timing), "extend"])
def test_holder_warns_while_server_is_unresponsive(interface, masters, caplog, call):
    (server,) = masters(1)
    lease = take(interface.manager([server]))
    server.freeze()
    (caller := threading.Thread(target=getattr(lease, call))).start()
    warning = f"Redis at 127.0.0.1:{server.port}/0 timed out; still waiting to {call} lock"
    wait_until(lambda: warning in caplog.text, timeout=4)
    server.thaw()
    caller.join()
    lease.release()


def test_blocking_holder_thread_warns(servers, caplog):
    async def blocking_wait():
        manager(servers).mutex("r").acquire(timeout=0.01)

    async def task_holds():
        with manager(servers).mutex("r"):
            await asyncio.create_task(blocking_wait())

    async def task_waits():
        await amanager(servers).mutex("r").acquire(timeout=0.01)

    async def callback_waits():
        async with amanager(servers).mutex("r"):
            asyncio.get_running_loop().call_soon(lambda: manager(servers).mutex("r").acquire(timeout=0.01))
            await asyncio.sleep(0)

    asyncio.run(task_holds())
    asyncio.run(callback_waits())
    with manager(servers).mutex("r"):
        asyncio.run(task_waits())
    assert caplog.text.count("already holds the lock") == 3


SINGLE_ATTEMPTS = {
    "mutex": lambda dlm: dlm.mutex("r", timeout=0),
    "permit": lambda dlm: dlm.semaphore("r", 1, timeout=0),
    "read": lambda dlm: dlm.rwlock("r", timeout=0).read,
    "write": lambda dlm: dlm.rwlock("r", timeout=0).write,
}


@pytest.mark.parametrize(
    "outer, inner, advice",
    [
        ("mutex", "mutex", "only in the outer code, or reuse one mutex object created with reentrant=True"),
        ("permit", "permit", "release one first, or acquire a permit only in the outer code"),
        ("read", "mutex", "release the read lock first"),
        ("read", "permit", "release the read lock first"),
        ("write", "read", "acquire it only in the outer code"),
        ("write", "write", "acquire it only in the outer code"),
    ],
)
def test_advice_against_waiting_for_oneself_fits_lock(outer, inner, advice):
    dlm = Redlock(MemoryServers())
    with SINGLE_ATTEMPTS[outer](dlm), pytest.raises(LockContended, match=rf"already holds the lock \(.*{advice}\)$"):
        SINGLE_ATTEMPTS[inner](dlm).acquire()


@pytest.fixture
def _prompt_deadlock_warnings(monkeypatch):
    monkeypatch.setattr("redlock._core.registry.DEADLOCK_WARNING_DELAY", 0)
    monkeypatch.setattr("redlock._core.registry.CHECK_INTERVAL", 0.05)


def pass_through(lock):
    with lock:
        pass


@pytest.mark.usefixtures("_prompt_deadlock_warnings")
@pytest.mark.parametrize("is_async", [False, True])
def test_wait_with_timeout_is_not_called_deadlock(masters, caplog, is_async):
    servers = masters(1)
    dlm = manager(servers)

    async def wait_in_task(name, timeout):
        async with amanager(servers).mutex(name, timeout=timeout):
            pass

    def wait(name, timeout):
        return run(wait_in_task(name, timeout)) if is_async else pass_through(dlm.mutex(name, timeout=timeout))

    with ThreadPoolExecutor(2) as pool, dlm.mutex("limited"), dlm.mutex("endless"):
        pool.submit(wait, "limited", HANG_TIMEOUT)
        wait_until(lambda: dlm.status("limited").waiting)
        pool.submit(wait, "endless", None)
        wait_until(lambda: "a deadlock" in caplog.text)
    assert [record.args for record in caplog.records if "a deadlock" in record.msg] == [("'endless'",)]


@pytest.mark.usefixtures("_prompt_deadlock_warnings")
def test_process_logs_three_deadlock_warnings_a_minute(masters, caplog, monkeypatch):
    servers, clock = masters(1), SimpleNamespace(now=0)
    monkeypatch.setattr("redlock._core.lease.now", lambda: clock.now)
    with ThreadPoolExecutor(8) as pool, contextlib.ExitStack() as locks:
        for second, warnings in [(0, 1), (1, 2), (2, 3), (59, 3), (60, 4)]:
            clock.now = second
            dlm, name = manager(servers), f"r{second}"
            lease = locks.enter_context(dlm.mutex(name))
            checked = threading.Event()
            lease._warn_of_deadlock = lambda warn=lease._warn_of_deadlock, done=checked.set: (warn(), done())
            pool.submit(pass_through, dlm.mutex(name))
            assert checked.wait(HANG_TIMEOUT)
            assert caplog.text.count("a deadlock") == warnings


@pytest.mark.usefixtures("_prompt_deadlock_warnings")
def test_rate_limit_only_postpones_deadlock_warning(masters, caplog, monkeypatch):
    dlm, clock = manager(masters(1)), SimpleNamespace(now=0)
    monkeypatch.setattr("redlock._core.lease.now", lambda: clock.now)
    _DEADLOCK_WARNINGS.extend([0, 0, 0])
    with ThreadPoolExecutor() as pool, dlm.mutex("r") as lease:
        checked = threading.Event()
        lease._warn_of_deadlock = lambda warn=lease._warn_of_deadlock: (warn(), checked.set())
        pool.submit(pass_through, dlm.mutex("r"))
        assert checked.wait(HANG_TIMEOUT)
        assert "a deadlock" not in caplog.text
        clock.now = 60
        wait_until(lambda: "a deadlock" in caplog.text)
        wait_until(lambda: not lease._registry._waits)
    assert caplog.text.count("a deadlock") == 1


@pytest.mark.slow
def test_dead_minority_logs_no_wait_warning(interface, servers, caplog):
    occupy(servers)
    servers[0].kill()
    assert not interface.manager(servers).mutex("r").acquire(timeout=1)
    assert "still waiting" not in caplog.text


def test_wrong_password_fails_fast(interface, spawn, caplog):
    server = spawn(password="right")
    dlm = interface.redlock([f"redis://:wrong@127.0.0.1:{server.port}"])
    with pytest.raises(QuorumUnavailable, match=rf"127.0.0.1:{server.port}/0: authentication failed: WRONGPASS"):
        dlm.mutex("r").acquire()
    assert dlm.lock("r", 1000) is False
    assert "WRONGPASS" in caplog.text


@pytest.mark.parametrize("protocol", [pytest.param(2, marks=pytest.mark.slow), 3])
@pytest.mark.parametrize(
    "password, db, max_clients, cause",
    [
        ("wrong", 0, 100, "authentication failed: WRONGPASS"),
        ("", 0, 100, "authentication failed: NOAUTH"),
        ("right", 99, 100, "connection setup failed: ERR DB index is out of range"),
        ("right", 0, 1, "connection setup failed: .*clients"),
    ],
)
def test_rejected_connection_reports_cause(interface, spawn, caplog, protocol, password, db, max_clients, cause):
    server = spawn(password="right")
    wait_until(lambda: server.info("connected_clients") == 1)
    server.admin.config_set("maxclients", max_clients)
    url = f"redis://:{password}@127.0.0.1:{server.port}/{db}?protocol={protocol}"
    dlm = interface.redlock([url], retry_delay=0.01)
    assert dlm.lock("r", 1000) is False
    assert re.search(cause, caplog.text)
    assert ("still waiting" in caplog.text) == (max_clients == 1)  # only a full server may accept a later attempt
    for call in (lambda: take(dlm, timeout=0), lambda: dlm.status("r")):
        with pytest.raises(QuorumUnavailable, match=f"^cannot use Redis for lock 'r': .*{cause}"):
            call()


@pytest.mark.timing
def test_validity_accounts_for_slow_log_handler(servers):
    class Slow(logging.Handler):
        def emit(self, record):
            time.sleep(1.2)

    servers[2].kill()
    logging.getLogger("redlock").addHandler(handler := Slow())
    try:
        lock, once = manager(servers).lock("r", 1000), manager(servers[::-1], retry_count=1)
        asked = time.monotonic()
        left = min(server.admin.pttl("r") for server in servers[:2])
        assert 0 < lock.validity <= left + (time.monotonic() - asked) * 1000
        assert once.lock("s", 1000) is False
    finally:
        logging.getLogger("redlock").removeHandler(handler)


# -- a late reply or a resent release is not a loss --------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("block", [0, 1.3])
@pytest.mark.parametrize("delay", [0.08, 0.4])
def test_late_release_reply_is_not_loss(interface, masters, make_proxy, block, delay):
    (server,) = masters(1)
    proxy = make_proxy(server)
    with interface.manager([proxy]).mutex("r") as lease:
        time.sleep(block)
        proxy.delay = delay
        threading.Timer(0.02, setattr, (proxy, "delay", 0)).start()
    assert not lease.lost
    nothing_left([server])


LOCKS = {
    "mutex": lambda dlm: dlm.mutex("r"),
    "two names": lambda dlm: dlm.mutex(["q", "r"]),
    "permit": lambda dlm: dlm.semaphore("r", 1),
    "read": lambda dlm: dlm.rwlock("r").read,
}


@pytest.mark.parametrize("lock", LOCKS)
@pytest.mark.parametrize("then", ["reset", "close"])
def test_resent_release_is_not_loss(interface, masters, make_proxy, then, lock):
    (server,) = masters(1)
    proxy = make_proxy(server)

    def cut():
        wait_until(lambda: not server.get("r"))
        proxy.mode = Mode.PASS
        getattr(proxy, then)()

    with LOCKS[lock](interface.manager([proxy])) as lease:
        proxy.mode = Mode.SWALLOW_REPLIES
        (cutter := threading.Thread(target=cut)).start()
    cutter.join()
    assert not lease.lost
    nothing_left([server])


@pytest.mark.parametrize(
    "error",
    [
        redis.ResponseError("BUSY Redis is busy"),
        redis.ResponseError("Connection refused"),
        redis.exceptions.MasterDownError("down"),
    ],
)
def test_custom_client_transient_error_is_not_loss(masters, error):
    (server,) = masters(1)
    errors = []

    class Busy(CustomClient):
        def execute_command(self, *words, **options):
            if errors:
                raise errors.pop()
            return super().execute_command(*words, **options)

    with Redlock([Busy(port=server.port)]).mutex("r"):
        time.sleep(0.3)
        errors += [error] * 3
    nothing_left([server])


@pytest.mark.slow
def test_release_in_finally_preserves_interrupt(masters):
    places = masters(1)

    def in_thread(mutex):
        mutex.acquire()
        try:
            time.sleep(0.3)
            places[0].kill()
            raise KeyboardInterrupt
        finally:
            mutex.release()

    async def in_task(mutex):
        await mutex.acquire()
        try:
            await asyncio.sleep(0.3)
            places[0].kill()
            raise asyncio.CancelledError
        finally:
            await mutex.release()

    with pytest.raises(KeyboardInterrupt):
        in_thread(manager(places).mutex("r", ttl=3))
    places[0].start()
    with pytest.raises(asyncio.CancelledError):
        run(in_task(amanager(places).mutex("s", ttl=3)))


@pytest.mark.timing
def test_expiry_during_release_is_not_loss(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    with interface.manager([with_long_timeout(proxy)]).mutex("r", ttl=1.5, renew=False) as lease:
        time.sleep(lease.remaining - 0.3)
        proxy.delay = 0.4
    assert not lease.lost


@pytest.mark.timing
@pytest.mark.parametrize("end", ["timeout", "interrupt", "cancel"])
def test_release_reaches_frozen_server_after_process_exit(masters, end):
    (server,) = masters(1)
    source = """
        import asyncio, contextlib
        from redlock import AsyncRedlock

        async def block():
            async with AsyncRedlock.from_url(sys.argv[1]).mutex("r"):
                await asyncio.sleep(0.3)
                say("holding"), hear()
                asyncio.get_running_loop().call_later(0.1, asyncio.current_task().cancel)

        with contextlib.suppress(KeyboardInterrupt, asyncio.CancelledError):
            if sys.argv[2] == "cancel":
                asyncio.run(block())
            else:
                with Redlock.from_url(sys.argv[1]).mutex("r"):
                    time.sleep(0.3)
                    say("holding"), hear()
    """
    with Program(source, server.url + ("?socket_timeout=0.3" if end == "timeout" else ""), end) as program:
        program.hear()
        server.freeze()
        program.say()
        start = time.monotonic()
        if end == "interrupt":
            time.sleep(0.2)
            program.interrupt()
        assert program.finish()[0] == 0
    assert time.monotonic() - start < 4.5
    server.thaw()
    nothing_left([server])


# -- a loss that the servers show is reported --------------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("delay", [0, 0.06])
def test_loss_detected_on_dead_idle_connection(interface, masters, make_proxy, delay):
    (server,) = masters(1)
    proxy = make_proxy(server)
    proxy.delay = delay
    with pytest.raises(LockLost), interface.manager([proxy]).mutex("r"):
        time.sleep(1.1)
        occupy([server])
        proxy.forget()


@pytest.mark.timing
def test_loss_detected_on_dead_connection_at_connection_limit(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    with pytest.raises(LockLost), interface.manager([SimpleNamespace(url=f"{proxy.url}?max_connections=1")]).mutex("r"):
        time.sleep(0.4)
        occupy([server])
        proxy.forget()


@pytest.mark.parametrize("block", [0.4, pytest.param(1.1, marks=pytest.mark.slow)])
def test_loss_detected_when_connection_resets_during_release(interface, masters, make_proxy, block):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = interface.manager([proxy])

    def reset_after(sent):  # as a host does after a reboot
        wait_until(lambda: proxy.sent > sent)
        proxy.reset()

    with pytest.raises(LockLost), dlm.mutex("r"):
        time.sleep(block)
        assert dlm.locked("r")
        occupy([server])
        proxy.forget()
        (rebooted := threading.Thread(target=reset_after, args=[proxy.sent])).start()
    rebooted.join()


@pytest.mark.timing
@pytest.mark.parametrize("block", [0, 0.4])
def test_loss_detected_when_deciding_server_is_slow(interface, servers, block):
    dlm = interface.manager(servers)
    warm(dlm, servers)
    with pytest.raises(LockLost), dlm.mutex("r"):
        wait_until(lambda: all(held(servers)))
        time.sleep(block)
        occupy(servers[1:])
        servers[2].freeze()
        (thaw := threading.Timer(0.4, servers[2].thaw)).start()
    thaw.join()


@pytest.mark.timing
def test_loss_detected_when_reconnect_is_briefly_refused(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = interface.manager([proxy])
    with pytest.raises(LockLost), dlm.mutex("r"):
        time.sleep(0.4)
        occupy([server])
        proxy.forget()
        proxy.refuse()
        (back := threading.Timer(0.3, proxy.accept)).start()
        start = time.monotonic()
    assert time.monotonic() - start < 4
    back.join()


@pytest.mark.timing
def test_loss_detected_when_reconnect_is_slow(interface, masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    with pytest.raises(LockLost), interface.manager([proxy]).mutex("r"):
        time.sleep(1.1)
        occupy([server])
        proxy.forget()
        proxy.delay = 0.15


@pytest.mark.timing
@pytest.mark.parametrize("caller", ["thread", "blocked loop"])
def test_loss_detected_when_eof_follows_unread_reply(masters, caller):
    (server,) = masters(1)

    def restart():
        time.sleep(0.05)
        server.admin.client_kill_filter(_type="normal", skipme=True)
        occupy([server])
        time.sleep(0.05)

    def in_thread(mutex):
        for work in (lambda: time.sleep(0.15), restart):  # the second acquisition leaves a queue reply unread
            with mutex:
                work()

    async def in_loop(mutex):
        for work in (lambda: time.sleep(0.15), restart):
            async with mutex:
                work()

    with pytest.raises(LockLost):
        in_thread(manager([server]).mutex("r")) if caller == "thread" else run(in_loop(amanager([server]).mutex("r")))


@pytest.mark.timing
def test_loss_detected_when_driver_also_releases(masters, make_proxy):
    (server,) = masters(1)
    proxy = make_proxy(server)
    dlm = manager([proxy])
    for pause in (0.22, 0.26, 0.3, 0.34):
        dlm.hooks = [lambda call, pause=pause: time.sleep(pause if call.operation == "release" else 0)]
        with pytest.raises(LockLost), dlm.mutex(pause):
            server.admin.delete(pause)
            proxy.delay = 0.04


@pytest.mark.parametrize("then", ["exits immediately", "exits later", "is extended"])
def test_loss_detected_when_key_changes_type(interface, masters, then):
    (server,) = masters(1)
    with pytest.raises(LockLost), interface.manager([server]).mutex("r") as lease:
        server.admin.pipeline().delete("r").hset("r", "redisson", 1).execute()
        if then == "exits later":
            time.sleep(0.3)
        elif then == "is extended":
            with pytest.raises(LockLost, match="another client holds it"):
                lease.extend()
    assert server.admin.type("r") == b"hash"


@pytest.mark.parametrize("block", [0, 0.3])
def test_release_retried_by_client_is_not_loss(masters, block):
    (server,) = masters(1)

    class Repeating(CustomClient):
        def eval(self, *words):
            super().eval(*words)  # as if the reply was lost
            return super().eval(*words)

    with Redlock([Repeating(port=server.port)]).mutex("r"):
        time.sleep(block)
    nothing_left([server])


@pytest.mark.parametrize("block", [0, 0.3])
def test_loss_detected_when_custom_client_release_fails(masters, block):
    (server,) = masters(1)

    class Failing(CustomClient):
        def eval(self, script, *words):
            if script == Redlock.unlock_script:
                raise redis.ConnectionError("reset by peer")
            return super().eval(script, *words)

    with pytest.raises(LockLost), Redlock([Failing(port=server.port)]).mutex("r"):
        occupy([server])
        time.sleep(block)


@pytest.mark.slow
@pytest.mark.parametrize("read", [None, lambda *_: None, lambda *_: object(), lambda: "other arguments"])
def test_client_unable_to_read_lock_logs_nothing(masters, caplog, read):
    (server,) = masters(1)

    def run_script(script, *words):
        return read(*words) if read and script != Redlock.unlock_script else server.admin.eval(script, *words)

    with Redlock([SimpleNamespace(set=server.admin.set, get=read, eval=run_script)]).mutex("r"):
        time.sleep(0.3)
    assert not caplog.records


@pytest.mark.parametrize("names", [["lost", "other"], ["other", "lost"]])
def test_loss_detected_when_release_of_other_name_fails(interface, masters, names):
    (server,) = masters(1)
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "~*", "+@all")
    dlm = interface.manager([SimpleNamespace(url=server.url.replace("//", "//app:secret@"))])
    with pytest.raises(LockLost), dlm.mutex(names):
        server.admin.delete("lost")
        server.admin.execute_command("ACL", "SETUSER", "app", "resetkeys", "~lost*")


@pytest.mark.parametrize("clients", ["native", "custom"])
def test_lease_survives_rolling_data_loss(servers, clients):
    dlm = manager(servers) if clients == "native" else Redlock([CustomClient(port=server.port) for server in servers])
    warm(dlm, servers)
    with dlm.mutex("r") as lease:
        wait_until(lambda: all(held(servers)))
        time.sleep(0.3)
        for server in servers:
            server.admin.delete("r")  # the read after a flush could see two of these losses at once
            lease.extend()
            wait_until(lambda server=server: server.admin.exists("r"))


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
@pytest.mark.parametrize("setup", ["usual", "full memory", "PEXPIRE denied"])
def test_force_release_on_restricted_server(spawn, setup):
    server = spawn()
    lease = take(manager([server]), renew=False)
    if setup == "full memory":
        server.admin.config_set("maxmemory", 1)
    elif setup == "PEXPIRE denied":
        server.admin.execute_command("ACL", "SETUSER", "default", "-pexpire")
    assert manager([server]).force_release("r")
    assert not server.admin.exists("r")
    with pytest.raises(LockLost):
        lease.release()


# redlock-py ignores the reply of its script, so callers have scripts whose replies are meaningless.
SCRIPTS = {
    "redlock-py's": Redlock.unlock_script,
    "always 1": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end return 1',
    "always 0": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end return 0',
    "no reply": 'if redis.call("get", KEYS[1]) == ARGV[1] then redis.call("del", KEYS[1]) end',
}


def custom_manager(server, *overrides, script="redlock-py's"):
    """Return a manager with a custom client, whose `get` reads from a stale replica."""
    admin, stale = server.admin, {}

    def set_(name, key, **options):
        return admin.set(name, key, **options) and stale.update({name: key}) is None

    def run_script(*arguments):
        admin.eval(*arguments)

    dlm = Redlock([SimpleNamespace(set=set_, get=stale.get, eval=run_script if "eval" in overrides else admin.eval)])
    dlm.unlock_script = SCRIPTS[script]
    if "lock" in overrides:
        dlm.lock_instance = lambda *arguments: Redlock.lock_instance(dlm, *arguments)
    if "unlock by super" in overrides:
        dlm.unlock_instance = lambda *arguments: Redlock.unlock_instance(dlm, *arguments)
    if "unlock" in overrides:
        dlm.unlock_instance = lambda _, name, key: run_script(dlm.unlock_script, 1, name, key)
    return dlm


@pytest.mark.parametrize("key", [pytest.param(None, marks=pytest.mark.slow), "another client"])
@pytest.mark.parametrize(
    "overrides, script",
    [
        ([], "redlock-py's"),
        pytest.param([], "always 1", marks=pytest.mark.slow),
        pytest.param([], "no reply", marks=pytest.mark.slow),
        (["unlock"], "redlock-py's"),
        pytest.param(["unlock by super"], "always 1", marks=pytest.mark.slow),
        pytest.param(["lock", "unlock by super"], "redlock-py's", marks=pytest.mark.slow),
    ],
)
def test_custom_release_does_not_hide_loss(masters, overrides, script, key):
    (server,) = masters(1)
    mutex = custom_manager(server, *overrides, script=script).mutex("r", renew=False)
    with mutex:
        time.sleep(0.3)
    with pytest.raises(LockLost, match="the key is gone"), mutex:
        manager([server]).force_release("r")
        if key:
            server.admin.set("r", key, px=60_000)


def test_stub_deleting_on_any_script_is_not_loss(caplog):
    keys = {}
    double = SimpleNamespace(
        set=lambda name, key, **_: keys.setdefault(name, key) == key,
        get=keys.get,
        eval=lambda _, __, name, *___: int(bool(keys.pop(name, None))),
    )
    with Redlock([double]).mutex("r"):
        time.sleep(0.3)
    assert not keys
    assert "lost" not in caplog.text


@pytest.mark.timing
def test_custom_script_release_does_not_wait_for_frozen_server(servers):
    def exits_promptly():
        dlm = manager(servers)
        dlm.unlock_script = SCRIPTS["no reply"]
        warm(dlm, servers)
        with dlm.mutex("r") as lease:
            wait_until(lambda: held(servers) == [lease.key] * 3)
            lease.extend()  # reads the last reply to SET, so that the two other servers can confirm the lease
            servers[0].freeze()
            start = time.monotonic()
        took = time.monotonic() - start
        servers[0].thaw()
        return took < 0.4  # the engine gives a server half a second

    assert any(exits_promptly() for _ in range(3)), "a busy machine may delay one of them, but not all"


@pytest.mark.parametrize("script", SCRIPTS)
def test_custom_script_reports_only_real_loss(servers, script):
    dlm = manager(servers)
    dlm.unlock_script = SCRIPTS[script]
    with dlm.mutex("healthy"):
        pass
    with pytest.raises(LockLost), dlm.mutex("r"):
        occupy(servers)


def test_extend_binary_value_with_decode_responses(masters):
    (server,) = masters(1)
    dlm = Redlock([CustomClient(port=server.port, decode_responses=True)])
    dlm.get_unique_id = lambda: b"\xff" * 16
    assert dlm.extend(dlm.lock("r", 10_000), 10_000)
    dlm.servers[0].close()


@pytest.mark.timing
@pytest.mark.parametrize("delay", [0, 0.002])
@pytest.mark.parametrize("block", [0, 0.4])
def test_lease_survives_minority_data_loss_with_late_vote(interface, servers, make_proxy, delay, block):
    slow = make_proxy(servers[2])
    dlm = interface.manager([*servers[:2], slow])
    warm(dlm, servers)
    slow.delay = delay
    with dlm.mutex("r") as lease:
        servers[0].admin.flushall()
        time.sleep(block)
    assert not lease.lost


def test_outer_reentrant_block_detects_inner_loss(masters):
    (server,) = masters(1)
    mutex = manager([server]).mutex("r", reentrant=True)
    with pytest.raises(LockLost), mutex, mutex:
        server.admin.delete("r")


@pytest.mark.parametrize("ttl", [pytest.param(30, marks=pytest.mark.slow), pytest.param(1.5, marks=pytest.mark.timing)])
def test_loss_to_max_hold_names_it(interface, masters, caplog, ttl):
    cause = "its max_hold of 2 s elapsed"
    dlm = interface.manager(masters(1))
    with pytest.raises(LockLost, match=cause) as caught, dlm.mutex("r", ttl=ttl, max_hold=2) as lease:
        wait_until(lambda: not lease.remaining)
    assert caught.value.reason == "expired"
    wait_until(lambda: f"lock 'r' is lost: {cause}" in caplog.text)


@pytest.mark.parametrize("max_hold", [20, 3600])
def test_missing_key_is_not_blamed_on_max_hold(interface, masters, caplog, max_hold):
    (server,) = masters(1)
    with pytest.raises(LockLost, match="the key is gone"), interface.manager([server]).mutex("r", max_hold=max_hold):
        server.admin.flushall()
    assert "max_hold of" not in caplog.text


# -- a lock that the caller's own job holds ----------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
def test_nested_skip_warns_once_per_decorator(masters, caplog, is_async):
    dlm = (amanager if is_async else manager)(masters(1))

    def call(_name, *others):
        return [job(each) for each in others]

    async def async_call(_name, *others):
        return [await job(each) for each in others]

    for stem in "rrs":
        job = dlm.skip_if_locked(stem, per=lambda name, *_: name)(async_call if is_async else call)
        for name in "aab":
            result = job(name, name, "free")
            assert (run(result) if is_async else result) == [None, []]
    assert [re.search("already holds the lock '(.*)'", each)[1] for each in caplog.messages] == ["r:a", "s:a"]


def test_endless_wait_looks_for_self_deadlock_once(masters, interface):
    servers = masters(1)
    mutex = interface.manager(servers).mutex("r")
    occupy(servers)
    spy = mock.patch("redlock._core.primitive.BasePrimitive._diagnose_self_deadlock", return_value=None)
    with spy as diagnose, ThreadPoolExecutor() as pool:
        acquired = pool.submit(mutex.acquire)
        wait_until(servers[0].waiters)
        calls = diagnose.call_count
        servers[0].admin.delete("r")
        assert (acquired.result(), calls) == (True, 1)
    mutex.release()


def test_skip_for_another_thread_or_task_is_silent(masters, caplog):
    servers = masters(1)
    job = manager(servers).skip_if_locked("r")(pytest.fail)
    with manager(servers).mutex("r"), ThreadPoolExecutor() as pool:
        assert pool.submit(job).result() is None

    async def call():
        return job()

    async def main():
        async with amanager(servers).mutex("r"):
            assert await asyncio.create_task(call()) is None

    run(main())
    assert caplog.messages == []


ENCLOSED_JOB = """
import asyncio, logging, os, sys, redlock
url, prefix, lock = sys.argv[1:]
dlm, adlm = redlock.Redlock([url], prefix=prefix), redlock.AsyncRedlock([url], prefix=prefix)
async def job(): pass
def exit_with(text): print(text, file=sys.stderr, flush=True); os._exit(0)
warnings = logging.getLogger("redlock")
for _ in range(2):
    exec(lock)
"""
SKIP = "dlm.skip_if_locked('r')(lambda: None)()"
PERMIT = "(lease := dlm.semaphore('r', 2).acquire(blocking=False)) and lease.release()"
READ = "(lease := dlm.rwlock('r').read.acquire(blocking=False)) and lease.release()"


def count_warnings(url, lock, *words, prefix=""):
    code, _, err = run_cli(*words, "--", sys.executable, "-c", ENCLOSED_JOB, url, prefix, lock)
    assert code == 0, err
    assert all("an enclosing `redlock run` already holds the lock" in line for line in err.splitlines()), err
    return len(err.splitlines())


@pytest.mark.parametrize(
    "options, lock, warnings",
    [
        ([], SKIP, 1),
        *(
            pytest.param(*case, marks=pytest.mark.slow)
            for case in [
                ([], "asyncio.run(adlm.skip_if_locked('r')(job)())", 1),
                ([], "dlm.mutex(['a', 'r']).acquire(timeout=0.01)", 1),
                ([], "warnings.addFilter(lambda each: exit_with(each.getMessage())); dlm.mutex('r').acquire()", 1),
                ([], READ, 1),
                (["--shared"], READ, 0),
                (["--shared"], SKIP, 1),
                (["--permits=2"], PERMIT, 0),
                (["--prefix=other:"], SKIP, 0),
            ]
        ),
    ],
)
def test_job_is_warned_of_enclosing_run(masters, options, lock, warnings):
    (server,) = masters(1)
    assert count_warnings(server.url, lock, "--redis", server.url, "run", *options, "r") == warnings


@pytest.mark.slow
def test_job_is_warned_of_outer_run_with_prefix(masters):
    (server,) = masters(1)
    outer, inner = (["--redis", server.url, "--prefix=app:", "run", name] for name in ("r", "inner"))
    assert count_warnings(server.url, SKIP, *outer, "--", *WORDS, *inner, prefix="app:") == 1


@pytest.mark.slow
def test_free_lock_on_another_server_causes_no_warning(masters):
    own, other = masters(2)
    assert count_warnings(other.url, SKIP, "--redis", own.url, "run", "r") == 0
