"""Simultaneous `lock()` callers that split the votes settle on a winner within their attempt."""

from __future__ import annotations

import contextlib
import math
import os
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from redlock import Redlock
from support.command import run_cli, urls
from support.locks import HANG_TIMEOUT, TTL_MS, held, occupy, with_long_timeout
from support.servers import wait_until

in_threads_and_asyncio = pytest.mark.parametrize("interface", ["threads", "asyncio"], indirect=True)


@pytest.fixture
def count_winners(make_proxy):
    """Return a function that calls `lock(servers)` once per running server, and lets each call win only that one."""

    def count(lock, servers, failing=()):
        routes = [[make_proxy(server) for server in servers] for _ in servers]
        proxies = [proxy for route in routes for proxy in route]

        def allow(sets):
            for proxy in proxies:
                proxy.allowed_sets = sets

        def is_first_round_over():
            if any(call.done() and call.result() for call in calls):
                return True  # a delayed SET arrived after another caller's rollback
            return not any(held(servers))

        allow(0)
        with ThreadPoolExecutor(len(routes)) as pool:
            calls = [pool.submit(lock, [with_long_timeout(each) for each in [*route, *failing]]) for route in routes]
            wait_until(lambda: all(proxy.sets for proxy in proxies), HANG_TIMEOUT)
            for zone, route in enumerate(routes):
                route[zone].allowed_sets = 1
                for distant in route[:zone] + route[zone + 1 :]:  # so that every parallel round splits the votes
                    distant.delay = distant.delay_requests = 0.03
            wait_until(lambda: all(held(servers)))
            assert len(set(held(servers))) == len(servers)
            allow(1)
            wait_until(is_first_round_over)
            allow(math.inf)
        return sum(bool(call.result()) for call in calls)

    return count


@in_threads_and_asyncio
@pytest.mark.parametrize("running, down", [(2, 0), (3, 0), (5, 0), (2, 1)])
def test_single_attempt_has_one_winner(interface, masters, count_winners, running, down):
    servers = masters(running + down)
    for server in servers[running:]:
        server.kill()

    def lock(route):
        return interface.manager(route, 1).lock("r", TTL_MS)

    assert count_winners(lock, servers[:running], servers[running:]) == 1


@in_threads_and_asyncio
def test_single_attempt_has_one_winner_if_server_is_out_of_memory(interface, servers, count_winners):
    *running, full = servers  # the last of three servers settles the splits of "r"
    full.admin.config_set("maxmemory", 1)
    assert count_winners(lambda route: interface.manager(route, 1).lock("r", TTL_MS), running, [full]) == 1


@in_threads_and_asyncio
def test_custom_lock_values_have_one_winner(interface, servers, count_winners):
    def lock(route):
        dlm = interface.manager(route, 1)
        dlm.get_unique_id = lambda: os.urandom(8).hex()
        return dlm.lock("r", TTL_MS)

    assert count_winners(lock, servers) == 1


@pytest.mark.parametrize("interface", ["asyncio"], indirect=True)
def test_custom_asyncio_clients_have_one_winner(interface, servers, count_winners):
    assert count_winners(lambda route: interface.manager(route, 1, delegates=True).lock("r", TTL_MS), servers) == 1


def test_cli_has_one_winner(servers, count_winners):
    def lock(route):
        code, _, _ = run_cli(*urls(route), "lock", "r", "60s", "--retry-count=0")
        return code == 0

    assert count_winners(lock, servers) == 1


@in_threads_and_asyncio
def test_held_lock_costs_one_round_per_attempt(interface, servers, make_proxy):
    proxies = [make_proxy(server) for server in servers]
    dlm = interface.manager(map(with_long_timeout, proxies), 3)
    occupy(servers)
    assert dlm.lock("r", TTL_MS) is False
    assert max(proxy.sets for proxy in proxies) <= 3


@in_threads_and_asyncio
def test_hooks_count_attempts_instead_of_rounds(interface, masters):
    servers = masters(2)
    occupy(servers[:1], "a")
    occupy(servers[1:], "c")
    calls = []
    dlm = interface.manager(map(with_long_timeout, servers), 3)
    dlm.hooks = [lambda call: contextlib.nullcontext(calls.append(call))]
    assert [dlm.lock("a", TTL_MS), dlm.lock("c", TTL_MS)] == [False, False]
    assert [call.attempts for call in calls] == [3, 3]


def test_mocks_see_one_round_per_attempt():
    clients = [mock.Mock(**{"set.return_value": vote}) for vote in (True, None, None)]
    assert Redlock(clients, 2, 0.01).lock("r", TTL_MS) is False
    for client in clients:
        assert [name for name, _, _ in client.method_calls] == ["set", "eval"] * 2
