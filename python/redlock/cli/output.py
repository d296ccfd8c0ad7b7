"""CLI output: results on stdout and messages on stderr, or one JSON object per line with ``--json``."""

import argparse
import json
import os
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Literal, TextIO

# Exit codes.
SUCCESS = 0
FAILURE = 1
USAGE = 2
OUTAGE = 3

# The values of ``error`` in JSON output. They are public API, and must match docs/cli.md.
ErrorCode = Literal[
    "contended",
    "unavailable",
    "fencing-unavailable",
    "not-held",
    "lost",
    "max-hold",
    "cannot-run",
    "not-a-lock",
    "declined",
    "new-holder",
    "usage",
]

CONTENDED = "the lock is already held"
NO_MAJORITY = "cannot use a majority of the Redis servers"

_MAX_WIDTH = 200  # of a column. A longer cell shifts the rest of its row, instead of widening every row
_COLORS = {"green": 32, "yellow": 33, "red": 31, "cyan": 36, "dim": 2, "bold": 1}


class Output:
    """Prints the results and messages of one CLI invocation.

    Args:
        options: the parsed options, including ``quiet`` and ``json``.
    """

    def __init__(self, options: argparse.Namespace) -> None:
        self.quiet: bool = options.quiet
        self.json: bool = options.json
        # With `redlock run`, stdout belongs to the child process.
        self._results = sys.stderr if hasattr(options, "command") else sys.stdout

    def info(self, text: str) -> None:
        """Print a routine message, such as a lock conflict, to stderr. Suppressed by ``--quiet`` and ``--json``."""
        if not self.quiet:
            self.plain(text)

    def plain(self, text: str, replies: Iterable[tuple[str, str]] = ()) -> None:
        """Print a message and each server's reply to stderr. Suppressed by ``--json``, but not by ``--quiet``."""
        if not self.json:
            reply_lines = [f"  {server}: {reply}" for server, reply in replies]
            write("\n".join([text, *reply_lines]), sys.stderr)

    def warn(self, text: str, label: str = "warning") -> None:
        """Print a warning to stderr: as a JSON object with ``--json``, otherwise after ``label``. Never suppressed."""
        write(json.dumps({"warning": text}) if self.json else f"{label}: {text}", sys.stderr)

    def result(self, fields: dict[str, Any], text: str = "") -> None:
        """Print the result: ``fields`` with ``--json``, otherwise ``text`` if non-empty."""
        if self.json:
            write(json.dumps(fields), self._results)
        elif text:
            write(text, sys.stdout)

    def failure(self, code: ErrorCode, message: str, replies: Iterable[tuple[str, str]] = (), **fields: Any) -> None:
        """With ``--json``, print the result of a subcommand that failed. Otherwise, print nothing."""
        self.result({"error": code, "message": message, **fields, "replies": replies_as_json(replies)})

    def error(self, code: ErrorCode, message: str, replies: Sequence[tuple[str, str]] = (), **fields: Any) -> None:
        """Print an error and each server's reply to stderr, or as a :meth:`failure` with ``--json``."""
        self.plain(f"error: {message}", replies)
        self.failure(code, message, replies, **fields)

    def outage(self, name: str, replies: Sequence[tuple[str, str]]) -> int:
        """Report that no majority of servers is usable, with each server's reply, and return the exit code."""
        self.error("unavailable", describe_outage(replies), replies, name=name)
        return OUTAGE


def describe_outage(replies: Sequence[tuple[str, str]]) -> str:
    """Return the message for an outage, given each server's reply."""
    return NO_MAJORITY if len(replies) > 1 else "cannot use the Redis server"


class CannotWriteError(Exception):
    """Raised when a result cannot be written to stdout."""


def write(text: str, stream: TextIO) -> None:
    """Print a line. Errors on stderr are ignored, because a full disk must not stop a job or change its exit code.

    Raises:
        BrokenPipeError: the reader closed stdout.
        CannotWriteError: writing to stdout failed for another reason.
    """
    try:
        stream.write(f"{text}\n")
        stream.flush()
    except UnicodeEncodeError:  # on Windows, pipes and files default to an encoding that lacks most characters
        write(text.encode("ascii", "backslashreplace").decode(), stream)
    except OSError as error:
        if stream is sys.stderr:
            return
        if isinstance(error, BrokenPipeError):
            raise
        raise CannotWriteError(f"cannot write to standard output: {error.strerror}") from None


def shell_exit_code(code: int) -> int:
    """Convert -n, meaning terminated by signal n, to the shell convention of 128 + n. Other codes are unchanged."""
    return code if code >= 0 else 128 - code


def replies_as_json(servers: Iterable[tuple[str, str]]) -> list[dict[str, str]]:
    """Convert ``(server, reply)`` pairs to their JSON representation."""
    return [{"server": server, "reply": reply} for server, reply in servers]


def use_color(stream: TextIO | None = None) -> bool:
    """Return whether ``stream`` (default: stdout) is a color terminal and NO_COLOR (https://no-color.org) is unset."""
    stream = stream or sys.stdout
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def colorize(text: str, color: str, *, on: bool) -> str:
    """Wrap ``text`` in ANSI color codes if ``on`` is true."""
    return f"\x1b[{_COLORS[color]}m{text}\x1b[0m" if on and text else text


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]], *, color: bool = False) -> str:
    """Format a text table. A heading that starts with ``>`` marks a right-aligned column."""
    names = [heading.lstrip(">") for heading in headings]
    body = [list(row) for row in rows]
    widths = [max(len(cell) for cell in column if len(cell) <= _MAX_WIDTH) for column in zip(names, *body, strict=True)]

    def format_row(cells: Sequence[str]) -> str:
        aligned = (
            cell.rjust(width) if heading.startswith(">") else cell.ljust(width)
            for cell, width, heading in zip(cells, widths, headings, strict=True)
        )
        return "  ".join(aligned).rstrip()

    header = colorize(format_row(names), "dim", on=color)
    return "\n".join([header, *map(format_row, body)])
