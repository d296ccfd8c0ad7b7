"""Error messages about API misuse explain how to fix the problem."""

from __future__ import annotations

import asyncio

import pytest

from redlock import LockContended, LockLost, QuorumUnavailable, Redlock
from redlock.testing import MemoryServers
from support.locks import occupy, take


def test_calls_in_the_style_of_other_libraries_are_explained(interface):
    dlm = interface.redlock(MemoryServers())
    with pytest.raises(TypeError, match="omit the parentheses"):
        getattr(dlm, "_own", dlm).rwlock("r").read()
    for options in ({}, {"timeout": 10}):
        with pytest.raises(TypeError, match=r"use mutex\(name"):
            dlm.lock("a", **options)
    for seconds in (2, 1.0):
        with pytest.raises(TypeError, match=r"acquire\(timeout="):
            dlm.mutex("r").acquire(seconds)


def test_two_coroutines_that_take_a_mutex_for_threads_are_told_of_asyncredlock(caplog):
    mutex = Redlock(MemoryServers()).mutex("r", timeout=0.01)

    async def handler():
        with mutex:
            await asyncio.sleep(0)

    async def main():
        return await asyncio.gather(handler(), handler(), return_exceptions=True)

    for message in (str(asyncio.run(main())[1]), caplog.text):
        assert "AsyncRedlock" in message
        assert "reentrant" not in message


@pytest.mark.slow
@pytest.mark.parametrize("lock, is_data", [("mutex", True), ("read", True), ("mutex", False)])
def test_a_wait_for_data_that_never_expires_is_not_silent(interface, masters, caplog, lock, is_data):
    (server,) = masters(1)
    server.admin.hset("r", "total", 7) if is_data else occupy([server])
    dlm = interface.redlock([server.url])
    assert not (dlm.mutex("r") if lock == "mutex" else dlm.rwlock("r").read).acquire(timeout=2)
    assert caplog.text.count("holds data that never expires") == is_data


def test_a_message_shows_the_name_with_its_prefix(interface):
    dlm = interface.redlock(servers := MemoryServers(1))
    dlm.prefix = "lock:"
    with pytest.raises(LockLost, match="'lock:invoices'"), dlm.mutex("invoices"):
        servers[0].set("lock:invoices", "another", px=9000)
    with pytest.raises(LockContended, match="'lock:invoices'") as caught:
        take(dlm, "invoices", timeout=0)
    assert caught.value.name == "invoices"


def test_with_one_server_no_message_speaks_of_a_majority(interface, masters, caplog):
    (server,) = masters(1)
    dlm = interface.redlock([server.url])
    with dlm.mutex("r") as lease:
        server.kill()
        with pytest.raises(LockLost) as lost:
            lease.extend()
    with pytest.raises(QuorumUnavailable) as refused:
        take(dlm, timeout=0.1)
    assert "majority" not in f"{lost.value} {refused.value} {caplog.text}"
