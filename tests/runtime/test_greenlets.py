"""gevent and eventlet: a waiting greenlet does not block others, and an interrupted greenlet does not leak a lock.

Each program runs in a separate process, because monkey-patching cannot be undone.
"""

from __future__ import annotations

import importlib.util
import itertools
import sys

import pytest

from support.locks import HANG_TIMEOUT, TTL_MS, manager, nothing_left, occupy, with_long_timeout
from support.programs import run, source_of

pytestmark = pytest.mark.two_pythons

LIBRARIES = {
    "gevent": """
from gevent import monkey; monkey.patch_all(**PATCHES)
import gevent
from gevent import Timeout, sleep, spawn
def join(*all):
    gevent.joinall(all, raise_error=True)
""",
    "eventlet": """
import warnings; warnings.simplefilter("ignore")  # its import warns that it is deprecated
import eventlet; eventlet.monkey_patch(**PATCHES)
from eventlet import Timeout, sleep, spawn
def join(*all):
    for one in all:
        one.wait()
""",
}

TOOLS = """
class Ticking:
    '''A greenlet that counts while the others let it run.'''
    def __enter__(self):
        self.count, self._greenlet = 0, spawn(self._tick)
        return self
    def _tick(self):
        while True:
            sleep(0.005)
            self.count += 1
    def __exit__(self, *error):
        self._greenlet.kill()

urls = sys.argv[1:]
dlm = Redlock(urls, 1000, 0.02)
"""

also_with_custom_values = pytest.mark.parametrize(
    "setup", ["", "dlm.get_unique_id = lambda: os.urandom(8)"], ids=["plain", "custom values"]
)


@pytest.fixture(params=["gevent", pytest.param("eventlet", marks=pytest.mark.slow)])
def program(request):
    """Return a function that runs a monkey-patched program, and returns the words that it printed.

    Its keyword arguments select the patches. By default, everything is patched.
    """
    if importlib.util.find_spec(request.param) is None:
        pytest.skip(f"{request.param} is not installed: it has no wheel for Python {sys.version_info[:2]}")

    def run_patched(source, servers, **patches):
        source = f"PATCHES = {patches}" + LIBRARIES[request.param] + TOOLS + source
        return run(source, *(server.url for server in servers), timeout=120).split()

    return run_patched


@pytest.mark.linux("counts descriptors in /proc")
@also_with_custom_values
def test_sleeping_between_attempts_needs_no_descriptor(program, masters, setup):
    (server,) = masters(1)
    occupy([server], ttl=300_000)
    source = f"""
dlm = Redlock(urls, 2, 600)
{setup}
descriptors = []
for waiters in range(1, 21):
    spawn(dlm.lock, "r", 20_000)
    while dlm.stats().waiting < waiters:
        sleep(0.001)
    descriptors.append(len(os.listdir("/proc/self/fd")))
say(descriptors[-1] - descriptors[0])
"""
    assert program(source, [with_long_timeout(server)]) == ["0"]


@pytest.mark.linux("elsewhere, a waiter has a socket pair")
@pytest.mark.parametrize("wait", ["take(dlm, timeout=None).release()", "lease.lost.wait()"])
def test_waiter_needs_one_descriptor(program, masters, wait):
    source = f"""
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (256, 256))
lease, waiters = take(dlm, ttl=60), []
def wait():
    {wait}
for _ in range(150):
    waiters.append(spawn(wait))
    sleep(0)
while len(os.listdir("/proc/self/fd")) < 150:
    sleep(0.01)
files = [open(os.devnull) for _ in range(25)]
lease.release()
join(*waiters)
"""
    program(source, map(with_long_timeout, masters(1)))


@also_with_custom_values
@pytest.mark.parametrize("count", [1, pytest.param(5, marks=pytest.mark.slow)])
def test_burst_of_lock_calls_leaves_descriptors_for_requests(program, masters, setup, count):
    servers = masters(count)
    occupy(servers, ttl=300_000)
    source = f"""
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
dlm = Redlock(urls, 2, 0.02)
{setup}
def request():
    with open(os.devnull):
        assert dlm.lock("r", 20_000) is False
join(*[spawn(request) for _ in range(400)])
"""
    program(source, servers)


@pytest.mark.parametrize(
    "acquire, call",
    [
        ("dlm.lock(number, 60_000)", "dlm.unlock(held)"),
        ("dlm.lock(number, 60_000)", "dlm.extend(held, 60_000)"),
        ("take(dlm, number, ttl=60)", "held.release()"),
        ("take(dlm, number, ttl=60)", "held.extend()"),
        ("number", "dlm.locked(held)"),
    ],
    ids=["unlock", "extend", "release", "extend lease", "locked"],
)
def test_burst_of_other_calls_leaves_descriptors_for_requests(program, masters, acquire, call):
    source = f"""
import redis, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (1024, 1024))
def request(held):
    with open(os.devnull):
        {call}
locks = [{acquire} for number in range(400)]
redis.Redis.from_url(urls[0]).client_pause(300)  # so that the calls overlap
join(*[spawn(request, held) for held in locks])
"""
    program(source, map(with_long_timeout, masters(1)))


def test_burst_of_permit_releases_leaves_descriptors_for_requests(program, masters):
    source = """
import redis, resource
resource.setrlimit(resource.RLIMIT_NOFILE, (800, 800))
semaphore = dlm.semaphore("r", 500, ttl=60, timeout=None)
def request(lease):
    with open(os.devnull):
        lease.release()
leases = [semaphore.acquire() for _ in range(500)]
waiters = [spawn(lambda: semaphore.acquire().release()) for _ in range(10)]
while dlm.stats().waiting < 10:
    sleep(0.01)
redis.Redis.from_url(urls[0]).client_pause(300)  # so that the calls overlap
join(*[spawn(request, lease) for lease in leases], *waiters)
"""
    program(source, map(with_long_timeout, masters(1)))


def test_handled_signals_do_not_interrupt_lock(program, masters):
    servers = masters(1)
    occupy(servers, ttl=300_000)
    source = """
import itertools
signals = itertools.count()
signal.signal(signal.SIGALRM, lambda *_: next(signals))
signal.setitimer(signal.ITIMER_REAL, 0.0001, 0.0001)
dlm = Redlock(urls, 20, 0.002)
try:
    while next(signals) < 5000:
        assert dlm.lock("r", 20_000) is False
finally:
    signal.setitimer(signal.ITIMER_REAL, 0)
"""
    program(source, servers)


def test_waiting_for_lock_yields(program, masters, timed):
    servers = masters(3)
    output = program(
        """
held = dlm.lock("r", 20_000)
waiter = spawn(dlm.lock, "r", 20_000)
with Ticking() as ticking:
    sleep(0.5)
    while_held = ticking.count
    assert not waiter.dead
    dlm.unlock(held)
    join(waiter)
say(while_held)
""",
        servers,
    )
    if timed:
        assert int(output[0]) > 10  # a fast machine reaches 100
    assert len({server.get("r") for server in servers} - {None}) == 1


@pytest.mark.slow
@pytest.mark.linux("epoll")
def test_no_spurious_wakeup_after_lock_or_unlock(program, masters):
    """eventlet's `select` switches once for each ready descriptor, and a second switch would end the next wait."""
    output = program(
        """
short = 0
for _ in range(20):
    lock = dlm.lock("r", 20_000)
    start = time.monotonic()
    sleep(0.05)
    short += time.monotonic() - start < 0.045
    dlm.unlock(lock)
    start = time.monotonic()
    sleep(0.05)
    short += time.monotonic() - start < 0.045
say(short)
""",
        masters(5),
    )
    assert output == ["0"]


@pytest.mark.slow
@pytest.mark.parametrize("hung", [1, 2, 3])
def test_waiting_for_hung_masters_yields(program, masters, hung):
    servers = masters(3)
    for server in servers[:hung]:
        server.freeze()
    output = program(
        """
dlm.retry_count = 3
with Ticking() as ticking:
    lock = dlm.lock("r", 20_000)
    if lock:
        dlm.unlock(lock)
    say(bool(lock), ticking.count)
""",
        servers,
    )
    assert output[0] == str(hung == 1)
    assert hung == 1 or int(output[1]) > 10  # a fast machine reaches 200 to 300
    nothing_left(servers[hung:])


@pytest.mark.slow
def test_lock_with_host_name(program, masters):
    """The engine looks up the name in its own thread, which monkey-patching does not affect."""
    (server,) = masters(1)
    output = program(
        """
dlm = Redlock([urls[0].replace("127.0.0.1", "localhost")])
lock = dlm.lock("r", 20_000)
dlm.unlock(lock)
say(bool(lock))
""",
        [server],
    )
    assert output == ["True"]
    nothing_left([server])


@pytest.mark.slow
def test_lock_with_descriptors_exhausted(program, masters):
    servers = masters(3)
    output = program(
        """
import resource
dlm.unlock(dlm.lock("r", 20_000))
resource.setrlimit(resource.RLIMIT_NOFILE, (100, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
copies = []
try:
    while True:
        copies.append(os.dup(0))
except OSError:
    lock = dlm.lock("r", 20_000)
    dlm.unlock(lock)
for copy in copies:
    os.close(copy)
say(bool(lock))
""",
        servers,
    )
    assert output == ["True"]
    nothing_left(servers)


@pytest.mark.parametrize("program", LIBRARIES, indirect=True)  # eventlet runs in `make test` too
def test_greenlet_mutual_exclusion(program, masters):
    """Twenty greenlets share a manager. Each reads a counter and writes it a little later."""
    servers = masters(3)
    output = program(
        """
counter = 0
def work():
    global counter
    for _ in range(5):
        lock = dlm.lock("r", 20_000)
        value = counter
        sleep(0.002)
        counter = value + 1
        dlm.unlock(lock)
join(*[spawn(work) for _ in range(20)])
say(counter)
""",
        servers,
    )
    assert output == ["100"]
    nothing_left(servers)


@pytest.mark.slow
def test_timeout_interrupts_wait(program, masters, timed):
    servers = masters(3)
    held = manager(servers).lock("r", TTL_MS)
    raised, ticks, *results = program(
        """
with Ticking() as ticking:
    try:
        with Timeout(0.5):
            dlm.lock("r", 20_000)
    except Timeout:
        say("timeout", ticking.count)
dlm.retry_count = 1
say(dlm.lock("r", 20_000), bool(dlm.lock("s", 20_000)))
""",
        servers,
    )
    assert (raised, results) == ("timeout", ["False", "True"])
    if timed:
        assert int(ticks) > 10
    assert [server.get("r") for server in servers].count(held.key) >= 2


INTERRUPTIONS = {
    "timeout": """
try:
    with Timeout(0.2):
        dlm.lock("r", 20_000)
except Timeout:
    say("raised")
""",
    "kill": """
victim = spawn(dlm.lock, "r", 20_000)
sleep(0.2)
victim.kill()
while not victim.dead:
    sleep(0.01)
say("raised")
""",
    "exception": """
def lock():
    try:
        dlm.lock("r", 20_000)
    except KeyError:
        say("raised")
victim = spawn(lock)
sleep(0.2)
victim.kill(KeyError)
while not victim.dead:
    sleep(0.01)
""",
}


@pytest.mark.slow
@pytest.mark.parametrize("end", INTERRUPTIONS)
def test_exception_mid_round_releases_grant(program, masters, end):
    """One master has granted and two hang. The key is gone from the first one when the caller gets the exception."""
    servers = masters(3)
    for server in servers[1:]:
        server.freeze()
    output = program(
        INTERRUPTIONS[end]
        + """
import redis
left = redis.Redis.from_url(urls[0]).keys()
say(left)
""",
        servers,
    )
    assert output == ["raised", "[]"]
    for server in servers[1:]:
        server.thaw()
    nothing_left(servers)


@pytest.mark.slow
def test_fork_after_monkey_patching(program, masters):
    """gunicorn's gevent workers do so: the parent is patched and forks, and then both processes use the manager."""
    servers = masters(3)
    output = program(
        """
def pairs(name):
    for _ in range(20):
        lock = dlm.lock(name, 20_000)
        sleep(0.001)
        dlm.unlock(lock)
    return bool(lock)
pairs("before")
child = os.fork()
if child == 0:
    ok = pairs("child")
    os._exit(0 if ok else 1)
say(pairs("parent"))
say(os.waitpid(child, 0)[1])
""",
        servers,
    )
    assert output == ["True", "0"]
    nothing_left(servers)


@pytest.mark.timing
def test_renewal_while_greenlets_run(program, masters):
    """The thread that handles renewals is a greenlet here, too. A wait for the loss lets the others run."""
    servers = masters(3)
    count, lost, in_time, notified = program(
        """
with Ticking() as ticking, dlm.mutex("r", ttl=0.6) as lease:
    sleep(1.5)
    lease.ensure()
    lost = lease.lost.wait(0.1)
say(ticking.count, lost, not lease.lost)
short = dlm.mutex("s", ttl=0.3, renew=False)
short.acquire()
say(short.lease.lost.wait())
""",
        servers,
    )
    assert int(count) > 20  # a fast machine reaches 300
    assert (lost, in_time, notified) == ("False", "True", "True")
    nothing_left(servers)


@pytest.mark.slow
def test_descriptors_above_fd_setsize(program, servers):
    source = """
import resource
resource.setrlimit(resource.RLIMIT_NOFILE, (2048, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1100)]
held = dlm.lock("r", 20_000)
say(bool(held))
spawn(lambda: (sleep(0.2), dlm.unlock(held)))
with dlm.mutex("r", ttl=20, timeout=10):
    sleep(0.1)
"""
    assert program(source, servers) == ["True"]


# -- partial monkey patching -------------------------------------------------------------------------------------------

MODULES = ("socket", "select", "time", "thread")
SUBSETS = [
    pytest.param(subset, id="+".join(subset))
    for size in range(1, len(MODULES) + 1)
    for subset in itertools.combinations(MODULES, size)
]

EVERY_KIND_OF_WAIT = source_of("greenlet_waits")


@pytest.mark.slow
@pytest.mark.parametrize("subset", SUBSETS)
def test_waits_yield_with_partial_patching(program, masters, subset):
    servers = masters(1)
    output = program(EVERY_KIND_OF_WAIT, servers, **{module: module in subset for module in MODULES})
    assert output == ["locked"] * 3 + ["entered"] * 6 + ["True", "releasing", "True"]
    nothing_left(servers)


@pytest.mark.slow
def test_wait_does_not_yield_without_patching(masters):
    """Code that does not patch expects to be switched out only where it calls gevent."""
    pytest.importorskip("gevent")
    source = """
        import gevent, gevent.monkey
        other = gevent.spawn(say, "switched")
        with Redlock(sys.argv[1:]).mutex("r") as lease:
            say(lease.lost.wait(0.05))
        other.join()
    """
    assert run(source, masters(1)[0].url).split() == ["False", "switched"]


@pytest.mark.slow
def test_native_thread_does_not_create_hub(masters):
    """At exit, Python may unwind a daemon thread that runs a hub, which is not safe below a Rust frame."""
    pytest.importorskip("gevent")
    source = """
        from gevent import monkey; monkey.patch_all(thread=False, select=False)
        from gevent.hub import _get_hub
        def work():
            with Redlock(sys.argv[1:]).mutex("r") as lease:
                say(lease.lost.wait(0.05), _get_hub())
        threading.Thread(target=work).start()
    """
    assert run(source, masters(1)[0].url).split() == ["False", "None"]


@pytest.mark.slow
def test_loss_waiter_wakes_in_forked_child(program, masters):
    source = """
import warnings; warnings.simplefilter("ignore")  # the fork happens while the driver thread runs
lease = take(dlm, renew=False)
waiter = spawn(lambda: say(lease.lost.wait(), lease.lost.reason))
sleep(0.05)
if child := os.fork():
    os.waitpid(child, 0)
    os._exit(0)
join(waiter)
"""
    assert program(source, masters(1)) == ["True", "forked"]


@pytest.mark.parametrize("holder", ["main", "pool"])
def test_loss_is_reported_after_first_use_in_thread_pool(program, masters, holder):
    output = program(
        f"""
if "gevent" in sys.modules:
    in_pool = gevent.get_hub().threadpool.apply
else:
    from eventlet.tpool import execute as in_pool

def first_use():
    with dlm.mutex("first"):
        sleep(0.05)

in_pool(first_use)
losses = []
mutex = dlm.mutex("r", ttl=2, on_lost=losses.append)
{"in_pool(mutex.acquire)" if holder == "pool" else "mutex.acquire()"}
dlm.force_release("r")
while not losses:
    sleep(0.01)
say(losses[0].name)
""",
        masters(1),
    )
    assert output == ["r"]


# In these three tests, a finalizer yields, and another greenlet is the first to call the library during the collection.
def test_yielding_finalizer_exits_block_without_crash(program, masters, monkeypatch):
    """Python 3.10 and 3.11 crash if the exit writes a context variable. See leases/test_finalizers.py."""
    servers = masters(1)
    monkeypatch.setenv("PYTHONMALLOC", "debug")  # makes a use after free crash reliably
    source = """
import contextvars, gc
variable = contextvars.ContextVar("application")
mutex = dlm.mutex("r")  # keeps the lease alive, whose weakref callback would otherwise be the first call

def body():
    with mutex:
        try:
            yield
        finally:
            join(spawn(lambda: dlm.unlock(dlm.lock("other", 20_000))))

gc.freeze()
for allocations in range(1, 13):
    gc.disable()
    cycle = [body()]
    next(cycle[0])
    cycle.append(cycle)
    del cycle
    gc.set_threshold(gc.get_count()[0] + allocations)
    gc.enable()
    tokens = [variable.set(number) for number in range(50)]  # kept, so that the allocations add up
    gc.collect()
"""
    program(source, map(with_long_timeout, servers))
    nothing_left(servers)


COLLECT = """
import gc
class Cycle:
    def __del__(self):
        finalize()

def collect():
    cycle = Cycle()
    cycle.itself = cycle
    del cycle
    gc.collect()
"""


def test_read_blocks_nest_while_finalizer_yields(program, masters):
    source = f"""
{COLLECT}
rw = dlm.rwlock("r", timeout={HANG_TIMEOUT})

def write():
    with rw.write:
        say("written")

def read():
    with rw.read:
        writer = spawn(write)
        while not dlm.status("r").waiting:
            sleep(0.005)
        with rw.read:
            say("nested")
    join(writer)

def finalize():
    join(spawn(read))

collect()
"""
    assert program(source, map(with_long_timeout, masters(1))) == ["nested", "written"]


def test_yielding_finalizer_releases_reentrant_mutex(program, masters):
    source = f"""
{COLLECT}
mutex = dlm.mutex("r", reentrant=True)

def finalize():
    join(spawn(dlm.locked, "other"))
    mutex.release()

join(spawn(mutex.acquire))
collect()
say(dlm.locked("r"))
"""
    assert program(source, map(with_long_timeout, masters(1))) == ["False"]
