"""Holds shared and private locks on a cluster until its input closes, and prints each hold as JSON."""

import contextlib
import itertools
import json
import logging
import os
import random
import sys
import threading
import time
import traceback

import redis

import redlock

contender, number, url, *tags = sys.argv[1:]
SHORT, LONG = 3, 900  # seconds; a key with the long ttl is still there at the end if its release has failed
logging.disable()
threading.excepthook = lambda failure: (traceback.print_exception(failure.exc_value), os._exit(1))
dlm = redlock.Redlock([url if (contender, number) == ("mutex", "0") else redis.RedisCluster.from_url(url)])
observer, done = redis.RedisCluster.from_url(url), threading.Event()


def hold_lock(name, ttl, seconds, shared, fencing):
    try:
        lock = dlm.lock(name, ttl * 1000)
    except Exception:  # noqa: BLE001 - redlock-py lets some errors of the cluster client through
        return None
    if not lock:
        return None
    since, lost = time.monotonic(), False
    valid_until = since + lock.validity / 1000
    time.sleep(seconds)
    with contextlib.suppress(Exception):  # a script waits for the end of a planned failover, but GET would not
        value = observer.eval("return redis.call('get', KEYS[1])", 1, name)
        lost = value != lock.key and time.monotonic() < valid_until - 0.5
    until = min(time.monotonic(), valid_until)
    with contextlib.suppress(redlock.MultipleRedlockException):
        dlm.unlock(lock)
    return {"since": since, "until": until, "lost": lost, "token": None}


def hold_mutex(name, ttl, seconds, shared, fencing):
    for _ in range(dlm.retry_count):
        try:
            with dlm.mutex(name, ttl=ttl, timeout=1 if shared else 0, fencing=fencing) as lease:
                hold = {"since": time.monotonic(), "token": lease.token if fencing else None}
                hold |= {"lost": bool(lease.lost.wait(seconds)), "until": time.monotonic()}
        except redlock.LockLost:
            return hold | {"lost": True}
        except redlock.CannotObtainLock:
            time.sleep(dlm.retry_delay)
        else:
            return hold
    return None


def work(tag, role):
    hold_once, shared = hold_mutex if contender == "mutex" else hold_lock, role == "shared"
    for count in itertools.takewhile(lambda _: not done.is_set(), itertools.count()):
        # A private name is used only once, so it is free even if an earlier release has failed.
        name = f"{{{tag}}}{contender}:{role}" + ("" if shared else f":{number}:{count}")
        slow = role == "slow" or (shared and random.random() < 0.03)
        seconds = random.uniform(0, SHORT * (1.5 if contender == "mutex" else 0.5) if slow else 0.1)
        fencing = tags.index(tag) % 2 == 0 if shared else count % 2 == 0
        ttl = SHORT if shared or (slow and contender == "mutex" and count % 3 > 0) else LONG
        hold = hold_once(name, ttl, seconds, shared, fencing)
        os.write(1, json.dumps([name, shared, hold]).encode() + b"\n")
        time.sleep(random.uniform(0, 0.05))


roles = ("shared", "quick", "slow")  # the last two use private names
threads = [threading.Thread(target=work, args=each, daemon=True) for each in itertools.product(tags, roles)]
for thread in threads:
    thread.start()
sys.stdin.read()
done.set()
for thread in threads:
    thread.join()
time.sleep(1)  # releases may still be in flight
