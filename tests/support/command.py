"""Run the `redlock` CLI in a subprocess."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping
    from types import TracebackType

    from .locks import HasUrl

WORDS = (sys.executable, "-m", "redlock")


def environment(env: Mapping[str, str] | None = None) -> dict[str, str]:
    """The environment of this process, without the CLI's variables and with ``env`` added."""
    own = {"REDLOCK_URLS", "REDLOCK_PREFIX"}
    return {**{name: value for name, value in os.environ.items() if name not in own}, **(env or {})}


class Command(subprocess.Popen[str]):
    """A process that is killed if its test fails. `Popen` would wait for it."""

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if kind:
            self.kill()
        super().__exit__(kind, error, trace)


def command(*words: str, env: Mapping[str, str] | None = None, stdin: int = subprocess.DEVNULL) -> Command:
    """Start the CLI."""
    return Command(
        [*WORDS, *words],
        env=environment(env),
        stdin=stdin,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )


def run_cli(*words: str, env: Mapping[str, str] | None = None) -> tuple[int, str, str]:
    """Run the CLI; return its exit code, standard output and standard error."""
    with command(*words, env=env) as process:
        out, err = process.communicate(timeout=60)
    return process.returncode, out, err


def urls(servers: Iterable[HasUrl]) -> list[str]:
    """The options that name these masters."""
    return [word for server in servers for word in ("--redis", server.url)]
