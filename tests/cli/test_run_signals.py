"""What `redlock run` does with each kind of job after each kind of signal. The tables are the specification.

A cell has three parts: the signals that the worker gets, the outcome, and the exit status of `redlock run`, which is -n
if signal n terminated it. `GROUP_RULES` apply by default, and `COMMAND_RULES` with `--forward-to command`.

Signals are counted, because a second one aborts most cleanups. One with a `?` comes from `kill 0` or the terminal, and
may be late, or merge with one that is still pending. A `.` has no worker left, or adds nothing to its neighbors.

    wait       The command waits for its worker. The lock is freed when the command exits.
    drain      The command exits first. The lock is freed when the worker has exited too, however long that takes.
    terminate  The command exits first. The worker gets SIGTERM, and SIGKILL after --kill-after. Then the lock is freed.
    leave      The command exits first, and the lock is freed. The worker runs on.

The first two keep both guarantees: no worker runs on without the lock, and none that was asked to exit is killed while
the lock is valid. `leave` gives up the first, and `terminate` the second. docs/cli.md states when each of them applies.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import pty
import re
import shlex
import signal
import subprocess
import sys
import termios
import time
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from redlock.cli.run.supervisor import Supervisor
from support.command import WORDS, environment, urls
from support.locks import HANG_TIMEOUT, held, nothing_left, occupy
from support.processes import is_gone, state, wait_until_listening
from support.servers import wait_until

GROUP_RULES = """
                 program      pool               forwarder
SIGTERM          TERM wait 0  TERM+TERM wait 0   TERM+TERM wait 0
SIGINT           INT wait 0   INT+TERM wait 0    INT+INT wait 0
Ctrl-C           INT wait 0   INT+TERM wait 0    INT+INT wait 0
reload           USR1 wait 0  USR1 wait 0        USR1+USR1 wait 0
closed terminal  HUP wait 0   HUP+TERM wait 0    HUP+HUP wait 0
crash            .            TERM terminate -9  TERM terminate -9

                 foreground               foreground, cleanup      foreground, kill 0             foreground, exit 0
SIGTERM          TERM drain -15           TERM drain -15           TERM+TERM? drain -15           TERM wait 0
SIGINT           INT wait 0               INT wait 0               INT wait -15                   INT wait 0
Ctrl-C           INT wait 0               INT wait 0               INT wait -15                   INT wait 0
reload           USR1+TERM terminate -10  USR1+TERM terminate -10  USR1+TERM+TERM? terminate -15  USR1 wait 0
closed terminal  HUP+TERM terminate -1    HUP+TERM terminate -1    HUP+TERM+TERM? terminate -15   HUP wait 0
crash            TERM terminate -9        TERM terminate -9        TERM terminate -9              TERM terminate -9
crash in script  TERM terminate 137       TERM terminate 137       TERM+TERM? terminate -15       TERM terminate 137

                 background               background, cleanup      background, kill 0             background, exit 0
SIGTERM          TERM drain -15           TERM drain -15           TERM+TERM? drain -15           TERM drain 0
SIGINT           INT drain -2             INT drain -2             INT+TERM drain -15             INT leave 0
Ctrl-C           INT drain -2             INT drain -2             INT+TERM drain -15             INT leave 0
reload           USR1+TERM terminate -10  USR1+TERM terminate -10  USR1+TERM+TERM? terminate -15  USR1 leave 0
closed terminal  HUP+TERM terminate -1    HUP+TERM terminate -1    HUP+TERM+TERM? terminate -15   HUP+HUP? leave 0
crash            TERM terminate -9        TERM terminate -9        TERM terminate -9              TERM terminate -9
crash in script  TERM terminate 137       TERM terminate 137       TERM+TERM? terminate -15       TERM terminate 137
"""

COMMAND_RULES = """
                 program      pool         forwarder
SIGTERM          TERM wait 0  TERM wait 0  TERM wait 0
SIGINT           .            TERM wait 0  INT wait 0
SIGQUIT          .            .            QUIT wait 0
Ctrl-C           .            .            INT+INT wait 0
reload           .            none wait 0  USR1 wait 0
SIGHUP           .            .            HUP wait 0
closed terminal  .            .            HUP wait 0
crash            .            .            TERM terminate -9

                 foreground          foreground, exit 0  background         background, exit 0
SIGTERM          TERM drain -15      none wait 0         TERM drain -15     TERM drain 0
SIGINT           none wait 0         .                   TERM drain -2      TERM drain 0
Ctrl-C           INT wait 0          .                   INT+TERM drain -2  INT+TERM drain 0
reload           TERM terminate -10  none wait 0         .                  TERM terminate 0
closed terminal  TERM terminate -1   .                   .                  TERM terminate 0
"""

# The cells that run in `make test`.
FAST = {
    ("group", "SIGTERM", "foreground"),
    ("group", "Ctrl-C", "background, kill 0"),
    ("group", "crash", "pool"),
    ("group", "crash in script", "foreground"),
    ("command", "SIGTERM", "forwarder"),
    ("command", "SIGINT", "background, exit 0"),
    ("command", "reload", "background, exit 0"),
}

# A column is a Bash script, optionally with a trap. See signal_worker.py for `pool` and `forwarder`.
SCRIPTS = {
    "program": "exec $WORKER",
    "pool": "exec $WORKER pool",
    "forwarder": "exec $WORKER forwarder",
    "foreground": "$WORKER; exit $?",
    "background": "$WORKER & wait $!",
}
TRAPS = {
    "": "",
    "cleanup": "trap 'echo cleaning up' EXIT",
    "kill 0": "trap 'kill 0' EXIT",
    "exit 0": "trap 'exit 0' TERM INT HUP USR1",
}

EVENTS = {
    "SIGTERM": lambda job: job.run.send_signal(signal.SIGTERM),
    "SIGINT": lambda job: job.run.send_signal(signal.SIGINT),
    "SIGQUIT": lambda job: job.run.send_signal(signal.SIGQUIT),
    "Ctrl-C": lambda job: job.terminal.write(b"\x03"),
    "Ctrl-\\": lambda job: job.terminal.write(b"\x1c"),
    "reload": lambda job: job.run.send_signal(signal.SIGUSR1),
    "SIGHUP": lambda job: job.run.send_signal(signal.SIGHUP),
    "closed terminal": lambda job: job.terminal.close(),
    "crash": lambda job: os.kill(job.command, signal.SIGKILL),
    "crash in script": lambda job: os.kill(job.parent, signal.SIGKILL),  # the script runs a pool, which is killed
}
TERMINAL_EVENTS = {"Ctrl-C", "Ctrl-\\", "closed terminal"}

WORKER = [sys.executable, "-I", "-S", str(Path(__file__).parents[1] / "programs" / "signal_worker.py")]
CRASHED = "r: a signal ended the command; terminating its other processes\n"
RELOADED = "r: the command exited after a reload signal; terminating its other processes\n"


class Job:
    """A script under `redlock run`, in a session of its own, and the worker that the script starts.

    Attributes:
        run: the `redlock run` process.
        terminal: the user's side of the terminal, which the job has only for one of `TERMINAL_EVENTS`.
        command, parent, worker: the PIDs of the script, the worker's parent and the worker.
    """

    def __init__(self, words, event, folder):
        self._log, self._errors = folder / "log", folder / "errors"
        self._log.touch()
        self._has_terminal = event in TERMINAL_EVENTS
        user_side, job_side = pty.openpty()
        self.terminal = os.fdopen(user_side, "wb", buffering=0)
        with self._errors.open("w") as errors:
            self.run = subprocess.Popen(
                words,
                env=environment({"WORKER_LOG": str(self._log)}),
                stdin=job_side if self._has_terminal else subprocess.DEVNULL,
                stdout=job_side if self._has_terminal else subprocess.DEVNULL,
                stderr=errors,
                start_new_session=True,
                preexec_fn=take_terminal if self._has_terminal else None,  # noqa: PLW1509 - it takes no lock
            )
        os.close(job_side)
        self.command = self.parent = self.worker = None

    def wait_until_started(self):
        wait_until(self.lines, 60)
        self.command, self.parent, self.worker = map(int, self.lines()[0].split())
        wait_until(lambda: state(self.command) == "S")  # Bash treats SIGINT differently once it is waiting

    def wait_until_ready(self):
        self.wait_until_started()
        if self._has_terminal:
            wait_until_listening(self.terminal.fileno())

    def lines(self):
        return self._log.read_text().splitlines()

    def signals(self):
        return Counter(line for line in self.lines()[1:] if line not in {"WINCH", "finished"})

    def wait_for_signals(self, expected):
        wait_until(lambda: self.signals() >= expected or is_gone(self.worker), what=f"the signals {expected}")

    def errors(self):
        return self._errors.read_text()

    def assert_supervised(self):
        """Send the worker a signal through `redlock run`, which first acts on everything that it has seen."""
        seen = self.lines().count("WINCH")
        self.run.send_signal(signal.SIGWINCH)
        wait_until(lambda: self.lines().count("WINCH") > seen or is_gone(self.worker) or self.run.poll() is not None)
        assert not is_gone(self.worker), "the worker was killed"
        assert self.run.poll() is None, "the worker runs on without the lock"

    def finish_worker(self):
        os.kill(self.worker, signal.SIGALRM)
        wait_until(lambda: "finished" in self.lines())

    def close(self):
        if self.worker and not is_gone(self.worker):
            os.killpg(self.command, signal.SIGKILL)
        self.run.kill()
        self.run.wait()
        self.terminal.close()


def take_terminal():
    fcntl.ioctl(0, termios.TIOCSCTTY, 0)


def run_script(servers, script, *options, worker=WORKER):
    """Return the argv that runs a Bash script under `redlock run`."""
    script = script.replace("$WORKER", shlex.join(worker))
    return [*WORDS, *urls(servers), "run", *options, "r", "--", "bash", "-c", script]


def check(servers, folder, event, script, cell, *options):
    """Run ``script``, let ``event`` happen, and compare the result with ``cell``."""
    names, outcome, status = cell.split()
    sent = [] if names == "none" else names.split("+")
    fewest = Counter(name for name in sent if not name.endswith("?"))
    most = Counter(name.removesuffix("?") for name in sent)
    worker = [*WORKER, "pool"] if event == "crash in script" else WORKER
    # A worker that must not be terminated would be killed immediately. Any other has time to report its signals.
    kill_after = "1m" if outcome == "terminate" else "0s"
    words = run_script(servers, script, f"--kill-after={kill_after}", *options, worker=worker)

    with contextlib.closing(Job(words, event, folder)) as job:
        job.wait_until_ready()
        EVENTS[event](job)
        if outcome != "wait":
            wait_until(lambda: state(job.command) == "", what="the command's exit")
        job.wait_for_signals(fewest)

        if outcome == "leave":
            job.run.wait(HANG_TIMEOUT)
        else:
            job.assert_supervised()
        assert any(held(servers)) == (outcome != "leave")
        assert is_gone(job.command) == (outcome != "wait")
        assert fewest <= job.signals() <= most

        job.finish_worker()
        assert job.run.wait(HANG_TIMEOUT) == int(status)
        assert ((RELOADED if status == "0" else CRASHED) in job.errors()) == (outcome == "terminate")
    nothing_left(servers)


def cells(rules, recipient):
    for table in rules.strip("\n").split("\n\n"):
        (_, *columns), *rows = (re.split(" {2,}", line) for line in table.splitlines())
        for event, *row in rows:
            for column, cell in zip(columns, row, strict=True):
                marks = () if (recipient, event, column) in FAST else pytest.mark.slow
                if cell != ".":
                    yield pytest.param(event, column, cell, id=f"{event}: {column}", marks=marks)


def script_for(column):
    kind, _, trap = column.partition(", ")
    return f"{TRAPS[trap]}\n{SCRIPTS[kind]}"


@pytest.mark.parametrize("event, column, cell", list(cells(GROUP_RULES, "group")))
def test_rule(masters, tmp_path, event, column, cell):
    check(masters(1), tmp_path, event, script_for(column), cell)


@pytest.mark.parametrize("event, column, cell", list(cells(COMMAND_RULES, "command")))
def test_rule_for_command(masters, tmp_path, event, column, cell):
    check(masters(1), tmp_path, event, script_for(column), cell, "--forward-to=command")


@pytest.mark.slow
@pytest.mark.parametrize(
    "event, trap, cell",
    [
        ("SIGTERM", "trap 'exit 5' TERM", "TERM drain 5"),
        ("SIGINT", "trap 'exit 1' INT", "INT drain 1"),
        ("SIGINT", "trap 'wait; exit 0' INT", "INT wait 0"),
        ("SIGQUIT", "trap 'exit 1' QUIT", "QUIT drain 1"),
        ("Ctrl-C", "trap 'exit 137' INT", "INT drain 137"),
        ("Ctrl-\\", "trap 'exit 1' QUIT", "QUIT drain 1"),
        ("Ctrl-C", "exec > >(:); wait $!; trap 'echo into a closed pipe' INT", "INT+TERM drain -13"),
        ("Ctrl-C", "trap 'kill -HUP $$' INT", "INT+TERM terminate -1"),  # after a hangup, nobody could escalate
        ("SIGQUIT", "trap 'kill -KILL $$' QUIT", "QUIT+TERM terminate -9"),
        ("SIGHUP", "trap 'exit 1' HUP", "HUP+TERM terminate 1"),
        ("reload", "trap 'exit 134' USR1", "USR1 leave 134"),
    ],
)
def test_rule_for_other_trap(masters, tmp_path, event, trap, cell):
    check(masters(1), tmp_path, event, f"{trap}\n{SCRIPTS['background']}", cell)


# -- when `--forward-to command` signals the group after all -----------------------------------------------------------

# A command that reports SIGTERM without passing it on, and exits on SIGUSR2.
IDLE_PARENT = """
trap 'echo asked >&2' TERM
trap 'exit 0' USR2
$WORKER &
while wait $!; [ $? -gt 128 ]; do :; done
"""
ONE_SIGTERM = Counter(["TERM"])


@contextlib.contextmanager
def idle_parent(servers, folder, *options):
    words = run_script(servers, IDLE_PARENT, "--forward-to=command", "--kill-after=1m", *options)
    with contextlib.closing(Job(words, None, folder)) as job:
        job.wait_until_ready()
        yield job


def assert_only_command_was_asked(job):
    wait_until(lambda: "asked" in job.errors())
    job.assert_supervised()
    assert not job.signals()


def assert_worker_finishes_after_one_sigterm(job, status):
    job.wait_for_signals(ONE_SIGTERM)
    job.assert_supervised()
    assert job.signals() == ONE_SIGTERM
    job.finish_worker()
    assert job.run.wait(HANG_TIMEOUT) == status


def end_command(job):
    wait_until(lambda: state(job.command) == "S")  # Bash can miss a signal while it handles another
    os.kill(job.command, signal.SIGUSR2)
    wait_until(lambda: state(job.command) == "", what="the command's exit")


def test_second_sigterm_goes_to_group(masters, tmp_path):
    with idle_parent(masters(1), tmp_path) as job:
        job.run.terminate()
        assert_only_command_was_asked(job)
        time.sleep(0.5)  # or it would be the same request
        job.run.terminate()
        job.wait_for_signals(ONE_SIGTERM)
        wait_until(lambda: job.errors().count("asked") == 2)
        end_command(job)
        assert_worker_finishes_after_one_sigterm(job, 0)


@pytest.mark.parametrize("seconds, forwarded", [([0, 0.01], 1), ([0, 0.5], 2), ([0, 0.3, 0.6, 0.9], 2)])
def test_sigterm_within_half_a_second_is_same_request(monkeypatch, seconds, forwarded):
    child, options = mock.Mock(), SimpleNamespace(name="r", kill_after=1, max_hold=None)
    supervisor = Supervisor(None, child, mock.Mock(**{"_state.ttl": 30}), options, None)
    for second in seconds:
        monkeypatch.setattr("redlock.cli.run.supervisor.now", lambda second=second: second)
        supervisor._forward_sigterm()
    assert child.forward_signal.call_count == forwarded


@pytest.mark.timing
def test_repeated_sigterm_does_not_reach_workers(masters, tmp_path):
    """As when a supervisor signals the group of `uv run redlock run`, and uv forwards that signal too."""
    with idle_parent(masters(1), tmp_path) as job:
        job.run.terminate()
        wait_until(lambda: "asked" in job.errors())
        job.run.terminate()
        time.sleep(0.2)
        assert_only_command_was_asked(job)
        assert job.errors().count("asked") == 1


@pytest.mark.parametrize("has_terminal", [True, False])
def test_second_interrupt_goes_to_group_only_on_terminal(masters, tmp_path, has_terminal):
    """With redirected output, Ctrl-C arrives through `redlock run`. uv and make assume that their child got it too."""
    script = IDLE_PARENT.replace("TERM", "INT")
    words = ["sh", "-c", 'exec "$@" >/dev/null', "sh", *run_script(masters(1), script, "--forward-to=command")]
    with contextlib.closing(Job(words, "closed terminal" if has_terminal else None, tmp_path)) as job:
        job.wait_until_started()
        job.run.send_signal(signal.SIGINT)
        assert_only_command_was_asked(job)
        job.run.send_signal(signal.SIGINT)
        wait_until(lambda: job.errors().count("asked") == 2)
        job.assert_supervised()
        assert job.signals() == Counter(["INT"] if has_terminal else [])


def test_signals_go_to_group_after_lost_lock(masters, tmp_path):
    servers = masters(1)
    with idle_parent(servers, tmp_path, "--ttl=3s") as job:
        job.assert_supervised()
        occupy(servers)
        job.wait_for_signals(ONE_SIGTERM)
        job.run.send_signal(signal.SIGQUIT)
        job.wait_for_signals(Counter(["QUIT"]))
        job.finish_worker()
        assert job.run.wait(HANG_TIMEOUT) == 76
        assert job.signals() == Counter(["TERM", "QUIT"])


@pytest.mark.slow
def test_watchdog_signals_group(masters, tmp_path):
    with idle_parent(masters(1), tmp_path) as job:
        job.assert_supervised()
        job.run.kill()
        job.wait_for_signals(ONE_SIGTERM)
        assert job.signals() == ONE_SIGTERM


@pytest.mark.timing
@pytest.mark.parametrize("then", ["command exits", "lock is lost"])
def test_max_hold_signals_command_first(masters, tmp_path, then):
    servers = masters(1)
    with idle_parent(servers, tmp_path, "--max-hold=1s", "--ttl=2s") as job:
        assert_only_command_was_asked(job)
        end_command(job) if then == "command exits" else occupy(servers)
        assert_worker_finishes_after_one_sigterm(job, 76)


@pytest.mark.timing
@pytest.mark.parametrize("column", ["foreground, exit 0", "background, exit 0"])
def test_max_hold_ends_wait_after_sigterm(masters, tmp_path, column):
    servers = masters(1)
    words = run_script(servers, script_for(column), "--forward-to=command", "--max-hold=1s", "--kill-after=100ms")
    with contextlib.closing(Job(words, None, tmp_path)) as job:
        job.wait_until_ready()
        job.run.terminate()
        assert job.run.wait(HANG_TIMEOUT) == 76
        assert is_gone(job.worker)
    nothing_left(servers)
