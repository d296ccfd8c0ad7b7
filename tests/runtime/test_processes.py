"""Managers with threads, forks, signals and process exit, and their memory usage.

The test programs run in subprocesses, so that pytest itself is never forked or interrupted.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import threading
import time

import pytest

from redlock import Lock
from redlock._redlock import close_unused
from support.locks import TTL_MS, held, is_held, manager, nothing_left, warm
from support.programs import PRELUDE, Program, run
from support.servers import wait_until

pytestmark = [pytest.mark.two_pythons, pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")]

HANG_TIMEOUT = 20.0  # seconds; a program that takes longer hangs

# Says "waiting" once a call of `dlm` has made its first attempt.
ANNOUNCE_WAIT = """
    def announce_wait():
        while not dlm.stats().waiting:
            time.sleep(0.005)
        say("waiting")

    threading.Thread(target=announce_wait).start()
"""


def urls(places):
    return [place.url for place in places]


# -- threads -----------------------------------------------------------------------------------------------------------


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("workers", [16, pytest.param(64, marks=pytest.mark.slow)])
def test_thread_mutual_exclusion(masters, workers):
    """Each thread reads a counter and writes it a little later. No increment is lost."""
    servers = masters(3)
    dlm = manager(servers, retry_count=100_000, retry_delay=0.005)
    counter = [0]
    rounds = 160 // workers

    def work():
        for _ in range(rounds):
            lock = dlm.lock("r", TTL_MS)
            value = counter[0]
            time.sleep(0.0005)
            counter[0] = value + 1
            dlm.unlock(lock)

    join(threading.Thread(target=work) for _ in range(workers))
    assert counter == [rounds * workers]
    nothing_left(servers)


@pytest.mark.slow
def test_threads_get_only_their_own_replies(masters):
    """Every thread gets its own lock and never the reply to another thread."""
    servers = masters(3)
    dlm = manager(servers, retry_count=1)
    wrong = []

    def work(name):
        for turn in range(50):
            lock = dlm.lock(name, TTL_MS)
            if not lock or lock.resource != name or majority_value(servers, name) != lock.key:
                wrong.append((name, turn, lock))
            dlm.unlock(lock)

    join(threading.Thread(target=work, args=(f"r{number}",)) for number in range(16))
    assert wrong == []
    nothing_left(servers)


def majority_value(servers, name):
    """Return the value that a majority of servers holds."""
    clients = [server.client() for server in servers]
    try:
        values = [client.get(name) for client in clients]
    finally:
        for client in clients:
            client.close()
    return max(values, key=lambda value: (values.count(value), value is not None))


def test_connections_are_bounded_by_concurrency(masters, timed):
    """Sixteen threads that run sequentially need one connection. Concurrent threads need at most one each."""
    (server,) = masters(1)
    dlm = manager([server])

    def work():
        dlm.unlock(dlm.lock(threading.current_thread().name, TTL_MS))

    for _ in range(16):
        join([threading.Thread(target=work)])
    if timed:  # a slow release is handed to the driver, which has its own connection
        assert len(server.connections()) == 1
    for _ in range(5):
        join(threading.Thread(target=work) for _ in range(16))
    assert len(server.connections()) <= 16


@pytest.mark.timing
def test_waiting_threads_do_not_block_release(masters):
    """Neither the GIL nor a pool is held during the wait, so the holder can release its lock."""
    servers = masters(1)
    dlm = manager(servers, retry_count=1000, retry_delay=0.01)
    lock = dlm.lock("r", TTL_MS)
    taken = []
    waiters = [threading.Thread(target=lambda: taken.append(dlm.lock("r", 200))) for _ in range(8)]
    for waiter in waiters:
        waiter.start()
    time.sleep(0.1)
    dlm.unlock(lock)
    for waiter in waiters:
        waiter.join(HANG_TIMEOUT)
    assert len(taken) == 8
    assert all(taken)


def join(threads):
    """Start and join the threads. If one hangs, the test fails, but the test suite does not hang."""
    everyone = list(threads)
    for thread in everyone:
        thread.daemon = True
        thread.start()
    end = time.monotonic() + 60
    for thread in everyone:
        thread.join(max(0.0, end - time.monotonic()))
    assert not any(thread.is_alive() for thread in everyone)


# -- fork --------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("encrypted", [False, pytest.param(True, marks=pytest.mark.slow)], ids=["plain", "tls"])
def test_child_does_not_use_parents_connections(masters, make_proxy, make_tls_proxy, authority, encrypted):
    """Replies could go to the wrong process. Even closing messages (QUIT, a TLS alert, a shutdown) are not allowed."""
    servers = masters(3)
    proxies = [make_proxy(make_tls_proxy(server, authority.server) if encrypted else server) for server in servers]
    places = urls(proxies)
    if encrypted:
        places = [f"{url.replace('redis:', 'rediss:')}?ssl_ca_certs={authority.ca}" for url in places]
    source = """
    from redlock._redlock import finish
    dlm = Redlock(sys.argv[1:], 1)
    for turn in range(10):
        dlm.unlock(dlm.lock("parent", 20000))
    finish(1.0)  # so that no release to a late master is pending
    say("used")
    hear()
    pid = fork()
    if pid == 0:
        for turn in range(20):
            lock = dlm.lock("child", 20000)
            dlm.unlock(lock)
            if not lock:
                os._exit(1)
        del dlm
        os._exit(0)
    say(os.waitpid(pid, 0)[1])
    hear()
    for turn in range(20):
        lock = dlm.lock("parent", 20000)
        dlm.unlock(lock)
        if not lock:
            sys.exit("the parent's lock failed")
    """
    with Program(source, *places) as program:
        assert program.hear() == "used"
        wait_until(lambda: all(sum(link.open for link in proxy.links) == 1 for proxy in proxies))
        parents = [link for proxy in proxies for link in proxy.links if link.open]
        quiet = [bytes(link.sent) for link in parents]
        before = [len(proxy.links) for proxy in proxies]
        program.say()
        assert program.hear() == "0"
        assert [bytes(link.sent) for link in parents] == quiet
        assert all(link.open for link in parents)
        of_child = [link for proxy, count in zip(proxies, before, strict=True) for link in proxy.links[count:]]
        assert of_child
        assert encrypted or not any(b"parent" in link.sent for link in of_child)
        program.say()
        assert program.finish() == (0, "", "")
    assert all(bytes(link.sent) != sent for link, sent in zip(parents, quiet, strict=True)), "they were not used again"
    nothing_left(servers)


@pytest.mark.all_server_kinds
def test_mutual_exclusion_across_forks(masters):
    """Five processes use the same manager and write to one file, which two concurrent holders would corrupt."""
    servers = masters(3)
    source = """
    import tempfile
    from redlock._redlock import finish
    dlm = Redlock(sys.argv[1:], 100_000, 0.005)
    dlm.unlock(dlm.lock("r", 20000))
    counter = tempfile.NamedTemporaryFile("w+")
    counter.write("0")
    counter.flush()

    def work():
        for turn in range(25):
            lock = dlm.lock("r", 20000)
            value = int(open(counter.name).read())
            time.sleep(0.0005)
            with open(counter.name, "w") as file:
                file.write(str(value + 1))
            dlm.unlock(lock)
        finish(1.0)  # `os._exit` would drop the releases that a server slower than the majority still lacks

    children = []
    for number in range(3):
        pid = fork()
        if pid == 0:
            if number == 2 and os.fork() == 0:
                work()
                os._exit(0)
            work()
            if number == 2:
                os.wait()
            os._exit(0)
        children.append(pid)
    work()
    for pid in children:
        os.waitpid(pid, 0)
    say(open(counter.name).read())
    """
    assert run(source, *urls(servers)).strip() == "125"
    # `os._exit` right after a release may leave a queue ticket, as if the process had been killed. The ticket expires.
    nothing_left(servers, timeout=10)


@pytest.mark.timing
@pytest.mark.parametrize(
    "work, sign_of_wait",
    [("dlm.unlock(dlm.lock('r', 20000))", b"$1\r\nr\r\n"), ("take(dlm).release()", b"rlqueue")],
    ids=["lock", "mutex"],
)
def test_release_is_sent_before_immediate_exit(masters, make_proxy, work, sign_of_wait):
    """If a mutex has to wait, the driver acquires the lock. The driver must then also send the release in time."""
    servers = masters(3)
    proxies = [make_proxy(server) for server in servers]
    holder = manager(servers)
    lock = holder.lock("r", TTL_MS)
    source = f"""
    dlm = Redlock(sys.argv[1:], 100_000, 0.2)
    dlm.unlock(dlm.lock("warm", 20000))
    {ANNOUNCE_WAIT}
    {work}
    os._exit(0)
    """
    with Program(source, *urls(proxies)) as program:
        assert program.hear() == "waiting"
        wait_until(lambda: any(sign_of_wait in link.sent for link in proxies[2].links), what="a command by the waiter")
        proxies[2].delay = 0.5
        holder.unlock(lock)
        assert program.finish() == (0, "", "")
    wait_until(lambda: held(servers) == [None] * 3)


@pytest.mark.slow
def test_fork_while_threads_are_locking(masters):
    """The child must not wait for a mutex or a session that another thread held at the fork."""
    servers = masters(3)
    source = """
    from redlock._redlock import finish
    dlm = Redlock(sys.argv[1:], 1000, 0.002)
    stop = threading.Event()
    wrong = []

    def work(name):
        while not stop.is_set():
            lock = dlm.lock(name, 20000)
            dlm.unlock(lock)
            if not lock:
                wrong.append(name)

    threads = [threading.Thread(target=work, args=(f"r{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    codes = []
    for turn in range(40):
        pid = os.fork()
        if pid == 0:
            signal.alarm(10)
            lock = dlm.lock("child", 20000)
            dlm.unlock(lock)
            finish(1.0)  # `os._exit` would drop the release to a slow master
            os._exit(0 if lock else 1)
        codes.append(os.waitpid(pid, 0)[1])
    stop.set()
    for thread in threads:
        thread.join()
    say(set(codes), wrong)
    """
    with Program(source, *urls(servers)) as program:
        code, out, _ = program.finish()  # Python 3.12 and later warn about such forks on stderr
    assert (code, out.strip()) == (0, "{0} []")
    nothing_left(servers)


def test_calls_import_no_modules(masters):
    """If a thread of the parent was importing a module at the fork, the child would wait for that import forever."""
    source = """
    from redlock import CannotObtainLock
    dlm = Redlock(sys.argv[1:], 1)
    before = set(sys.modules)
    lock = dlm.lock("r", 20000)
    dlm.lock("r", 20000), dlm.locked("r"), dlm.extend(lock, 20000)
    try:
        dlm.mutex("r", ttl=20, timeout=0, renew=False).acquire()
    except CannotObtainLock:
        dlm.unlock(lock)
    with dlm.mutex("r", ttl=20, fencing=True) as lease:
        lease.extend()
    dlm.stats()
    say(set(sys.modules) - before)
    """
    assert run(source, *urls(masters(3))).strip() == "set()"


def test_child_neither_holds_nor_releases_parents_lock(masters):
    """The process forks while it holds a lock. The child cannot acquire the lock, and its exit does not release it."""
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 1)
    lock = dlm.lock("r", 20000)
    pid = fork()
    if pid == 0:
        refused = dlm.lock("r", 20000) is False
        del dlm, lock
        sys.exit(0 if refused else 1)
    code = os.waitpid(pid, 0)[1]
    say(code, lock.key.decode())
    hear()
    dlm.unlock(lock)
    """
    with Program(source, *urls(servers)) as program:
        code, key = program.hear().split()
        assert code == "0"
        assert is_held(servers, Lock(0, "r", key.encode()))
        program.say()
        assert program.finish() == (0, "", "")
    nothing_left(servers)


@pytest.mark.slow
def test_child_can_unlock_parents_lock(masters):
    """A lock consists of a name and a value. Any process that has both can unlock it."""
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 1)
    lock = dlm.lock("r", 20000)
    pid = fork()
    if pid == 0:
        dlm.unlock(lock)
        os._exit(0)
    os.waitpid(pid, 0)
    say(bool(dlm.lock("r", 20000)))
    """
    assert run(source, *urls(servers)).strip() == "True"


# A daemon forks twice and closes all descriptors that it does not know. Its own files then reuse their numbers.
DAEMON = """
    import asyncio, gc, socket, tempfile
    from redlock import AsyncRedlock

    def daemonize():
        if os.fork():
            os._exit(os.wait()[1] != 0)
        os.setsid()
        if os.fork():
            os._exit(os.wait()[1] != 0)
        os.closerange(3, 64)
        if KIND == "files":
            mine = [tempfile.TemporaryFile() for _ in range(50)]
        else:
            mine = [end for _ in range(25) for end in socket.socketpair()]
        return [(each, os.fstat(each.fileno())) for each in mine]

    def all_open(mine):
        try:
            return all(os.path.samestat(os.fstat(each.fileno()), stat) for each, stat in mine)
        except OSError as error:
            return error

    KIND, *urls = sys.argv[1:]
"""
USES = {
    "idle connections": """
    dlm = Redlock(urls, 1)
    dlm.unlock(dlm.lock("r", 20000))
    mine = daemonize()
    dlm.unlock(dlm.lock("r", 20000))
    say(all_open(mine))
    """,
    "a collected manager": """
    dlm = Redlock(urls, 1)
    dlm.unlock(dlm.lock("r", 20000))
    mine = daemonize()
    del dlm
    gc.collect()
    say(all_open(mine))
    """,
    "a grandchild of a child that used it": """
    dlm = Redlock(urls, 1)
    dlm.unlock(dlm.lock("r", 20000))
    if fork():
        os._exit(os.wait()[1] != 0)
    dlm.unlock(dlm.lock("r", 20000))
    mine = daemonize()
    dlm.unlock(dlm.lock("r", 20000))
    del dlm
    gc.collect()
    say(all_open(mine))
    """,
    "sessions of other threads": """
    dlm = Redlock(urls, 1000, 0.01)
    lock = dlm.lock("r", 20000)
    for _ in range(4):
        threading.Thread(target=dlm.lock, args=("r", 20000), daemon=True).start()
    time.sleep(0.2)
    mine = daemonize()
    dlm.unlock(dlm.lock("other", 20000))
    dlm.unlock(lock)
    del dlm
    gc.collect()
    say(all_open(mine))
    """,
    "an event loop": """
    adlm = AsyncRedlock(urls, 1)

    async def pair():
        await adlm.unlock(await adlm.lock("r", 20000))

    class Loop(asyncio.SelectorEventLoop):
        def __del__(self):
            '(asyncio closes its own, whosever they are.)'

    loop = Loop()
    loop.run_until_complete(pair())
    kept = loop._ssock, loop._csock, loop._selector._selector
    mine = daemonize()
    del loop
    gc.collect()
    asyncio.run(pair())
    del adlm
    gc.collect()
    say(all_open(mine))
    """,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind_of_file", ["files", "sockets"])
@pytest.mark.parametrize("use", USES)
def test_daemon_keeps_reused_descriptors_open(masters, use, kind_of_file):
    """Inherited connections must not close descriptors that now belong to the daemon's own files."""
    servers = masters(3)
    source = DAEMON + USES[use]
    with Program(source, kind_of_file, *urls(servers)) as program:
        code, out, _ = program.finish()  # Python warns on stderr about forks in a process with threads
    assert (code, out) == (0, "True\n")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])
def test_multiprocessing_workers(masters, tmp_path, method):
    """Each worker of a pool creates a manager from the same URLs or, with fork, uses the inherited one."""
    servers = masters(3)
    script = tmp_path / "program.py"
    script.write_text(
        PRELUDE
        + """
import multiprocessing

dlm = Redlock(sys.argv[2:], 1000, 0.005)
dlm.unlock(dlm.lock("r", 20000))

def work(number):
    lock = dlm.lock("r", 20000)
    dlm.unlock(lock)
    return bool(lock)

if __name__ == "__main__":
    with multiprocessing.get_context(sys.argv[1]).Pool(3) as pool:
        say(all(pool.map(work, range(30))))
        pool.close()
        pool.join()
"""
    )
    # This is a script and not `-c` because spawned workers import the main module from its file.
    start = f"os.execv(sys.executable, [sys.executable, {str(script)!r}, *sys.argv[1:]])"
    assert run(start, method, *urls(servers)) == "True\n"
    nothing_left(servers)


@pytest.mark.timing
@pytest.mark.linux("an inode for each TCP socket")
def test_child_closes_inherited_driver_connections(masters):
    """The parent exits, and only the connections that the child opened remain."""
    servers = masters(3)
    source = """
    import warnings
    warnings.simplefilter("ignore")  # about the driver
    dlm = Redlock(sys.argv[1:], 3)
    mutex = dlm.mutex("parent", ttl=0.9)
    mutex.acquire()
    say("held")
    hear()
    if os.fork():
        os._exit(0)
    dlm.unlock(dlm.lock("child", 20000))
    say("used")
    hear()
    os._exit(0)
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "held"
        wait_until(lambda: all(len(server.connections()) == 2 for server in servers), what="a renewal")
        program.say()
        assert program.hear() == "used"
        wait_until(lambda: all(len(server.connections()) == 1 for server in servers))
        program.say()


LAST_PID = "/proc/sys/kernel/ns_last_pid"


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() or not os.access(LAST_PID, os.W_OK), reason="cannot choose a process ID")
def test_child_reusing_ancestors_pid_can_wait(masters):
    """The worker has a copy of the ancestor's driver, which has no thread here."""
    source = """
    import warnings
    warnings.simplefilter("ignore")  # about the driver
    from redlock import LockContended

    def work():
        try:
            dlm.mutex("r", ttl=20, timeout=0.1, renew=False).acquire()
        except LockContended:
            say("refused")

    launcher = os.fork()
    if launcher:
        os.waitpid(launcher, 0)
        hear()
        sys.exit()
    dlm = Redlock(sys.argv[2:])
    mutex = dlm.mutex("r", ttl=20)
    mutex.acquire()
    number = os.getpid()
    if os.fork():
        os._exit(0)
    while os.path.exists(f"/proc/{number}"):
        time.sleep(0.01)
    while True:  # other programs may get the number first
        with open(sys.argv[1], "w") as last_pid:
            last_pid.write(str(number - 1))
        worker = os.fork()
        if not worker:
            if os.getpid() == number:
                work()
            os._exit(os.getpid() != number)
        if os.waitpid(worker, 0)[1] == 0:
            os._exit(0)
    """
    with Program(source, LAST_PID, *urls(masters(3)), timeout=HANG_TIMEOUT) as program:
        assert program.hear() == "refused"


@pytest.mark.timing
@pytest.mark.parametrize("ends", ["handler returns", "handler exits"])
def test_fork_in_signal_handler_leaves_wait_to_parent(masters, make_proxy, ends):
    """The child neither sends a byte on its parent's connections nor releases the lock that its parent acquires."""
    servers = masters(3)
    lock = manager(servers).lock("r", TTL_MS)
    proxies = [make_proxy(server) for server in servers]
    source = """
    import warnings

    def fork(*_):
        global child
        warnings.simplefilter("ignore", DeprecationWarning)  # about the driver, which waits for the lock
        child = os.fork()
        if child == 0 and sys.argv[1] == "handler exits":
            raise SystemExit
    parent = os.getpid()
    signal.signal(signal.SIGUSR1, fork)
    dlm = Redlock(sys.argv[2:], 1000, 600)
    say("waiting")
    try:
        lock = take(dlm, renew=False)
    except (RuntimeError, SystemExit):
        os._exit(os.getpid() == parent)
    say(os.waitpid(child, 0)[1], bool(lock), lock.key.decode())
    """
    with Program(source, ends, *urls(proxies)) as program:
        assert program.hear() == "waiting"
        wait_until(lambda: all(any(b"PTTL" in link.sent for link in proxy.links) for proxy in proxies))
        time.sleep(0.2)
        before = [(link, len(link.sent)) for proxy in proxies for link in proxy.links]
        program.interrupt(signal.SIGUSR1)
        time.sleep(0.5)
        later = [word for link, length in before for word in bytes(link.sent[length:]).split()]
        assert b"leave" not in later  # the parent keeps its position in the queue
        manager(servers).unlock(lock)
        code, locked, key = program.hear().split()
        assert (code, locked) == ("0", "True")
        assert is_held(servers, Lock(0, "r", key.encode()))
        assert program.finish() == (0, "", "")
    assert sum(len(proxy.links) for proxy in proxies) == len(before)


# -- signals -----------------------------------------------------------------------------------------------------------


WAITING_CALLS = pytest.mark.parametrize("call", ["dlm.lock('r', 20000)", "take(dlm)"], ids=["lock", "mutex"])


@WAITING_CALLS
def test_ctrl_c_interrupts_wait(masters, timed, call):
    """The call raises KeyboardInterrupt immediately, between attempts, and only the holder's key remains."""
    servers = masters(3)
    holder = manager(servers)
    lock = holder.lock("r", TTL_MS)
    source = f"""
    dlm = Redlock(sys.argv[1:], 1000, 30)
    {ANNOUNCE_WAIT}
    try:
        {call}
    except KeyboardInterrupt:
        say("interrupted")
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "waiting"
        time.sleep(0.3)  # so that the signal arrives between attempts
        sent = time.monotonic()
        program.interrupt()
        assert program.hear() == "interrupted"
        if timed:
            assert time.monotonic() - sent < 2
        assert program.finish() == (0, "", "")
    assert is_held(servers, lock)


@pytest.mark.parametrize("is_warm", [True, pytest.param(False, marks=pytest.mark.slow)])
def test_ctrl_c_mid_round_leaves_no_key(masters, is_warm):
    """Two of three masters hang and one has granted. Its key is removed immediately, theirs when they resume."""
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[2:], 1000, 0.001)
    if sys.argv[1] == "True":
        dlm.unlock(dlm.lock("r", 20000))
    say("ready")
    hear()
    try:
        dlm.lock("r", 20000)
    except KeyboardInterrupt:
        say("interrupted")
    """
    with Program(source, str(is_warm), *urls(servers)) as program:
        assert program.hear() == "ready"
        for server in servers[:2]:
            server.freeze()
        program.say()
        wait_until(lambda: servers[2].get("r"), what="a grant by the master that is left")
        program.interrupt()
        assert program.hear() == "interrupted"
        nothing_left(servers[2:])
        assert program.finish() == (0, "", "")
    for server in servers[:2]:
        server.thaw()
    nothing_left(servers)


@pytest.mark.timing
def test_random_ctrl_c_leaves_no_keys(masters):
    """A loop that locks and unlocks is interrupted at random moments. It unlocks every lock that was returned."""
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 3, 0.001)
    interrupted = 0
    say("ready")
    while interrupted < 40:
        lock = None
        try:
            for turn in range(1_000_000):
                lock = dlm.lock(f"r{interrupted}-{turn}", 60000)
                dlm.unlock(lock)
                lock = None
        except KeyboardInterrupt:
            interrupted += 1
            if lock:
                dlm.unlock(lock)
            say(interrupted)
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "ready"
        for count in range(1, 41):
            time.sleep(0.003 + (count * 7919 % 13) / 1000)
            program.interrupt()
            assert program.hear() == str(count)
        assert program.finish() == (0, "", "")
    # If CPython raises KeyboardInterrupt in the few bytecodes between the engine's return and the assignment, that lock
    # is lost. No library can prevent this. All other interrupts leave no key.
    wait_until(lambda: len(set().union(*(server.keys() for server in servers))) <= 4, 2)


@pytest.mark.slow
def test_wait_resumes_after_signal_handler(masters):
    """As in PEP 475, handlers run during the call and the call continues, whether it was waiting or working."""
    servers = masters(3)
    holder = manager(servers)
    lock = holder.lock("r", TTL_MS)
    source = """
    signal.signal(signal.SIGUSR1, lambda *_: say("handled"))
    dlm = Redlock(sys.argv[1:], 100_000, 0.001)
    say("waiting")
    say(bool(dlm.lock("r", 20000)))
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "waiting"
        for turn in range(50):
            time.sleep(0.005 + turn % 7 / 1000)
            program.interrupt(signal.SIGUSR1)
            assert program.hear() == "handled"
        holder.unlock(lock)
        assert program.hear() == "True"
        assert program.finish() == (0, "", "")


def test_signal_handler_exception_propagates(masters):
    """`lock` raises any exception that the handler raises, here while the master hangs."""
    servers = masters(1)
    servers[0].freeze()
    source = """
    class Enough(Exception):
        pass

    def enough(*_):
        raise Enough

    signal.signal(signal.SIGALRM, enough)
    dlm = Redlock(sys.argv[1:], 1000, 30)
    try:
        signal.setitimer(signal.ITIMER_REAL, 0.2)
        dlm.lock("r", 20000)
    except Enough:
        say("enough")
    """
    assert run(source, *urls(servers)).strip() == "enough"


@pytest.mark.timing
def test_second_exception_is_chained_to_first(masters):
    """The release continues after the first signal, since two of three masters hang."""
    servers = masters(3)
    source = """
    class TimeLimit(Exception):
        pass

    def stop(number, _):
        say("stopped")
        raise TimeLimit if number == signal.SIGUSR1 else SystemExit

    signal.signal(signal.SIGUSR1, stop)
    signal.signal(signal.SIGTERM, stop)
    dlm = Redlock([f"{url}?socket_timeout=60" for url in sys.argv[1:]], 3)
    lock = dlm.lock("r", 20000)
    say("locked")
    hear()
    try:
        dlm.unlock(lock)
    except BaseException as error:
        say(repr(error), repr(error.__context__))
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "locked"
        wait_until(lambda: all(held(servers)))
        for server in servers[:2]:
            server.freeze()
        program.say()
        nothing_left(servers[2:])
        for number in (signal.SIGUSR1, signal.SIGTERM):
            program.interrupt(number)
            assert program.hear() == "stopped"
            time.sleep(0.3)  # until the handler has raised
        for server in servers[:2]:
            server.thaw()
        assert program.hear() == "SystemExit() TimeLimit()"
        assert program.finish() == (0, "", "")


@WAITING_CALLS
def test_signal_handler_can_lock_during_wait(masters, call):
    """A handler runs inside the waiting call and may use the same manager."""
    servers = masters(3)
    holder = manager(servers)
    lock = holder.lock("r", TTL_MS)
    source = f"""
    dlm = Redlock(sys.argv[1:], 100_000, 0.05)

    def handler(*_):
        own = dlm.lock("handler", 20000)
        dlm.unlock(own)
        say("handled", bool(own))

    signal.signal(signal.SIGUSR1, handler)
    {ANNOUNCE_WAIT}
    say(bool({call}))
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "waiting"
        program.interrupt(signal.SIGUSR1)
        assert program.hear() == "handled True"
        holder.unlock(lock)
        assert program.hear() == "True"
        assert program.finish() == (0, "", "")


# -- asynchronous exceptions -------------------------------------------------------------------------------------------

RAISE = """
    import ctypes

    class TimeLimit(BaseException):
        pass

    def inject(thread):
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(TimeLimit))
"""


@pytest.mark.parametrize("thread", [pytest.param("main", marks=pytest.mark.slow), "another"])
@pytest.mark.parametrize("call", [pytest.param("lock", marks=pytest.mark.slow), "acquire"])
def test_injected_exception_interrupts_wait(masters, thread, call):
    """Job queues limit the time of a job in this way. Another client holds the lock, and none is acquired."""
    servers = masters(3)
    lock = manager(servers).lock("r", TTL_MS)
    source = (
        RAISE
        + f"""
    dlm = Redlock(sys.argv[3:], 1000, 600)
    calls = dict(lock=lambda: dlm.lock("r", 20000), acquire=dlm.mutex("r", ttl=20, timeout=1000).acquire)
    {ANNOUNCE_WAIT}
    def work():
        try:
            calls[sys.argv[2]]()
        except TimeLimit:
            say("raised")

    if sys.argv[1] == "main":
        # Without the GIL, this thread would finalize a dropped thread, and the exception could be lost in there.
        (injector := threading.Thread(target=lambda: (hear(), inject(threading.main_thread())))).start()
        work()
    else:
        worker = threading.Thread(target=work)
        worker.start()
        hear()
        inject(worker)
        worker.join()
    hear()
    """
    )
    with Program(source, thread, call, *urls(servers), timeout=HANG_TIMEOUT) as program:
        assert program.hear() == "waiting"
        wait_until(lambda: call == "lock" or any(server.waiters() for server in servers))
        program.say()
        assert program.hear() == "raised"
        assert is_held(servers, lock)
        manager(servers).unlock(lock)
        nothing_left(servers)
        program.say()
        assert program.finish() == (0, "", "")


@pytest.mark.timing
def test_random_injected_exceptions_leave_no_keys(masters):
    """If the exception arrives just when the lock is granted, the lock is released."""
    servers = masters(3)
    source = (
        RAISE
        + """
    dlm = Redlock(sys.argv[1:], 3, 0.001)
    go = threading.Event()

    def limit(thread):
        for _ in range(100):
            go.wait()
            go.clear()
            time.sleep(0.002 + random.random() / 100)
            inject(thread)

    (limiter := threading.Thread(target=limit, args=[threading.main_thread()])).start()
    for number in range(100):
        lock = None
        go.set()
        try:
            for turn in range(1_000_000):
                lock = dlm.lock(f"r{number}-{turn}", 60000)
                dlm.unlock(lock)
                lock = None
        except TimeLimit:
            if lock:
                dlm.unlock(lock)
    """
    )
    with Program(source, *urls(servers)) as program:
        assert program.finish() == (0, "", "")
    # An exception in the few bytecodes outside the engine loses that lock. No library can prevent this.
    wait_until(lambda: len(set().union(*(server.keys() for server in servers))) <= 10, 2)


# -- exit --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("way", ["return", "sys.exit", "exception"])
def test_clean_exit_while_daemon_threads_lock(masters, way):
    """The interpreter exits during these calls without a crash, a message or a hang."""
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[2:], 100_000, 0.05)
    held = dlm.lock("held", 20000)

    def work(name):
        while True:
            dlm.unlock(dlm.lock(name, 20000))

    for name in ("a", "b", "held", "held"):
        threading.Thread(target=work, args=(name,), daemon=True).start()
    time.sleep(0.3)
    if sys.argv[1] == "sys.exit":
        sys.exit(0)
    if sys.argv[1] == "exception":
        raise SystemExit
    """
    for _ in range(5):
        assert run(source, way, *urls(servers), timeout=HANG_TIMEOUT) == ""
        for server in servers:
            server.admin.flushall()


@pytest.mark.slow
def test_exit_waits_for_non_daemon_threads(masters):
    servers = masters(3)
    source = """
    dlm = Redlock(sys.argv[1:], 100_000, 0.01)

    def work():
        for turn in range(20):
            dlm.unlock(dlm.lock("r", 20000))
        say("done")

    for number in range(4):
        threading.Thread(target=work).start()
    """
    assert run(source, *urls(servers), timeout=HANG_TIMEOUT).split() == ["done"] * 4
    nothing_left(servers)


@pytest.mark.slow
def test_unlock_in_atexit_handler(masters):
    """Programs often unlock in `atexit` functions and in finalizers of module globals."""
    servers = masters(3)
    source = """
    import atexit
    dlm = Redlock(sys.argv[1:], 3)
    lock = dlm.lock("r", 20000)
    atexit.register(lambda: dlm.unlock(lock))
    """
    assert run(source, *urls(servers)) == ""
    nothing_left(servers)


def test_close_unused_closes_orphaned_connections(masters):
    servers = masters(3)
    dlm = manager(servers)
    warm(dlm, servers)
    assert all(server.connections() for server in servers)
    del dlm
    assert all(server.connections() for server in servers), "kept for the next one"
    close_unused()
    wait_until(lambda: not any(server.connections() for server in servers), 5)


# -- memory ------------------------------------------------------------------------------------------------------------


@pytest.mark.check  # only the optimized engine has stack frames this small
@pytest.mark.parametrize("tls", [False, True], ids=["plain", "tls"])
def test_lock_with_64_kib_stack(masters, make_tls_proxy, authority, tls):
    source = """
    def work():
        dlm = Redlock(sys.argv[1:])
        dlm.unlock(dlm.lock("r", 1000))
        with dlm.mutex("r", fencing=True) as lease, dlm.semaphore("s", 3), dlm.rwlock("w").read:
            lease.extend()
            say(lease.owned(), dlm.mutex("r").acquire(timeout=0.1))

    threading.stack_size(64 * 1024)
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()
    """
    (server,) = masters(1)
    url = f"{make_tls_proxy(server, authority.server).url}?ssl_ca_certs={authority.ca}" if tls else server.url
    assert run(source, url).strip() == "True False"


@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
@pytest.mark.check
def test_no_memory_leak(masters):
    source = """
    def rss():
        with open("/proc/self/statm") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE")

    def pairs(count):
        for turn in range(count):
            dlm.unlock(dlm.lock("r", 20000))

    dlm = Redlock(sys.argv[1:], 3)
    pairs(10_000)
    before = rss()
    pairs(100_000)
    say(rss() - before)
    """
    grown = int(run(source, *urls(masters(1)), timeout=280))
    assert grown < 1_000_000  # ten bytes per pair


@pytest.mark.slow
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="reads /proc")
def test_no_descriptor_leak_while_masters_fail(masters):
    """One of three masters is dead and one hangs. Every call reconnects, or waits to reconnect, and fails."""
    servers = masters(3)
    source = """
    def descriptors():
        return len(os.listdir("/proc/self/fd"))

    dlm = Redlock([url + "?socket_timeout=0.01&socket_connect_timeout=0.01" for url in sys.argv[1:]], 1, 0.001)
    while not (lock := dlm.lock("r", 20000)):
        pass  # a busy server may need longer than 10 ms
    dlm.unlock(lock)
    say("ready")
    hear()
    counts = []
    for turn in range(200):
        assert dlm.lock("r", 20000) is False
        counts.append(descriptors())
    say(max(counts) < 30)
    """
    with Program(source, *urls(servers)) as program:
        assert program.hear() == "ready"
        servers[0].kill()
        servers[1].freeze()
        program.say()
        code, out, err = program.finish()
    assert (code, out, err) == (0, "True\n", "")
    nothing_left(servers[2:])


@pytest.mark.slow
@pytest.mark.linux("valgrind")
@pytest.mark.skipif(shutil.which("valgrind") is None, reason="needs valgrind")
def test_import_under_valgrind():
    subprocess.run(["valgrind", "--quiet", "--tool=none", sys.executable, "-c", "import redlock"], check=True)
