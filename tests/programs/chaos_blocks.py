"""Runs `with` blocks, and logs how many seconds each exit took and whether it raised."""

import random
import sys
import time
from pathlib import Path

from redlock import LockLost, Redlock

path, until, seed, _, *urls = sys.argv[1:]
chance, dlm, ends = random.Random(int(seed)), Redlock(urls), Path(f"{path}.ends").open("a", buffering=1)  # noqa: SIM115
while time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)) < float(until):
    try:
        with dlm.mutex("blocks"):
            time.sleep(chance.expovariate(8))
            end = time.monotonic()
        print(time.monotonic() - end, 0, file=ends)
    except LockLost:
        print(time.monotonic() - end, 1, file=ends)
