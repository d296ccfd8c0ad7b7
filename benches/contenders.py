"""The contenders: processes that lock and unlock on command, each in the environment of its library."""

from __future__ import annotations

import json
import os
import select
import statistics
import subprocess
import sys
import time
from collections import Counter
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from .meters import cpu_seconds
from .records import BASELINE, OURS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from typing_extensions import Self

HERE = Path(__file__).parent
WORKER = HERE / "worker.py"
RAW = "raw sockets"
START = 60.0  # seconds in which a contender must start, together with twenty others on a busy machine


class Library(NamedTuple):
    """A library that can lock.

    Attributes:
        name: the name in tables.
        environment: its environment in .venvs; empty for this library.
        adapter: the name of its adapter in `worker.py`.
        most: how many masters it can lock on.
    """

    name: str
    environment: str
    adapter: str
    most: int = 99

    def command(self, environments: Path) -> list[str]:
        """Return the command that starts `worker.py`, without the URLs."""
        python = environments / self.environment / "bin" / "python" if self.environment else Path(sys.executable)
        return [str(python), "-W", "ignore", str(WORKER), self.adapter]


REDLOCK_PY = Library("redlock-py", "redlock-py", "redlock")
POTTERY = Library("pottery", "pottery", "pottery")
REDIS_PY = Library("redis-py Lock", "redis-py", "redis-py", most=1)
PYTHON_REDIS_LOCK = Library("python-redis-lock", "python-redis-lock", "python-redis-lock", most=1)

LIBRARIES = (
    Library(OURS, "", "redlock"),
    Library(f"{OURS} asyncio", "", "redlock-asyncio"),
    Library(BASELINE, "baseline", "redlock"),
    REDLOCK_PY,
    POTTERY,
    REDIS_PY,
    Library("redlock (glasslion)", "glasslion", "glasslion"),
    Library("aioredlock", "aioredlock", "aioredlock"),
)

# For one lock that many callers want. Ours waits until it has the lock.
WAITERS = (
    Library(OURS, "", "leases"),
    Library(f"{OURS} asyncio", "", "leases-asyncio"),
    Library(BASELINE, "baseline", "leases"),
    REDLOCK_PY,
    POTTERY,
    REDIS_PY,
    PYTHON_REDIS_LOCK,
)

BLOCKS = (
    Library(OURS, "", "block"),
    Library(f"{OURS} asyncio", "", "block-asyncio"),
    Library(REDIS_PY.name, "redis-py", "redis-py-block", most=1),
    Library(f"{REDIS_PY.name} asyncio", "redis-py", "redis-py-block-asyncio", most=1),
)
POSTGRES = Library("PostgreSQL advisory lock", "", "postgres", most=1)
RAW_FROM_PYTHON = Library(RAW, "", "raw")


def ours(libraries: Sequence[Library] = LIBRARIES) -> list[Library]:
    """Return this library, also under asyncio and at the baseline."""
    return [library for library in libraries if library.name.startswith(OURS)]


def plain_environment() -> dict[str, str]:
    """Return the environment in which users start Python: without our modules, and with bytecode files."""
    return {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")}


class Unable(Exception):  # noqa: N818 (an expected result)
    """A contender cannot go on. The message is shown in the tables."""


class Contender:
    """A child process that times itself on command.

    Args:
        name: the name in tables.
        command: the command that starts it.

    Attributes:
        pid: the id of the process.
        version: the version that it reports.
        locked: the microseconds until the lock was held, for each pair.
        pairs: the microseconds until the lock was released, for each pair.
        turns: the median pair of each turn; ``None`` for a turn without a pair.
        failed: how many pairs failed, by exception.
        cpu: seconds of processor time for all pairs, including those that failed.
        spent: how many seconds its turns have taken.
        trouble: why it takes no more turns; empty as long as it does.
        work: the command that it gets in each turn.
    """

    def __init__(self, name: str, command: Sequence[str]) -> None:
        self.name, self.version, self.trouble, self.work = name, "", "", "pairs"
        self.forget()
        self._child = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, env=plain_environment()
        )
        self.pid = self._child.pid

    def __enter__(self) -> Self:
        """Return itself."""
        return self

    def __exit__(self, *error: object) -> None:
        """End the child."""
        self.close()

    def forget(self) -> None:
        """Drop the measurements of the warm-up."""
        self.locked: list[float] = []
        self.pairs: list[float] = []
        self.turns: list[float | None] = []
        self.failed: Counter[str] = Counter()
        self.cpu: float | None = 0.0
        self.spent = 0.0

    # -- asking --------------------------------------------------------------------------------------------------------

    def greet(self) -> None:
        """Wait until it has started. If it cannot start, `trouble` says why."""
        try:
            self.version = self.receive(START)["version"]
        except Unable as error:
            self.trouble = str(error)

    def send(self, question: str) -> None:
        """Send a question. `receive` returns the answer.

        Raises:
            Unable: the process has ended.
        """
        assert self._child.stdin is not None  # noqa: S101 (for mypy: both are pipes)
        try:
            self._child.stdin.write(question.encode() + b"\n")
            self._child.stdin.flush()
        except (BrokenPipeError, ValueError):  # the process has exited, or was killed
            raise Unable(self.trouble or "gone") from None

    def fileno(self) -> int:
        """Return the descriptor that is readable when there is an answer."""
        assert self._child.stdout is not None  # noqa: S101
        return self._child.stdout.fileno()

    def receive(self, bound: float) -> dict[str, Any]:
        """Wait for an answer, for ``bound`` seconds at most.

        Raises:
            Unable: there was no answer, or the library cannot do it. The process was ended.
        """
        assert self._child.stdout is not None  # noqa: S101
        ready, _, _ = select.select([self], [], [], bound)
        line = self._child.stdout.readline() if ready else b""
        answer: dict[str, Any] = json.loads(line or "{}")
        if "cannot" in answer or not line:
            self.close()
            raise Unable(answer.get("cannot") or ("gone" if ready else f"hangs (more than {bound:g} s)"))
        return answer

    def ask(self, question: str, bound: float) -> dict[str, Any]:
        """`send` and `receive`."""
        self.send(question)
        return self.receive(bound)

    # -- pairs ---------------------------------------------------------------------------------------------------------

    def take_turn(self, seconds: float, most: int, bound: float) -> None:
        """Time some pairs. If that fails, `trouble` says why."""
        if self.trouble:
            return
        begin, cpu = time.perf_counter(), cpu_seconds(self.pid)
        try:
            answer = self.ask(f"{self.work} {seconds} {most}", bound)
        except Unable as error:
            self.trouble = str(error)
            return
        self.spent += time.perf_counter() - begin
        now = cpu_seconds(self.pid)
        self.cpu = self.cpu + now - cpu if None not in (self.cpu, now, cpu) else None  # type: ignore[operator]
        self.locked += answer["locked"]
        self.pairs += answer["pairs"]
        self.turns.append(statistics.median(answer["pairs"]) if answer["pairs"] else None)
        self.failed.update(answer["failed"])

    @property
    def operations(self) -> int:
        """How many pairs there were, including those that failed."""
        return len(self.pairs) + self.failed.total()

    @property
    def troubles(self) -> str:
        """All errors, as text."""
        words = [f"{why} ({times} of {self.operations})" for why, times in self.failed.items()]
        return "; ".join([*words, *([self.trouble] if self.trouble else [])])

    def close(self) -> None:
        """End the child."""
        self._child.kill()
        self._child.communicate()


def start(library: Library, environments: Path, urls: Sequence[str]) -> Contender:
    """Start a library in a process of its own. `Contender.greet` waits for it."""
    return Contender(library.name, [*library.command(environments), *urls])
