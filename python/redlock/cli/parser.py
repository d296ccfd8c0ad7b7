"""The arguments, help, examples and exit codes of the command ``redlock``."""

from __future__ import annotations

import argparse
import os
import re
import textwrap

from redlock import __version__
from redlock.cli import durations

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from typing import Any, NoReturn

DEMO = "demo"
EPILOG = """
environment:
    REDLOCK_URLS    the server's URL, such as redis://localhost:6379; separate several by whitespace or commas.
                    It is used if there is no --redis and no --urls-file. Put a URL with a password here or into a
                    file, because all users of the machine can read arguments.
    REDLOCK_PREFIX  the default for --prefix
    NO_COLOR        if set, there are no colours. Colours are used only on a terminal.

durations:
    500ms, 10s, 2m, 1h

exit codes:
    0 if the action succeeded
    1 if it did not: others hold the lock, or it was not held with this key
    2 if there was an error with the options
    3 if Redis did not answer or rejected the client (of several servers: no usable majority)
    `run`, `status` and `doctor` have others: see their --help
"""


class Parser(argparse.ArgumentParser):
    """A parser that can leave the arguments after ``--`` unread, as ``options.command``, for another program."""

    runs_command = False
    man_short_description = "distributed locks on Redis"  # what argparse-manpage looks for

    def error(self, message: str) -> NoReturn:
        """Print an error and exit. If a URL is in the wrong place, the error does not contain its secrets.

        Args:
            message: what is wrong.
        """
        # A password may contain spaces, so it may continue in the next words.
        super().error(re.sub(r"(?<=://).*|\S+(?=@)", "...", message, flags=re.DOTALL))

    def parse_known_args(self, args: Any = None, namespace: Any = None) -> tuple[Any, list[str]]:
        """Parse arguments, as in the base class.

        Args:
            args: the arguments.
            namespace: the object that gets their values.
        """
        if not self.runs_command or args is None:
            options, others = super().parse_known_args(args, namespace)
            self._refuse(options, others)
            return options, others
        words = list(args)
        end = words.index("--") if "--" in words else len(words)
        options, others = super().parse_known_args(words[:end], namespace)
        self._refuse(options, others)
        options.command = words[end + 1 :]
        if not options.command:
            self.error("expected a command after --")
        return options, others

    def _refuse(self, options: Any, others: Sequence[str]) -> None:
        # The subcommand's parser reports this, since the main parser's usage would not show these arguments.
        if others and options.function != DEMO:
            self.error(f"unrecognized arguments: {' '.join(others)}")


def build() -> Parser:
    """Return the parser of the command. ``options.function`` names the module and the function to call."""
    parser = Parser(
        prog="redlock",
        description="Distributed locks on one Redis server, or on several independent ones.",
        formatter_class=argparse.RawDescriptionHelpFormatter,
        epilog=EPILOG,
    )
    parser.add_argument("--version", action="version", version=f"redlock-rs {__version__}")
    parser.set_defaults(more_redis=None, json=False, urls_file=None, quiet=False, min_replicas=0, restart_guard=False)
    parser.set_defaults(verbose=False, prefix=os.environ.get("REDLOCK_PREFIX", ""))
    _add_common(parser, "redis")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    for add in (_run, _lock, _unlock, _extend, _status, _list, _doctor, _demo, _completion):
        add(commands)
    return parser


def _add_common(parser: argparse.ArgumentParser, redis: str) -> None:
    """Add the options that are allowed before and after the subcommand."""
    default = None if redis == "redis" else argparse.SUPPRESS  # keeps the values from before the subcommand
    parser.add_argument(
        "--redis",
        dest=redis,
        default=default,
        action="append",
        metavar="URL",
        help="the server's URL; repeat the option for several servers (default: REDLOCK_URLS)",
    )
    suppress = argparse.SUPPRESS
    parser.add_argument(
        "--urls-file", default=suppress, metavar="FILE", help="read URLs from a file; - means standard input"
    )
    parser.add_argument(
        "--prefix",
        default=suppress,
        metavar="TEXT",
        help="prefix of all lock names in Redis, like prefix= in Python (default: REDLOCK_PREFIX)",
    )
    parser.add_argument("--json", action="store_true", default=suppress, help="print the result as JSON")
    parser.add_argument("-v", "--verbose", action="store_true", default=suppress, help="print the debug log to stderr")
    parser.add_argument(
        "--quiet",
        "--quiet-conflict",
        action="store_true",
        default=suppress,
        help="do not report success, that others hold the lock, or that the command waits for it",
    )


def _add(commands: Any, name: str, function: str, short: str, text: str = "") -> Parser:
    """Add a subcommand, and return its parser.

    Args:
        commands: argparse's object for subcommands.
        name: the name of the subcommand.
        function: ``module.function`` in this package.
        short: its line in the list of subcommands.
        text: its help. The part after the first empty line comes after the options.
    """
    before, _, after = textwrap.dedent(text).strip().partition("\n\n")
    parser: Parser = commands.add_parser(
        name,
        help=short,
        description=before or f"{short[0].upper()}{short[1:]}.",
        epilog=after or None,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(function=function)
    parser.man_short_description = short
    _add_common(parser, "more_redis")
    return parser


def _add_name(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("name", metavar="NAME", help="the name of the lock")


def _add_guards(parser: argparse.ArgumentParser) -> None:
    parser.add_argument(
        "--min-replicas",
        type=int,
        default=0,
        metavar="N",
        help="accept a lock only when N of the server's replicas have it (default: 0)",
    )
    parser.add_argument(
        "--restart-guard",
        type=lambda text: durations.ttl(text) / 1000,
        default=False,
        metavar="TIME",
        help="take no lock on a server for this time after its restart or failover: the longest TTL in use",
    )


def _add_owner(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--owner", metavar="TEXT", help="a label for the holder, which `redlock status` shows")


# -- one lock ----------------------------------------------------------------------------------------------------------

RUN = """
Run a command while holding a lock. The lock is renewed while the command runs, and released when it has ended.

`redlock run` passes signals on to the command. If the lock is lost, because Redis does not answer or another client
has taken it, the command and its child processes get SIGTERM shortly before the lock ends, and SIGKILL after
--kill-after. The same happens when --max-hold is over, and if `redlock run` itself is killed. Background processes
that are still running when the command ends continue without the lock.

environment of the command:
    REDLOCK_NAME     the name of the lock, without the prefix
    REDLOCK_KEY      its key: the secret for `redlock extend` and `redlock unlock`
    REDLOCK_TOKEN    its fencing token, with --fencing
    REDLOCK_HOLDERS  who holds this lock, and the locks of each `redlock run` around this one
    REDLOCK_URLS     the same as for `redlock run`, unless --hide-urls is set

exit codes:
    that of the command, or 128 + n if signal n ended it; 126 if it cannot be run, 127 if it cannot be found
    75 if others hold the lock, so the command was not run (see --conflict-exit-code)
     3 if Redis did not answer or rejected the client (of several servers: no usable majority), or gave
       no fencing token, so the command was not run
    76 if the lock was lost, or --max-hold was over; the command may have succeeded
     2 if there was an error with the options

examples:
    redlock run nightly-report -- ./report.sh
    redlock run deploy --wait 10m --max-hold 1h -- ansible-playbook site.yml
    ENTRYPOINT ["redlock", "run", "leader", "--wait", "forever", "--", "/app"]  (Dockerfile)

in a crontab, on each machine:
    REDLOCK_URLS=redis://cache:6379
    * * * * *  /usr/local/bin/redlock run poll --min-hold 30s --quiet-conflict -- /usr/local/bin/poll
"""


def _exit_code(text: str) -> int:
    if not text.isdecimal() or int(text) not in range(256):
        raise argparse.ArgumentTypeError(f"{text}: expected a number from 0 to 255")
    return int(text)


def _run(commands: Any) -> None:
    parser = _add(commands, "run", "run.run", "run a command while holding a lock", RUN)
    parser.usage = "redlock run [options] NAME -- COMMAND [ARGUMENT ...]"
    parser.runs_command = True
    parser.add_argument(
        "--ttl",
        type=durations.ttl,
        default=10_000,
        help="how long Redis keeps the lock if this machine dies (default: 10s)",
    )
    parser.add_argument(
        "-w",
        "--wait",
        type=durations.wait,
        default=0.0,
        metavar="TIME",
        help="how long to wait for the lock; `forever` for no limit (default: 0, which tries once)",
    )
    parser.add_argument(
        "-n", dest="wait", action="store_const", const=0.0, help="do not wait, as in flock: the default"
    )
    parser.add_argument(
        "-s",
        "--shared",
        action="store_true",
        help="take a read lock, as in flock: commands with this option run side by side, and all others run alone",
    )
    parser.add_argument(
        "--permits", type=_positive, default=1, metavar="N", help="let N commands run at a time (default: 1)"
    )
    parser.add_argument(
        "--min-hold",
        type=durations.seconds,
        metavar="TIME",
        help="keep the name taken for this time from the start, even if the command ends earlier",
    )
    parser.add_argument(
        "--max-hold",
        type=durations.seconds,
        metavar="TIME",
        help="end the command when it has held the lock for this time (default: no limit)",
    )
    parser.add_argument(
        "--kill-after",
        type=durations.seconds,
        default=5.0,
        metavar="TIME",
        help="time between SIGTERM and SIGKILL when the lock is lost; 0 for SIGKILL at once (default: 5s)",
    )
    parser.add_argument(
        "--conflict-exit-code",
        "-E",
        type=_exit_code,
        default=75,
        metavar="N",
        help="the exit code if others hold the lock (default: 75)",
    )
    parser.add_argument("--fencing", action="store_true", help="get a fencing token, in REDLOCK_TOKEN")
    _add_guards(parser)
    _add_owner(parser)
    parser.add_argument("--hide-urls", action="store_true", help="remove REDLOCK_URLS from the command's environment")
    _add_name(parser)


LOCK = """
Acquire a lock and print its key: the secret that releases it. The lock ends after VALIDITY, unless it is extended.

To try only once, set --retry-count=0. To wait without a limit, set --retry-count=-1. Otherwise it waits for
--retry-count times --retry-delay at most, and tries again as soon as the lock is released.

examples:
    key=$(redlock lock nightly-report 60s) && make report; redlock unlock nightly-report "$key"
    redlock --json lock nightly-report 60000
"""


def _lock(commands: Any) -> None:
    parser = _add(commands, "lock", "locks.lock", "acquire a lock and print its key", LOCK)
    parser.add_argument(
        "--retry-count", type=int, default=3, metavar="N", help="number of retries, -1 for no limit (default: 3)"
    )
    parser.add_argument(
        "--retry-delay",
        type=durations.bare_milliseconds,
        default=200,
        metavar="MS",
        help="longest pause between retries; 0 means 200 (default: 200)",
    )
    _add_guards(parser)
    _add_owner(parser)
    _add_name(parser)
    parser.add_argument(
        "validity",
        type=durations.bare_ttl,
        metavar="VALIDITY",
        help="how long Redis keeps the lock: a duration, or milliseconds",
    )


UNLOCK = """
Release a lock.

With --force, no key is needed. Use it only if you know that the holder is dead: if it is alive, it continues without
the lock until it next renews or extends it. On a terminal, `redlock` asks before it releases the lock.
It releases all permits of a semaphore; NAME::rlpermit:2 names a single one. It deletes only values that look
like a lock. That includes those that `redlock status` shows as unverified, which may be application data.

examples:
    redlock unlock nightly-report "$key"
    redlock unlock --force nightly-report
"""


def _unlock(commands: Any) -> None:
    parser = _add(commands, "unlock", "locks.unlock", "release a lock", UNLOCK)
    _add_name(parser)
    parser.add_argument("key", metavar="KEY", nargs="?", help="what `redlock lock` printed; not with --force")
    parser.add_argument("--force", action="store_true", help="release the lock without its key")


def _extend(commands: Any) -> None:
    parser = _add(commands, "extend", "locks.extend", "extend a lock")
    _add_guards(parser)
    _add_name(parser)
    parser.add_argument("key", metavar="KEY", help="what `redlock lock` printed")
    parser.add_argument(
        "ttl",
        type=durations.bare_ttl,
        metavar="TTL",
        help="how long Redis keeps the lock from now on: a duration, or milliseconds",
    )


STATUS = """
Show who holds a lock, or the permits of a semaphore, since when, and how many processes wait for it.

The key of the lock is not shown, because any client that knows it can release the lock.

exit codes:
    0 if the lock, or a permit of the semaphore, is held
    1 if it is free
    2 if there was an error with the options
    3 if Redis did not answer or rejected the client (of several servers: no usable majority)
"""


def _no_url(text: str) -> str:
    """Refuse a server's URL in place of a name. The answer would be that no such lock is held."""
    if re.match(r"(redis|valkey|unix)[+\w]*://", text):
        raise argparse.ArgumentTypeError("expected a name, not a URL: give each server as --redis URL")
    return text


def _status(commands: Any) -> None:
    parser = _add(commands, "status", "status.status", "show who holds a lock, and since when", STATUS)
    parser.add_argument("name", type=_no_url, metavar="NAME", help="the name of the lock")


# -- all of them -------------------------------------------------------------------------------------------------------

LIST = """
List the locks that are held, the oldest first.

SCAN goes through all keys in Redis, and the beginning of each string whose name matches is read. So give a
pattern if Redis also has other data.

examples:
    redlock list 'orders:*'
    redlock list --json | jq '.locks[] | select(.age > 600)'
"""


def _positive(text: str) -> int:
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text}: expected a number from 1")
    return int(text)


def _list(commands: Any) -> None:
    parser = _add(commands, "list", "status.list_locks", "list the locks that are held", LIST)
    parser.add_argument(
        "pattern",
        nargs="?",
        type=_no_url,
        default="*",
        metavar="PATTERN",
        help="which names, with * ? [abc] (default: all)",
    )


DOCTOR = """
Find settings of Redis that can break locks in production, and say what to do about each.

It reads INFO, CONFIG GET, TIME, ACL DRYRUN and COMMAND INFO. Unless --read-only is set, it also takes a test lock, and
tries the user's rights on a test key. If it is not allowed to read something, it reports that as `unknown`.

exit codes:
    0 if it found no problem
    1 if there are warnings, or it could not check something
    2 if something is wrong, or there was an error with the options

examples:
    redlock doctor redis://localhost:6379
    redlock doctor --ttl 2s --ignore persistence --json
"""


def _doctor(commands: Any) -> None:
    parser = _add(commands, "doctor", "doctor.doctor", "find settings that can break locks in production", DOCTOR)
    parser.add_argument("urls", nargs="*", metavar="URL", help="the server's URL, or several (default: see --redis)")
    parser.add_argument(
        "--ttl",
        type=durations.ttl,
        default=10_000,
        help="the TTL that you will use; round trips are compared with it (default: 10s)",
    )
    parser.add_argument(
        "--name",
        default="redlock-doctor",
        help="name of the test lock; a random ending is added (default: redlock-doctor)",
    )
    parser.add_argument("--read-only", action="store_true", help="write no test lock and no test key")
    parser.add_argument(
        "--ignore", action="append", default=[], metavar="CHECK", help="leave out the findings of this check"
    )
    parser.add_argument(
        "--samples", type=_positive, default=50, metavar="N", help="number of round trips to measure (default: 50)"
    )


def _demo(commands: Any) -> None:
    # The demo reads its own arguments, --help among them.
    demo = commands.add_parser("demo", add_help=False, help="run five real servers, and break two of them")
    demo.set_defaults(function=DEMO)


COMPLETION = """
Print a script that completes the arguments of redlock.

It needs shtab: pip install 'redlock-rs[completion]'

examples:
    redlock completion bash > ~/.local/share/bash-completion/completions/redlock
    redlock completion zsh > ~/.zfunc/_redlock
    redlock completion fish > ~/.config/fish/completions/redlock.fish
"""


def _completion(commands: Any) -> None:
    parser = _add(commands, "completion", "completion.completion", "print a completion script for a shell", COMPLETION)
    parser.add_argument("shell", choices=["bash", "zsh", "fish"])


def subcommands(parser: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parsers of the subcommands by name."""
    (action,) = (each for each in parser._actions if isinstance(each, argparse._SubParsersAction))
    return dict(action.choices)
