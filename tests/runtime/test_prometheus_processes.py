"""In multiprocess mode, `redlock.prometheus` counts exactly, and hangs neither a fork nor a signal handler."""

from __future__ import annotations

import functools
import subprocess
import sys
import textwrap
import time

import pytest

from support.locks import HANG_TIMEOUT
from support.metrics import read_sample
from support.namespaces import run_as_pid_1
from support.programs import PRELUDE, Program, run, source_of
from support.servers import wait_until

pytestmark = [pytest.mark.linux("fork"), pytest.mark.newest_python]

SETUP = f"""
{source_of("forks")}
from prometheus_client import Counter
from redlock import LockLost, prometheus
from redlock._core import publisher

default_timeouts = {{name: value for name, value in vars(publisher).items() if name.endswith("_TIMEOUT")}}
vars(publisher).update(dict.fromkeys(default_timeouts, 30))  # for a busy machine
dlm = Redlock.from_url(sys.argv[1])
prometheus.instrument(dlm)
rows = Counter("rows", "The application's own metric.")

def work(count=1):
    for _ in range(count):
        with dlm.mutex("r"):
            pass
"""
GEVENT = "from gevent import monkey; monkey.patch_all()\n"


@pytest.fixture
def sample(tmp_path, monkeypatch):
    """Turn on multiprocess mode for subprocesses. Return a function that reads a series, over all of them."""
    monkeypatch.setenv("PROMETHEUS_MULTIPROC_DIR", str(tmp_path))
    return functools.partial(read_sample, tmp_path)


@pytest.fixture
def url(masters):
    return masters(1)[0].url


def source(code):
    return SETUP + textwrap.dedent(code)


def assert_blocks(sample, count):
    assert sample("calls_total", outcome="acquired") == count
    assert sample("wait_seconds_count", outcome="acquired", group="") == count
    assert sample("hold_seconds_count", group="") == count
    assert (sample("held"), sample("oldest_hold_seconds", group="") or 0) == (0, 0)


@pytest.mark.parametrize("blocks, end", [(1, "os._exit(0)"), (90, "os._exit(0)"), (1, "pass"), (300, "pass")])
def test_process_that_exits_right_after_its_block_is_counted(sample, url, blocks, end):
    code = f"""
    work({blocks})
    try:
        with dlm.mutex("r"):
            dlm.servers[0].delete("r")
    except LockLost:
        {end}
    """
    run(source(code), url)
    assert_blocks(sample, blocks + 1)
    assert sample("lost_total") == 1


@pytest.mark.parametrize("blocks", [0, 1, 300])
def test_exit_handlers_are_counted(sample, url, blocks):
    early = "import atexit; atexit.register(lambda: work())\n"
    run(early + source(f"atexit.register(work); work({blocks})"), url)
    assert_blocks(sample, blocks + 2)


JOBS = """
import asyncio, multiprocessing
from redlock import AsyncRedlock

has_returned = threading.Event()

async def block():
    prometheus.instrument(adlm := AsyncRedlock.from_url(sys.argv[1]))
    async with adlm.mutex("r"):
        while not prometheus._EXPORTERS[prometheus.REGISTRY]._has_raised_gauge:
            await asyncio.sleep(0.01)
        delay_thread()

def delay_thread():
    def refresh(refresh=prometheus._publisher()._refresh):
        if has_returned.is_set():
            time.sleep(0.05)
            refresh()

    prometheus._publisher()._refresh = refresh

def job(kind):
    if kind == "asyncio":
        asyncio.run(block())
    else:
        delay_thread()
        dlm.lock("plain", 1000) if kind == "lock" else work(101)
    has_returned.set()

if sys.argv[3] == "on import":
    work()
    say()
if __name__ == "__main__":
    for kind in "lock", "asyncio", "blocks":
        worker = multiprocessing.get_context(sys.argv[2]).Process(target=job, args=[kind])
        worker.start()
        worker.join()
        assert worker.exitcode == 0
"""


@pytest.mark.parametrize("first_call", ["in job", "on import"])
@pytest.mark.parametrize(
    "method", ["fork", *(pytest.param(each, marks=pytest.mark.slow) for each in ("forkserver", "spawn"))]
)
def test_multiprocessing_worker_is_counted_when_it_returns(sample, url, tmp_path, method, first_call):
    """The workers' threads write no counter or gauge until some time after the job has returned."""
    (script := tmp_path / "jobs.py").write_text(PRELUDE + source(JOBS))
    imports = subprocess.check_output([sys.executable, script, url, method, first_call]).count(b"\n")
    assert sample("calls_total", outcome="acquired") == imports + 103
    assert sample("hold_seconds_count", group="") == imports + 102
    assert (sample("held"), sample("oldest_hold_seconds", group="")) == (0, 0)


LOCKED_METRICS = """
class Stalling(float):
    def __radd__(self, _):  # runs under the lock that all metrics share
        is_locked.set()
        is_forked.wait()
        return 1

is_locked, is_forked = threading.Event(), threading.Event()
publisher._CALL_TIMEOUT = publisher._PAUSE_TIMEOUT = 0.1
publisher._EXIT_TIMEOUT = 1
threading.Thread(target=rows.inc, args=[Stalling()]).start()
is_locked.wait()
"""


@pytest.mark.usefixtures("sample")
@pytest.mark.parametrize("job", ["dlm.lock('r', 1000)", "work()"])
def test_worker_that_inherits_locked_metrics_exits(url, job):
    code = f"""
    import multiprocessing

    worker = multiprocessing.get_context("fork").Process(target=lambda: {job})
    worker.start()
    is_forked.set()
    worker.join({HANG_TIMEOUT})
    say(worker.exitcode)
    worker.kill()
    """
    assert run(source(LOCKED_METRICS) + textwrap.dedent(code), url) == "0\n"


@pytest.mark.usefixtures("sample")
def test_child_that_inherits_locked_metrics_exits(url):
    code = f"""
    if not (pid := os.fork()):
        signal.alarm({HANG_TIMEOUT:.0f})
        run_thread = publisher.Publisher._run
        publisher.Publisher._run = lambda self: (wait_for_wakeup(self), run_thread(self))

        def wait_for_wakeup(self):  # so that the exit handler comes first
            while not self._waiters:
                time.sleep(0.01)

        dlm.lock("r", 1000)
        sys.exit()
    is_forked.set()
    say(os.waitpid(pid, 0)[1])
    """
    assert run(source(LOCKED_METRICS) + textwrap.dedent(code), url) == "0\n"


def test_worker_is_counted_although_its_call_gave_up_waiting(sample, url):
    code = """
    import multiprocessing

    def job():
        def refresh(refresh=prometheus._publisher()._refresh):
            time.sleep(0.3)
            refresh()

        prometheus._publisher()._refresh = refresh
        publisher._CALL_TIMEOUT = 0.01
        work()

    worker = multiprocessing.get_context("fork").Process(target=job)
    worker.start()
    worker.join()
    """
    run(source(code), url)
    assert_blocks(sample, 1)


@pytest.mark.timing
def test_worker_with_computing_threads_is_counted(sample, url):
    code = """
    import multiprocessing

    def compute():
        while True:
            pass

    def job():
        for _ in range(8):
            threading.Thread(target=compute, daemon=True).start()
        for number in range(10):
            dlm.lock(number, 60_000)

    vars(publisher).update(default_timeouts)
    worker = multiprocessing.get_context("fork").Process(target=job)
    worker.start()
    worker.join()
    """
    run(source(code), url)
    assert sample("calls_total", outcome="acquired") == 10


def test_short_job_leaves_time_of_server_failure(sample, masters):
    servers = masters(3)
    servers[0].kill()
    code = """
    exporter = prometheus._EXPORTERS[prometheus.REGISTRY]
    exporter._gauges_refreshed_at = prometheus.now()
    prometheus._GAUGE_INTERVAL = 60  # the job is too short for a regular refresh
    dlm.servers[1].client_pause(100)  # so that the call meets the failure before it has a majority
    work()
    os._exit(0)
    """
    started = time.time()
    run(source(code), ",".join(server.url for server in servers))
    assert started < sample("last_failure_timestamp_seconds") < time.time()


def test_empty_file_fails_no_scrape(sample, url, tmp_path):
    """A worker leaves one if it exits while the thread creates it."""
    (tmp_path / "histogram_1.db").touch()
    run(source("work()"), url)
    assert_blocks(sample, 1)


@pytest.mark.parametrize("fork", ["in_sandbox", "in_nested_sandbox"], ids=["parent", "grandparent"])
def test_worker_with_process_id_of_ancestor_is_counted(sample, url, fork):
    code = f"""
    work(3)
    {fork}(lambda: work(2))
    os._exit(0)
    """
    run_as_pid_1(source(code), url)
    assert_blocks(sample, 5)


def test_process_that_exits_with_a_lease_leaves_no_hold(sample, url):
    with Program(source("lease = take(dlm); hear()"), url) as program:
        wait_until(lambda: sample("oldest_hold_seconds", group=""), HANG_TIMEOUT)
        program.say()
        assert program.finish()[0] == 0
    assert (sample("held"), sample("oldest_hold_seconds", group="")) == (0, 0)


@pytest.mark.parametrize("patch", ["", GEVENT], ids=["threads", "gevent"])
def test_forked_children_count_only_their_own_calls(sample, url, patch):
    if patch:
        pytest.importorskip("gevent")
    code = """
    work(200)
    for _ in range(3):
        in_child(lambda: (work(2), time.sleep(0.05)))
    """
    with Program(source(code), url, prelude=patch + PRELUDE) as program:
        code, _, errors = program.finish()
    assert code == 0, errors
    assert "redlock-metrics" not in errors
    assert_blocks(sample, 206)


def test_fork_does_not_inherit_locked_metrics(sample, url):
    """The group function keeps the thread inside an update, and holds a lock as prometheus-client then does."""
    code = """
    library_lock, is_updating = threading.Lock(), threading.Event()

    def group(_):
        if threading.current_thread() is not threading.main_thread():
            with library_lock:
                is_updating.set()
                time.sleep(0.05)

    prometheus.instrument(dlm, group=group)
    with dlm.mutex("r"):
        is_updating.wait()
        in_child(lambda: say(library_lock.locked()))
    """
    assert run(source(code), url) == "False\n"
    assert_blocks(sample, 1)


@pytest.mark.slow
def test_children_of_busy_process_can_use_metrics(sample, url):
    code = """
    sys.setswitchinterval(1e-5)
    work(100)
    for _ in range(150):
        with dlm.mutex("r"):
            in_child(lambda: (signal.alarm(10), rows.inc()))
    """
    run(source(code), url)
    assert_blocks(sample, 250)


@pytest.mark.parametrize(
    "action", ["lease.release()", "lease.release(), in_child(lambda: None)"], ids=["release", "fork"]
)
def test_signal_handler_may_interrupt_application_metrics(sample, url, action):
    code = f"""
    class Interrupting(float):
        def __radd__(self, _):  # runs under the lock that all metrics share
            signal.raise_signal(signal.SIGALRM)
            return 1

    lease = take(dlm)
    publisher._CALL_TIMEOUT = publisher._PAUSE_TIMEOUT = 0.1
    signal.signal(signal.SIGALRM, lambda *_: ({action}, say("returned")))
    rows.inc(Interrupting())
    publisher._PAUSE_TIMEOUT = 30
    """
    assert run(source(code), url) == "returned\n"
    assert_blocks(sample, 1)


def test_age_rises_in_blocked_event_loop(sample, url):
    code = """
    import asyncio
    from redlock import AsyncRedlock

    async def hang():
        adlm = AsyncRedlock.from_url(sys.argv[1])
        prometheus.instrument(adlm, group=str)
        async with adlm.mutex("jobs"):
            hear()
        say("released")
        hear()

    asyncio.run(hang())
    """
    with Program(source(code), url) as program:
        wait_until(lambda: (sample("oldest_hold_seconds", group="jobs") or 0) > 0.5, HANG_TIMEOUT)
        assert sample("held") == 1
        program.say()
        assert program.hear() == "released"
        wait_until(lambda: sample("held") == sample("oldest_hold_seconds", group="jobs") == 0, HANG_TIMEOUT)


def test_neither_holder_nor_event_loop_waits_for_metrics(sample, url):
    code = """
    import asyncio
    from redlock import AsyncRedlock

    async def block():
        prometheus.instrument(adlm := AsyncRedlock.from_url(sys.argv[1]))
        async with adlm.mutex("r"):
            pass

    with prometheus._publisher().updated():  # blocks the thread
        asyncio.run(block())
        lease = take(dlm)
        lease.extend()
        say(len(prometheus._publisher()._waiters))
    lease.release()
    """
    assert run(source(code), url) == "0\n"
    assert_blocks(sample, 2)


@pytest.mark.usefixtures("sample")
def test_missing_directory_is_logged_once_and_fails_no_call(url):
    code = """
    logging.basicConfig(stream=sys.stdout)
    os.environ["PROMETHEUS_MULTIPROC_DIR"] += "/missing"
    work(20)
    say(len(prometheus._publisher()._updates))
    """
    warning, backlog = run(source(code), url).splitlines()
    assert ("cannot update the Prometheus metrics: FileNotFoundError" in warning, backlog) == (True, "0")


def test_registries_do_not_overwrite_each_others_files(sample, url):
    code = """
    from prometheus_client import CollectorRegistry

    work()
    dlm = Redlock.from_url(sys.argv[1])
    prometheus.instrument(dlm, CollectorRegistry())
    work(2)
    """
    run(source(code), url)
    assert_blocks(sample, 3)


@pytest.mark.parametrize("is_collector_first", [True, False])
def test_global_registry_may_have_multiprocess_collector(sample, url, is_collector_first):
    steps = ["MultiProcessCollector(REGISTRY)", "prometheus.instrument(dlm, CollectorRegistry())"]
    code = f"""
    from prometheus_client import REGISTRY, CollectorRegistry, generate_latest
    from prometheus_client.multiprocess import MultiProcessCollector
    from redlock import prometheus

    dlm = Redlock.from_url(sys.argv[1])
    {"; ".join(steps if is_collector_first else reversed(steps))}
    take(dlm).release()
    say(generate_latest().count(b"# TYPE redlock_held "))
    """
    assert [run(code, url) for _ in range(2)] == ["1\n"] * 2
    assert_blocks(sample, 2)


@pytest.mark.usefixtures("sample")
def test_global_registry_has_own_process_by_default(url):
    code = """
    work()
    say(prometheus.REGISTRY.get_sample_value("redlock_hold_seconds_count", {"group": ""}))
    """
    assert run(source(code), url) == "1.0\n"


def test_process_without_threads_is_counted(sample, url):
    code = """
    sys.modules["uwsgi"] = type("Uwsgi", (), {"has_threads": False})
    work(2)
    os._exit(0)
    """
    run(source(code), url)
    assert_blocks(sample, 2)
