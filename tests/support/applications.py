"""Run real programs, such as a Celery worker or gunicorn, on the modules in a directory."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
from typing import TYPE_CHECKING, Any

with contextlib.suppress(ModuleNotFoundError):  # the tests require it by name
    import httpx

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

LONG = 60  # seconds: programs start slowly on a busy machine


@contextlib.contextmanager
def running(directory: Path, *words: str, **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Run a module as a program, and kill its process group on exit."""
    environment = {**os.environ, "PYTHONPATH": str(directory)}
    words = (sys.executable, "-m", *words)
    process = subprocess.Popen(words, cwd=directory, env=environment, start_new_session=True, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextlib.contextmanager
def serving(directory: Path, *words: str) -> Iterator[httpx.Client]:
    """Run a web server on a socket that is already listening, so that requests wait for the server to start."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, descriptor = "http://{}:{}".format(*listener.getsockname()), listener.fileno()
        program = running(directory, *(word.format(descriptor) for word in words), pass_fds=[descriptor])
        with program, httpx.Client(base_url=url, timeout=LONG, trust_env=False) as browser:
            listener.close()  # otherwise requests would hang after the server exits
            yield browser
