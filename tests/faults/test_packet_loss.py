"""One server behind a router that drops packets, which the client's kernel then retransmits with backoff."""

from __future__ import annotations

import contextlib

import pytest

from support.locks import nothing_left
from support.network import CLIENT, Network, why_unavailable

pytestmark = [pytest.mark.one_python, pytest.mark.timing, pytest.mark.linux("network namespaces")]


@pytest.fixture
def network(kind):
    if reason := why_unavailable():
        pytest.skip(f"cannot create network namespaces: {reason}")
    with contextlib.ExitStack() as cleanup:
        yield Network(kind, cleanup)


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
