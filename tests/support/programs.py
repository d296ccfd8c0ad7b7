"""Run Python programs in subprocesses and exchange lines of text with them."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import textwrap
import threading
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from types import TracebackType

    from typing_extensions import Self


def source_of(name: str) -> str:
    """Return the source of a program in `tests/programs`. Short programs are written inside their tests instead."""
    return (Path(__file__).parents[1] / "programs" / f"{name}.py").read_text()


PRELUDE = source_of("prelude")


class Program:
    """A running program. Its `say` sends a line to `hear` here, and its `hear` reads a line from `say` here.

    Args:
        source: Python code to run after `PRELUDE`. Its indentation is removed.
        *arguments: ``sys.argv[1:]``.
        timeout: seconds until the program is killed.
        prelude: the code before ``source``.
        wrapper: a command that executes the interpreter, such as ``nsenter`` with its options.
    """

    def __init__(
        self, source: str, *arguments: str, timeout: float = 60.0, prelude: str = PRELUDE, wrapper: Sequence[str] = ()
    ) -> None:
        self._process = subprocess.Popen(
            [*wrapper, sys.executable, "-u", "-c", prelude + textwrap.dedent(source), *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,  # so that its forked children can be killed with it
        )
        # If the program hangs, the test fails, in `hear` as well as in `finish`.
        self._killer = threading.Timer(timeout, self.kill)
        self._killer.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._killer.cancel()
        self.kill()
        self._process.communicate()

    @property
    def pid(self) -> int:
        """The id of the process."""
        return self._process.pid

    def hear(self) -> str:
        """The next line of its standard output without the newline, or an empty string if it has exited."""
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def say(self, line: str = "") -> None:
        """Write a line to its standard input."""
        assert self._process.stdin is not None
        self._process.stdin.write(line + "\n")
        self._process.stdin.flush()

    def interrupt(self, number: signal.Signals = signal.SIGINT) -> None:
        """Send a signal: by default SIGINT, as Ctrl-C does."""
        self._process.send_signal(number)

    def kill(self) -> None:
        """Send SIGKILL to the program and its children, and wait until the program has exited."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.pid, signal.SIGKILL)
        self._process.wait()

    def freeze(self) -> None:
        """Send SIGSTOP, and wait until every thread has stopped.

        The signal is delivered to one thread. Until that thread is scheduled, the others can still acquire a lock.
        """
        os.kill(self.pid, signal.SIGSTOP)
        os.waitpid(self.pid, os.WUNTRACED)

    def thaw(self) -> None:
        """Send SIGCONT."""
        os.kill(self.pid, signal.SIGCONT)

    def finish(self) -> tuple[int, str, str]:
        """Wait until the program exits.

        Returns:
            The exit code (-9 after the timeout), the rest of the standard output, and the standard error.
        """
        out, err = self._process.communicate()
        return self._process.returncode, out, err


def run(
    source: str, *arguments: str, timeout: float = 60.0, prelude: str = PRELUDE, wrapper: Sequence[str] = ()
) -> str:
    """Run a program to completion. It must succeed and write nothing to standard error.

    Returns:
        Its standard output.
    """
    with Program(source, *arguments, timeout=timeout, prelude=prelude, wrapper=wrapper) as program:
        code, out, err = program.finish()
    assert (code, err) == (0, ""), f"exit code {code}\n{out}\n{err}"
    return out
