"""Waits in every way that the library can. The `program` fixture of `test_greenlets.py` patches the modules first."""

from __main__ import dlm, join, say, sleep, spawn  # defined by the fixture
from redlock import LockLost, Redlock


def lock():
    held = dlm.lock("lock", 20_000)
    sleep(0.02)
    dlm.unlock(held)
    say("locked")


def block(manager):
    with manager.mutex("mutex", timeout=5):
        sleep(0.02)
    say("entered")


join(*[spawn(lock) for _ in range(3)])
for manager in (dlm, Redlock.from_url("memory://")):
    join(*[spawn(block, manager) for _ in range(3)])

# A waiter for the loss must let the holder run, and so must a waiter for the release of a lost mutex.
calls = []
shared = dlm.mutex("shared", on_lost=calls.append)
shared.acquire()


def lose():
    sleep(0.05)
    dlm.force_release("shared")
    shared.owned()
    while not noticed:
        sleep(0.01)
    sleep(0.1)
    say("releasing")
    try:
        shared.release()
    except LockLost:
        return
    say("LockLost was not raised")


noticed = False
holder = spawn(lose)
say(shared.lease.lost.wait(60))  # longer than the program may run
noticed = True
say(shared.acquire(timeout=5))
shared.release()
join(holder)
while not calls:
    sleep(0.01)
