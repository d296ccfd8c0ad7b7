"""Holds a renewed mutex with default settings repeatedly, and prints the interval of each block."""

import asyncio
import contextlib
import logging
import os
import random
import sys
import time

from redlock import AsyncRedlock, Redlock, RedlockError

host, url = sys.argv[1:]
parent = os.getppid()
logging.disable()
STEP = 0.5  # seconds of work that cannot be interrupted


def work(lease):
    start = time.monotonic()
    try:
        for _ in range(random.randint(4, 8)):
            lease.ensure(1)
            time.sleep(STEP)
    finally:
        os.write(1, f"{start} {time.monotonic()}\n".encode())


def hold_in_thread():
    dlm = Redlock([url])
    while os.getppid() == parent:
        with contextlib.suppress(RedlockError), dlm.mutex(host) as lease:
            work(lease)


async def hold_in_task():
    dlm = AsyncRedlock([url])
    while os.getppid() == parent:
        with contextlib.suppress(RedlockError):
            async with dlm.mutex(host) as lease:
                work(lease)


if host == "threads":
    hold_in_thread()
else:
    asyncio.run(hold_in_task())
