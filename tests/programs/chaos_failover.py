"""Holds a lock behind Sentinel repeatedly, in one process or in a new one each time, and prints each interval."""

import logging
import os
import random
import sys
import time

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

import redlock

name, age, ttl, url, *ports = sys.argv[1:]
ttl, parent = int(ttl), os.getppid()
logging.disable()


def connect():
    options = {"socket_timeout": 0.5, "retry": Retry(NoBackoff(), 0)}
    client = redis.Sentinel([("127.0.0.1", int(port)) for port in ports], 0, options, **options).master_for("main")
    if name == "redis-py":
        lock = client.lock(name, ttl, blocking=False)
        return lock.acquire, lambda _: lock.release()
    guards = {"min_replicas": 1, "restart_guard": ttl} if name == "guarded" else {}
    dlm = redlock.Redlock([client if name == "redlock-py" else url], 1, 0.001, **guards)
    return lambda: dlm.lock(name, ttl * 1000), dlm.unlock


def hold_once(acquire, release):
    for _ in range(10):
        time.sleep(0.1)
        valid_until = time.monotonic() + ttl * 0.98
        try:
            if lock := acquire():
                start = time.monotonic()
                time.sleep(random.uniform(0.2, ttl * 0.9))
                os.write(1, f"{start} {min(time.monotonic(), valid_until)}\n".encode())
                return release(lock)
        except (redis.RedisError, redlock.MultipleRedlockException):
            pass
    return None


calls = connect()  # imports everything, but opens no connection yet
while os.getppid() == parent:
    if age == "old":
        hold_once(*calls)
    elif os.fork() == 0:
        hold_once(*connect())
        break
    elif os.wait()[1]:
        sys.exit(1)
