"""``locked()`` agrees with ``status()``, for a bounded number of commands."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import pytest

from redlock import AsyncRedlock, Redlock
from redlock.testing import MemoryServers
from support.clients import also_through_delegates, custom_client
from support.locks import TTL_SECONDS, manager, nothing_left, occupy
from support.servers import wait_until


def commands_of(server, call):
    """Count the commands that ``call`` sends, except for the test's own."""
    server.admin.config_resetstat()
    call()
    counts = {name.removeprefix("cmdstat_"): each["calls"] for name, each in server.admin.info("commandstats").items()}
    return {name: count for name, count in counts.items() if count and not name.startswith("config")}


@also_through_delegates
def test_locked_sees_every_permit(interface, masters, delegates):
    servers = masters(1)
    dlm = interface.manager(servers, delegates=delegates, prefix="app:")
    semaphore = dlm.semaphore("exports", 3, ttl=TTL_SECONDS)
    leases = {lease.name: lease for lease in [semaphore.acquire() for _ in range(3)]}
    assert dlm.locked("exports::rlpermit:1")
    leases.pop("exports").release()
    assert not dlm.locked("exports::rlpermit:1")
    for lease in leases.values():
        assert dlm.locked("exports")
        assert dlm.locked(lease.name)
        lease.release()
    nothing_left(servers)
    assert not dlm.locked("exports")


def test_locked_sees_last_permit_in_memory():
    servers = MemoryServers()
    for server in servers:
        server.set("exports::rlpermit:1000", "another", px=20_000)
    assert Redlock(servers).locked("exports")


def test_locked_sees_lock_whose_majority_includes_dead_server(servers):
    dlm = manager(servers)
    occupy(servers[:2])
    servers[0].kill()
    assert dlm.status("r")
    assert dlm.locked("r")
    assert dlm.mutex("r").locked()


def test_free_name_costs_one_more_command(masters):
    (server,) = masters(1)
    dlm = manager([server])
    assert not dlm.locked("r")
    reads = {"getrange": 1, "pttl": 1, "zcount": 1}
    assert commands_of(server, dlm.mutex("r").locked) == reads
    assert commands_of(server, lambda: dlm.locked("r")) == {**reads, "mget": 1}


def test_locked_reads_only_first_permit_without_mget(spawn, caplog):
    server = spawn("--rename-command", "MGET", "")
    dlm = manager([server])
    occupy([server])
    assert dlm.locked("r")
    assert commands_of(server, lambda: dlm.locked("free")) == {"getrange": 1, "pttl": 1, "zcount": 1}
    assert not caplog.records


def user_with(server, *rules):
    server.admin.execute_command("ACL", "SETUSER", "app", "on", ">secret", "+@all", *rules)
    return SimpleNamespace(url=f"redis://app:secret@{server.host}:{server.port}")


@also_through_delegates
@pytest.mark.parametrize("rules", [("~*", "-mget"), ("~r", "~r::rlqueue*")], ids=["command", "keys"])
def test_rejected_mget_is_no_outage(interface, masters, caplog, delegates, rules):
    (server,) = masters(1)
    dlm = interface.manager([user_with(server, *rules)], delegates=delegates)
    assert (dlm.locked("r"), dlm.status("r")) == (False, None)
    occupy([server], ttl=600_000)  # each query through a custom client takes seconds
    assert dlm.locked("r")
    assert dlm.status("r")
    assert (caplog.messages, dlm.stats().servers[0].errors) == ([], 0)


@pytest.mark.slow
def test_mget_across_slots_through_custom_client_is_no_outage(spawn, caplog):
    server = spawn("--cluster-enabled", "yes")
    server.admin.execute_command("CLUSTER", "ADDSLOTS", *range(16384))
    wait_until(lambda: b"cluster_state:ok" in server.admin.execute_command("CLUSTER", "INFO"))
    dlm = Redlock([custom_client(server, is_async=False)])
    occupy([server], ttl=600_000)
    assert dlm.locked("r")
    assert dlm.status("r")
    assert caplog.messages == []


def test_denied_keys_do_not_hide_permits_of_other_names(masters):
    (server,) = masters(1)
    dlm = manager([user_with(server, "~exports*", "~r")])
    occupy([server], "exports::rlpermit:2")
    assert not dlm.locked("r")
    assert dlm.locked("exports")


@pytest.mark.timing
def test_replies_to_thousands_of_calls_may_arrive_together(masters, make_proxy):
    network = make_proxy(masters(1)[0])

    async def main():
        async with AsyncRedlock([f"{network.url}?socket_timeout=60"]) as dlm:
            await dlm.locked("r")
            network.delay = 4  # longer than it takes to send all requests
            return await asyncio.gather(*(dlm.locked("r") for _ in range(3000)), return_exceptions=True)

    assert set(asyncio.run(main())) == {False}
