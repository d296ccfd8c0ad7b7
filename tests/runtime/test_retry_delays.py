"""`lock()` sleeps in its caller, without a connection, a descriptor or a thread of its own."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from redlock import AsyncRedlock, Redlock
from support.locks import TTL_MS, occupy, with_long_timeout
from support.programs import Program, run
from support.proxy import Mode
from support.servers import wait_until


@pytest.fixture
def server(server):
    """A server on which `r` is held."""
    occupy([server], ttl=300_000)
    return server


@pytest.mark.linux("counts threads in /proc")
def test_retries_use_one_connection_and_no_thread(server, make_proxy):
    proxy = make_proxy(server)
    source = """
    say(Redlock(sys.argv[1:], 5, 0.01).lock("r", 20_000), len(os.listdir("/proc/self/task")))
    """
    assert run(source, with_long_timeout(proxy).url) == "False 1\n"
    assert (proxy.sets, len(proxy.links)) == (5, 1)


def test_waiting_threads_need_no_more_connections(server, make_proxy):
    """Only concurrent attempts need a connection each. These threads attempt one at a time, and then sleep."""
    proxy = make_proxy(server)
    source = """
    dlm = Redlock(sys.argv[1:], 2, 600)
    for count in range(1, 51):
        threading.Thread(target=dlm.lock, args=("r", 20_000), daemon=True).start()
        while dlm.stats().waiting < count:
            time.sleep(0.001)
    say("waiting")
    hear()
    """
    with Program(source, with_long_timeout(proxy).url) as program:
        assert program.hear() == "waiting"
        assert 1 <= sum(link.open for link in proxy.links) <= 2  # a second one replaces a connection that stalls


@pytest.mark.parametrize("has_custom_values", [False, True])
@pytest.mark.timing
def test_retries_get_past_lost_handshake(server, make_proxy, has_custom_values):
    proxy = make_proxy(server)
    proxy.mode = Mode.SWALLOW
    dlm = Redlock([f"{proxy.url}?socket_connect_timeout=600"], 20, 0.2)
    if has_custom_values:
        dlm.get_unique_id = lambda: os.urandom(8)
    with ThreadPoolExecutor() as pool:
        call = pool.submit(dlm.lock, "free", 1000)
        wait_until(lambda: proxy.sent)
        proxy.forget()
        proxy.mode = Mode.PASS
    assert call.result()


def test_no_attempt_starts_during_signal_handler(server):
    source = """
    dlm = Redlock(sys.argv[1:], 10_000, 0.05)

    def clean_up(number, _):
        say("cleaning up")
        hear()
        time.sleep(0.3)
        signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(number)

    def terminate_once_waiting():
        while not dlm.stats().waiting:
            time.sleep(0.001)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGTERM)

    signal.signal(signal.SIGTERM, clean_up)
    threading.Thread(target=terminate_once_waiting).start()
    dlm.lock("r", 20_000)
    """
    with Program(source, server.url) as program:
        assert program.hear() == "cleaning up"
        server.admin.ping()  # an attempt that was already sent is refused first
        server.admin.delete("r")
        program.say()
        assert program.finish()[0] == -signal.SIGTERM
    assert server.get("r") is None


def test_interrupted_call_stops_counting_as_waiting(server):
    source = """
    dlm = Redlock(sys.argv[1:], 2, 600)

    def interrupt_once_waiting():
        while not dlm.stats().waiting:
            time.sleep(0.001)
        os.kill(os.getpid(), signal.SIGINT)

    threading.Thread(target=interrupt_once_waiting).start()
    try:
        dlm.lock("r", 20_000)
    except KeyboardInterrupt:
        say(dlm.stats().waiting)
    """
    assert run(source, with_long_timeout(server).url) == "0\n"


@pytest.mark.parametrize("max_connections", [100, 1], ids=["own connection", "through the driver"])
def test_no_attempt_starts_while_loop_is_blocked(server, timed, max_connections):
    async def main():
        adlm = AsyncRedlock([f"{server.url}?max_connections={max_connections}"], 2, 0.3 if timed else 600)
        call = asyncio.ensure_future(adlm.lock("r", TTL_MS))
        while not adlm.stats().waiting:  # noqa: ASYNC110 - there is no event for this
            await asyncio.sleep(0.001)
        await asyncio.sleep(0.02)
        server.admin.delete("r")
        if timed:
            time.sleep(0.5)  # noqa: ASYNC251 - blocks the loop on purpose
        assert server.get("r") is None
        call.cancel()
        await asyncio.wait([call])
        assert call.cancelled()
        assert adlm.stats().waiting == 0

    asyncio.run(main())


def test_mocks_sleep_for_exactly_retry_delay():
    client = mock.Mock(**{"set.return_value": None})
    with mock.patch("time.sleep") as sleep:
        assert Redlock([client], 3, 7.5).lock("r", TTL_MS) is False
    assert sleep.call_args_list.count(mock.call(7.5)) == 3
