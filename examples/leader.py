"""Run `python leader.py` in several terminals, then kill the leader."""

import os
import signal
import sys
import threading
import time

from redlock import LockLost, Redlock

dlm = Redlock.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379"))
mutex = dlm.mutex("leader", ttl=10)
stopping = threading.Event()


def do_one_step():
    print(os.getpid(), "is the leader", flush=True)
    time.sleep(1)


def stop(*_):
    stopping.set()  # the leader finishes its step first
    if mutex.lease is None:
        sys.exit()


def main():
    signal.signal(signal.SIGINT, stop)
    signal.signal(signal.SIGTERM, stop)
    while not stopping.is_set():
        try:
            with mutex as lease:
                while not stopping.is_set():
                    lease.ensure(2)  # longer than one step, less than half the TTL
                    do_one_step()
        except LockLost as error:
            print("no longer the leader:", error.reason)


if __name__ == "__main__":
    main()
