"""uWSGI, which forks without notifying Python and, with threads disabled, holds the GIL between requests."""

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import urllib.request

import pytest

from support.background import free_port
from support.servers import wait_until

pytestmark = [
    pytest.mark.check,
    pytest.mark.skipif(not (shutil.which("uwsgi_python3") or os.environ.get("CI")), reason="needs uWSGI"),
]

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


@contextlib.contextmanager
def serving(source, servers, folder, *options):
    """Start uWSGI with this application, and yield a function that gets a path."""

    def get(path):
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as response:
            return response.read().decode()

    app, log, address = folder / "app.py", folder / "log", f"127.0.0.1:{free_port()}"
    app.write_text(source)
    log.write_text("")
    packages = os.pathsep.join(path for path in sys.path if path.endswith(("site-packages", "python")))
    environment = {"PATH": "/usr/bin", "PYTHONPATH": packages, "MASTERS": " ".join(each.url for each in servers)}
    words = ["uwsgi_python3", "--master", *options, f"--http-socket={address}", f"--logto={log}", f"--wsgi-file={app}"]
    with subprocess.Popen(words, env=environment, start_new_session=True) as uwsgi:
        try:
            wait_until(lambda: "spawned uWSGI worker" in log.read_text(), 30)
            yield get
        except BaseException:
            os.killpg(uwsgi.pid, signal.SIGKILL)  # a worker may hang
            raise
        uwsgi.send_signal(signal.SIGINT)
    assert "Traceback" not in log.read_text()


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
