"""The command ``redlock``: locks for shell scripts.

The key of an acquired lock goes to stdout and everything else to stderr. Exit codes are those of redlock-py's command.
"""

from __future__ import annotations

import importlib
import json
import logging
import os
import signal
import sys

from redlock import CannotObtainLock
from redlock.cli import parser as _parser
from redlock.cli.output import NOT_DONE, USAGE, CannotWriteError, Output, as_in_shells, write
from redlock.cli.process import end_by

TYPE_CHECKING = False
if TYPE_CHECKING:
    import argparse
    from collections.abc import Sequence
    from typing import NoReturn, TextIO

_BROKEN_PIPE = 141  # as in shells, for SIGPIPE


def main(argv: Sequence[str] | None = None) -> NoReturn:
    """Run the command and exit.

    Args:
        argv: the arguments after the command's name; those of the process by default. Then this process *is* the
            command, and a signal that has ended the command also ends this process. Shells and systemd see the
            difference from an exit code: Ctrl-C ends a loop, and a stopped service has not failed.

    Raises:
        SystemExit: with the exit code: 128 + n after signal n.
    """
    _open_closed_streams()
    parser = _parser.build()
    options, others = parser.parse_known_args(argv)
    options.others = others
    logger = logging.getLogger("redlock")
    level, log = logger.level, logging.StreamHandler() if options.verbose else _Log(Output(options))
    if options.verbose:
        log.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(message)s"))
        # `redlock lock` leaves its lock to expire on purpose.
        log.addFilter(lambda record: _event(record) != "dropped")
        logger.setLevel(logging.DEBUG)
    logger.addHandler(logging.NullHandler())  # otherwise Python prints what is logged after the command
    logger.addHandler(log)
    try:
        code = _call(options)
    except (Warning, CannotObtainLock, TypeError, ValueError, OverflowError) as error:
        Output(options).error(str(error))
        code = USAGE
    except KeyboardInterrupt as interruption:
        code = -(interruption.args[0] if interruption.args else signal.SIGINT)  # Python raises it without a number
    except BrokenPipeError:  # the reader has closed the pipe
        _drop(sys.stdout)
        code = _BROKEN_PIPE
    except CannotWriteError as error:
        _drop(sys.stdout)
        write(f"error: {error}", sys.stderr)  # with --json, there is no other place for it
        code = NOT_DONE
    finally:
        logger.removeHandler(log)
        logger.setLevel(level)
        try:
            sys.stderr.flush()
        except OSError:
            _drop(sys.stderr)
    if code < 0 and argv is None:
        end_by(-code)
    sys.exit(as_in_shells(code))


class _Log(logging.Handler):
    """Prints the warnings of an outage during a wait or a release, and of a server that is listed twice.

    The command itself reports everything else.
    """

    def __init__(self, out: Output) -> None:
        super().__init__()
        self._out, self._has_told_of_twins = out, False

    def emit(self, record: logging.LogRecord) -> None:
        text = record.getMessage()
        if _event(record) in {"waiting", "unanswered_release"}:
            write(json.dumps({"warning": text}) if self._out.json else f"warning: {text}", sys.stderr)
        elif _event(record) == "duplicate_server" and not self._has_told_of_twins:
            self._out.warn(f"warning: {text}")
            self._has_told_of_twins = True


def _event(record: logging.LogRecord) -> str | None:
    return getattr(record, "redlock_event", None)


def _open_closed_streams() -> None:
    """Open standard streams that are closed. Otherwise the next socket or file would get their numbers.

    To write to a closed standard output remains an error, as on a full disk.
    """
    for name, flags, mode in (("stdin", os.O_RDONLY, "r"), ("stdout", os.O_RDONLY, "w"), ("stderr", os.O_WRONLY, "w")):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, flags), mode, errors="backslashreplace"))


def _drop(stream: TextIO) -> None:
    """Discard what could not be written. Otherwise Python tries again at its end, and exits with 120."""
    os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def _call(options: argparse.Namespace) -> int:
    if options.function == _parser.DEMO:
        from redlock import demo  # noqa: PLC0415 - no other subcommand needs it

        return demo.main(options.others)
    module, name = options.function.split(".")
    # Import only what this subcommand needs: `lock` in a script should not wait for the imports of `doctor`.
    code: int = getattr(importlib.import_module(f"redlock.cli.{module}"), name)(options)
    return code
