"""Holds a semaphore or a read-write lock, and logs the intervals in which it was valid, in one file per kind."""

import contextlib
import random
import sys
import time
from pathlib import Path

from redlock import CannotObtainLock, LockLost, Redlock


def now():
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


kinds, permits, path, until, seed, ttl, *urls = sys.argv[1:]
chance, dlm, terms = random.Random(int(seed)), Redlock(urls, retry_delay=0.05), {"ttl": int(ttl) / 1000, "timeout": 1}
rwlock = dlm.rwlock("catalog", **terms)
locks = {"permit": dlm.semaphore("pool", int(permits), **terms), "read": rwlock.read, "write": rwlock.write}
files = {kind: Path(f"{path}.{kind}").open("a", buffering=1) for kind in locks}  # noqa: SIM115
while now() < float(until):
    kind = chance.choice(kinds.split(","))
    with contextlib.suppress(CannotObtainLock, LockLost), locks[kind] as lease:
        start = now()
        valid_until = start + lease.remaining
        time.sleep(chance.expovariate(10))
        end = now()
        files[kind].write(f"{start:f} {end if lease.remaining else min(end, valid_until):f}\n")
