"""What `redlock run` does with each kind of job after each kind of signal. `RULES` is the specification.

A cell has three parts: the signals that the worker gets, the outcome, and the exit status of `redlock run`, which is -n
if signal n terminated it. Every signal that `redlock run` forwards or sends goes to the command's whole process group.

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
from pathlib import Path

import pytest

from support.command import WORDS, environment, urls
from support.locks import HANG_TIMEOUT, held, nothing_left
from support.processes import is_gone, state, wait_until_listening
from support.servers import wait_until

pytestmark = pytest.mark.one_python

RULES = """
                 program                  pool                     foreground               background
SIGTERM          TERM wait 0              TERM wait 0              TERM drain -15           TERM drain -15
SIGINT           INT wait 0               INT+TERM wait 0          INT wait 0               INT drain -2
Ctrl-C           INT wait 0               INT+TERM wait 0          INT wait 0               INT drain -2
reload           USR1 wait 0              USR1 wait 0              USR1+TERM terminate -10  USR1+TERM terminate -10
closed terminal  HUP wait 0               HUP+TERM wait 0          HUP+TERM terminate -1    HUP+TERM terminate -1
crash            .                        TERM terminate -9        TERM terminate -9        TERM terminate -9
crash in script  .                        .                        TERM terminate 137       TERM terminate 137

                 foreground, cleanup      foreground, kill 0       foreground, exit 0
SIGTERM          TERM drain -15           TERM drain -15           TERM wait 0
SIGINT           INT wait 0               INT wait -15             INT wait 0
Ctrl-C           INT wait 0               INT wait -15             INT wait 0
reload           USR1+TERM terminate -10  USR1+TERM terminate -15  USR1 wait 0
closed terminal  HUP+TERM terminate -1    HUP+TERM terminate -15   HUP wait 0
crash            TERM terminate -9        TERM terminate -9        TERM terminate -9
crash in script  TERM terminate 137       TERM terminate -15       TERM terminate 137

                 background, cleanup      background, kill 0       background, exit 0
SIGTERM          TERM drain -15           TERM drain -15           TERM drain 0
SIGINT           INT drain -2             INT+TERM drain -15       INT leave 0
Ctrl-C           INT drain -2             INT+TERM drain -15       INT leave 0
reload           USR1+TERM terminate -10  USR1+TERM terminate -15  USR1 leave 0
closed terminal  HUP+TERM terminate -1    HUP+TERM terminate -15   HUP leave 0
crash            TERM terminate -9        TERM terminate -9        TERM terminate -9
crash in script  TERM terminate 137       TERM terminate -15       TERM terminate 137
"""

# The cells that run in `make test`.
FAST = {
    ("SIGTERM", "foreground"),
    ("Ctrl-C", "background, kill 0"),
    ("crash", "pool"),
    ("crash in script", "foreground"),
}

# A column is a Bash script, optionally with a trap. `pool` is a program that terminates its worker and waits for it.
SCRIPTS = {
    "program": "exec $WORKER",
    "pool": "exec $WORKER pool",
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

    def wait_until_ready(self):
        wait_until(self.lines, 60)
        self.command, self.parent, self.worker = map(int, self.lines()[0].split())
        wait_until(lambda: state(self.command) == "S")  # Bash treats SIGINT differently once it is waiting
        if self._has_terminal:
            wait_until_listening(self.terminal.fileno())

    def lines(self):
        return self._log.read_text().splitlines()

    def signals(self):
        return set(self.lines()[1:]) - {"WINCH", "finished"}

    def errors(self):
        return self._errors.read_text()

    def assert_supervised(self):
        """Send the worker a signal through `redlock run`, which first acts on everything that it has seen."""
        self.run.send_signal(signal.SIGWINCH)
        wait_until(lambda: "WINCH" in self.lines() or is_gone(self.worker) or self.run.poll() is not None)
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


def check(servers, folder, event, script, cell):
    """Run ``script``, let ``event`` happen, and compare the result with ``cell``."""
    names, outcome, status = cell.split()
    signals = set(names.split("+"))
    worker = [*WORKER, "pool"] if event == "crash in script" else WORKER
    # A worker that must not be terminated would be killed immediately. Any other has time to report its signals.
    kill_after = "1m" if outcome == "terminate" else "0s"
    words = [*WORDS, *urls(servers), "run", f"--kill-after={kill_after}", "r", "--"]
    words += ["bash", "-c", script.replace("$WORKER", shlex.join(worker))]

    with contextlib.closing(Job(words, event, folder)) as job:
        job.wait_until_ready()
        EVENTS[event](job)
        if outcome != "wait":
            wait_until(lambda: state(job.command) == "", what="the command's exit")
        wait_until(lambda: job.signals() >= signals or is_gone(job.worker), what=f"the signals {names}")

        if outcome == "leave":
            job.run.wait(HANG_TIMEOUT)
        else:
            job.assert_supervised()
        assert any(held(servers)) == (outcome != "leave")
        assert is_gone(job.command) == (outcome != "wait")
        assert job.signals() == signals

        job.finish_worker()
        assert job.run.wait(HANG_TIMEOUT) == int(status)
        assert (CRASHED in job.errors()) == (outcome == "terminate")
    nothing_left(servers)


def cells():
    for table in RULES.strip("\n").split("\n\n"):
        (_, *columns), *rows = (re.split(" {2,}", line) for line in table.splitlines())
        for event, *row in rows:
            for column, cell in zip(columns, row, strict=True):
                marks = () if (event, column) in FAST else pytest.mark.slow
                if cell != ".":  # no worker is left
                    yield pytest.param(event, column, cell, id=f"{event}: {column}", marks=marks)


@pytest.mark.parametrize("event, column, cell", list(cells()))
def test_rule(masters, tmp_path, event, column, cell):
    kind, _, trap = column.partition(", ")
    check(masters(1), tmp_path, event, f"{TRAPS[trap]}\n{SCRIPTS[kind]}", cell)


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
