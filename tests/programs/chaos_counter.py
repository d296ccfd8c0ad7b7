"""Increments a counter in a file under `lock()`, and reports whether each write was in time."""

import os
import random
import sys
import time

from redlock import Redlock


def now():
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def last(counter):
    size = os.fstat(counter).st_size
    lines = os.pread(counter, 4096, max(0, size - 4096)).split(b"\n")
    return int(lines[-2].split()[0]) if size else 0


path, until, seed, ttl, *urls = sys.argv[1:]
chance = random.Random(int(seed))
dlm = Redlock(urls, retry_count=5, retry_delay=0.05)
counter = os.open(path, os.O_RDWR | os.O_APPEND | os.O_CREAT)
written = 0
while now() < float(until):
    lock = dlm.lock("counter", int(ttl))
    if not lock:
        continue
    deadline = now() + lock.validity / 1000
    value = last(counter)
    time.sleep(chance.uniform(0, 0.01))
    if now() < deadline:
        written += 1
        me = f"{os.getpid()}.{written}"
        os.write(counter, f"{value + 1} {value} {me}\n".encode())
        # This is known only afterwards: the process may have been stopped between the check of the clock and the write.
        print(me, "late" if now() >= deadline else "in time", flush=True)
    dlm.unlock(lock)
