"""The tickets of waiters that a deployment has ended do not keep a free lock from the others."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import LockContended
from support.locks import occupy, take
from support.servers import wait_until

pytestmark = pytest.mark.once


def leave_tickets(server, count):
    """Leave what killed waiters leave, but for longer, so that only passing them can get the lock."""
    for number in range(count):
        server.admin.pipeline().rpush("r::rlqueue", number).set(f"r::rlqueue:{number}", "", ex=60).execute()
    for name in ("r", "r::rlpermit:2"):
        occupy([server], name)


@pytest.mark.timing
@pytest.mark.parametrize("dead, lock", [(2, "mutex"), (100, "mutex"), (8, "permit"), (8, "write")])
def test_dead_waiters_do_not_add_up(interface, masters, dead, lock):
    (server,) = masters(1)
    dlm = interface.redlock([server.url])
    locks = {"mutex": dlm.mutex("r"), "permit": dlm.semaphore("r", 2), "write": dlm.rwlock("r").write}
    leave_tickets(server, dead)
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(locks[lock].acquire, timeout=5)
        wait_until(lambda: server.admin.llen("r::rlqueue") > dead)
        server.admin.delete("r")
        start = time.monotonic()
        assert waiter.result()
        assert time.monotonic() - start < 1.5  # 0.65 s, and room for a busy machine
    (waiter.result() if lock == "permit" else locks[lock]).release()


@pytest.mark.timing
def test_a_call_that_gives_up_behind_them_does_not_say_that_the_lock_is_held(interface, masters):
    (server,) = masters(1)
    leave_tickets(server, 2)
    with ThreadPoolExecutor() as threads:
        waiter = threads.submit(take, interface.redlock([server.url]), timeout=0.45)
        wait_until(lambda: server.admin.llen("r::rlqueue") > 2)
        server.admin.delete("r")
        with pytest.raises(LockContended, match="were ahead in the queue"):
            waiter.result()
