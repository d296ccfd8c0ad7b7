"""Lock names and values in Redis: name prefixes, owner labels and forced release."""

from __future__ import annotations

import itertools
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest

from redlock import AsyncRedlock, LockContended, LockLost, QuorumUnavailable, Redlock
from support.clients import also_through_delegates
from support.locks import TTL, TTL_SECONDS, held, manager, nothing_left, take
from support.servers import wait_until

# -- names -------------------------------------------------------------------------------------------------------------


@also_through_delegates
@pytest.mark.parametrize("prefix", ["", "app:"])
def test_a_uuid_names_the_same_lock_as_its_text(interface, delegates, masters, prefix):
    (server,) = masters(1)
    dlm, name = interface.manager([server], delegates=delegates, prefix=prefix), uuid.uuid4()
    locks = [dlm.mutex(name), dlm.mutex([name, uuid.uuid4()]), dlm.semaphore(name, 1)]
    for lock in locks if delegates else [*locks, dlm.rwlock(name).read, dlm.rwlock(name).write]:
        with lock:
            assert server.get(f"{prefix}{name}")
            assert dlm.locked(name)
            assert dlm.status(name).name is name
    semaphore = dlm.semaphore(name, 2)
    leases = [semaphore.acquire(), semaphore.acquire()]
    assert {lease.name for lease in leases} == {str(name), f"{name}::rlpermit:2"}
    assert dlm.force_release(name)
    assert not dlm.status(name)
    for lease in leases:
        with pytest.raises(LockLost):
            lease.release()
    server.admin.set(f"{prefix}{name}", "another")
    with pytest.raises(LockContended, match=f"'{prefix}{name}'") as caught:
        take(dlm, name, timeout=0)
    assert caught.value.name is name


def test_a_decorator_accepts_a_uuid_as_its_name(masters):
    (server,) = masters(1)
    dlm, name = manager([server]), uuid.uuid4()
    assert dlm.mutex(name)(server.keys)() == dlm.skip_if_locked(name)(server.keys)() == {str(name).encode()}
    assert dlm.mutex(name, per=lambda: 7)(server.keys)() == {f"{name}:7".encode()}


@pytest.mark.parametrize(
    "name, error, text",
    [
        ("", ValueError, "name must not be empty"),
        (b"", ValueError, "name must not be empty"),
        (memoryview(b""), ValueError, "name must not be empty"),
        (None, TypeError, "name must be .* UUID, not NoneType"),
    ],
)
def test_an_empty_name_is_rejected(interface, masters, name, error, text):
    dlm = interface.manager(masters(1), prefix="app:")
    for call in (
        *(dlm.mutex, dlm.rwlock, dlm.skip_if_locked, dlm.locked, dlm.status, dlm.force_release),
        lambda name: dlm.mutex(["a", name]),
        lambda name: dlm.mutex(name, per=str),
        lambda name: dlm.semaphore(name, 2),
    ):
        with pytest.raises(error, match=text):
            call(name)


def test_lock_keeps_the_names_of_redlock_py(interface, masters):
    dlm = interface.manager(masters(1))
    assert dlm.lock("", TTL)
    with pytest.raises(TypeError, match="not UUID"):
        dlm.lock(uuid.uuid4(), TTL)


# -- owner -------------------------------------------------------------------------------------------------------------


@also_through_delegates
def test_each_acquire_with_an_owner_has_its_own_key(interface, delegates, servers):
    """Otherwise the release of one attempt could delete the lock of the next."""

    dlm = interface.manager(servers, delegates=delegates)
    keys = set()
    for _ in range(3):
        lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False, owner="me")
        keys.add(lease.key)
        lease.release()
    assert len(keys) == 3


@pytest.mark.parametrize(
    "owner, kind, text",
    [
        ("", ValueError, "not ''"),
        ("a\nb", ValueError, "printable"),
        ("x" * 257, ValueError, "256 bytes"),
        (b"worker", TypeError, "must be a str, not bytes"),
    ],
)
@pytest.mark.parametrize("make", [Redlock, AsyncRedlock])
def test_an_invalid_owner_is_rejected(make, owner, kind, text):
    with pytest.raises(kind, match=text):
        make(["redis://h"]).mutex("r", owner=owner)


@also_through_delegates
def test_a_mutex_excludes_callers_whose_get_unique_id_repeats(interface, delegates, servers):
    """If they shared a key, the release after a refused try would delete the holder's lock."""

    dlm = interface.manager(servers, delegates=delegates)
    dlm.get_unique_id = lambda: "host:1"
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    other = manager(servers)
    other.get_unique_id = dlm.get_unique_id
    for _ in range(2):
        with pytest.raises(LockContended), other.mutex("r", timeout=0):
            pass
    assert not other.lock("r", TTL)
    lease.release()
    nothing_left(servers)


def test_a_mutex_waits_in_the_queue_although_get_unique_id_is_overridden(masters):
    (server,) = masters(1)
    dlm = manager([server])
    dlm.get_unique_id = lambda: "host:1"
    with ThreadPoolExecutor() as threads, manager([server]).mutex("r"):
        waiter = threads.submit(lambda: take(dlm, "r", timeout=TTL_SECONDS).release())
        wait_until(lambda: server.keys() - {b"r"}, what="the key of the queue")
    waiter.result()


@pytest.mark.parametrize("interface", ["asyncio"], indirect=True)
def test_asyncio_manager_uses_the_keys_of_an_overridden_get_unique_id(interface, masters):
    class Own(AsyncRedlock):
        def get_unique_id(self):
            self.made = getattr(self, "made", 0) + 1
            return f"key-{self.made}"

    servers = masters(3)
    for server in servers:
        server.admin.set("taken", "another", px=TTL)

    dlm = interface.manager(servers)
    dlm.__class__ = Own
    lock = dlm.lock("r", TTL)
    assert lock.key == "key-1"
    assert b"key-1" in held(servers)
    assert not dlm.lock("taken", TTL)
    assert dlm.made == 1 + dlm.retry_count
    dlm.unlock(lock)
    wait_until(lambda: held(servers) == [None] * 3)


# -- prefix ------------------------------------------------------------------------------------------------------------


@also_through_delegates
def test_prefix_is_added_to_names_in_redis_only(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates, prefix="app:")
    lock = dlm.lock("r", TTL)
    assert lock.resource == "r"
    assert held(servers, "app:r").count(lock.key) >= 2
    assert held(servers, "r") == [None] * 3
    assert dlm.locked("r")
    assert dlm.extend(lock, TTL).resource == "r"
    dlm.unlock(lock)
    lease = take(dlm, ["a", "b"], ttl=TTL_SECONDS, renew=False)
    assert held(servers, "app:a").count(lease.key) >= 2
    lease.extend()
    lease.release()
    nothing_left(servers)


def test_a_subclass_may_set_the_prefix(servers):
    class App(Redlock):
        prefix = "app:"

    lock = App([server.url for server in servers]).lock("r", TTL)
    assert lock.key in held(servers, "app:r")


@pytest.mark.parametrize("make", [Redlock, AsyncRedlock])
def test_a_prefix_of_the_wrong_type_is_rejected(make):
    with pytest.raises(TypeError, match=r"prefix must be str.* not list"):
        make(["redis://h"], prefix=["app"])


# -- force_release -----------------------------------------------------------------------------------------------------


@also_through_delegates
def test_a_lock_of_a_dead_holder_can_be_released_by_anyone(interface, delegates, servers):
    manager(servers).lock("r", TTL)
    wait_until(lambda: None not in held(servers))

    dlm = interface.manager(servers, delegates=delegates)
    assert dlm.force_release("r") is True
    assert dlm.force_release("r") is False
    nothing_left(servers)


@also_through_delegates
def test_a_forced_release_returns_when_a_slow_server_has_released_the_lock_too(
    interface, delegates, servers, through, caplog
):
    manager(servers).lock("r", TTL)
    wait_until(lambda: None not in held(servers))
    slow = through(servers[2])
    slow.delay_requests = 0.02

    dlm = interface.manager([*servers[:2], slow], delegates=delegates)
    assert dlm.force_release("r")
    keys = held(servers)
    assert keys[:2] == [None] * 2
    # A pause of the machine can make the slow server miss its timeout. Then the call rightly goes on without it.
    assert keys[2] is None or " timed out; it cannot grant locks" in caplog.text


def test_a_forced_release_spares_a_successor_with_the_same_key(masters):
    (server,) = masters(1)
    successors = [manager([server]).lock("r", TTL).key]

    class Overtaken(Redlock):
        def unlock_instance(self, client, resource, val):
            super().unlock_instance(client, resource, val)
            if successors:
                assert server.admin.set("r", successors.pop(), px=TTL, nx=True)

    assert Overtaken([server.url]).force_release("r")
    assert not successors
    assert server.get("r")


@pytest.mark.parametrize("failures, is_left", [(1, False), (100, True)])
def test_a_forced_release_of_a_lease_is_repeated_and_warns_if_it_has_no_effect(masters, caplog, failures, is_left):
    (server,) = masters(1)
    lease, calls = take(manager([server]), "r", renew=False), itertools.count()

    class Unreliable(Redlock):
        def unlock_instance(self, client, resource, val):
            if next(calls) >= failures:
                super().unlock_instance(client, resource, val)

    assert Unreliable([server.url]).force_release("r")
    assert server.get("r") == (lease.key if is_left else None)
    assert ("still has the same lock value" in caplog.text) == is_left


@also_through_delegates
def test_extend_raises_lock_lost_after_a_forced_release(interface, delegates, servers):
    dlm = interface.manager(servers, delegates=delegates)
    lease = take(dlm, "r", ttl=TTL_SECONDS, renew=False)
    wait_until(lambda: None not in held(servers))
    assert manager(servers).force_release("r")
    with pytest.raises(LockLost):
        lease.extend()
    with pytest.raises(LockLost):
        lease.release()
    nothing_left(servers)


@pytest.mark.timing
def test_renewal_does_not_restore_a_lock_after_a_forced_release(servers):
    with pytest.raises(LockLost), manager(servers).mutex("r", ttl=0.6) as lease:
        wait_until(lambda: None not in held(servers), what="every master has it")
        assert manager(servers).force_release("r")
        assert lease.lost.wait(10)
        assert held(servers) == [None] * 3


@also_through_delegates
def test_force_release_without_a_quorum_raises_quorum_unavailable(interface, delegates, servers):
    manager(servers).lock("r", TTL)
    for server in servers[1:]:
        server.kill()

    dlm = interface.manager(servers, delegates=delegates)
    with pytest.raises(QuorumUnavailable):
        dlm.force_release("r")
