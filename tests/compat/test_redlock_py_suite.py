"""Run the unmodified redlock-py 1.0.8 test file (tests/vendor/redlock_py) against this package.

The vendored tests expect Redis at localhost:6379, so this module starts a server there. They also use ``assertEquals``,
which Python 3.12 removed, so the subprocess that runs them restores the alias.
"""

from __future__ import annotations

import fcntl
import re
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from support.servers import wait_until
from support.tools import skip_or_fail

SUITE = Path(__file__).parents[1] / "vendor" / "redlock_py"
PORT = 6379

RUN = """
import unittest
unittest.TestCase.assertEquals = unittest.TestCase.assertEqual
unittest.main("test_redlock", argv=["redlock-py's tests", "--verbose"])
"""

# The suite uses TTLs as short as 10 ms, which can elapse before a busy machine has read the reply.
LONGER_TTLS = """
from redlock import Redlock
lock = Redlock.lock
Redlock.lock = lambda self, resource, ttl: lock(self, resource, ttl * 1000)
"""


def listens():
    """Whether a server listens at localhost:6379."""
    try:
        socket.create_connection(("localhost", PORT), timeout=1).close()
    except OSError:
        return False
    return True


@pytest.fixture
def redis_at_localhost(spawn):
    """Starts a server at the port that is hard-coded in redlock-py's tests."""
    with Path(__file__).open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # another interpreter may run this at the same time
        if listens():
            # A developer may already run a Redis here.
            skip_or_fail(f"port {PORT}, which redlock-py's own tests need, is in use: stop the process that uses it")
        server = spawn("--port", str(PORT), wait=False)
        wait_until(lambda: listens() or not server.alive, what="a server at localhost:6379")
        assert server.alive
        yield
        server.stop()


@pytest.mark.usefixtures("redis_at_localhost")
def test_redlock_py_suite_passes(timed):
    command = [sys.executable, "-c", RUN if timed else LONGER_TTLS + RUN]
    done = subprocess.run(command, cwd=SUITE, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    assert re.search(r"^Ran 6 tests in .*\n\nOK$", done.stderr, re.MULTILINE), done.stderr
