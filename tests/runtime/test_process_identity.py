"""A forked process uses none of an ancestor's state, even if it has that ancestor's process ID."""

from __future__ import annotations

import textwrap

import pytest

from support.locks import occupy, with_long_timeout
from support.namespaces import run_as_pid_1
from support.programs import PRELUDE, run, source_of

pytestmark = [pytest.mark.linux("PID namespaces"), pytest.mark.newest_python]

SETUP = f"""
{source_of("forks")}
import asyncio, redis
from redlock import AsyncRedlock, LockLost

class CustomClient(redis.Redis):
    def set(self, *args, **options):
        return super().set(*args, **options)

def wait_until(condition):
    deadline = time.monotonic() + 10
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.005)

def hold_with_event_thread(mutex):
    mutex.acquire()
    wait_until(lambda: any(each.name == "redlock-events" and each.is_alive() for each in threading.enumerate()))
    return mutex.lease

def expect_renewal(lease):
    lease._state.advance(30)  # of 60 seconds
    wait_until(lambda: lease.remaining > 40)

dlm, admin = Redlock(sys.argv[1:2]), redis.Redis.from_url(sys.argv[1])
"""

with_reused_id = pytest.mark.parametrize("fork", ["in_sandbox", "in_nested_sandbox"], ids=["parent", "grandparent"])


def output_of(source, server):
    return run_as_pid_1(SETUP + textwrap.dedent(source), with_long_timeout(server).url).split()


@with_reused_id
def test_child_opens_its_own_connection(server, fork):
    """On a shared connection, one process could read the other's reply, and so acquire a rival's lock."""
    source = f"""
    def last_writers():
        return {{client["id"] for client in admin.client_list() if client["cmd"] == "set"}}

    def child():
        assert dlm.lock("child", 60_000)
        say(os.getpid(), len(last_writers()))

    assert dlm.lock("parent", 60_000)
    {fork}(child)
    """
    assert output_of(source, server) == ["1", "2"]


@with_reused_id
def test_child_neither_reenters_nor_releases_inherited_mutex(server, fork):
    source = f"""
    def child():
        say(mutex.acquire(timeout=0.05), bool(lease.lost))
        lease.release()

    mutex = dlm.mutex("r", ttl=60, reentrant=True)
    lease = hold_with_event_thread(mutex)
    {fork}(child)
    say(lease.owned())
    """
    assert output_of(source, server) == ["False", "True", "True"]


@with_reused_id
@pytest.mark.parametrize("client", ["sys.argv[1]", "CustomClient.from_url(sys.argv[1])"], ids=["native", "custom"])
def test_child_waits_renews_and_reports_loss(server, fork, client):
    occupy([server], "busy", ttl=300_000)
    source = f"""
    def child():
        say(dlm.mutex("busy").acquire(timeout=0.05))
        losses = []
        lease = take(dlm, "child", ttl=60, on_lost=losses.append)
        expect_renewal(lease)
        admin.delete("child")
        lease._state.advance(30)
        wait_until(lambda: losses)
        say(losses[0].name)

    dlm = Redlock([{client}])
    lease = hold_with_event_thread(dlm.mutex("parent", ttl=60))
    {fork}(child)
    os._exit(0)  # a release through a custom client may need a thread
    """
    assert output_of(source, server) == ["False", "child"]


@with_reused_id
def test_loss_cancels_block_in_child(server, fork):
    source = f"""
    async def block():
        try:
            async with AsyncRedlock(sys.argv[1:]).mutex("child", ttl=60) as lease:
                admin.delete("child")
                lease._state.advance(30)
                await asyncio.sleep(10)
                say("ran on")
        except LockLost:
            say("lost")

    lease = hold_with_event_thread(dlm.mutex("parent", ttl=60))
    {fork}(lambda: asyncio.run(block()))
    """
    assert output_of(source, server) == ["lost"]


def test_loss_is_reported_to_pool_thread_with_id_of_ancestor(server):
    pytest.importorskip("gevent")
    source = """
    from gevent import get_hub

    def acquire():
        say(threading.get_native_id())
        mutex.acquire()

    def worker():
        get_hub().threadpool.apply(acquire)
        admin.delete("r")
        mutex.lease._state.advance(30)
        wait_until(lambda: losses)

    def launcher():
        say(os.getpid())
        in_sandbox(worker)

    losses = []
    mutex = dlm.mutex("r", ttl=60, on_lost=losses.append)
    in_child(launcher)
    """
    prelude = f"from gevent import monkey; monkey.patch_all()\n{PRELUDE}"
    assert run_as_pid_1(SETUP + textwrap.dedent(source), server.url, prelude=prelude).split() == ["2", "2"]


@pytest.mark.parametrize("has_forked", [False, True])
def test_child_hook_without_fork_leaves_lease_held(server, has_forked):
    """uWSGI runs that hook in a worker that it has not forked."""
    source = f"""
    from redlock._redlock import discard_inherited_state

    lease = hold_with_event_thread(dlm.mutex("r", ttl=60))
    if {has_forked}:
        in_child(lambda: None)
    discard_inherited_state()
    say(lease.owned())
    lease.release()
    """
    assert run(SETUP + textwrap.dedent(source), server.url) == "True\n"
    assert not server.keys()


@pytest.mark.parametrize("forker", ["same thread", "other thread"])
def test_earlier_hook_may_acquire_and_fork(server, forker):
    early_hook = """
import asyncio, os, redis  # their own hooks must run first
hooks = []
os.register_at_fork(after_in_child=lambda: hooks and hooks.pop()())
"""
    source = """
    def hook():
        leases.append(hold_with_event_thread(dlm.mutex("r", ttl=60)))
        if sys.argv[2] == "same thread":
            in_child(lambda: None)
        else:
            (thread := threading.Thread(target=in_child, args=[lambda: None])).start()
            thread.join()

    def child():
        say(leases[0].owned())
        leases[0].release()

    leases = []
    hooks.append(hook)
    in_child(child)
    """
    prelude = early_hook + PRELUDE + SETUP
    assert run(source, server.url, forker, prelude=prelude) == "True\n"
    assert not server.keys()
