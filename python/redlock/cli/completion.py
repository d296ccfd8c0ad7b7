"""``redlock completion``: prints a shell completion script, which shtab generates from the argument parser."""

import argparse
from typing import Any

from redlock.cli.output import SUCCESS
from redlock.cli.parser import build, subcommands

# Shell code that completes everything after `--` as another program's command line.
PREAMBLES = {
    "bash": '_redlock_files() { compgen -c -f -- "$1"; }',  # shtab quotes the matches only if the name has "_file"
    "zsh": """\
if [[ -n $CURRENT ]] && (( ${words[(i)--]} < CURRENT )); then
  (( CURRENT -= ${words[(i)--]} ))
  shift ${words[(i)--]} words
  _normal
  return
fi""",
    "fish": """\
function _redlock_command
  for line in (commandline -cp | string replace -rf '.*? -- ' '')
    complete -C $line
  end
end""",
}


def completion(options: argparse.Namespace) -> int:
    """Run ``redlock completion`` and return the exit code.

    Raises:
        ValueError: shtab is not installed.
    """
    try:
        import shtab  # noqa: PLC0415 - an optional dependency
    except ImportError:
        message = "completion requires shtab: pip install 'redlock-rs[completion]'"
        raise ValueError(message) from None

    parser = build()
    commands = subcommands(parser)
    commands["run"].add_argument("command", nargs=argparse.ZERO_OR_MORE, help="program to run, with its arguments")
    for each in (parser, *commands.values()):
        for action in each._actions:
            _set_completer(action, shtab.FILE)

    print(shtab.complete(parser, options.shell, preamble=PREAMBLES[options.shell]))  # noqa: T201
    return SUCCESS


def _set_completer(action: Any, file_completer: object) -> None:
    """Set ``action.complete``, from which shtab reads how each shell completes the argument."""
    if action.dest == "urls_file":
        action.complete = file_completer
    elif action.dest == "command":
        action.complete = {"bash": "_redlock_files", "zsh": "_nothing", "fish": "(_redlock_command)"}
    elif not action.option_strings and not action.choices:
        action.complete = {"zsh": "_nothing"}  # otherwise zsh lists the options without completing any
