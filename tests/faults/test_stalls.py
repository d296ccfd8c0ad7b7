"""Calls wait for an unresponsive server if the outcome depends on its reply.

See tests/compat/test_differential.py for the same behavior in `lock` and `unlock`.
"""

import threading

import pytest

from support.locks import TTL_MS, TTL_SECONDS, held


@pytest.mark.timing
@pytest.mark.parametrize("fencing", [False, True])
def test_lease_on_high_latency_server(interface, masters, make_proxy, fencing):
    servers = masters(1)
    proxy = make_proxy(servers[0])
    proxy.delay = 0.6
    with interface.manager([proxy]).mutex("r", ttl=TTL_SECONDS, timeout=0, fencing=fencing, renew=False) as lease:
        lease.extend(3 * TTL_SECONDS)
        assert servers[0].admin.pttl("r") > TTL_MS
    assert held(servers) == [None]


@pytest.mark.parametrize(
    "call", ["owned", *(pytest.param(call, marks=pytest.mark.slow) for call in ("locked", "status", "locks"))]
)
def test_query_survives_stall_of_only_server(interface, masters, call):
    (server,) = masters(1)
    dlm = interface.manager([server])
    with dlm.mutex("r", ttl=TTL_SECONDS) as lease:
        server.freeze()
        thaw = threading.Timer(0.8, server.thaw)
        thaw.start()
        try:
            assert lease.owned() if call == "owned" else getattr(dlm, call)("r")
        finally:
            thaw.join()
