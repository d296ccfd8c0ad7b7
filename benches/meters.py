"""Measures the cost of an operation from outside: processor time, system calls and memory of a process."""

from __future__ import annotations

import re
import resource
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Callable

ATTACH = 5.0  # seconds that strace may take
_UNFINISHED = re.compile(rb"<unfinished \.\.\.>$")


def cpu_seconds(pid: int) -> float | None:
    """Return the processor time of a process so far, with its ended threads. None if the system does not say it."""
    if sys.platform != "linux":
        return None
    try:
        # The clock id that clock_getcpuclockid(3) returns. Python has that function only for threads.
        return time.clock_gettime((~pid << 3) | 2)
    except OSError:  # the process has ended
        return None


def resident(pid: int) -> int | None:
    """Return the memory of a process in bytes. None if the system does not say it."""
    try:
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:
        return None


def family(pid: int) -> list[int]:
    """Return a process and its descendants. If the system does not list children, return only the process."""
    lists = Path(f"/proc/{pid}/task").glob("*/children")
    return [pid, *(each for file in lists for child in file.read_text().split() for each in family(int(child)))]


def descriptors(pid: int) -> int | None:
    """Count the open files and sockets of a process. None if the system does not say it."""
    try:
        return sum(1 for _ in Path(f"/proc/{pid}/fd").iterdir())
    except OSError:
        return None


def system_calls(pid: int, work: Callable[[], None]) -> int | None:
    """Count the system calls of all threads of a process while ``work`` runs.

    Returns:
        ``None`` if strace is not installed, or may not attach.
    """
    with tempfile.TemporaryDirectory() as directory:
        log = Path(directory, "log")
        tracer = _attached(pid, log)
        if tracer is None:
            return None
        try:
            work()
        finally:
            tracer.send_signal(signal.SIGINT)  # strace detaches and exits
            tracer.communicate()
        return sum(_is_call(line) for line in log.read_bytes().splitlines())


def _attached(pid: int, log: Path) -> subprocess.Popen[bytes] | None:
    strace = shutil.which("strace")
    if strace is None:
        return None
    tracer = subprocess.Popen([strace, "-f", "-o", log, "-p", str(pid)], stderr=subprocess.PIPE)
    assert tracer.stderr is not None  # noqa: S101 (for mypy)
    line = tracer.stderr.readline()  # strace prints at once whether it is attached
    if b"attached" in line:
        return tracer
    tracer.kill()
    tracer.communicate()
    return None


def _is_call(line: bytes) -> bool:
    """Return whether a line of the log is the end of a call. Calls of other threads may be in between."""
    return b" = " in line and not _UNFINISHED.search(line)


def switches(pid: int) -> int | None:
    """Count how often the present threads of a process have waited. None if the system does not say it."""
    total = 0
    for status in Path(f"/proc/{pid}/task").glob("*/status"):
        found = re.search(r"^voluntary_ctxt_switches:\s*(\d+)", status.read_text(), re.MULTILINE)
        total += int(found[1]) if found else 0
    return total or None


def what_is_counted() -> str:
    """Say how system calls are counted on this machine."""
    strace = shutil.which("strace")
    if strace is not None:
        child = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
        counted = system_calls(child.pid, lambda: None)
        child.communicate(b"\n")
        if counted is not None:
            version = subprocess.run([strace, "--version"], capture_output=True, text=True, check=True).stdout
            return f"by {version.partition(chr(10))[0].replace('-- version ', '')}"
    return "not counted; voluntary context switches instead"
