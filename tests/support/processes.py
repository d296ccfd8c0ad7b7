"""Observe processes that are not children of the test."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from pathlib import Path

from .servers import wait_until


def state(pid: int) -> str:
    """The state of a process as `ps` shows it, or an empty string if there is no such process."""
    if sys.platform != "linux":  # there is no /proc; and a small Linux has no `ps`
        return subprocess.getoutput(f"ps -o state= -p {pid}").strip()[:1]
    with contextlib.suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return ""


def is_gone(pid: int) -> bool:
    """Whether a process has exited. It may still be a zombie: its new parent may be slow to reap it."""
    return state(pid) in ("", "Z")


def wait_until_listening(terminal: int) -> None:
    """Wait until the command has the terminal, and `redlock run` would learn of a Ctrl-C there."""

    def has_listener() -> bool:
        group = os.tcgetpgrp(terminal)
        if sys.platform != "linux":
            return bool(subprocess.getoutput(f"pgrep -g {group} -f 'sig[p]ending'"))
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # the process has exited
                if os.getpgid(int(process.name)) == group and b"sigpending" in (process / "cmdline").read_bytes():
                    return True
        return False

    wait_until(has_listener)
