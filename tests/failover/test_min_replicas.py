"""`min_replicas`: a master's grant or extension counts only after enough replicas acknowledge the write."""

from __future__ import annotations

import asyncio
import contextlib

import pytest

from redlock import AsyncRedlock, CannotObtainLock, LockContended, LockLost, QuorumUnavailable, Redlock
from support.command import run_cli
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, atake, occupy, take
from support.proxy import Mode
from support.scripted import NIL, Action
from support.servers import wait_until
from support.topology import replicate

TOO_FEW = "too few replicas: 0 acknowledged the lock, but min_replicas is 1"


@pytest.fixture
def pair(spawn):
    master, replica = spawn(), spawn()
    replicate(master, replica)
    return master, replica


def manager(*places):
    return Redlock([place.url for place in places], min_replicas=1)


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("fencing", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_grant_requires_replica_ack(pair, interface, fencing):
    master, replica = pair

    dlm = interface.manager([master], min_replicas=1)
    mutex = dlm.mutex("a", ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, fencing=fencing, renew=False)
    mutex.acquire()
    assert replica.get("a") == mutex.lease.key
    replica.freeze()
    with pytest.raises(QuorumUnavailable, match=TOO_FEW):
        dlm.mutex("b", ttl=TTL_SECONDS, timeout=0, fencing=fencing, renew=False).acquire()
    mutex.release()
    assert master.admin.mget("a", "b") == [None, None]


def test_extension_requires_replica_ack(pair, interface):
    master, replica = pair
    dlm = interface.manager([master], retry_count=50, min_replicas=1)
    lock = dlm.lock("a", 5 * TTL_MS)
    lease = take(dlm, "b", ttl=5 * TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False)
    replica.freeze()
    assert dlm.extend(lock, 10 * TTL_MS) is False
    with pytest.raises(LockLost):
        lease.extend(10 * TTL_SECONDS)
    assert 0 < lease.remaining < 5 * TTL_SECONDS


@pytest.mark.parametrize(
    "query, limit_ms",
    [("", 125), ("?socket_timeout=0.4", 100), ("?socket_timeout=4", 1000), ("?socket_timeout=3600", 5000)],
)
def test_replicas_get_quarter_of_socket_timeout(scripted, query, limit_ms):
    server = scripted(lambda command: b":1\r\n" if command.name == "WAIT" else None)
    take(Redlock([server.url + query], min_replicas=1), ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False)
    assert {int(command.words[2]) for command in server.named("WAIT")} == {limit_ms}


def test_contention_is_reported_without_replica(spawn):
    master = spawn()
    occupy([master])
    with pytest.raises(LockContended):
        take(manager(master), "r", ttl=TTL_SECONDS, timeout=0, renew=False)


@pytest.mark.parametrize(
    "options", [("--rename-command", "WAIT", ""), ["--user", "default", "on", "nopass", "~*", "+@all", "-wait"]]
)
def test_server_without_wait_cannot_vote(spawn, options):
    master = spawn(*options)
    with pytest.raises(QuorumUnavailable, match="min_replicas requires WAIT"):
        take(manager(master), "r", ttl=TTL_SECONDS, timeout=0, renew=False)
    assert not master.keys()
    assert Redlock([master.url]).lock("r", TTL_MS)


@pytest.mark.timing
def test_renewal_requires_replica_ack(pair):
    master, replica = pair
    lease = take(manager(master), "r", ttl=1.5)
    assert not lease.lost.wait(2)
    replica.freeze()
    assert lease.lost.wait(HANG_TIMEOUT)


@pytest.mark.timing
def test_backfilled_master_requires_replica_ack(pair, spawn):
    second, late = spawn(), spawn()
    replicate(second, spawn())
    lease = take(manager(pair[0], second, late), "r", ttl=1.5)
    late.admin.delete("r")
    wait_until(lambda: late.get("r") == lease.key)
    second.kill()
    assert lease.lost.wait(HANG_TIMEOUT)


@pytest.mark.all_server_kinds
def test_cli_requires_replica_ack(pair):
    """The second extension adds no time, and has a new connection. `WAIT` would confirm it if it wrote nothing."""
    master, replica = pair
    options = ("--redis", master.url, "--min-replicas", "1")
    code, key, _ = run_cli("lock", *options, "r", "60s")
    assert code == 0
    replica.freeze()
    for ttl in ("10m", "5m"):
        code, _, error = run_cli("extend", *options, "r", key.strip(), ttl)
        assert (code, TOO_FEW in error) == (3, True)
    assert run_cli("run", *options, "other", "--", "true")[0] == 3
    assert master.keys() == {b"r"}


def test_grant_on_closed_connection_does_not_count(scripted):
    def script(command):
        if command.name == "SET":
            keys.append(command.words[2])
            return NIL if keys[1:] else Action.CLOSE
        if command.name == "GET":
            return b"$%d\r\n%b\r\n" % (len(keys[0]), keys[0])
        return b":1\r\n" if command.name == "WAIT" else None

    keys = []
    with pytest.raises(QuorumUnavailable, match="connection closed"):
        take(manager(scripted(script)), "r", ttl=TTL_SECONDS, timeout=0, renew=False)


@pytest.mark.parametrize("replicas", [0, 1])
def test_second_fencing_round_requires_replica_ack(scripted, replicas):
    def script(command):
        if b"r::rlfence" in command.words:
            return b"*3\r\n:1\r\n:%d\r\n$1\r\n7\r\n" % next(accepted)
        return b":%d\r\n" % next(confirmed) if command.name == "WAIT" else None

    accepted, confirmed = iter([0, 1]), iter([1, replicas])
    with contextlib.nullcontext() if replicas else pytest.raises(CannotObtainLock):
        assert take(manager(scripted(script)), "r", ttl=TTL_SECONDS, timeout=0, fencing=True, renew=False).token


@pytest.mark.slow
def test_wait_is_pipelined_with_set(pair, make_proxy):
    proxy = make_proxy(pair[0])
    dlm = manager(proxy)
    assert dlm.lock("a", TTL_MS)
    proxy.forget()
    link = proxy.links[0]
    link.sent.clear()
    dlm.lock("b", TTL_MS)
    assert link.sent.index(b"SET") < link.sent.index(b"WAIT")


@pytest.mark.timing
def test_concurrent_renewals_share_one_wait(pair):
    master, _ = pair

    async def hold():
        dlm = AsyncRedlock([master.url], min_replicas=1)
        leases = await asyncio.gather(*(atake(dlm, name, ttl=3) for name in range(100)))
        master.admin.config_resetstat()
        await asyncio.sleep(3.1)
        assert not any(lease.lost.is_set() for lease in leases)
        assert master.info("cmdstat_wait")["calls"] < master.info("cmdstat_pexpire")["calls"] / 2
        await asyncio.gather(*(lease.release() for lease in leases))

    asyncio.run(hold())


@pytest.mark.slow
def test_doctor_suggests_min_replicas(pair):
    assert "min_replicas=1" in run_cli("doctor", "--read-only", pair[0].url)[1]


def test_negative_min_replicas_is_rejected():
    with pytest.raises(ValueError, match="min_replicas: expected a number from 0 to 1000, not -1"):
        Redlock(["redis://a"], min_replicas=-1)


@pytest.mark.timing
@pytest.mark.parametrize("caller", ["idle thread", "blocked loop"])
def test_idle_session_does_not_block_renewals_on_shared_connection(pair, make_proxy, caller):
    """A failed attempt returns before its `WAIT` has a reply, and the caller's session then stops running."""
    master, _ = pair
    proxy = make_proxy(master)
    occupy([master], "taken")

    def stay_until_renewed(dlm, lease):
        renewals = dlm.stats().extended
        wait_until(lambda: dlm.stats().extended > renewals + 1 or lease.lost)

    def in_thread(dlm):
        with dlm.mutex("r", ttl=1.5) as lease:
            proxy.refuse()  # so the driver shares this thread's connection
            stay_until_renewed(dlm, lease)
            proxy.mode = Mode.DRIP_REPLIES  # so the reply to `WAIT` arrives after the reply to `SET`
            assert not dlm.mutex("taken").acquire(blocking=False)
            proxy.mode = Mode.PASS
            stay_until_renewed(dlm, lease)

    async def in_loop(dlm):
        async with dlm.mutex("r", ttl=1.5) as lease:
            proxy.refuse()
            stay_until_renewed(dlm, lease)
            proxy.mode = Mode.DRIP_REPLIES
            assert not await dlm.mutex("taken").acquire(blocking=False)
            proxy.mode = Mode.PASS
            stay_until_renewed(dlm, lease)

    proxy.drip = 0.02
    if caller == "idle thread":
        in_thread(manager(proxy))
    else:
        asyncio.run(in_loop(AsyncRedlock([proxy.url], min_replicas=1)))
