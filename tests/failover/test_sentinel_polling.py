"""A holder that cannot subscribe to its sentinel polls that sentinel, and no other."""

from __future__ import annotations

import time

import pytest

from redlock import LockLost, Redlock
from support.locks import HANG_TIMEOUT, take
from support.proxy import Mode
from support.restarts import LONG_TTL, RESTART, grace_periods, lock_once
from support.scripted import address_of
from support.servers import wait_until
from support.topology import SERVICE

POLLING_TIME = 1.0  # seconds in which a holder would poll several times


def url_of(*sentinels):
    return f"redis+sentinel://{','.join(f'{each.host}:{each.port}' for each in sentinels)}/{SERVICE}"


def naming(master, unknown="SUBSCRIBE"):
    """The script of a sentinel that names this master, and lacks one of the commands that a subscription needs."""
    replies = {"SENTINEL": address_of(master), unknown: b"-ERR unknown command '%b'\r\n" % unknown.encode()}
    return lambda command: replies.get(command.name)


def queries(sentinel):
    return [command for command in sentinel.named("SENTINEL") if command.words[1] != b"MASTER"]


@pytest.mark.parametrize("unknown", ["SUBSCRIBE", pytest.param("HELLO", marks=pytest.mark.slow)])
def test_holder_follows_each_failover(interface, scripted, servers, unknown):
    sentinel = scripted(naming(servers[0], unknown))
    dlm = interface.redlock([url_of(sentinel)])
    lease = take(dlm, ttl=LONG_TTL)
    for promoted in servers[1:]:
        sentinel.script = naming(promoted, unknown)
        wait_until(lambda: promoted.get("r") == lease.key, what="the restored key")  # noqa: B023 - called right here
    with pytest.raises(LockLost, match=RESTART):
        lease.release()


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["stall", "restart"])
def test_fault_of_polled_sentinel_does_not_lead_to_lagging_one(scripted, masters, make_proxy, caplog, fault):
    master, former = masters(2)
    sentinel, lagging = scripted(naming(master)), scripted(naming(former))
    network = make_proxy(sentinel)
    lagging.script = lambda _: b"-ERR not ready\r\n"  # so that it cannot win the first race on a busy machine
    dlm = Redlock([url_of(network, lagging)])
    with dlm.mutex("r", ttl=LONG_TTL) as lease:
        lagging.script = naming(former)
        if fault == "stall":
            network.mode = Mode.SWALLOW
        else:
            network.refuse()
            network.reset()
        time.sleep(1.5)
        network.mode = Mode.PASS
        network.accept()
        polls = len(sentinel.named("SENTINEL"))
        wait_until(lambda: len(sentinel.named("SENTINEL")) > polls + 2, what="more polls")
        assert not lease.lost
        lagging.script = lambda _: b"-ERR not ready\r\n"
    lock_once(dlm)
    assert (former.connections(), grace_periods(caplog)) == ([], 0)


@pytest.mark.slow
def test_polling_needs_one_connection_and_ends_with_the_last_lease(scripted, masters):
    sentinel = scripted(naming(*masters(1)))
    dlm = Redlock([f"{url_of(sentinel)}?socket_timeout={HANG_TIMEOUT}"])

    def is_quiet():
        before = len(sentinel.commands)
        time.sleep(POLLING_TIME)
        return len(sentinel.commands) == before

    with dlm.mutex("a", ttl=LONG_TTL), dlm.mutex("b", ttl=LONG_TTL):
        before = len(queries(sentinel))
        wait_until(lambda: len(queries(sentinel)) >= before + 4, what="several polls")
        polls = queries(sentinel)[-3:]
    assert len({poll.connection for poll in polls}) == 1
    assert polls[2].at - polls[0].at > 0.5
    wait_until(is_quiet, what="the end of the polling")


@pytest.mark.timing
def test_renewal_shares_the_polled_connection(scripted, masters):
    """A sentinel at its connection limit would reject another."""
    sentinel = scripted(naming(*masters(1)))
    dlm = Redlock([url_of(sentinel)])
    with dlm.mutex("r", ttl=6):
        wait_until(lambda: dlm.stats().extended)
        assert sentinel.connections == 2, "the caller's and the driver's"


@pytest.mark.timing
def test_subscribed_holder_does_not_poll(sentinel_group, make_proxy):
    network = make_proxy(sentinel_group.sentinels[0])
    with Redlock([url_of(network)]).mutex("r", ttl=LONG_TTL):
        sent = network.sent
        time.sleep(POLLING_TIME)
        assert network.sent == sent
