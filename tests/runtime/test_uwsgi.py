"""uWSGI, which forks without notifying Python and, with threads disabled, holds the GIL between requests.

It also finalizes Python only after the thread-local destructors have run, including those of greenlet.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from support.background import free_port
from support.locks import HANG_TIMEOUT, nothing_left
from support.servers import wait_until
from support.tools import skip_or_fail

pytestmark = [
    pytest.mark.check,
    pytest.mark.skipif(not (shutil.which("uwsgi_python3") or os.environ.get("CI")), reason="needs uWSGI"),
]

# gevent, built for the Python that uWSGI embeds. `make test-recipes` installs it.
UWSGI_PACKAGES = Path(__file__).parents[2] / ".venvs" / "uwsgi"

APP = """
import os, time
from redlock import Redlock

dlm = Redlock(os.environ["MASTERS"].split())
leader = dlm.mutex("leader", ttl=1.5)
leader.acquire()

def application(environ, respond):
    respond("200 OK", [])
    try:
        with dlm.mutex("r", ttl=1.5, on_lost=print if "on_lost" in environ["PATH_INFO"] else None):
            time.sleep(0.6)
    except RuntimeError as error:
        return [str(error).encode()]
    return [str(os.getpid()).encode()]
"""

# The last line of this module starts a thread, just before uWSGI forks.
PRELOADED = """
import asyncio, os
from redlock import AsyncRedlock, Redlock

def application(environ, respond):
    respond("200 OK", [])
    return [b"served"]

leader = {}(os.environ["MASTERS"].split()).mutex(f"leader-{{os.getpid()}}")
{}
"""

# Each worker records that its exit handlers have finished, and whether they released the lock named after the worker.
RECYCLED = """
import atexit, gc, os, pathlib
import gevent, redis
from redlock import Redlock

dlm = Redlock(os.environ["MASTERS"].split())
admin = redis.Redis.from_url(os.environ["MASTERS"])

@atexit.register
def last_handler():
    gc.collect()
    pid = str(os.getpid())
    pathlib.Path(__file__).with_name(pid).write_text("locked" if admin.exists(pid) else "finished")

def use(mutex):
    with mutex:
        assert admin.exists(os.getpid())

def application(environ, respond):
    respond("200 OK", [])
    gevent.getcurrent()
    pid = str(os.getpid())
    mutex = dlm.mutex(pid, reentrant=True)
    if environ["PATH_INFO"] == "/first":
        {request}
    return [pid.encode()]
"""

# A worker that waits through gevent's hub. With threads patched too, such a worker crashes even without this library.
PATCHED = """
from gevent import monkey; monkey.patch_all(thread=False)
import atexit, gc, os, pathlib
import gevent
from redlock import Redlock

dlm = Redlock(os.environ["MASTERS"].split())

@atexit.register
def last_handler():
    gc.collect()
    pathlib.Path(__file__).with_name(str(os.getpid())).write_text("finished")

def application(environ, respond):
    respond("200 OK", [])
    gevent.sleep(0.001)
    with dlm.mutex("r"):
        return [str(os.getpid()).encode()]
"""


@contextlib.contextmanager
def serving(source, servers, folder, *options):
    """Start uWSGI with this application, and yield a function that gets a path."""

    def get(path):
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as response:
            return response.read().decode()

    app, log, address = folder / "app.py", folder / "log", f"127.0.0.1:{free_port()}"
    app.write_text(source)
    log.write_text("")
    our_packages = [path for path in sys.path if path.endswith(("site-packages", "python"))]
    packages = os.pathsep.join([str(UWSGI_PACKAGES), *our_packages])
    environment = {"PATH": "/usr/bin", "PYTHONPATH": packages, "MASTERS": " ".join(each.url for each in servers)}
    words = ["uwsgi_python3", "--master", *options, f"--http-socket={address}", f"--logto={log}", f"--wsgi-file={app}"]
    # The master installs its SIGINT handler only after forking the workers, which may already be serving by then.
    words.append("--hook-master-start=print:handling signals")
    with subprocess.Popen(words, env=environment, start_new_session=True) as uwsgi:
        try:
            wait_until(lambda: "handling signals" in log.read_text(), 30)
            yield get
            uwsgi.send_signal(signal.SIGINT)
            uwsgi.wait(HANG_TIMEOUT)
        except BaseException:
            os.killpg(uwsgi.pid, signal.SIGKILL)  # a hung process would keep renewing its locks during later tests
            print(log.read_text())  # noqa: T201 - pytest shows this with the failure
            raise
    assert not re.search("Traceback|panicked|Segmentation Fault|killed by signal", log.read_text()), log.read_text()


def assert_recycles_cleanly(source, servers, folder, *options):
    """Have uWSGI replace a worker, and check that its exit handlers finished and that no lock is left."""
    if not UWSGI_PACKAGES.exists():
        skip_or_fail("no gevent for uWSGI's Python: make .venvs/uwsgi/.installed")
    with serving(source, servers, folder, "--max-requests=2", "--min-worker-lifetime=0", *options) as get:
        pid = get("first")
        assert get("second") == pid
        assert get("third") != pid
    assert (folder / pid).read_text() == "finished"
    nothing_left(servers)


def test_renewal_survives_worker_recycling(servers, tmp_path):
    with serving(APP, servers, tmp_path, "--max-requests=2", "--min-worker-lifetime=0") as get:
        assert len({int(get("")) for _ in range(6)}) > 1
        assert "--enable-threads" in get("on_lost")
        assert servers[0].get("leader")


@pytest.mark.parametrize(
    "manager, last_line",
    [
        ("Redlock", "leader.acquire()"),
        ("AsyncRedlock", "asyncio.run(leader.acquire())"),
    ],
)
def test_workers_serve_after_prefork_acquire(servers, tmp_path, manager, last_line):
    for _ in range(8):  # it is a race, which about half of the starts would lose
        with serving(PRELOADED.format(manager, last_line), servers, tmp_path, "--enable-threads") as get:
            assert get("") == "served"


@pytest.mark.parametrize("threads", [[], ["--enable-threads"]], ids=["default", "threads"])
@pytest.mark.parametrize(
    "request_code",
    [
        pytest.param("pass", id="import only"),
        pytest.param("dlm.unlock(dlm.lock(pid, 20_000))", id="lock"),
        pytest.param("mutex.acquire(); atexit.register(mutex.release)", id="release at exit"),
        pytest.param("use(mutex); atexit.register(use, mutex)", id="block at exit"),
        pytest.param("atexit.register(use, mutex)", id="first block at exit"),
    ],
)
def test_recycled_worker_exits_cleanly(masters, tmp_path, request_code, threads):
    assert_recycles_cleanly(RECYCLED.format(request=request_code), masters(1), tmp_path, *threads)


def test_recycled_gevent_worker_collects_in_exit_handler(masters, tmp_path):
    assert_recycles_cleanly(PATCHED, masters(1), tmp_path)
