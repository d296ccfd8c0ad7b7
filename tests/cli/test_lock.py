"""`redlock lock` and `redlock unlock`, mostly run as a separate process."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time

import pytest

import redlock
from redlock.cli import main, parser
from redlock.cli.servers import create_manager
from support.command import WORDS, Command, command, environment, run_cli, urls
from support.locks import HANG_TIMEOUT, held, nothing_left
from support.scripted import NIL
from support.servers import wait_until

TTL_MS = "300000"  # outlasts many process startups on a busy machine


def test_lock_prints_key_that_unlock_accepts(masters):
    servers = masters(3)
    code, out, err = run_cli(*urls(servers), "lock", "r", TTL_MS)
    assert (code, err) == (0, "ok\n")
    assert re.fullmatch(r"[A-Za-z0-9]{22}\n", out)
    key = out.strip()
    assert held(servers).count(key.encode()) >= 2
    assert run_cli(*urls(servers), "unlock", "r", key) == (0, "", "ok\n")
    nothing_left(servers)


@pytest.mark.slow
def test_quiet_hides_conflicts_but_not_errors(masters):
    servers = masters(3)
    code, out, err = run_cli(*urls(servers), "--quiet", "lock", "r", TTL_MS)
    assert (code, len(out), err) == (0, 23, "")
    assert run_cli(*urls(servers), "--quiet", "lock", "r", TTL_MS, "--retry-count=0") == (1, "", "")
    assert run_cli(*urls(servers), "--quiet", "run", "r", "--", "echo", "no") == (75, "", "")
    lost = "failed: no server held the lock with the given KEY\n"
    assert run_cli(*urls(servers), "--quiet", "unlock", "r", "wrong") == (1, "", lost)
    servers[0].kill()
    servers[1].kill()
    # For a held lock, one "refused" vote and one error would decide the attempt, which then counts as a conflict.
    for words in (
        ["lock", "free", TTL_MS, "--retry-count=0"],
        ["run", "free", "--", "echo", "no"],
        ["unlock", "r", out.strip()],
    ):
        code, out, err = run_cli(*urls(servers), "--quiet", *words)
        assert (code, out) == (3, "")
        outage = "cannot use a majority of the Redis servers"
        message = f"free: {outage}; the command was not run" if words[0] == "run" else outage
        assert err.startswith(f"error: {message}\n  127.0.0.1:")
    code, out, err = run_cli("--quiet", "--redis", "http://h", "lock", "r", TTL_MS)
    assert (code, out) == (2, "")
    assert err.startswith("error: ")


def test_lock_conflict_exits_1(masters, run):
    servers = masters(3)
    assert run(*urls(servers), "lock", "r", TTL_MS)[0] == 0
    assert run(*urls(servers), "lock", "r", TTL_MS, "--retry-count=1", "--retry-delay=10") == (1, "", "failed\n")


@pytest.mark.parametrize(
    "words", [["lock", "r", TTL_MS, "--retry-count=0"], pytest.param(["unlock", "r", "key"], marks=pytest.mark.slow)]
)
def test_outage_exits_3_and_lists_servers(masters, words):
    servers = masters(3)
    for server in servers[:2]:
        server.kill()
    code, out, err = run_cli(*urls(servers), *words)
    assert (code, out) == (3, "")
    lines = err.splitlines()
    assert lines[0] == "error: cannot use a majority of the Redis servers"
    assert [line.split(": ")[0].strip() for line in lines[1:]] == [f"127.0.0.1:{server.port}/0" for server in servers]
    assert len(lines) == 4
    nothing_left(servers[2:])


def test_lock_and_unlock_tolerate_dead_minority(masters):
    servers = masters(3)
    servers[0].kill()
    code, out, err = run_cli(*urls(servers), "lock", "r", TTL_MS)
    assert (code, err) == (0, "ok\n")
    assert run_cli(*urls(servers), "unlock", "r", out.strip()) == (0, "", "ok\n")
    nothing_left(servers[1:])


@pytest.mark.slow
def test_lock_names_are_locale_independent(masters):
    """Otherwise two machines could hold the same lock."""
    (server,) = masters(1)
    ascii_only = {"LC_ALL": "C", "PYTHONCOERCECLOCALE": "0", "PYTHONUTF8": "0"}
    assert run_cli(*urls([server]), "lock", "Zähler", TTL_MS, env=ascii_only)[0] == 0
    assert server.keys() == {"Zähler".encode()}
    assert run_cli(*urls([server]), "lock", "Zähler", TTL_MS, "--retry-count=0") == (1, "", "failed\n")


@pytest.mark.parametrize("key", ["wrong", "b'wrong'"])
def test_unlock_with_wrong_key_exits_1(masters, key, run):
    servers = masters(3)
    _, out, _ = run(*urls(servers), "lock", "r", TTL_MS)
    assert run(*urls(servers), "unlock", "r", key) == (
        1,
        "",
        "failed: no server held the lock with the given KEY\n",
    )
    assert held(servers).count(out.strip().encode()) >= 2


@pytest.mark.parametrize("separator", [" ", ",", "\n", ", \n"])
def test_urls_from_environment(masters, separator, run):
    servers = masters(3)
    env = {"REDLOCK_URLS": separator.join(server.url for server in servers)}
    code, out, _ = run("lock", "r", TTL_MS, env=env)
    assert code == 0
    assert held(servers).count(out.strip().encode()) >= 2
    assert run("unlock", "r", out.strip(), env=env)[0] == 0
    nothing_left(servers)


@pytest.mark.parametrize("scheme", ["redis", "rediss", "valkey", "valkeys"])
def test_sentinel_url_is_not_split_at_commas(scheme, run):
    env = {"REDLOCK_URLS": f"{scheme}+sentinel://127.0.0.1:1,127.0.0.1:2/service,{scheme}://127.0.0.1:3"}
    code, out, _ = run("--json", "status", "r", env=env)
    names = [each["server"] for each in json.loads(out)["replies"]]
    assert (code, names) == (3, ["sentinel(service)@127.0.0.1:1,127.0.0.1:2/0", "127.0.0.1:3/0"])


def test_restart_guard_is_converted_to_seconds():
    options = parser.build().parse_args(["--redis=redis://h", "lock", "r", TTL_MS, "--restart-guard=1500ms"])
    assert (
        create_manager(options)._redlock_state.guards
        == redlock.Redlock(["redis://h"], restart_guard=1.5)._redlock_state.guards
    )


def test_redis_option_overrides_environment(masters, run):
    servers = masters(2)
    assert run(*urls(servers[:1]), "lock", "r", TTL_MS, env={"REDLOCK_URLS": servers[1].url})[0] == 0
    assert [server.keys() for server in servers] == [{b"r"}, set()]


@pytest.mark.parametrize("words", [["lock", "r", TTL_MS], ["run", "r", "--", "echo", "no"], ["doctor"]])
def test_no_servers_is_usage_error(words, run):
    """Otherwise a cron job without its environment would run on each machine, with a lock on its own localhost."""
    code, out, err = run(*words)
    assert (code, out) == (2, "")
    assert err == "error: no servers configured: set REDLOCK_URLS, or pass --redis URL or --urls-file FILE\n"


@pytest.mark.parametrize("empty", ["", "  ", " , "])
def test_empty_redlock_urls_is_usage_error(empty, run):
    code, out, err = run("lock", "r", TTL_MS, env={"REDLOCK_URLS": empty})
    assert (code, out) == (2, "")
    assert err == "error: REDLOCK_URLS is set but contains no URLs\n"


@pytest.mark.parametrize(
    "second",
    ["redis://127.0.0.1:{}/1", pytest.param("redis://localhost:{}", marks=pytest.mark.slow)],
    ids=["databases", "names"],
)
def test_duplicate_server_warns_once(masters, second):
    (server,) = masters(1)
    words = ["--redis", server.url, "--redis", second.format(server.port), "lock", "r", TTL_MS]
    warnings = [line for line in run_cli(*words)[2].splitlines() if line.startswith("warning: ")]
    assert len(warnings) == 1
    assert f"127.0.0.1:{server.port}" in warnings[0]


def test_retry_count_0_makes_one_attempt(scripted, run):
    server = scripted(lambda command: NIL if command.name == "SET" else None)
    assert run("--redis", server.url, "lock", "r", TTL_MS, "--retry-count=0", "--retry-delay=1")[0] == 1
    assert len(server.named("SET")) == 1


@pytest.mark.timing
def test_retry_delay_follows_each_attempt(scripted, run):
    server = scripted(lambda command: NIL if command.name == "SET" else None)
    start = time.monotonic()
    assert run("--redis", server.url, "lock", "r", TTL_MS, "--retry-count=2", "--retry-delay=500")[0] == 1
    assert 1.5 <= time.monotonic() - start < 2
    assert len(server.named("SET")) == 3
    assert not server.named("PTTL")


def test_negative_retry_count_waits_forever(masters, run):
    servers = masters(3)
    _, out, _ = run(*urls(servers), "lock", "r", TTL_MS)
    with command(*urls(servers), "lock", "r", TTL_MS, "--retry-count=-1", "--retry-delay=10") as waiting:
        assert waiting.stderr.readline() == "r: the lock is already held; waiting\n"
        run(*urls(servers), "unlock", "r", out.strip())
        key, err = waiting.communicate(timeout=60)
    assert (waiting.returncode, err) == (0, "ok\n")
    assert held(servers).count(key.strip().encode()) >= 2


@pytest.mark.slow
def test_unlimited_retries_survive_outage(masters):
    (server,) = masters(1)
    server.kill()
    with command(*urls([server]), "lock", "r", TTL_MS, "--retry-count", "-1", "--retry-delay=10") as waiting:
        assert waiting.stderr.readline().endswith("; still waiting for lock 'r'\n")
        server.start()
        key, err = waiting.communicate(timeout=60)
    assert (waiting.returncode, err) == (0, "ok\n")
    assert held([server]) == [key.strip().encode()]


def test_ctrl_c_interrupts_wait(scripted):
    server = scripted(lambda command: NIL if command.name == "SET" else None)
    with command("--redis", server.url, "lock", "r", TTL_MS, "--retry-count=-1", "--retry-delay=60000") as waiting:
        assert waiting.stderr.readline() == "r: the lock is already held; waiting\n"
        start = time.monotonic()
        waiting.send_signal(signal.SIGINT)
        assert waiting.communicate(timeout=60) == ("", "")
    assert waiting.returncode == -signal.SIGINT
    assert time.monotonic() - start < HANG_TIMEOUT


@pytest.mark.parametrize("number", [signal.SIGTERM, pytest.param(signal.SIGHUP, marks=pytest.mark.slow)])
def test_signal_while_waiting_leaves_no_key(masters, number):
    servers = masters(3)
    for server in servers[:2]:
        server.freeze()
    with command(*urls(servers), "lock", "r", "60s", "--retry-count=-1", "--retry-delay=10") as waiting:
        assert waiting.stderr.readline().endswith("; still waiting for lock 'r'\n")
        wait_until(lambda: servers[2].get("r"))
        waiting.send_signal(number)
        assert waiting.communicate(timeout=60) == ("", "")
    assert waiting.returncode == -number
    for server in servers[:2]:
        server.thaw()
    nothing_left(servers)


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGHUP])
def test_signal_while_printing_key_releases_lock(masters, number):
    servers = masters(3)
    reader, writer = os.pipe()
    os.set_blocking(writer, False)
    with contextlib.suppress(BlockingIOError):
        while True:
            os.write(writer, bytes(4096))  # until the pipe is full
    os.set_blocking(writer, True)
    with Command([*WORDS, *urls(servers), "lock", "r", "60s"], env=environment(), stdout=writer) as process:
        wait_until(lambda: held(servers).count(None) <= 1, 60)
        time.sleep(0.2)
        process.send_signal(number)
        assert process.wait(timeout=60) == -number
    nothing_left(servers)
    os.close(reader)
    os.close(writer)


@pytest.mark.slow
def test_ignored_signal_does_not_interrupt_wait(masters, run):
    servers = masters(1)
    _, out, _ = run(*urls(servers), "lock", "r", "60s")
    words = [*WORDS, *urls(servers), "lock", "r", "60s", "--retry-count=-1", "--retry-delay=10"]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with Command(["nohup", *words], env=environment(), text=True, **streams) as waiting:
        assert waiting.stderr.readline() == "r: the lock is already held; waiting\n"
        waiting.send_signal(signal.SIGHUP)
        run(*urls(servers), "unlock", "r", out.strip())
        key, _ = waiting.communicate(timeout=60)
    assert (waiting.returncode, held(servers)) == (0, [key.strip().encode()])


@pytest.mark.slow
def test_main_can_be_called_from_another_thread(masters):
    """Such a thread receives no signals and cannot set signal handlers."""
    servers = masters(1)
    code = f"""
import sys, threading
from redlock.cli import main

def call():
    try:
        main(["--redis", {servers[0].url!r}, "lock", "r", "{TTL_MS}"])
    except SystemExit as end:
        codes.append(end.code)

codes = []
thread = threading.Thread(target=call)
thread.start()
thread.join()
sys.exit(codes[0])
"""
    words = [sys.executable, "-c", code]
    done = subprocess.run(words, check=False, env=environment(), capture_output=True, text=True, timeout=60)
    assert (done.returncode, held(servers)) == (0, [done.stdout.strip().encode()])


@pytest.mark.parametrize(
    "words, text",
    [
        ([], "COMMAND"),
        (["steal"], "invalid choice: 'steal'"),
        (["lock", "r"], "VALIDITY"),
        (["lock", "r", "soon"], "invalid duration: 'soon'"),
        (["lock", "r", "1s", "extra"], "unrecognized arguments: extra"),
        (["unlock", "r"], "KEY"),
        (["unlock", "r", "key", "--now"], "unrecognized arguments: --now"),
        (["unlock", "r", "key", "redis://u:s3c", "ret@h"], "unrecognized arguments: redis://...\n"),
        (["status", "r", "redis://h?password=s3c", "ret"], "unrecognized arguments: redis://...\n"),
        (["--redis=redis://u:s3c", "ret@h", "status", "r"], "invalid choice: ...@h'"),
        (
            ["--redis", "redis://h", "--redis", "http://h", "lock", "r", "1s"],
            "error: server 2 of 2: unsupported URL scheme; expected one of",
        ),
        (
            ["--redis", "redis://h:port", "lock", "r", "1000"],
            "error: server 1 of 1: cannot parse the credentials, host or port",
        ),
        (["--redis", "redis://h", "--redis", "redis://h", "lock", "r", "1000"], "listed twice"),
        (["--redis", "redis://h", "lock", "r", str(10**20)], "error: ttl must be at most"),
        (
            ["--redis", "redis://h", "lock", "r", "1000", "--retry-delay=-5"],
            "error: retry_delay must be between 0",
        ),
    ],
)
def test_usage_errors_exit_2(words, text, run):
    code, out, err = run(*words)
    assert (code, out) == (2, "")
    assert text in err
    assert "Traceback" not in err


def test_version():
    assert run_cli("--version") == (0, f"redlock-rs {redlock.__version__}\n", "")


@pytest.mark.parametrize("words", [["--help"], ["lock", "--help"], ["unlock", "--help"]])
def test_help(run, words):
    code, out, err = run(*words)
    assert (code, err) == (0, "")
    assert out.startswith("usage: redlock ")


def test_help_lists_exit_codes_and_environment_variables(run):
    _, out, _ = run("--help")
    assert "3  Redis is unreachable" in out
    assert "REDLOCK_URLS" in out


def test_main_accepts_argv_and_raises_system_exit(masters, capsys):
    (server,) = masters(1)
    with pytest.raises(SystemExit) as caught:
        main(["--redis", server.url, "lock", "r", TTL_MS])
    assert caught.value.code == 0
    assert held([server]) == [capsys.readouterr().out.strip().encode()]


def test_retry_budget_does_not_limit_first_attempt(masters, make_proxy, run):
    proxy = make_proxy(masters(1)[0])
    proxy.delay = 0.6  # longer than all the retry delays together
    assert run("--redis", f"{proxy.url}?socket_timeout=10", "lock", "r", TTL_MS, "--retry-delay=10")[0] == 0


@pytest.mark.parametrize("words", [["lock", "r"], ["extend", "r", "key"]], ids=["lock", "extend"])
@pytest.mark.parametrize("ttl, warns", [("999", True), ("999ms", False), ("1000", False)])
@pytest.mark.slow
def test_small_bare_ttl_warns(masters, words, ttl, warns):
    _, _, err = run_cli(*urls(masters(1)), *words, ttl)
    assert ("milliseconds; write" in err) == warns
