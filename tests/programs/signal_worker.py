"""A worker that prints the name of each signal that it gets, and takes as long to shut down as the test wants.

SIGALRM makes it finish. With an argument, it is the child of a program that waits for it: a `pool` terminates it after
a stop signal, and a `forwarder` passes on each stop or reload signal, as `uv run` does.
"""

import os
import signal
import sys

STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP}
PING = signal.SIGPROF  # higher than the signals that are counted, so the worker takes those first
SIGNALS = {*STOP_SIGNALS, signal.SIGUSR1, signal.SIGWINCH, signal.SIGALRM, signal.SIGCHLD, PING}
PARENTS = {
    "pool": dict.fromkeys(STOP_SIGNALS, signal.SIGTERM),
    "forwarder": {number: number for number in (*STOP_SIGNALS, signal.SIGUSR1)},
}


def report(line):
    with open(os.environ["WORKER_LOG"], "a") as log:  # noqa: PTH123 - importing pathlib would slow down every test
        log.write(f"{line}\n")


def work():
    signal.alarm(120)  # in case a failed test leaves it running
    report(f"{os.getpgrp()} {os.getppid()} {os.getpid()}")
    while (number := signal.sigwait(SIGNALS)) != signal.SIGALRM:
        if number == PING:
            os.write(pong_writer, b".")
        else:
            report(signal.Signals(number).name.removeprefix("SIG"))
    report("finished")


def supervise(worker, translations):
    os.close(pong_writer)
    while (number := signal.sigwait(SIGNALS)) != signal.SIGCHLD:
        if number in translations:
            os.kill(worker, PING)  # the kernel would merge this signal with one that is still pending
            os.read(pong_reader, 1)
            os.kill(worker, translations[number])
    os.wait()


signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
for each in SIGNALS:
    signal.signal(each, print)  # never called, but macOS discards an ignored signal even if it is blocked
pong_reader, pong_writer = os.pipe()
if sys.argv[1:] and (child := os.fork()):
    supervise(child, PARENTS[sys.argv[1]])
else:
    work()
