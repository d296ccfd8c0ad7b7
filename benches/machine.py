"""Describes the machine, so that readers can compare the results with others. It does not contain the host name."""

from __future__ import annotations

import os
import platform
import subprocess
from pathlib import Path
from typing import TYPE_CHECKING

from .contenders import LIBRARIES, WAITERS, start
from .meters import what_is_counted
from .setting import Condition, far

if TYPE_CHECKING:
    from support.servers import ServerKind

    from .measures import Bench


# Short distances are measured, since the proxies that create them add a lot of time.
MEASURED = (Condition.DELAYED, Condition.FROZEN)


def machine(bench: Bench) -> dict[str, str]:
    """Describe this machine and all contenders."""
    return {
        "commit": subprocess.getoutput("git describe --always --dirty"),  # noqa: S605, S607
        **basics(bench.kind),
        **{condition.value: far(bench.kind, condition) for condition in MEASURED},
        "system calls": what_is_counted(),
        **versions(bench),
    }


def basics(kind: ServerKind) -> dict[str, str]:
    """Describe this machine and the servers."""
    server = subprocess.run([kind.binary(), "--version"], capture_output=True, text=True, check=True).stdout
    return {
        "cpu": f"{os.cpu_count()} x {_cpu()}",
        "system": f"{platform.system()} {platform.release()}",
        "python": f"{platform.python_implementation()} {platform.python_version()}",
        "server": server.strip().partition(" sha")[0],
    }


def versions(bench: Bench) -> dict[str, str]:
    """Return the version of each library, or why it cannot run."""
    found = {}
    for library in {library.name: library for library in (*WAITERS, *LIBRARIES)}.values():
        with start(library, bench.environments, ["redis://127.0.0.1:1"]) as contender:
            contender.greet()
            found[library.name] = contender.version or f"cannot run: {contender.trouble}"
    return found


def _cpu() -> str:
    try:
        lines = Path("/proc/cpuinfo").read_text().splitlines()
    except OSError:
        lines = []
    names = [line.partition(":")[2].strip() for line in lines if line.startswith("model name")]
    return names[0] if names else platform.machine()
