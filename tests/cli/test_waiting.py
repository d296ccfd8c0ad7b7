"""The CLI reports every wait, and fails immediately when waiting cannot help."""

from __future__ import annotations

import json
import select
import time

import pytest

from support.command import command, run_cli, urls
from support.locks import occupy
from support.servers import wait_until

WAITS = {"lock": ["lock", "r", "20s", "--retry-count=-1"], "run": ["run", "r", "--wait=forever", "--", "true"]}
CAUSES = {"kill": "Redis at 127.0.0.1:{}/0: ", "freeze": "Redis at 127.0.0.1:{}/0 timed out"}
LIMIT = 1.5  # the guaranteed second, plus a margin for a busy machine

pytestmark = pytest.mark.parametrize("words", WAITS.values(), ids=list(WAITS))


def next_line(process, timeout):
    assert select.select([process.stderr], [], [], timeout)[0], f"nothing on stderr within {timeout} s"
    return process.stderr.readline()


def check_warning(line, failed, fault):
    assert line.startswith("warning: ")
    assert line.endswith("; still waiting for lock 'r'\n")
    for server in failed:
        assert CAUSES[fault].format(server.port) in line


@pytest.mark.timing
@pytest.mark.parametrize("fault", CAUSES)
def test_outage_at_start_of_wait_is_reported(masters, words, fault):
    servers = masters(3)
    for server in servers[:2]:
        getattr(server, fault)()
    connections = servers[2].info("total_connections_received")
    with command(*urls(servers), "--quiet", *words) as waiting:
        # The time that Python needs to start does not count.
        wait_until(lambda: servers[2].info("total_connections_received") > connections, 60)
        check_warning(next_line(waiting, LIMIT), servers[:2], fault)
        for server in servers[:2]:
            server.start() if fault == "kill" else server.thaw()
        assert waiting.wait(timeout=60) == 0


@pytest.mark.timing
@pytest.mark.parametrize("fault", CAUSES)
def test_outage_during_wait_is_reported(masters, words, fault):
    servers = masters(3)
    occupy(servers, ttl=60_000)
    with command(*urls(servers), *words) as waiting:
        assert next_line(waiting, 60) == "r: the lock is already held; waiting\n"
        time.sleep(1)
        for server in servers[:2]:
            getattr(server, fault)()
        # An idle waiter polls the servers only once a second, so it may notice a freeze that much later.
        check_warning(next_line(waiting, LIMIT + (fault == "freeze")), servers[:2], fault)
        assert waiting.poll() is None
        waiting.terminate()


@pytest.mark.slow
def test_json_outage_warning(words):
    with command("--json", "--redis=redis://127.0.0.1:1", *words) as waiting:
        assert json.loads(next_line(waiting, 60))["warning"].endswith("; still waiting for lock 'r'")
        waiting.terminate()


@pytest.mark.parametrize("credentials", [pytest.param("", marks=pytest.mark.slow), ":wrong@"])
def test_authentication_failure_exits_3_without_waiting(spawn, words, credentials):
    servers = [spawn(password="secret"), spawn(password="secret"), spawn()]
    given = [f"redis://{credentials}127.0.0.1:{server.port}" for server in servers[:2]] + [servers[2].url]
    code, out, err = run_cli(*words, env={"REDLOCK_URLS": " ".join(given)})
    assert (code, out) == (3, "")
    outage = "cannot use a majority of the Redis servers"
    message = f"r: {outage}; the command was not run" if words[0] == "run" else outage
    assert err.startswith(f"error: {message}\n")
    assert err.count("WRONGPASS" if credentials else "NOAUTH") == 2
    assert "still waiting" not in err
