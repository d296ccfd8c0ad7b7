"""Server resource usage grows with the locks currently in use, never with the names used in the past."""

from __future__ import annotations

import time

import pytest

from redlock import Lock
from support.locks import TTL_MS, nothing_left, occupy, take
from support.servers import wait_until


def use_everything(dlm, server, name):
    """Make each public call, with ``name`` as a prefix. Each kind of lock waits twice, and times out once."""
    locks = {
        "mutex": dlm.mutex,
        "list": lambda first: dlm.mutex([first, f"{first}:other"]),
        "semaphore": lambda first: dlm.semaphore(first, 3),
        "read": lambda first: dlm.rwlock(first).read,
        "write": lambda first: dlm.rwlock(first).write,
    }
    for kind, make in locks.items():
        for is_granted in (True, False):
            first = f"{name}:{kind}:{is_granted}"
            for key in (first, f"{first}::rlpermit:2", f"{first}::rlpermit:3"):
                occupy([server], key, ttl=30 if is_granted else 600_000)
            if is_granted:
                with make(first) as lease:
                    lease.extend()
                    assert dlm.status(first)
            else:
                assert not make(first).acquire(timeout=0.03)
    dlm.unlock(dlm.extend(dlm.lock(name, TTL_MS), TTL_MS))
    assert not any([dlm.locked(f"{name}:a"), dlm.status(f"{name}:b"), dlm.force_release(f"{name}:c")])
    dlm.locks(f"{name}*")


@pytest.mark.parametrize("names", [1, pytest.param(12, marks=pytest.mark.slow)])
@pytest.mark.all_server_kinds
def test_calls_leak_no_server_resources(interface, spawn, names):
    server = spawn()
    dlm = interface.redlock([server.url])
    for number in range(names):
        use_everything(dlm, server, f"order:{number}")
    server.admin.delete(*(key for key in server.admin.keys("*:False*") if server.admin.pttl(key) > 6000))
    nothing_left([server])
    wait_until(lambda: server.info("tracking_total_keys") == 0, timeout=3)
    assert server.info("connected_clients") <= 3  # those of the caller, of the driver and of this test


@pytest.mark.slow
def test_release_racing_last_read_leaves_no_tracking_entry(interface, spawn, make_proxy):
    server = spawn()
    slow = make_proxy(server)
    slow.delay_requests = 0.1
    waiter = interface.redlock([slow.url], retry_delay=1)
    direct = interface.redlock([server.url])
    occupy([server], ttl=1500)
    direct.unlock(Lock(0, "r", take(waiter, renew=False).key))
    time.sleep(3 * slow.delay_requests)  # until the waiter's last commands have arrived
    nothing_left([server])
    wait_until(lambda: server.info("tracking_total_keys") == 0, timeout=3)
