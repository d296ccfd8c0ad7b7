"""Interrupts lock calls at random points, checks that the library still works, and prints the number of interrupts."""

import ctypes
import logging
import random
import signal
import sys
import threading
import time
from queue import Empty, SimpleQueue

from redlock import Redlock

method = sys.argv.pop(1)
if method == "by_timeouts":
    import gevent.monkey

    gevent.monkey.patch_all()

seed, seconds, urls = int(sys.argv[1]), float(sys.argv[2]), sys.argv[3:]
rng = random.Random(seed)


class TimeLimitError(Exception):
    pass


# A lease that is dropped without a release is logged. No exception may cause that in a `with` statement.
dropped = []
logging.getLogger("redlock").addFilter(
    lambda record: "garbage-collected" in record.msg and dropped.append(record.args[0])
)

dlm = Redlock(urls, 1000, 0.02)
kept = dlm.mutex("kept", ttl=2.5)  # held during the whole test, which takes longer than the TTL
kept.acquire()


def work(name, kind):
    """Run one job. An unrenewed lease or a plain lock may be left until its short TTL expires."""
    if kind < 6:
        with dlm.mutex(name, ttl=20) as lease:
            lease.ensure()
            if kind == 1:
                lease.extend()
    elif kind == 6:
        with dlm.mutex(name, ttl=0.3, renew=False):
            pass
    elif lock := dlm.lock(name, 300):
        dlm.unlock(lock)


def usual():
    """Return the typical duration of a job, in seconds."""
    took = []
    for turn in range(100):
        start = time.perf_counter()
        work("usual", turn % 8)
        took.append(time.perf_counter() - start)
    return sorted(took)[75]


usual = usual()


def by_signals():
    def strike(*_):
        raise TimeLimitError

    signal.signal(signal.SIGALRM, strike)
    struck, turn, end = 0, 0, time.monotonic() + seconds
    while time.monotonic() < end:
        turn += 1
        kind, moment = rng.randrange(8), max(1e-6, rng.uniform(0, 1.2 * usual))
        try:
            try:
                signal.setitimer(signal.ITIMER_REAL, moment)
                work(f"r{turn}", kind)
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
        except TimeLimitError:
            struck += 1
    return struck


def into_threads():
    def throw(thread):
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread), ctypes.py_object(TimeLimitError))

    sys.setswitchinterval(1e-5)  # otherwise, it would only strike while a thread waits
    begun, struck, turns, end = SimpleQueue(), 0, iter(range(1_000_000)), time.monotonic() + seconds

    def worker():
        nonlocal struck
        kinds = random.Random(seed)
        while time.monotonic() < end:
            name, kind = f"r{next(turns)}", kinds.randrange(8)
            try:
                begun.put(threading.get_ident())
                work(name, kind)
                while True:  # wait for the exception here: it must not come outside of this block
                    time.sleep(0.0001)
            except TimeLimitError:
                struck += 1

    threads = [threading.Thread(target=worker) for _ in range(3)]
    for thread in threads:
        thread.start()
    while any(thread.is_alive() for thread in threads):
        try:
            thread = begun.get(timeout=0.1)
        except Empty:
            continue
        time.sleep(rng.uniform(0, 0.7 * usual))  # most threads are still working then, not waiting
        throw(thread)
    return struck


def by_timeouts():
    turns, struck, end = iter(range(1_000_000)), 0, time.monotonic() + seconds

    def worker():
        nonlocal struck
        while time.monotonic() < end:
            turn = next(turns)
            try:
                with gevent.Timeout(rng.uniform(0, 4 * usual), TimeLimitError):
                    work(f"r{turn}", rng.randrange(8))
            except TimeLimitError:
                struck += 1

    gevent.joinall([gevent.spawn(worker) for _ in range(5)], raise_error=True)
    return struck


def wait_until(condition, what):
    end = time.monotonic() + 10
    while not condition():
        if time.monotonic() > end:
            print("never:", what)
            sys.exit(1)
        time.sleep(0.01)


struck = globals()[method]()

kept.lease.ensure()
wait_until(lambda: dlm.stats().held == 1, "no lease held but one")
start = time.process_time()
time.sleep(1.5)
busy = time.process_time() - start
if busy > 0.75:
    print("busy:", busy)
kept.lease.ensure()
with dlm.mutex("after", ttl=1) as lease:
    time.sleep(1.2)
    lease.ensure()
kept.release()
assert not dropped, dropped
wait_until(lambda: threading.active_count() == 1, "no thread left")
print(struck)
sys.stdin.readline()
