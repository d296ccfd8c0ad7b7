"""uWSGI without threads forks behind Python's back, and holds the GIL between two requests."""

import os
import shutil
import signal
import subprocess
import sys
import urllib.request

import pytest

from support.loop import free_port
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


def test_renewed_leases_work_while_workers_are_recycled(servers, tmp_path):
    def get(path):
        with urllib.request.urlopen(f"http://{address}/{path}", timeout=20) as response:
            return response.read().decode()

    app, log, address = tmp_path / "app.py", tmp_path / "log", f"127.0.0.1:{free_port()}"
    app.write_text(APP)
    packages = os.pathsep.join(path for path in sys.path if path.endswith(("site-packages", "python")))
    environment = {"PATH": "/usr/bin", "PYTHONPATH": packages, "MASTERS": " ".join(each.url for each in servers)}
    options = ["--master", "--max-requests=2", "--min-worker-lifetime=0", f"--http-socket={address}", f"--logto={log}"]
    with subprocess.Popen(["uwsgi_python3", *options, f"--wsgi-file={app}"], env=environment) as uwsgi:
        try:
            wait_until(lambda: log.exists() and "spawned uWSGI worker" in log.read_text(), 30)
            assert len({int(get("")) for _ in range(6)}) > 1
            assert "--enable-threads" in get("on_lost")
            assert servers[0].get("leader")
        finally:
            uwsgi.send_signal(signal.SIGINT)
    assert "Traceback" not in log.read_text()
