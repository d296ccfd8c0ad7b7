"""The guarantees in docs/security.md and docs/internals/commands.md: secrets, ACL permissions and commands used.

`test_secrets.py` checks the places where redlock-py exposed passwords. This file checks everywhere else.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import re
import subprocess
import sys
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from redlock import Lock, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, log_without_stalls, nothing_left, take
from support.programs import Program
from support.servers import ServerKind, wait_until
from support.tls import TlsProxy

USER, PASSWORD = "canary-user-41c7", "canary-word-9be2"
SECRETS = (USER, PASSWORD)

FORGED = Lock(0, "lock:a", b"k" * 22)


@pytest.fixture
def logged(caplog):
    """Everything that was logged, with tracebacks and the values of their variables."""
    caplog.set_level(logging.DEBUG)

    def text():
        lines = []
        for record in caplog.records:
            lines.append(f"{record.name} {record.getMessage()} {record.args!r}")
            if record.exc_info and record.exc_info[1]:
                lines.append(with_locals(record.exc_info[1]))
        return "\n".join(lines)

    return text


def with_locals(error):
    """The traceback as error reporters send it, with the variables of every frame outside of this module."""
    captured = traceback.TracebackException.from_exception(error, capture_locals=True)
    chain = [captured]
    while chain[-1].__cause__ or chain[-1].__context__:
        chain.append(chain[-1].__cause__ or chain[-1].__context__)
    lines = [f"{frame.filename} {frame.locals}" for each in chain for frame in each.stack if frame.filename != __file__]
    return "\n".join([*lines, *(str(each) for each in chain), repr(error), repr(pickle.dumps(error))])


def url_of(place, scheme="redis", user=USER, password=PASSWORD):
    return f"{scheme}://{user}:{password}@{place.host}:{place.port}"


def assert_secret(*texts):
    for text in texts:
        assert not [secret for secret in SECRETS if secret in text], text


# -- secrets -----------------------------------------------------------------------------------------------------------


def restrict(server):
    server.admin.acl_setuser(USER, enabled=True, passwords=[f"+{PASSWORD}"], keys=["lock:*"], commands=["+@all"])


def change_password(server):
    server.admin.acl_setuser(USER, enabled=True, passwords=["+another"], keys=["*"], commands=["+@all"])


def stop(server):
    restrict(server)
    server.kill()


STATES = {"right": restrict, "wrong password": change_password, "unknown user": lambda _: None, "down": stop}


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("state", STATES)
@pytest.mark.parametrize("subclass", [False, True], ids=["native", "custom client"])
def test_credentials_not_in_logs_reprs_or_output(masters, logged, recwarn, capfd, state, subclass):
    (server,) = masters(1)
    STATES[state](server)
    options = "?encoding=latin-1" if subclass else ""
    dlm = Redlock([url_of(server) + options], 1, 0.02)
    lock = dlm.lock("lock:a", TTL_MS)
    assert bool(lock) is (state == "right")
    dlm.unlock(lock or FORGED)
    with pytest.raises(AttributeError) as caught:
        dlm.unlock(False)
    shown = [repr(dlm), repr(dlm._redlock_state.server_set.engine), repr(pickle.dumps(lock)), with_locals(caught.value)]
    assert_secret(logged(), *shown, *capfd.readouterr(), *(str(warning.message) for warning in recwarn))
    assert "lock:a" in logged() or state == "right"  # so there was a log to search
    dlm.servers[0].close()


BAD = [
    [f"redis://{USER}:{PASSWORD}@h:port"],
    [f"redis://{USER}:{PASSWORD}@h?cat=hog"],
    [{"host": "h", "username": USER, "password": PASSWORD, "cat": "hog"}],
    [{"host": "h", "username": USER, "password": PASSWORD, "ssl": True, "ssl_cert_reqs": "perhaps"}],
    [f"redis://{USER}:{PASSWORD}@h", f"redis://{USER}:{PASSWORD}@h"],
]


@pytest.mark.parametrize("items", BAD, ids=range(len(BAD)))
def test_credentials_not_in_traceback_locals(items):
    """Error reporters, pytest and rich show the variables of every frame. Only the caller's frame may have secrets."""
    with pytest.raises(Warning) as caught:
        Redlock(items)
    assert_secret(with_locals(caught.value))


@pytest.mark.slow
def test_credentials_not_in_thread_dump(masters):
    """A crash writes such a dump to standard error. Here, a call is waiting for a server that hangs."""
    (server,) = masters(1)
    restrict(server)
    server.freeze()  # before the program starts, or it may acquire the lock and exit
    with Program(
        """
        import faulthandler

        def crash(_):
            faulthandler.dump_traceback(all_threads=True)
            os._exit(0)

        logging.getLogger("redlock").addFilter(crash)  # the call warns that it is waiting
        Redlock([sys.argv[1]], 1000).lock("lock:a", 10_000)
        """,
        url_of(server),
    ) as program:
        _, out, err = program.finish()
    assert "most recent call first" in err
    assert "_threads/redlock.py" in err
    # The credentials are in the program's arguments, but only because this test put them there.
    assert_secret(out, err)


@pytest.mark.linux("/proc")
@pytest.mark.slow
def test_credentials_not_in_cli_arguments(masters):
    """Every user of a machine can read the arguments of a process. Only its own user can read its environment."""
    (server,) = masters(1)
    restrict(server)
    server.admin.set("lock:a", "held")
    command = [sys.executable, "-m", "redlock", "lock", "lock:a", "10000", "--retry-count=-1"]
    with subprocess.Popen(
        command, env={**os.environ, "REDLOCK_URLS": url_of(server)}, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        wait_until(lambda: any(client["user"] == USER for client in server.connections()), what="authentication")
        arguments = Path(f"/proc/{process.pid}/cmdline").read_text()
        names = [path.read_text() for path in Path(f"/proc/{process.pid}/task").glob("*/comm")]
        process.terminate()
        out, err = process.communicate(timeout=20)
    assert "lock:a" in arguments
    assert_secret(arguments, *names, out.decode(), err.decode())


# -- TLS ---------------------------------------------------------------------------------------------------------------


def test_credentials_not_sent_to_untrusted_server(masters, logged, authority, other_authority):
    (server,) = masters(1)
    restrict(server)
    front = TlsProxy(server, other_authority.server)
    try:
        dlm = Redlock([f"{url_of(front, 'rediss')}?ssl_ca_certs={authority.ca}"], 2, 0.02)
        assert dlm.lock("lock:a", TTL_MS) is False
    finally:
        front.stop()
    assert "UnknownIssuer" in logged()
    assert front.accepted == 0
    assert_secret(logged())


def test_tls_url_never_sends_plaintext_credentials(masters, make_proxy, logged):
    (server,) = masters(1)
    restrict(server)
    proxy = make_proxy(server)
    dlm = Redlock([url_of(proxy, "rediss") + "?socket_timeout=0.2"], 2, 0.02)
    assert dlm.lock("lock:a", TTL_MS) is False
    wait_until(lambda: proxy.sent)
    assert_secret(logged(), *(bytes(link.sent).decode("latin-1") for link in proxy.links))


def test_invalid_private_key_is_not_quoted(masters, tmp_path):
    (server,) = masters(1)
    broken = tmp_path / "client.pem"
    broken.write_text(f"-----BEGIN PRIVATE KEY-----\n{PASSWORD}\n{PASSWORD}=\n-----END PRIVATE KEY-----\n")
    for name in ("ssl_certfile", "ssl_keyfile", "ssl_ca_certs"):
        with pytest.raises(QuorumUnavailable, match="expected") as caught:
            Redlock([{"port": server.port, "ssl": True, name: str(broken)}]).mutex("r").acquire()
        assert_secret(with_locals(caught.value))


# -- lock values -------------------------------------------------------------------------------------------------------


def fail_to_release(server):
    server.admin.config_set("min-replicas-to-write", 1)


def replace_by_a_hash(server):
    server.admin.delete("lock:a")
    server.admin.hset("lock:a", "field", "value")


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("spoil", [fail_to_release, replace_by_a_hash])
def test_lock_value_is_not_logged(masters, logged, spoil):
    """Any client that knows the lock value can release the lock."""
    (server,) = masters(1)
    dlm = Redlock([server.url], 1, 0.02)
    lock = dlm.lock("lock:a", TTL_MS)
    spoil(server)
    assert dlm.lock("lock:b", TTL_MS) is False or spoil is replace_by_a_hash
    dlm.unlock(lock)
    assert "Error unlocking resource lock:a" in logged() or server.admin.exists("lock:a") == 0
    assert lock.key.decode() not in logged()


def test_arguments_in_server_error_are_not_logged(scripted, logged):
    """The error `-ERR unknown command` of Redis contains the first arguments, including the lock value."""

    def script(command):
        if command.name not in ("EVALSHA", "EVAL") or command.words[2] == b"0":
            return None
        quoted = b" ".join(b"'%s'" % word for word in command.words[1:])
        return b"-ERR unknown command '%s', with args beginning with: %s\r\n" % (command.words[0], quoted)

    dlm = Redlock([scripted(script).url], 1, 0.02)
    lock = dlm.lock("lock:a", TTL_MS)
    dlm.unlock(lock)
    assert "unknown command" in logged()
    assert lock.key.decode() not in logged()


LINES = b"ERR a\r\nCRITICAL forged\nanother\x1b[2J"
UNRULY = {
    "lines": b"!%d\r\n%s\r\n" % (len(LINES), LINES),
    "pages": b"-ERR " + b"x" * 50_000 + b"\r\n",
    "no RESP": b"!3\r\nERR and more\r\n",
}


@pytest.mark.parametrize("text", UNRULY)
def test_server_error_cannot_forge_log_lines(scripted, caplog, text):
    dlm = Redlock([scripted(lambda command: UNRULY[text] if command.name in ("SET", "EVALSHA") else None).url], 1, 0.02)
    assert dlm.lock("lock:a", TTL_MS) is False
    dlm.unlock(FORGED)
    messages = [record.getMessage() for record in caplog.records]
    assert messages
    assert [message for message in messages if not message.isprintable() or len(message) > 600] == []


# -- permissions -------------------------------------------------------------------------------------------------------

DOCUMENT = "".join(
    (Path(__file__).parents[2] / "docs" / page).read_text() for page in ("security.md", "internals/commands.md")
)
RULES = ["+set +get +del +eval", "+set +get +del +eval +evalsha"]


def restricted_manager(server, permissions):
    server.admin.execute_command("ACL", "SETUSER", USER, "reset", "on", f">{PASSWORD}", "~lock:*", *permissions.split())
    server.admin.acl_log_reset()
    server.admin.config_resetstat()
    return Redlock([url_of(server)], 1, 0.02)


def denied(server):
    """The commands in the ACL LOG, and how often each was denied."""
    return {entry["object"]: int(entry["count"]) for entry in server.admin.acl_log()}


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("permissions", RULES)
def test_documented_permissions_suffice_for_locks(masters, kind, logged, permissions, timed):
    """Operators look for intruders in the ACL LOG, so it gets at most one line per command and connection."""
    (server,) = masters(1)
    dlm = restricted_manager(server, permissions)
    for _ in range(20):
        lock = dlm.lock("lock:a", TTL_MS)
        assert lock
        dlm.unlock(lock)
        assert server.keys() == set()
    assert "cannot grant locks" not in logged()
    log = denied(server)
    assert set(log) == expected_denials(kind, permissions)
    if timed:  # a slow release opens a second connection
        assert log == {command: 2 if command == "info" else 1 for command in log}  # one INFO for each section


def expected_denials(kind, permissions):
    """Cheaper commands that are tried once, and the check whether two masters are one server."""
    words = set(permissions.split())
    probed = {"+info", "+eval"} | ({"+delifeq"} if kind is ServerKind.VALKEY91 else set())
    return {word[1:] for word in (probed | {"+evalsha"}) - words}


@pytest.mark.all_server_kinds
def test_documented_permissions_suffice_for_leases(masters, kind, caplog):
    """A client can wait, be notified, extend and query. Only Valkey's DELIFEQ, a cheaper release, is denied."""
    caplog.set_level(logging.INFO)
    (permissions,) = re.findall(r"ACL SETUSER leaser on >password ~lock:\* (.*)", DOCUMENT)
    (server,) = masters(1)
    dlm = restricted_manager(server, permissions)
    lease = take(dlm, "lock:a", ttl=TTL_SECONDS, renew=False)
    with ThreadPoolExecutor(1) as waiting:
        other = waiting.submit(take, dlm, "lock:a", ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False)
        wait_until(lambda: server.info("tracking_total_keys") > 0)
        lease.extend()
        assert dlm.locked("lock:a")
        lease.release()
        other.result().release()
    assert log_without_stalls(caplog) == []
    Redlock([url_of(server)], 1, 0.02, restart_guard=True).lock("lock:b", TTL_MS)
    assert set(denied(server)) <= ({"delifeq"} if kind is ServerKind.VALKEY91 else set())


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("permissions", RULES)
@pytest.mark.slow
def test_acl_log_entries_are_documented(masters, kind, permissions):
    """The user has no more permissions than locks need, but its client also waits and queries the status."""
    (server,) = masters(1)
    dlm = restricted_manager(server, permissions)
    lock = dlm.lock("lock:a", TTL_MS)

    def denied_commands():
        # Redis 6.2 logs `client`, others `client|tracking`.
        return {entry.partition("|")[0] for entry in denied(server)}

    def has_waited():
        assert not dlm.mutex("lock:a", ttl=TTL_SECONDS, renew=False).acquire(timeout=0.3)
        with contextlib.suppress(QuorumUnavailable):
            dlm.locked("lock:a")
        return {"client", "zcount"} <= denied_commands()

    wait_until(has_waited)  # on a busy machine, the timeout can elapse during the first attempt
    dlm.unlock(lock)
    (listed,) = re.findall(r"^\*\*The ACL LOG\*\*.*?\n\n(.*?)\n\n", DOCUMENT, re.MULTILINE | re.DOTALL)
    assert denied_commands() <= {*re.findall(r"`(\w+)", listed)}


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("permissions", ["+set +get", "+set +get +del", "+set +get +del +evalsha", "+set +delifeq"])
def test_lock_requires_eval_permission(masters, kind, logged, permissions):
    """This is checked on connecting, before any SET. Otherwise, a lock would stay until it expires."""
    if "+delifeq" in permissions and kind is not ServerKind.VALKEY91:
        pytest.skip(f"{kind.label} has no DELIFEQ")
    (server,) = masters(1)
    dlm = restricted_manager(server, permissions)
    for _ in range(3):
        assert dlm.lock("lock:a", TTL_MS) is False
    with pytest.raises(QuorumUnavailable, match=r"allow \+eval"):
        dlm.mutex("lock:a").acquire()
    assert server.admin.info("commandstats").get("cmdstat_set", {"calls": 0})["calls"] == 0
    assert server.keys() == set()
    assert "allow +eval" in logged()


def test_nonzero_database_requires_select_permission(masters, logged):
    (server,) = masters(1)
    for extra, works in (("", False), (" +select", True)):
        restricted_manager(server, "+set +get +del +eval" + extra)
        dlm = Redlock([f"{url_of(server)}/5"], 1, 0.02)
        assert bool(dlm.lock("lock:a", TTL_MS)) is works
    assert "select" in logged()


@pytest.mark.all_server_kinds
def test_key_pattern_denial_is_logged(masters, logged):
    (server,) = masters(1)
    dlm = restricted_manager(server, "+set +get +del +eval")
    assert dlm.lock("other", TTL_MS) is False
    assert "no permissions" in logged().lower()
    assert PASSWORD not in logged()


# Commands that hosting providers disable. Locks need only the first of them.
FORBIDDEN = ["EVAL", "EVALSHA", "INFO", "CLIENT", "DELIFEQ"]


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("name", FORBIDDEN)
def test_disabled_command_is_tolerated_or_logged(spawn, kind, logged, name):
    """Either a lock is acquired and released, or the call fails and logs the reason."""
    if name == "DELIFEQ" and kind is not ServerKind.VALKEY91:
        pytest.skip(f"{kind.label} has no DELIFEQ to disable")
    server = spawn("--rename-command", name, "")
    dlm = Redlock([server.url], 1, 0.02)
    lock = dlm.lock("lock:a", TTL_MS)
    assert bool(lock) is (name != "EVAL")
    if lock:
        dlm.unlock(lock)
        assert lock.key.decode() not in logged()
    else:
        assert "allow +eval" in logged()
    nothing_left([server])


# -- commands sent to a server -----------------------------------------------------------------------------------------


def monitored(server, workload):
    """The commands that a server received while ``workload`` ran, without those called by scripts."""
    with server.client().monitor() as monitor:
        workload()
        server.admin.echo("end")
        commands = []
        while (entry := monitor.next_command())["command"] != "ECHO end":
            if entry["client_type"] != "lua":
                commands.append(entry["command"])
    return commands


@pytest.mark.all_server_kinds
def test_sent_commands_are_documented(masters, kind, timed):
    (server,) = masters(1)
    dlm = Redlock([server.url], 1, 0.02)

    def workload():
        for _ in range(2):
            dlm.unlock(dlm.lock("lock:a", TTL_MS))

    names = [command.split()[0] for command in monitored(server, workload)]
    by_script = ["EVAL"], ["EVALSHA"]  # the first release on a connection sends the script
    release = (["DELIFEQ"], ["DELIFEQ"]) if kind is ServerKind.VALKEY91 else by_script
    if timed:  # a slow release opens a second connection
        assert names == ["HELLO", "HELLO", "EVAL", "EVALSHA", "INFO", "INFO", "SET", *release[0], "SET", *release[1]]

    def lease_workload():
        lease = take(dlm, "lock:a", ttl=TTL_SECONDS, renew=False)
        with ThreadPoolExecutor(1) as waiting:
            other = waiting.submit(take, dlm, "lock:a", ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False)
            wait_until(lambda: server.info("tracking_total_keys") > 0)
            lease.extend()
            assert dlm.locks()
            assert dlm.force_release("lock:a")
            other.result().release()

    names += [command.split()[0] for command in monitored(server, lease_workload)]
    assert {"PTTL", "ZCOUNT"} <= set(names)
    assert [name for name in names if f"`{name}" not in DOCUMENT] == []


@pytest.mark.all_server_kinds
def test_credentials_not_in_monitor_output(masters):
    """AUTH is a part of HELLO, which every server since 6.2 redacts in MONITOR and SLOWLOG."""
    (server,) = masters(1)
    restrict(server)
    dlm = Redlock([url_of(server)], 1, 0.02)
    commands = monitored(server, lambda: dlm.lock("lock:a", TTL_MS))
    assert commands[0].startswith("HELLO 3 AUTH")
    assert_secret(*commands)


# -- arbitrary input as a master ---------------------------------------------------------------------------------------

QUICK = settings(
    max_examples=150, deadline=None, database=None, derandomize=True, suppress_health_check=list(HealthCheck)
)
NAMES = [
    "host", "port", "db", "username", "password", "path", "unix_socket_path", "client_name", "protocol",
    "socket_timeout", "socket_connect_timeout", "socket_keepalive", "socket_keepalive_options", "ssl",
    "ssl_cert_reqs", "ssl_ca_certs", "ssl_ca_data", "ssl_ca_path", "ssl_certfile", "ssl_keyfile", "ssl_min_version",
    "ssl_check_hostname", "encoding", "encoding_errors", "decode_responses", "retry", "retry_on_timeout",
    "health_check_interval", "max_connections", "connection_pool", "credential_provider", "cat",
]  # fmt: skip
SCHEMES = ["redis", "rediss", "unix", "redis+unix", "REDIS", "http", "", "redis+sentinel"]
PIECES = st.text(st.characters(codec="utf-8"), max_size=12) | st.sampled_from(
    [
        "localhost",
        "::1",
        "[::1]",
        "[",
        "0",
        "6379",
        "99999",
        "-1",
        "1e3",
        "nan",
        "inf",
        "%00",
        "%zz",
        "/",
        "@",
        "#",
        "?",
    ]
)
VALUES = st.one_of(
    st.none(), st.booleans(), st.integers(), st.floats(), PIECES, st.binary(max_size=8),
    st.lists(st.integers(), max_size=2), st.dictionaries(st.integers(0, 9), st.integers(), max_size=2),
)  # fmt: skip


@st.composite
def urls(draw):
    """Text that looks like a URL, valid or not, with credentials in it."""
    query = "&".join(f"{draw(st.sampled_from(NAMES))}={draw(PIECES)}" for _ in range(draw(st.integers(0, 3))))
    credentials = draw(st.sampled_from([f"{USER}:{PASSWORD}", f":{PASSWORD}", f"{USER}:{PASSWORD}:{PASSWORD}"]))
    place = "".join(draw(st.lists(PIECES, max_size=4)))
    return f"{draw(st.sampled_from(SCHEMES))}://{credentials}@{place}" + (f"?{query}" if query else "")


def assert_no_leak(item):
    """Check that `Redlock` accepts the item, or raises a Warning or TypeError without the credentials."""
    try:
        Redlock([item])
    except (Warning, TypeError) as error:
        assert_secret(str(error), repr(error), repr(error.__context__), repr(error.__cause__))


@pytest.mark.slow
@QUICK
@given(urls() | st.text(max_size=40) | st.binary(max_size=40))
def test_fuzzed_url_does_not_leak_credentials(item):
    assert_no_leak(item)


@pytest.mark.slow
@QUICK
@given(st.dictionaries(st.sampled_from(NAMES) | st.text(max_size=5), VALUES, max_size=5))
def test_fuzzed_mapping_does_not_leak_credentials(item):
    assert_no_leak({"host": "h", **item, "username": USER, "password": PASSWORD})


@pytest.mark.slow
@QUICK
@given(st.dictionaries(st.sampled_from(NAMES), VALUES, max_size=3), VALUES, VALUES)
def test_fuzzed_credentials_fail_cleanly(item, username, password):
    assert_no_leak({"host": "h", **item, "username": username, "password": password})
