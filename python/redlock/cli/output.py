"""Writes results to stdout and everything else to stderr, or one JSON object per line."""

from __future__ import annotations

import json
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Iterable, Sequence
    from typing import Any, TextIO

DONE, NOT_DONE, USAGE, OUTAGE = 0, 1, 2, 3

CONTENDED = "the lock is already held"
NO_MAJORITY = "cannot use a majority of the Redis servers"

_COLORS = {"green": 32, "yellow": 33, "red": 31, "cyan": 36, "dim": 2, "bold": 1}


class Output:
    """The output of one call of the command.

    Args:
        options: the options of the command, with ``quiet`` and ``json``.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.quiet: bool = options.quiet
        self.json: bool = options.json
        # The standard output of `run` belongs to its command.
        self._results = sys.stderr if hasattr(options, "command") else sys.stdout

    def say(self, text: str) -> None:
        """Print a line to stderr about something normal, such as a conflict. ``--quiet`` hides it."""
        if not self.quiet:
            self.warn(text)

    def warn(self, text: str, servers: Iterable[tuple[str, str]] = ()) -> None:
        """Print a line to stderr that ``--quiet`` does not hide, and below it the answer of each server."""
        if not self.json:
            write("\n".join([text, *(f"  {server}: {reply}" for server, reply in servers)]), sys.stderr)

    def result(self, facts: dict[str, Any], text: str = "") -> None:
        """Print the result: ``facts`` with ``--json``, otherwise ``text``, unless it is empty."""
        if self.json:
            write(json.dumps(facts), self._results)
        elif text:
            write(text, sys.stdout)

    def error(self, text: str, servers: Sequence[tuple[str, str]] = (), **facts: Any) -> None:
        """Print an error and the answer of each server: on stderr, or as JSON with the key ``error``."""
        self.warn(f"error: {text}", servers)
        if self.json:
            self.result({"error": text, **facts, **({"servers": votes(servers)} if servers else {})})

    def outage(self, name: str, servers: Sequence[tuple[str, str]]) -> int:
        """Print that no majority can be used, and the answer of each server. Return the exit code."""
        self.error(NO_MAJORITY if len(servers) > 1 else "cannot use the Redis server", servers, name=name)
        return OUTAGE


class CannotWriteError(Exception):
    """The results cannot be written."""


def write(text: str, stream: TextIO) -> None:
    """Print a line. If stderr cannot be written, ignore that: a full disk must not stop a job or change its exit code.

    Raises:
        BrokenPipeError: the reader has closed stdout.
        CannotWriteError: stdout cannot be written.
    """
    try:
        stream.write(f"{text}\n")
        stream.flush()
    except UnicodeEncodeError:  # on Windows, pipes and files have an encoding that lacks most letters
        write(text.encode("ascii", "backslashreplace").decode(), stream)
    except OSError as error:
        if stream is sys.stderr:
            return
        if isinstance(error, BrokenPipeError):
            raise
        raise CannotWriteError(f"cannot write to standard output: {error.strerror}") from None


def as_in_shells(code: int) -> int:
    """Return an exit code as shells show it: 128 + n instead of -n, which means that signal n has ended the process."""
    return code if code >= 0 else 128 - code


def votes(servers: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    """Return the servers' answers for JSON."""
    return [{"server": server, "said": reply} for server, reply in servers]


def use_color(stream: TextIO | None = None) -> bool:
    """Whether to use colours: only on a terminal that has them, and not with NO_COLOR (https://no-color.org)."""
    stream = stream or sys.stdout
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def colorize(text: str, color: str, *, on: bool) -> str:
    """Return ``text`` in a color if ``on`` is set, otherwise unchanged."""
    return f"\x1b[{_COLORS[color]}m{text}\x1b[0m" if on and text else text


def table(headings: Sequence[str], rows: Iterable[Sequence[str]], *, color: bool = False) -> str:
    """Format a table. A heading that begins with ``>`` is for a column of numbers."""
    names = [heading.lstrip(">") for heading in headings]
    body = [list(row) for row in rows]
    widths = [max(map(len, column)) for column in zip(names, *body, strict=True)]

    def line(cells: Sequence[str]) -> str:
        aligned = (
            cell.rjust(width) if heading.startswith(">") else cell.ljust(width)
            for cell, width, heading in zip(cells, widths, headings, strict=True)
        )
        return "  ".join(aligned).rstrip()

    return "\n".join([colorize(line(names), "dim", on=color), *map(line, body)])
