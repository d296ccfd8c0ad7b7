"""Holds one lock of each kind, each in its own block. The blocks ignore a loss, and exit after a line of input."""

import asyncio
import json
import logging
import select
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Barrier, Event

from redlock import AsyncRedlock, LockLost, Redlock

host, urls, manager_options, ttl = json.loads(sys.argv[1])
logging.disable()


def create_locks(dlm):
    semaphore = dlm.semaphore("permits", 2, ttl=ttl)
    return [
        dlm.mutex("r", ttl=ttl, fencing=True),
        dlm.mutex(["first", "second"], ttl=ttl),
        semaphore,
        semaphore,
        dlm.rwlock("read", ttl=ttl).read,
        dlm.rwlock("read", ttl=ttl).read,
        dlm.rwlock("written", ttl=ttl).write,
        dlm.mutex("never renewed", ttl=60, max_hold=50),
        dlm.mutex("min_hold", ttl=ttl, min_hold=1),
    ]


def wait_for_input():
    print("held", flush=True)
    select.select([sys.stdin], [], [])  # yields under gevent


def hold_in_threads():
    locks = create_locks(Redlock(urls, **manager_options))
    all_held, may_exit = Barrier(len(locks) + 1), Event()

    def hold(lock):
        try:
            with lock:
                all_held.wait()
                may_exit.wait()
        except LockLost as error:
            return str(error)
        return "kept"

    with ThreadPoolExecutor(len(locks)) as threads:
        results = threads.map(hold, locks)
        all_held.wait()
        wait_for_input()
        may_exit.set()
    return list(results)


async def hold_in_tasks():
    locks = create_locks(AsyncRedlock(urls, **manager_options))
    entered, may_exit = asyncio.Semaphore(0), asyncio.Event()

    async def hold(lock):
        try:
            async with lock:
                entered.release()
                try:
                    await may_exit.wait()
                finally:
                    await may_exit.wait()  # the cleanup after a cancellation
        except LockLost as error:
            return str(error)
        return "kept"

    results = asyncio.gather(*map(hold, locks))
    for _ in locks:
        await entered.acquire()
    if host == "blocked loop":
        wait_for_input()
    else:
        await asyncio.to_thread(wait_for_input)
    may_exit.set()
    return await results


print(json.dumps(hold_in_threads() if host in {"threads", "gevent"} else asyncio.run(hold_in_tasks())))
