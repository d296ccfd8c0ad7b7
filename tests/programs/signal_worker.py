"""A worker that prints the name of each signal that it gets, and takes as long to shut down as the test wants.

SIGALRM makes it finish. With the argument `pool`, it is the child of a program that terminates it after a stop signal,
and waits for it.
"""

import os
import signal
import sys

STOP_SIGNALS = {signal.SIGTERM, signal.SIGINT, signal.SIGQUIT, signal.SIGHUP}
SIGNALS = {*STOP_SIGNALS, signal.SIGUSR1, signal.SIGWINCH, signal.SIGALRM, signal.SIGCHLD}


def report(line):
    with open(os.environ["WORKER_LOG"], "a") as log:  # noqa: PTH123 - importing pathlib would slow down every test
        log.write(f"{line}\n")


def work():
    signal.alarm(120)  # in case a failed test leaves it running
    report(f"{os.getpgrp()} {os.getppid()} {os.getpid()}")
    while (number := signal.sigwait(SIGNALS)) != signal.SIGALRM:
        report(signal.Signals(number).name.removeprefix("SIG"))
    report("finished")


def supervise(worker):
    while (number := signal.sigwait(SIGNALS)) != signal.SIGCHLD:
        if number in STOP_SIGNALS:
            os.kill(worker, signal.SIGTERM)
    os.wait()


signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
for each in SIGNALS:
    signal.signal(each, print)  # never called, but macOS discards an ignored signal even if it is blocked
if sys.argv[1:] == ["pool"] and (child := os.fork()):
    supervise(child)
else:
    work()
