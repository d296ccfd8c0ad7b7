"""`redlock extend`, `status`, `watch` and `bench`; JSON output, the sources of URLs, and secrets in the output."""

from __future__ import annotations

import io
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from redlock import Redlock
from redlock._cli import durations, output, parser, watch
from redlock._cli.checks import CHECKS
from redlock.cli import main
from support.command import WORDS, command, environment, redlock_, urls
from support.locks import held, nothing_left
from support.servers import wait_until

pytestmark = pytest.mark.once

TTL = "20s"


@pytest.fixture
def run(capsys):
    """Run the command in this process; return its exit code, standard output and standard error."""

    def call(*words):
        with pytest.raises(SystemExit) as caught:
            main(list(words))
        said = capsys.readouterr()
        return caught.value.code, said.out, said.err

    return call


@pytest.fixture
def decoded(run):
    """Run the command with --json; return its exit code and the object that it printed."""

    def call(*words):
        code, out, err = run("--json", *words)
        assert err == ""
        return code, json.loads(out)

    return call


def place(server):
    return f"127.0.0.1:{server.port}/0"


@pytest.mark.parametrize("ttl", ["0", "-5", "1", "2ms"])
@pytest.mark.parametrize(
    "words", [["lock", "r"], ["extend", "r", "key"], ["run", "r", "--ttl"]], ids=lambda words: words[0]
)
def test_a_ttl_that_leaves_no_validity_is_a_usage_error(run, words, ttl):
    code, out, err = run("--redis", "redis://h", *words, ttl, *(["--", "true"] if words[0] == "run" else []))
    assert (code, out) == (2, "")
    assert f": {ttl}: expected at least 3ms" in err


def redirected(redirection, *words):
    """Run the command with a shell redirection; return its exit code, standard output and standard error."""
    done = subprocess.run(
        ["sh", "-c", f'exec "$@" {redirection}', "sh", *WORDS, *words],
        capture_output=True,
        text=True,
        env=environment(),
        timeout=60,
        check=False,
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize("target, why", [("/dev/full", "No space left on device"), ("&-", "Bad file descriptor")])
@pytest.mark.parametrize("words", [[], ["--json"]])
@pytest.mark.linux("/dev/full")
def test_lock_is_released_if_its_key_cannot_be_written(masters, words, target, why):
    servers = masters(1)
    said = redirected(f">{target}", *words, *urls(servers), "lock", "r", TTL)
    assert said == (1, "", f"error: cannot write to standard output: {why}\n")
    nothing_left(servers)


def test_messages_to_a_closed_stderr_are_dropped(masters):
    servers = masters(1)
    code, key, _ = redirected("2>&-", *urls(servers), "lock", "r", TTL)
    assert (code, held(servers)) == (0, [key.strip().encode()])
    assert redirected("2>&-", *urls(servers), "lock", "r", TTL, "--retry-count=0") == (1, "", "")
    assert redirected("2>&-", *urls(servers), "unlock", "r", "wrong") == (1, "", "")


@pytest.mark.parametrize("options", [[], ["--json"]])
@pytest.mark.linux("/dev/full")
def test_unwritable_stderr_changes_neither_the_job_nor_the_exit_code(masters, options):
    servers = masters(1)

    def run_waiting(wait):
        words = ["run", f"--wait={wait}", "r", "--", "echo", "ran"]
        return redirected("2>/dev/full", *options, *urls(servers), *words)

    assert run_waiting("0") == (0, "ran\n", "")
    redlock_(*urls(servers), "lock", "r", TTL)
    assert run_waiting("0") == (75, "", "")
    servers[0].admin.pexpire("r", 1000)
    assert run_waiting("60s") == (0, "ran\n", "")


@pytest.mark.linux("/proc")
def test_sockets_do_not_reuse_the_descriptors_of_closed_streams(masters):
    script = "readlink /proc/$PPID/fd/0 /proc/$PPID/fd/2"
    words = [*urls(masters(3)), "run", "r", "--", "sh", "-c", script]
    assert redirected("<&- 2>&-", *words) == (0, "/dev/null\n/dev/null\n", "")


def test_urls_from_a_closed_stdin_are_a_usage_error():
    assert redirected("<&-", "--urls-file=-", "lock", "r", TTL) == (2, "", "error: --urls-file: no URL in -\n")


@pytest.mark.parametrize(
    "words, text",
    [
        (["run", "r", "--ttl", "30", "--", "true"], "argument --ttl: 30: expected a duration, 30s?"),
        (["run", "r", "--wait", "1.5", "--", "true"], "argument -w/--wait: 1.5: expected a duration, 1.5s?"),
        (["lock", "r", "1s", "extra"], "unrecognized arguments: extra"),
    ],
)
def test_a_usage_error_shows_the_subcommands_usage(run, words, text):
    code, out, err = run(*words)
    assert (code, out) == (2, "")
    assert err.startswith(f"usage: redlock {words[0]} ")
    assert err.endswith(f"redlock {words[0]}: error: {text}\n")


@pytest.mark.parametrize("options", [["-n"], ["-w", "100ms"]])
def test_run_has_the_short_options_of_flock(masters, run, options):
    servers = masters(1)
    run(*urls(servers), "lock", "r", TTL)
    assert redlock_(*urls(servers), "--quiet", "run", *options, "r", "--", "echo", "no") == (75, "", "")


def test_examples_in_the_help_of_doctor_name_existing_checks(run):
    _, out, _ = run("doctor", "--help")
    named = re.findall(r"redlock doctor .*--ignore (\S+)", out)
    assert named
    assert set(named) <= set(CHECKS)


# -- unlock --force ----------------------------------------------------------------------------------------------------


def test_unlock_with_force_needs_no_key(masters, run):
    servers = masters(3)
    run(*urls(servers), "lock", "r", TTL)
    assert run(*urls(servers), "unlock", "--force", "r") == (0, "", "ok\n")
    nothing_left(servers)
    assert run(*urls(servers), "unlock", "--force", "r") == (1, "", "failed: no master had this lock\n")


@pytest.mark.parametrize("answer, code, end", [("y", 0, "ok\n"), ("", 1, "failed\n")])
def test_unlock_with_force_asks_first_on_a_terminal(masters, run, monkeypatch, answer, code, end):
    servers = masters(3)
    run(*urls(servers), "lock", "r", TTL, "--owner=worker-7")
    terminal = io.StringIO(f"{answer}\n")
    terminal.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", terminal)
    found, out, err = run(*urls(servers), "unlock", "--force", "r")
    assert (found, out) == (code, "")
    assert err.startswith("r: held by worker-7, ")
    assert err.endswith(f"\nRelease r? [y/N] {end}")
    assert any(held(servers)) == bool(code)


def test_unlock_with_force_wakes_a_waiting_client(masters, run):
    servers = masters(3)
    run(*urls(servers), "lock", "r", "1h")
    with command(*urls(servers), "lock", "r", TTL, "--retry-count=-1", "--retry-delay=3600000") as waiting:
        assert waiting.stderr.readline() == "r: others hold it; waiting\n"
        assert run(*urls(servers), "unlock", "--force", "r")[0] == 0
        assert waiting.wait(timeout=60) == 0


# -- extend ------------------------------------------------------------------------------------------------------------


def test_extend_makes_a_lock_last_longer(masters, run):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", "5s")
    key = key.strip()
    assert run(*urls(servers), "extend", "r", key, "1h") == (0, "", "ok\n")
    assert sum(server.admin.pttl("r") > 3_000_000 for server in servers) >= 2
    run(*urls(servers), "unlock", "r", key)
    assert run(*urls(servers), "extend", "r", key, "1h") == (1, "", "failed: it is not held any more\n")


def test_extend_exits_with_1_if_another_client_holds_the_lock(masters, run):
    servers = masters(1)
    run(*urls(servers), "lock", "r", TTL)
    assert run(*urls(servers), "extend", "r", "wrong", "1h") == (1, "", "failed: others hold it\n")


def test_extend_exits_with_3_in_an_outage(masters, run):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", TTL)
    for server in servers[:2]:
        server.kill()
    code, out, err = run(*urls(servers), "extend", "r", key.strip(), "1h")
    assert (code, out) == (3, "")
    assert err.startswith("error: no majority of the masters answered\n")


# -- status ------------------------------------------------------------------------------------------------------------


def test_status_shows_the_holder_and_the_remaining_time(masters, run, decoded):
    servers = masters(3)
    with Redlock([server.url for server in servers]).acquire("r", 20_000) as lease:
        code, facts = decoded(*urls(servers), "status", "r")
        assert (code, facts["name"], facts["held"], facts["holder"], facts["quorum"]) == (0, "r", True, lease.holder, 2)
        assert 0 < facts["ttl_ms"] <= 20_000
        assert [each["master"] for each in facts["masters"]] == [place(server) for server in servers]
        code, out, err = run(*urls(servers), "status", "r")
        assert (code, err) == (0, "")
        assert re.match(rf"r: held by {lease.holder}, \d+\.\ds left\n\nMASTER +HOLDER +LEFT\n", out)
        assert lease.key.decode() not in out
    nothing_left(servers)
    assert decoded(*urls(servers), "status", "r")[0] == 1
    assert run(*urls(servers), "status", "r")[1].startswith("r: free\n")


def test_status_needs_a_majority_for_one_holder(masters, decoded):
    servers = masters(3)
    for server, key in zip(servers, ("one", "two", "three"), strict=True):
        server.admin.set("r", key, px=20_000)
    code, facts = decoded(*urls(servers), "status", "r")
    assert (code, facts["held"], facts["holder"], facts["ttl_ms"]) == (1, False, None, None)


def test_status_shows_how_long_a_majority_will_have_the_key(masters, decoded):
    servers = masters(3)
    for server, ttl in zip(servers, (10_000, 20_000, 30_000), strict=True):
        server.admin.set("r", "key", px=ttl)
    assert 15_000 < decoded(*urls(servers), "status", "r")[1]["ttl_ms"] <= 20_000
    servers[1].admin.persist("r")
    assert 20_000 < decoded(*urls(servers), "status", "r")[1]["ttl_ms"] <= 30_000


def test_status_shows_how_many_clients_wait(masters, run, decoded):
    servers = masters(3)
    _, key, _ = run(*urls(servers), "lock", "r", TTL)
    with command(*urls(servers), "lock", "r", TTL, "--retry-count=-1") as waiting:
        wait_until(lambda: decoded(*urls(servers), "status", "r")[1]["waiting"] == 1)
        assert " left, 1 in the queue\n" in run(*urls(servers), "status", "r")[1]
        run(*urls(servers), "unlock", "r", key.strip())
        assert waiting.wait(timeout=60) == 0


def test_status_exits_with_3_in_an_outage(masters, run, decoded):
    servers = masters(3)
    for server in servers[:2]:
        server.kill()
    code, facts = decoded(*urls(servers), "status", "r")
    assert (code, facts["held"]) == (3, None)
    assert [each["error"] is None for each in facts["masters"]] == [False, False, True]
    assert run(*urls(servers), "status", "r")[1].startswith("r: unknown: 1 of 3 masters answered\n")


# -- watch and bench ---------------------------------------------------------------------------------------------------


def test_watch_shows_masters_and_locks(masters, run, decoded):
    servers = masters(3)
    with Redlock([server.url for server in servers]).acquire("lock:one", 20_000, fencing=True) as lease:
        servers[0].admin.set("lock:rest", "left behind", px=20_000)
        servers[0].admin.set("lock:no end", "not a lock")
        servers[0].admin.rpush("lock:list", "not a lock")
        servers[0].admin.set("other", "not asked for", px=20_000)
        code, facts = decoded(*urls(servers), "watch", "lock:*", "--count=1")
        assert code == 0
        assert [each["master"] for each in facts["masters"]] == [place(server) for server in servers]
        assert [each["error"] for each in facts["masters"]] == [None] * 3
        one, rest = facts["locks"]
        assert (one["name"], one["holder"]) == ("lock:one", lease.holder)
        assert one["masters"] >= 2
        assert 0 < one["ttl_ms"] <= 20_000
        assert (rest["name"], rest["holder"], rest["masters"]) == ("lock:rest", None, 1)
        _, out, _ = run(*urls(servers), "watch", "--count=2", "--interval=10ms")
        assert out.count("lock:one") == 2
        assert lease.key.decode() not in out


def test_watch_continues_if_one_master_is_down(masters, decoded):
    servers = masters(3)
    servers[1].kill()
    code, facts = decoded(*urls(servers), "watch", "--count=1")
    assert code == 0
    assert [each["error"] is None for each in facts["masters"]] == [True, False, True]


def test_watch_exits_with_3_without_a_majority(masters, run):
    servers = masters(1)
    servers[0].kill()
    assert run(*urls(servers), "watch", "--count=1")[0] == 3


@pytest.mark.parametrize("option", ["watch --count 0", "watch --count -1", "watch --limit 0", "doctor --samples 0"])
def test_counts_below_1_are_usage_errors(run, option):
    subcommand, name, number = option.split()
    code, out, err = run("--redis", "redis://127.0.0.1:1", subcommand, name, number)
    assert (code, out) == (2, "")
    assert f"argument {name}: {number}: expected a number from 1" in err


def test_watch_escapes_control_characters_in_names(masters, run):
    (server,) = masters(1)
    server.admin.set("\x1b[2J\nname", "key", px=20_000)
    _, out, _ = run(*urls([server]), "watch", "--count=1")
    assert "\x1b" not in out
    assert "\\x1b[2J\\nname" in out


def test_watch_shows_no_more_locks_than_its_limit(masters, run):
    (server,) = masters(1)
    for number in range(30):
        server.admin.set(f"lock:{number:02}", "key", px=20_000)
    _, out, _ = run(*urls([server]), "watch", "--count=1", "--limit=10")
    assert len(re.findall(r"^lock:\d\d ", out, re.MULTILINE)) == 10
    assert "... and " in out


def test_watch_finds_each_lock_on_all_masters_if_there_are_more_than_its_limit(masters, decoded, monkeypatch):
    monkeypatch.setattr(watch, "BATCH", 10)
    servers = masters(3)
    for server in servers:
        for number in range(100):
            server.admin.set(f"lock:{number}", "key", px=20_000)
    _, facts = decoded(*urls(servers), "watch", "--count=1", "--limit=10")
    assert {each["masters"] for each in facts["locks"]} == {3}


def test_bench_measures_and_leaves_no_keys(masters, run, decoded):
    servers = masters(3)
    code, facts = decoded(*urls(servers), "bench", "--time=200ms")
    assert (code, facts["failed"]) == (0, 0)
    assert facts["rounds"] > 0
    for step in ("lock", "extend", "unlock", "lock + unlock"):
        figures = facts["ms"][step]
        assert 0 < figures["p50"] <= figures["p90"] <= figures["p99"] <= figures["p100"]
    nothing_left(servers)
    assert "lock + unlock" in run(*urls(servers), "bench", "--time=100ms")[1]


def test_bench_exits_with_3_in_an_outage(masters, run):
    servers = masters(3)
    for server in servers[:2]:
        server.kill()
    code, out, err = run(*urls(servers), "bench", "--time=100ms")
    assert (code, out) == (3, "")
    assert err.startswith("error: no majority of the masters answered\n  127.0.0.1:")


# -- JSON, files, and options in any position --------------------------------------------------------------------------


def test_json_of_lock_and_unlock(masters, decoded):
    servers = masters(3)
    code, facts = decoded(*urls(servers), "lock", "r", TTL)
    assert code == 0
    assert (facts["name"], len(facts["key"])) == ("r", 22)
    assert 19_000 < facts["validity_ms"] < 20_000
    code, refused = decoded(*urls(servers), "lock", "r", TTL, "--retry-count=0")
    assert (code, refused["error"]) == (1, "not acquired")
    assert {each["said"] for each in refused["masters"]} <= {"granted", "refused", "not asked", "not awaited"}
    assert decoded(*urls(servers), "unlock", "r", "wrong")[1]["error"] == "not held"
    code, released = decoded(*urls(servers), "unlock", "r", facts["key"])
    assert (code, released["released"]) == (0, True)


def test_json_of_an_outage_and_of_a_bad_url(masters, decoded):
    servers = masters(3)
    for server in servers:
        server.kill()
    code, facts = decoded(*urls(servers), "lock", "r", TTL, "--retry-count=0")
    assert (code, facts["error"]) == (3, "no majority of the masters answered")
    assert [each["master"] for each in facts["masters"]] == [place(server) for server in servers]
    code, facts = decoded("--redis", "http://h", "status", "r")
    assert code == 2
    assert facts["error"].startswith("master 1 of 1: its scheme is none of")


def test_urls_are_read_from_a_file(masters, tmp_path, decoded):
    servers = masters(3)
    path = tmp_path / "urls"
    path.write_text("# the masters\n" + "\n".join(server.url for server in servers))
    for words in (["--urls-file", str(path), "lock", "r", TTL], ["status", "r", "--urls-file", str(path)]):
        code, facts = decoded(*words)
        assert code == 0
    assert len(facts["masters"]) == 3


def test_urls_are_read_from_standard_input(masters):
    servers = masters(3)
    done = subprocess.run(
        [*WORDS, "--urls-file=-", "lock", "r", TTL],
        input=" ".join(server.url for server in servers),
        capture_output=True,
        text=True,
        env=environment(),
        timeout=60,
        check=False,
    )
    assert done.returncode == 0
    assert held(servers).count(done.stdout.strip().encode()) >= 2


@pytest.mark.parametrize("text", [None, "", "# nothing\n"])
def test_a_file_without_urls_is_a_usage_error(tmp_path, run, text):
    path = tmp_path / "urls"
    if text is not None:
        path.write_text(text)
    code, _, err = run("--urls-file", str(path), "status", "r")
    assert code == 2
    assert err.startswith("error: --urls-file: ")


def test_masters_before_and_after_the_subcommand_are_combined(masters, decoded):
    servers = masters(3)
    code, facts = decoded(*urls(servers[:1]), "status", "r", *urls(servers[1:]))
    assert (code, len(facts["masters"])) == (1, 3)


def test_options_may_follow_the_subcommand(masters):
    servers = masters(1)
    code, out, err = redlock_("lock", *urls(servers), "--quiet", "r", TTL)
    assert (code, len(out), err) == (0, 23, "")


def test_watch_prints_no_traceback_if_its_output_is_closed(masters):
    with command(*urls(masters(1)), "watch", "--interval=10ms") as process:
        process.stdout.readline()
        process.stdout.close()
        assert process.wait(timeout=60) == 141
        assert process.stderr.read() == ""


# -- durations, colors and help ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "text, ms",
    [
        ("500ms", 500),
        ("10s", 10_000),
        ("1.5s", 1_500),
        ("2m", 120_000),
        ("1h", 3_600_000),
        ("1d", 86_400_000),
        ("0", 0),
    ],
)
def test_durations_are_parsed(text, ms):
    assert durations.milliseconds(text) == ms
    assert durations.seconds(text) == ms / 1000


@pytest.mark.parametrize("text", ["10", "s", "-1s", "1 s", "1e3s", "ten", "", "infs", "nan"])
def test_invalid_durations_are_rejected(text):
    with pytest.raises(parser.argparse.ArgumentTypeError, match=r"invalid duration|expected a duration"):
        durations.milliseconds(text)


@pytest.mark.parametrize(
    "ms, text",
    [
        (None, ""),
        (0.123, "0.12ms"),
        (7.25, "7.25ms"),
        (999, "999ms"),
        (1_500, "1.5s"),
        (61_000, "1m01s"),
        (3_660_000, "1h01m"),
    ],
)
def test_durations_are_formatted(ms, text):
    assert durations.format_duration(ms) == text


@pytest.mark.parametrize("env, colorful", [({}, True), ({"NO_COLOR": "1"}, False), ({"TERM": "dumb"}, False)])
def test_colors_are_used_only_if_the_environment_allows_them(monkeypatch, env, colorful):
    for name in ("NO_COLOR", "TERM"):
        monkeypatch.delenv(name, raising=False)
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    controller, terminal = os.openpty()
    with open(terminal, "w") as stream:  # noqa: PTH123 - a descriptor
        assert output.use_color(stream) is colorful
    os.close(controller)


def test_every_subcommand_has_a_help_text(run):
    commands = parser.subcommands(parser.build())
    assert set(commands) == {
        "run",
        "lock",
        "unlock",
        "extend",
        "status",
        "watch",
        "doctor",
        "bench",
        "demo",
        "completion",
    }
    for name in commands:
        code, out, err = run(name, "--help")
        assert (code, err) == (0, "")
        assert out.startswith(f"usage: redlock {name} ")
    for name in ("run", "status", "doctor"):
        assert "\nexit codes:\n" in run(name, "--help")[1]


@pytest.mark.check
def test_every_subcommand_has_a_man_page(run, tmp_path):
    root = Path(__file__).parents[1]
    subprocess.run([sys.executable, root / "docs" / "man.py", tmp_path], check=True)
    for name in parser.subcommands(parser.build()):
        page = re.sub(r"\\(f.|[,/])?", "", (tmp_path / f"redlock-{name}.1").read_text())
        assert f"\nredlock-{name} - " in page
        options = set(re.findall(r"--[a-z-]+", run(name, "--help")[1])) if name != "demo" else set()
        assert options - {"--help"} <= set(re.findall(r"--[a-z-]+", page))


# -- secrets -----------------------------------------------------------------------------------------------------------

CANARY = "canary-7b1e"


@pytest.mark.parametrize(
    "words",
    [
        ["run", "r", "--wait=0", "--", "true"],
        ["extend", "r", "key", "1s"],
        ["status", "r"],
        ["watch", "--count=1", "--json"],
        ["doctor"],
        ["bench", "--time=1ms"],
    ],
    ids=lambda words: words[0],
)
@pytest.mark.parametrize("state", ["right", "wrong", "no hello", "down", "bad"])
def test_no_subcommand_prints_a_password(spawn, words, state):
    # Without HELLO, the server's error quotes the arguments, and the login is among them.
    options = ["--rename-command", "HELLO", ""] if state == "no hello" else []
    server = spawn(*options, password="another" if state == "wrong" else CANARY)
    if state == "down":
        server.kill()
    port = "port" if state == "bad" else server.port
    url = f"redis://default:{CANARY}@127.0.0.1:{port}?protocol=3"
    code, out, err = redlock_(*words, env={"REDLOCK_URLS": url})
    assert (code == 2) == (state == "bad" or (words == ["doctor"] and state != "right"))
    assert "Traceback" not in err
    assert CANARY not in out + err


def test_url_instead_of_a_file_is_not_printed(run):
    code, _, err = run("--urls-file", f"redis://user:{CANARY}@h", "status", "r")
    assert (code, err) == (2, "error: --urls-file: No such file or directory\n")


@pytest.mark.parametrize(
    "url",
    [
        f"redis://user:{CANARY} tail@h",
        f"redis://user:{CANARY},tail@h",
        f"redis://user:{CANARY}/tail@h",
        "redis://user:12/7b1e@h",
        f"redis://user:{CANARY}@h:port",
        f"redis://user:{CANARY}@h:99999",
        f"redis://user:{CANARY}@[::1",
        f"{CANARY}://user:{CANARY}@h",
        f"user:{CANARY}@h",
        f"redis://user:{CANARY}@h?unknown={CANARY}",
        f"redis+sentinel://user:{CANARY}@h:port/service",
        f"redis+sentinel://user:{CANARY}@h",
    ],
)
@pytest.mark.parametrize("words", [["lock", "r", TTL], ["watch", "--count=1"]], ids=lambda words: words[0])
def test_error_for_a_bad_url_does_not_contain_its_password(url, words):
    """The error names a bad item by its position in the list and quotes nothing from it."""
    code, out, err = redlock_(*words, env={"REDLOCK_URLS": f"redis://127.0.0.1:1 {url}"})
    assert (code, out) == (2, "")
    assert re.match(r"error: master 2 of [23]: ", err)
    for piece in (CANARY, "7b1e", "tail", "user:", "Error", "__init__"):
        assert piece not in err
