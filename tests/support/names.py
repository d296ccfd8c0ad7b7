"""Let tests control host name resolution, through a preloaded library that replaces `getaddrinfo`."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

AVAILABLE = sys.platform == "linux" and shutil.which("cc") is not None


def name(*addresses: str, seconds: float = 0) -> str:
    """A name that resolves to these addresses after ``seconds``."""
    return f"{seconds * 1000:.0f}.ms.{'.and.'.join(addresses)}.test"


def library(directory: Path) -> Path:
    """Build the library for ``LD_PRELOAD``."""
    source = Path(__file__).parents[1] / "programs" / "getaddrinfo.c"
    built = directory / "getaddrinfo.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", built, source, "-ldl"], check=True)
    return built
