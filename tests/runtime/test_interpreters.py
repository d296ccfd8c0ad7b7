"""The interpreter lifecycle: exiting during calls, garbage-collected managers and subinterpreters.

See `test_processes.py` for forks, and for exiting while the masters are healthy.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import sysconfig
import threading

import pytest

from redlock import Lock
from redlock._redlock import close_unused
from support.locks import TTL_MS, amanager, held, manager, nothing_left, with_long_timeout
from support.programs import Program, run
from support.servers import wait_until

pytestmark = pytest.mark.newest_python

HANG_TIMEOUT = 20.0  # seconds: a program that takes longer hangs

needs_proc = pytest.mark.skipif(not os.path.isdir("/proc/self/fd"), reason="counts descriptors in /proc")  # noqa: PTH112


def urls(servers):
    return [server.url for server in servers]


# -- exit --------------------------------------------------------------------------------------------------------------

WAITS = {
    "for a holder": """
    dlm.lock("r", 20_000)
    wait = lambda: dlm.lock("r", 20_000)
    """,
    "for hung masters": """
    wait = lambda: dlm.lock("r", 20_000)
    """,
    "to release on hung masters": """
    wait = lambda: dlm.unlock(Lock(0, "r", b"key"))
    """,
    "in a custom client": """
    dlm = Redlock([url + "?encoding=latin-1" for url in urls], 100_000, 0.05)
    wait = lambda: dlm.lock("r", 20_000)
    """,
}
EXITS = {
    "return": "",
    "sys.exit": "sys.exit(0)",
    "_exit": "os._exit(0)",
    "SIGTERM": "os.kill(os.getpid(), signal.SIGTERM)",
}


@pytest.mark.slow
@pytest.mark.parametrize("end", EXITS)
@pytest.mark.parametrize("wait", WAITS)
def test_clean_exit_while_daemon_threads_wait(masters, wait, end):
    """There is no crash, message or hang, although the interpreter is gone when a thread returns from its wait."""
    servers = masters(3)
    if "hung" in wait:
        for server in servers:
            server.freeze()
    source = f"""
    urls = sys.argv[1:]
    dlm = Redlock(urls, 100_000, 0.05)
    {WAITS[wait].strip()}
    def work():
        while True:
            wait()
    for _ in range(8):
        threading.Thread(target=work, daemon=True).start()
    time.sleep(0.3)
    {EXITS[end]}
    """
    with Program(source, *urls(servers), timeout=HANG_TIMEOUT) as program:
        code, out, err = program.finish()
    assert (code, out, err) == (-15 if end == "SIGTERM" else 0, "", "")


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="needs on_exit of glibc")
def test_threads_outliving_interpreter_are_quiet(masters):
    """The threads return from a long wait when the interpreter is gone: the C library sleeps after finalization."""
    servers = masters(3)
    source = """
    import ctypes
    dlm = Redlock(sys.argv[1:], 100_000, 600)
    dlm.lock("r", 20_000)
    for _ in range(8):
        threading.Thread(target=dlm.lock, args=("r", 20_000), daemon=True).start()
    time.sleep(0.5)
    libc = ctypes.CDLL(None)
    if not hasattr(libc, "on_exit"):
        os._exit(3)
    libc.on_exit(libc.sleep, None)  # the exit code is the number of seconds
    sys.exit(3)
    """
    with Program(source, *urls(servers), timeout=HANG_TIMEOUT) as program:
        assert program.finish() == (3, "", "")


def test_lock_during_interpreter_shutdown(masters):
    """An `atexit` function and the `__del__` of a global do this while modules are already being removed."""
    servers = masters(3)
    source = """
    import atexit
    dlm = Redlock(sys.argv[1:], 3)

    def pair(name):
        lock = dlm.lock(name, 20_000)
        dlm.unlock(lock)
        say(name, bool(lock))

    class Last:
        def __del__(self, pair=pair):
            pair("del")

    keep = Last()
    atexit.register(pair, "atexit")
    """
    assert run(source, *urls(servers)).splitlines() == ["atexit True", "del True"]
    nothing_left(servers)


def test_lock_after_main_thread_exits(masters):
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 100, 0.05)

    def work():
        threading.main_thread().join()  # until the main thread waits in threading._shutdown
        lock = dlm.lock("r", 20_000)
        dlm.unlock(lock)
        say(bool(lock))

    threading.Thread(target=work).start()
    """
    assert run(source, *urls(servers)) == "True\n"
    nothing_left(servers)


# -- garbage-collected managers ----------------------------------------------------------------------------------------


DRIVER_EXIT_TIMEOUT = 30  # seconds: the driver tries to release a lock on a hung master until the TTL expires


def descriptors():
    return len(os.listdir("/proc/self/fd"))  # noqa: PTH208


@pytest.mark.slow
@needs_proc
@pytest.mark.parametrize("hung", [0, 1, 3])
def test_collected_managers_leave_no_descriptors(masters, hung):
    """Each manager has idle sessions of 16 threads, and connections that are still being opened."""
    servers = masters(3)
    lock_and_collect(servers)  # redis-py, hashlib and others open their own files at first
    close_unused()
    for server in servers[:hung]:
        server.freeze()
    before = descriptors()
    for _ in range(3):
        lock_and_collect(servers)
    close_unused()  # some connections would be kept for another manager
    wait_until(lambda: descriptors() <= before, DRIVER_EXIT_TIMEOUT, "as many descriptors as before")
    nothing_left(servers[hung:])


def lock_and_collect(servers):
    dlm = manager(servers, retry_count=1)

    def work(name):
        lock = dlm.lock(name, TTL_MS)
        if lock:
            dlm.unlock(lock)

    threads = [threading.Thread(target=work, args=(f"r{number}",)) for number in range(16)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()


@needs_proc
def test_pending_call_keeps_manager_alive(masters):
    """The program deletes its last reference to the manager during the call."""
    servers = masters(3)
    before = descriptors()
    holder = manager(servers)
    lock = holder.lock("r", TTL_MS)
    results = []
    dlm = manager(servers, retry_count=1000, retry_delay=0.02)
    thread = threading.Thread(target=lambda acquire: results.append(acquire("r", TTL_MS)), args=(dlm.lock,))
    thread.start()
    del dlm
    holder.unlock(lock)
    thread.join(HANG_TIMEOUT)
    assert results[0]
    assert held(servers).count(results[0].key) >= 2
    del thread, holder
    close_unused()
    wait_until(lambda: descriptors() <= before, DRIVER_EXIT_TIMEOUT, "as many descriptors as before")


# -- subinterpreters ---------------------------------------------------------------------------------------------------

SUBINTERPRETER = """
try:
    import _interpreters as interpreters
except ImportError:
    import _xxsubinterpreters as interpreters

code = '''
import sys
try:
    import redlock
    dlm = redlock.Redlock(URLS, 3)
    lock = dlm.lock("r", 20_000)
    dlm.unlock(lock)
    print("works" if lock else "fails", flush=True)
except ImportError as error:
    print("ImportError", flush=True)
'''
{first}
for _ in range(3):
    other = interpreters.create()
    failed = interpreters.run_string(other, code.replace("URLS", repr(sys.argv[1:])))
    if failed:
        say(failed)
    interpreters.destroy(other)
{last}
"""

PAIR = """
dlm = Redlock(sys.argv[1:], 3)
lock = dlm.lock("r", 20_000)
dlm.unlock(lock)
say("main", bool(lock))
"""


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info < (3, 12), reason="interpreters share everything before Python 3.12")
@pytest.mark.parametrize("used", ["before", "after"])
def test_subinterpreter_works_or_raises_import_error(masters, used):
    """The process does not crash, and the main interpreter can still use its own module."""
    servers = masters(3)
    source = SUBINTERPRETER.format(first=PAIR if used == "before" else "", last=PAIR)
    output = run(source, *urls(servers)).splitlines()
    assert set(output) - {"main True"} in ({"works"}, {"ImportError"})
    assert output[-1] == "main True"
    nothing_left(servers)


@pytest.mark.parametrize("is_subinterpreter", [False, True])
def test_first_renewed_lease_in_subinterpreter_logs_warning(masters, is_subinterpreter):
    """`run_in_subinterp` creates the same kind of interpreter as mod_wsgi."""
    pytest.importorskip("_testcapi")
    (server,) = masters(1)
    code = f"""if True:
        import logging, os, sys, redlock
        logging.basicConfig(stream=sys.stdout, format="%(levelname)s %(message)s")
        dlm = redlock.Redlock([{with_long_timeout(server).url!r}])
        dlm.unlock(dlm.lock("r", 20_000))
        for renew in False, True, True:
            print("renew", renew, flush=True)
            with dlm.mutex("r", renew=renew):
                pass
        os._exit(0)  # destroying the interpreter could crash
    """
    runner = "_testcapi.run_in_subinterp" if is_subinterpreter else "exec"
    lines = run(f"import _testcapi; {runner}({code!r})", prelude="").splitlines()
    if is_subinterpreter:
        assert re.fullmatch("WARNING .*WSGIApplicationGroup %{GLOBAL}.*", lines.pop(2))
    assert lines == ["renew False", "renew True", "renew True"]


# -- without the GIL ---------------------------------------------------------------------------------------------------


SIXTEEN = """
    from concurrent.futures import ThreadPoolExecutor

    def in_16_threads(work):
        start = threading.Barrier(16)
        with ThreadPoolExecutor(16) as pool:
            return list(pool.map(lambda _: (start.wait(), work())[1], range(16)))
"""


@pytest.mark.skipif(not sysconfig.get_config_var("Py_GIL_DISABLED"), reason="`make test-free-threaded` runs this")
def test_engine_does_not_enable_the_gil(servers, monkeypatch):
    monkeypatch.delenv("PYTHON_GIL", raising=False)
    assert run("Redlock(sys.argv[1:]).lock('r', 1000); say(sys._is_gil_enabled())", *urls(servers)) == "False\n"


@pytest.mark.slow
def test_16_threads_share_one_manager(masters):
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 100_000, 0.005)
    counter = [0]

    def work():
        for _ in range(20):
            lock = dlm.lock("r", 20_000)
            value = counter[0]
            time.sleep(0.0005)
            counter[0] = value + 1
            dlm.unlock(lock)

    in_16_threads(work)
    say(counter[0])
    """
    assert run(SIXTEEN + source, *urls(servers)) == "320\n"
    nothing_left(servers)


@pytest.mark.slow
def test_16_threads_share_one_lease(servers):
    """All extend it, and all release it. Then all find that another lease is lost, which is reported once."""
    source = """
    import queue
    from redlock import LockLost

    dlm = Redlock(sys.argv[1:])
    losses = queue.Queue()

    def take(name):
        mutex = dlm.mutex(name, ttl=60, on_lost=losses.put)
        mutex.acquire()
        return mutex.lease

    def extend():
        try:
            for _ in range(10):
                lease.extend()
        except LockLost:
            return "lost"
        return "held"

    for _ in range(5):
        lease = take("r")
        assert set(in_16_threads(extend)) == {"held"}
        in_16_threads(lease.release)
        assert not lease.lost and not lease.remaining

    lease = take("taken")
    for server in dlm.servers:
        server.set("taken", "by another")
    assert set(in_16_threads(extend)) == {"lost"}
    assert losses.get(timeout=20) is lease
    for server in dlm.servers:
        assert server.getdel("taken") == b"by another"
    assert losses.empty()
    """
    run(SIXTEEN + source, *urls(servers))
    nothing_left(servers)


# -- panics ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_engine_panic_raises_in_caller(masters):
    """No manager has a quorum of 2 ** 64 - 1, with which the engine cannot calculate."""
    servers = masters(3)
    dlm, adlm = manager(servers), amanager(servers)
    dlm.quorum = adlm.quorum = 2**64 - 1
    for server in servers:
        server.kill()
    lock = Lock(0, "r", "key")
    with pytest.raises(BaseException, match="overflow"):
        dlm.unlock(lock)
    with pytest.raises(RuntimeError, match="panicked"):
        asyncio.run(asyncio.wait_for(adlm.unlock(lock), HANG_TIMEOUT))
