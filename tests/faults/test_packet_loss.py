"""One server behind a router that drops packets, which the client's kernel then retransmits with backoff."""

from __future__ import annotations

import contextlib
import time

import pytest

from support.locks import nothing_left
from support.network import CLIENT, SERVER, Network, why_unavailable
from support.servers import wait_until

pytestmark = [pytest.mark.timing, pytest.mark.linux("network namespaces")]

# In seconds. A replacement connection opens soon after this, but the kernel retransmits the old command a second later.
SHORT_OUTAGE = 1.8


@pytest.fixture
def network(kind):
    if reason := why_unavailable():
        pytest.skip(f"cannot create network namespaces: {reason}")
    with contextlib.ExitStack() as cleanup:
        yield Network(kind, cleanup)


@pytest.mark.parametrize("call", ["lock", "mutex", "asyncio"])
def test_lost_set_does_not_arrive_after_release(network, call):
    source = """
        import asyncio
        from redlock import AsyncRedlock

        dlm, adlm, loop = Redlock(sys.argv[1:2]), AsyncRedlock(sys.argv[1:2]), asyncio.new_event_loop()
        calls = {
            "lock": lambda: dlm.unlock(dlm.lock("r", 60_000)),
            "mutex": lambda: take(dlm, ttl=60).release(),
            "asyncio": lambda: loop.run_until_complete(loop.run_until_complete(atake(adlm, ttl=60)).release()),
        }
        while hear():
            calls[sys.argv[2]]()
            say("released")
    """
    with network.program(source, call) as program:
        program.say("connect")
        assert program.hear() == "released"
        with network.dropping_packets_to(SERVER, CLIENT):
            program.say("lock")
            time.sleep(SHORT_OUTAGE)
        assert program.hear() == "released"
        network.wait_for_retransmissions()
        nothing_left([network.server])


def test_replaced_connection_frees_slot_on_server(network):
    source = """
        dlm = Redlock(sys.argv[1:])
        while hear():
            dlm.unlock(dlm.lock("r", 60_000))
            say("released")
    """
    with network.program(source) as program:
        program.say("connect")
        assert program.hear() == "released"
        (old,) = network.server.connections()
        with network.dropping_packets_to(SERVER, CLIENT):
            program.say("lock")
            time.sleep(SHORT_OUTAGE)
        assert program.hear() == "released"
        wait_until(lambda: old["id"] not in [each["id"] for each in network.server.connections()])
        assert len(network.server.connections()) == 1


def test_lost_set_of_canceled_call_does_not_arrive_later(network):
    """The canceled call's release is queued behind its SET. Another call keeps the connection from timing out."""
    source = """
        import asyncio, contextlib
        from redlock import AsyncRedlock

        async def main():
            adlm = AsyncRedlock(sys.argv[1:])
            other = await adlm.lock("other", 60_000)
            say("connected"), hear()
            canceled = asyncio.create_task(adlm.lock("r", 60_000))
            asyncio.get_running_loop().call_later(1, canceled.cancel)
            await asyncio.sleep(0.45)
            await adlm.unlock(other)
            say(canceled.cancelled())
            await asyncio.to_thread(hear)

        asyncio.run(main())
    """
    with network.program(source) as program:
        assert program.hear() == "connected"
        with network.dropping_packets_to(SERVER, CLIENT):
            program.say()
            time.sleep(SHORT_OUTAGE)
        assert program.hear() == "True"
        network.wait_for_retransmissions()
        nothing_left([network.server])


def test_withdrawal_arrives_after_exit_if_only_replies_are_lost(network):
    """No other connection can carry the release, so the kernel must keep retransmitting it on the closed socket."""
    source = """
        dlm = Redlock(sys.argv[1:])
        dlm.unlock(dlm.lock("r", 60_000))
        say("connected"), hear()
        say(dlm.lock("r", 60_000))
    """
    with network.program(source) as program:
        assert program.hear() == "connected"
        with network.dropping_packets_to(CLIENT):
            program.say()
            assert program.finish() == (0, "False\n", "")
            assert network.server.info("cmdstat_set")["calls"] == 2
        network.wait_for_retransmissions()
        nothing_left([network.server])


def test_first_call_after_long_outage_succeeds(network):
    """Linux retransmits a SYN after 7 s, and then not before 11 s."""
    source = """
        dlm = Redlock(sys.argv[1:], 1)
        while hear():
            say(bool(dlm.lock("r", 1000)))
    """
    with network.program(source) as program:
        with network.dropping_packets_to(SERVER, CLIENT):
            program.say("lock")
            assert program.hear() == "False"
            time.sleep(7.5)
        program.say("lock")
        assert program.hear() == "True"
