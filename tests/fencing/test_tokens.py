"""Fencing tokens over a quorum of real servers."""

from __future__ import annotations

import asyncio
import pickle
import threading
import time

import pytest

import redlock
from redlock import AsyncRedlock, FencingUnavailable, LockLost, QuorumUnavailable
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, atake, manager, take, warm
from support.servers import ServerKind, wait_until

FENCE = b"r::rlfence"


def connected(servers):
    dlm = manager(servers)
    dlm.locked("r")
    return dlm


def acquire(dlm, *names, timeout=0, fencing=True):
    return take(dlm, list(names) or "r", ttl=TTL_SECONDS, renew=False, timeout=timeout, fencing=fencing)


def fences(servers, name=FENCE):
    return [int(server.get(name) or 0) for server in servers]


@pytest.mark.all_server_kinds
def test_quorum_stores_token(servers, dlm):
    for server in servers:
        server.admin.config_resetstat()
    before = time.time_ns() // 1000
    held = acquire(dlm)
    assert before <= held.token <= time.time_ns() // 1000
    calls = [server.admin.info("commandstats").get("cmdstat_time", {"calls": 0})["calls"] for server in servers]
    assert max(calls) == 1, "each fencing script calls TIME once, so there was no second round"
    assert fences(servers).count(held.token) >= 2
    assert [server.get("r") for server in servers].count(held.key) >= 2


@pytest.mark.all_server_kinds
def test_release_keeps_fence(servers, dlm):
    held = acquire(dlm)
    held.release()
    wait_until(lambda: not any(server.get("r") for server in servers))
    assert fences(servers).count(held.token) >= 2


@pytest.mark.all_server_kinds
def test_tokens_strictly_increase(servers):
    tokens = []
    for dlm in (connected(servers), connected(servers)) * 20:
        held = acquire(dlm, timeout=HANG_TIMEOUT)
        tokens.append(held.token)
        held.release()
    assert tokens == sorted(set(tokens))


@pytest.mark.all_server_kinds
def test_clock_behind_fence_gets_next_token(servers, dlm):
    ahead = time.time_ns() // 1000 + 30 * 10**6
    for server in servers:
        server.admin.set(FENCE, ahead)
    held = acquire(dlm)
    assert held.token == ahead + 1
    assert fences(servers).count(ahead + 1) >= 2


@pytest.mark.all_server_kinds
def test_token_exceeds_all_fences_in_quorum(servers, dlm):
    ahead = time.time_ns() // 1000 + 30 * 10**6
    for extra, server in enumerate(servers):
        server.admin.set(FENCE, ahead + extra)
    held = acquire(dlm)
    assert held.token in (ahead + 2, ahead + 3)
    assert sorted(fences(servers))[1] == held.token


@pytest.mark.all_server_kinds
def test_scripts_are_resent_after_script_flush(servers, dlm):
    first = acquire(dlm)
    first.release()
    for server in servers:
        server.admin.script_flush()
        server.admin.set(FENCE, first.token + 10**8)  # so that the second round's script is needed, too
    second = acquire(dlm)
    assert second.token == first.token + 10**8 + 1


@pytest.mark.all_server_kinds
def test_fenced_and_unfenced_locks_interoperate(servers, dlm):
    other = manager(servers, retry_count=1)
    held = acquire(dlm)
    assert not other.lock("r", TTL_MS)
    held.release()
    lock = other.lock("r", TTL_MS)
    with pytest.raises(redlock.LockContended):
        acquire(dlm)
    other.unlock(lock)
    again = acquire(dlm)
    assert again.token > held.token


@pytest.mark.all_server_kinds
def test_multi_name_token_exceeds_all_fences(servers, dlm):
    ahead = time.time_ns() // 1000 + 30 * 10**6
    for server in servers:
        server.admin.set("b::rlfence", ahead)
    held = acquire(dlm, b"a", b"b", b"c")
    assert held.token == ahead + 1
    for name in ("a", "b", "c"):
        assert fences(servers, f"{name}::rlfence").count(held.token) >= 2
    held.release()
    assert acquire(dlm, b"c").token > held.token


@pytest.mark.all_server_kinds
def test_multi_name_acquire_is_all_or_nothing(servers, dlm):
    first = acquire(dlm, b"b")
    with pytest.raises(redlock.LockContended):
        acquire(dlm, b"a", b"b", b"c")
    first.release()
    wait_until(lambda: not any(server.get(name) for server in servers for name in "abc"))


@pytest.mark.all_server_kinds
def test_fencing_tolerates_minority_without_eval(servers, dlm):
    deny(servers[:1], "-eval -evalsha")
    assert acquire(connected(servers)).token
    assert not servers[0].get("r")


@pytest.mark.all_server_kinds
def test_disabled_time_command_raises(spawn):
    server = spawn("--rename-command", "TIME", "")
    with pytest.raises(redlock.FencingUnavailable, match="a script may not call TIME"):
        redlock.Redlock([server.url]).mutex("r", fencing=True, timeout=HANG_TIMEOUT).acquire()
    assert not server.keys()


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("denied", ["-time", "-pexpire -set", "resetkeys ~r"])
def test_missing_permissions_fail_fast(servers, denied):
    deny(servers, denied)
    dlm = connected(servers)
    start = time.monotonic()
    with pytest.raises(redlock.FencingUnavailable) as caught:
        acquire(dlm, timeout=2 * HANG_TIMEOUT)
    votes = [vote for _, vote in caught.value.servers]
    assert sum(vote.startswith("fencing unavailable") for vote in votes) >= 2
    assert time.monotonic() - start < HANG_TIMEOUT
    assert not any(server.get("r") for server in servers)


@pytest.mark.all_server_kinds
def test_denied_evalsha_falls_back_to_eval(servers):
    deny(servers, "-evalsha")
    dlm = connected(servers)
    for _ in range(3):
        acquire(dlm).release()
    assert acquire(dlm).token


def deny(servers, denied):
    for server in servers:
        # The test's own client keeps its permissions, because it gets its own user.
        server.admin.execute_command("ACL", "SETUSER", "rig", "on", "nopass", "~*", "+@all")
        server.admin.execute_command("AUTH", "rig", "x")
        server.admin.execute_command("ACL", "SETUSER", "default", *denied.split())


@pytest.mark.all_server_kinds
def test_tokens_increase_after_data_loss(servers, dlm):
    held = acquire(dlm)
    held.release()
    wait_until(lambda: not any(server.get("r") for server in servers))
    for server in servers:
        server.admin.flushall()
    assert acquire(dlm).token > held.token


def test_tokens_follow_acquisition_order(servers):
    """Each thread has its own manager, and records its token while it holds the lock."""
    tokens, errors = [], []

    def work():
        dlm = connected(servers)
        for _ in range(15):
            try:
                held = acquire(dlm, timeout=2 * HANG_TIMEOUT)
            except redlock.CannotObtainLock as error:
                errors.append(error)
                return
            tokens.append(held.token)
            held.release()

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 60


# -- leases ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def dlm(servers):
    made = manager(servers)
    warm(made, servers)
    return made


def test_token_without_fencing_raises(interface, servers):
    dlm = interface.manager(servers)
    for lock in (dlm.mutex("a"), dlm.semaphore("b", 2), dlm.rwlock("c").write, dlm.rwlock("d").read):
        with lock as lease, pytest.raises(AttributeError, match="fencing=True"):
            _ = lease.token


@pytest.mark.all_server_kinds
def test_fencing_is_opt_in(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False) as lease:
        with pytest.raises(AttributeError, match=r"lock 'r' has no fencing token.*fencing=True"):
            _ = lease.token
        assert not hasattr(lease, "token")
        assert not lease.lost
    tokens = []
    for _ in range(3):
        with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
            tokens.append(lease.token)
    assert tokens == sorted(set(tokens))


def test_extend_keeps_token(dlm):
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
        token = lease.token
        lease.extend(2 * TTL_SECONDS)
        assert lease.token == token


def test_multi_name_lease_has_one_token(servers, dlm):
    with dlm.mutex(["a", "b"], ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
        assert fences(servers, "a::rlfence").count(lease.token) >= 2
        assert fences(servers, "b::rlfence").count(lease.token) >= 2
        token = lease.token
    with dlm.mutex("b", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
        assert lease.token > token


def test_expired_holder_has_lower_token_than_successor(dlm):
    """This is the purpose of fencing: the resource can reject a holder that believes that it still has the lock."""
    stopped = take(dlm, "r", ttl=0.1, renew=False, fencing=True)
    with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, timeout=HANG_TIMEOUT, fencing=True) as lease:
        assert stopped.token < lease.token
    with pytest.raises(LockLost):
        stopped.ensure()


@pytest.mark.all_server_kinds
def test_denied_time_raises_fencing_unavailable(servers):
    deny(servers, "-time")
    dlm = manager(servers)
    with pytest.raises(FencingUnavailable, match="no fencing token for lock 'r'") as caught:
        take(dlm, "r", ttl=TTL_SECONDS, renew=False, fencing=True)
    error = pickle.loads(pickle.dumps(caught.value))
    assert (error.name, error.reason) == ("r", "unavailable")
    assert sum(vote.startswith("fencing unavailable: ") for _, vote in error.servers) >= 2
    assert dlm.stats().unavailable == 1
    take(dlm, "r", ttl=TTL_SECONDS, renew=False).release()


def test_outage_raises_quorum_unavailable(servers, dlm):
    for server in servers:
        server.kill()
    with pytest.raises(QuorumUnavailable):
        take(dlm, "r", ttl=TTL_SECONDS, renew=False, timeout=0, fencing=True)


def test_custom_clients_raise_fencing_unavailable(servers):
    class OwnClient:
        def __init__(self, server):
            self._client = server.admin

        def set(self, *args, **kwargs):
            return self._client.set(*args, **kwargs)

        def eval(self, *args):
            return self._client.eval(*args)

    with pytest.raises(FencingUnavailable, match="custom clients are not supported"):
        take(
            redlock.Redlock([OwnClient(server) for server in servers]), "r", ttl=TTL_SECONDS, renew=False, fencing=True
        )
    assert not any(server.get("r") for server in servers)


def test_fencing_with_overridden_get_unique_id(servers):
    class OwnKeys(redlock.Redlock):
        def get_unique_id(self):
            return "mine"

    with OwnKeys([server.url for server in servers]).mutex("r", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
        assert fences(servers).count(lease.token) >= 2


def test_concurrent_asyncio_leases_get_increasing_tokens(servers):
    async def main():
        dlm = AsyncRedlock([server.url for server in servers])
        tokens = []

        async def work():
            async with dlm.mutex("r", ttl=TTL_SECONDS, renew=False, fencing=True) as lease:
                tokens.append(lease.token)

        await asyncio.gather(*(work() for _ in range(20)))
        return tokens

    tokens = asyncio.run(main())
    assert tokens == sorted(set(tokens))
    assert len(tokens) == 20


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
def test_denied_time_raises_in_asyncio(servers):
    deny(servers, "-time")

    async def main():
        await atake(AsyncRedlock([server.url for server in servers]), "r", ttl=TTL_SECONDS, renew=False, fencing=True)

    with pytest.raises(FencingUnavailable):
        asyncio.run(main())


def test_nonstandard_crossslot_error_is_recognized(interface, scripted):
    def proxy(command):
        if command.name.startswith("EVAL") and command.words[2] == b"2":
            if b"{r}" not in command.words[4]:
                return b"-ERR 'EVAL' command keys must in same slot\r\n"
            return b"*3\r\n:1\r\n:1\r\n$1\r\n0\r\n"
        return b":1\r\n" if command.name.startswith(("EVAL", "DEL")) else None

    with interface.manager([scripted(proxy)]).mutex("r", fencing=True, timeout=0) as lease:
        assert lease.token
