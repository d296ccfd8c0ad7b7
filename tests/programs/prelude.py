"""The imports and helpers that `support.programs` puts in front of each program."""

# ruff: noqa: F401, PTH208 - the programs use these imports, and pathlib is slow to import

import logging
import os
import random
import signal
import sys
import threading
import time

from redlock import Lock, Redlock

logging.getLogger("redlock").addHandler(logging.NullHandler())  # otherwise warnings go to stderr, which must stay empty


def say(*words):
    print(" ".join(map(str, words)) + chr(10), end="", flush=True)  # one write, so that threads do not mix lines


def hear():
    return sys.stdin.readline().strip()


def take(dlm, name="r", **options):
    (mutex := dlm.mutex(name, **options)).acquire()
    return mutex.lease


async def atake(adlm, name="r", **options):
    await (mutex := adlm.mutex(name, **options)).acquire()
    return mutex.lease


def fork():
    # Python 3.13 warns if other threads run during a fork. The engine has one while it has work left for the masters.
    end = time.monotonic() + (10 if sys.platform == "linux" else 2)  # only Linux can count native threads
    while (sys.platform != "linux" or len(os.listdir("/proc/self/task")) > 1) and time.monotonic() < end:
        time.sleep(0.005)
    return os.fork()
