"""Late, lost, unsolicited and malformed replies, which a real server cannot produce on demand."""

from __future__ import annotations

import time

import pytest

from redlock import Lock, QuorumUnavailable, Redlock
from support.locks import HANG_TIMEOUT, TTL_MS, TTL_SECONDS, manager, take
from support.scripted import NIL, OK, PUSH, Action, DelayedReply
from support.servers import wait_until

ERRORS = {
    "LOADING": b"-LOADING Redis is loading the dataset in memory\r\n",
    "CLUSTERDOWN": b"-CLUSTERDOWN The cluster is down\r\n",
    "MOVED": b"-MOVED 3999 127.0.0.1:6381\r\n",
    "ASK": b"-ASK 3999 127.0.0.1:6381\r\n",
    "MISCONF": b"-MISCONF Redis is configured to save RDB snapshots, but it is unable to persist on disk.\r\n",
    "READONLY": b"-READONLY You can't write against a read only replica.\r\n",
    "MASTERDOWN": b"-MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.\r\n",
    "NOREPLICAS": b"-NOREPLICAS Not enough good replicas to write.\r\n",
    "OOM": b"-OOM command not allowed when used memory > 'maxmemory'.\r\n",
    "BUSY": b"-BUSY Redis is busy running a script. You can only call SCRIPT KILL or SHUTDOWN NOSAVE.\r\n",
    "TRYAGAIN": b"-TRYAGAIN Multiple keys request during rehashing of slot\r\n",
    "NOPERM": b"-NOPERM this user has no permissions to run the 'set' command\r\n",
    "NOAUTH": b"-NOAUTH Authentication required.\r\n",
    "unknown": b"-ERR something new\r\n",
}
# Replies that look like success to a client that does not check for an exact OK.
NOT_OK = {
    "queued": b"+QUEUED\r\n",
    "lower case": b"+ok\r\n",
    "longer": b"+OK then\r\n",
    "pong": b"+PONG\r\n",
    "one": b":1\r\n",
    "zero": b":0\r\n",
    "bulk one": b"$1\r\n1\r\n",
    "empty bulk": b"$0\r\n\r\n",
    "array": b"*1\r\n+OK\r\n",
    "empty array": b"*0\r\n",
    "nil array": b"*-1\r\n",
    "negative": b"$-7\r\n",
    "true": b"#t\r\n",
}
# Replies that are not RESP, or that are too large to hold in memory.
GARBAGE = {
    "http": b"HTTP/1.1 400 Bad Request\r\n\r\n",
    "binary": bytes(range(1, 255)),
    "endless line": b"+" + b"x" * 200_000,
    "huge bulk": b"$9223372036854775807\r\n",
    "half a gigabyte": b"$536870912\r\nx",
    "huge array": b"*2147483647\r\n",
    "deep": b"*1\r\n" * 100_000,
}


def on(name, *replies, after=None):
    """Return a script that responds to ``name`` with these replies in turn, and then always with ``after``."""
    left = list(replies)
    return lambda command: (left.pop(0) if left else after) if command.name == name else None


def always(name, reply):
    return lambda command: reply if command.name == name else None


def prompt(call):
    """Return the result of a call that must not hang."""
    start = time.monotonic()
    result = call()
    assert time.monotonic() - start < HANG_TIMEOUT
    return result


def releases(server):
    """Return the releases that a server received, as (connection, name, value)."""
    return [(command.connection, *command.words[3:5]) for command in server.named("EVAL", "EVALSHA")]


# -- votes -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [name for name in ERRORS if name not in {"MOVED", "ASK"}])  # these are followed
def test_error_reply_is_not_a_vote_and_is_logged(scripted, caplog, name):
    server = scripted(always("SET", ERRORS[name]))
    assert prompt(lambda: manager([server]).lock("r", TTL_MS)) is False
    word = ERRORS[name].split()[0 if name != "unknown" else 1].lstrip(b"-").decode()
    assert word in caplog.text


@pytest.mark.parametrize("name", ERRORS)
def test_minority_error_is_outvoted(scripted, name):
    servers = [scripted(always("SET", ERRORS[name])), scripted(), scripted()]
    dlm = manager(servers, retry_count=1)
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    wait_until(lambda: not any(server.keys for server in servers), 2)


@pytest.mark.parametrize("text", [b"refused", b"granted", b"not asked", b"not awaited"])
def test_error_resembling_vote_is_a_failure(scripted, text):
    servers = [scripted(always("SET", b"-" + text + b"\r\n")) for _ in range(3)]
    with pytest.raises(QuorumUnavailable) as caught:
        take(manager(servers), "r", ttl=TTL_SECONDS, timeout=0, renew=False)
    reasons = [reason for _, reason in caught.value.failed]
    assert len(reasons) >= 2  # the call need not wait for the third
    assert set(reasons) == {text.decode()}


@pytest.mark.parametrize("text", [b"released", b"absent"])
def test_error_resembling_release_result_is_logged(scripted, caplog, text):
    server = scripted(lambda command: b"-" + text + b"\r\n" if command.name in {"EVAL", "EVALSHA"} else None)
    manager([server]).unlock(Lock(TTL_MS, "r", b"key"))
    assert f"Error unlocking resource r in server {server.host}:{server.port}/0: {text.decode()}" in caplog.text


@pytest.mark.parametrize("name", NOT_OK)
def test_only_an_exact_ok_is_a_vote(scripted, name):
    server = scripted(always("SET", NOT_OK[name]))
    assert prompt(lambda: manager([server]).lock("r", TTL_MS)) is False


@pytest.mark.slow
@pytest.mark.parametrize("name", GARBAGE)
@pytest.mark.parametrize("where", ["reply", "greeting"])
def test_garbage_is_not_a_vote_and_does_not_block(scripted, name, where):
    server = scripted(greeting=GARBAGE[name]) if where == "greeting" else scripted(always("SET", GARBAGE[name]))
    assert prompt(lambda: manager([server], retry_count=2).lock("r", TTL_MS)) is False


@pytest.mark.parametrize("name", ["http", "binary", "huge bulk", "huge array"])
def test_minority_garbage_is_outvoted(scripted, name):
    servers = [scripted(always("SET", GARBAGE[name])), scripted(), scripted()]
    dlm = manager(servers, retry_count=1)
    for _ in range(3):
        lock = prompt(lambda: dlm.lock("r", TTL_MS))
        assert lock
        prompt(lambda lock=lock: dlm.unlock(lock))


@pytest.mark.slow
@pytest.mark.parametrize("act", [Action.CLOSE, Action.RESET, Action.SILENCE])
def test_disconnect_or_timeout_is_not_a_vote(scripted, act):
    server = scripted(always("SET", act))
    assert prompt(lambda: manager([server]).lock("r", TTL_MS)) is False


@pytest.mark.slow
@pytest.mark.parametrize("name", [*ERRORS, *GARBAGE])
def test_handshake_error_sets_no_key(scripted, name):
    """The first reply to AUTH, HELLO or SELECT is an error, so the client aborts the handshake."""
    reply = {**ERRORS, **GARBAGE}[name]
    server = scripted(lambda command: reply if command.name in {"AUTH", "HELLO", "SELECT"} else None)
    dlm = Redlock([f"redis://user:password@{server.host}:{server.port}/1"], 2, 0.01)
    assert prompt(lambda: dlm.lock("r", TTL_MS)) is False
    assert server.keys == {}


# Replies of servers and proxies that do not support HELLO.
HELLO_ERRORS = {
    "name": b"-ERR 'HELLO'\r\n",
    "unknown": b"-ERR unknown command 'HELLO', with args beginning with: '3'\r\n",
    "unsupported": b"-ERR unsupported command\r\n",
    "not allowed": b"-ERR command not allowed\r\n",
    "not support": b"-ERR hello: not support\r\n",
    "no protocol": b"-NOPROTO unsupported protocol version\r\n",
    "close": Action.CLOSE,
}


def serves(server, query=""):
    """Return whether a manager can lock and unlock on this server with one attempt each."""
    dlm = Redlock([server.url + query], 1)
    for _ in range(2):
        lock = prompt(lambda: dlm.lock("r", TTL_MS))
        if not lock or server.keys.get(b"r") != lock.key:
            return False
        prompt(lambda lock=lock: dlm.unlock(lock))
        wait_until(lambda: not server.keys, 2)
    return True


@pytest.mark.parametrize("name", HELLO_ERRORS)
@pytest.mark.parametrize("query", ["", "?protocol=2", "?client_name=locker"])
def test_fallback_if_hello_is_rejected(scripted, name, query):
    assert serves(scripted(always("HELLO", HELLO_ERRORS[name])), query)


@pytest.mark.parametrize("reply", [b"-ERR wrong number of keys\r\n", Action.CLOSE])
@pytest.mark.parametrize("hello", [None, Action.CLOSE, HELLO_ERRORS["unsupported"]])
def test_eval_permission_is_assumed_if_probe_fails(scripted, reply, hello):
    server = scripted(
        lambda command: (
            reply if command.name == "EVAL" and command.words[2] == b"0" else hello if command.name == "HELLO" else None
        )
    )
    assert serves(server)


def test_proxy_disconnecting_on_unsupported_commands(scripted):
    def script(command):
        passes = command.name in {"SET", "GET", "PING", "EVALSHA"} or command.words[2:3] == (b"1",)
        return None if passes else Action.CLOSE

    server = scripted(script)
    assert serves(server)
    connections = server.connections
    assert serves(server)
    assert server.connections <= connections + 3


@pytest.mark.parametrize("code", [b"NOAUTH", b"WRONGPASS", b"NOPERM"])
def test_auth_failure_does_not_fall_back_to_resp2(scripted, caplog, code):
    server = scripted(always("HELLO", b"-" + code + b" no\r\n"))
    assert prompt(lambda: manager([server], retry_count=1).lock("r", TTL_MS)) is False
    assert server.keys == {}
    assert {command.name for command in server.commands} == {"HELLO"}
    step = "connection setup" if code == b"NOPERM" else "authentication"
    assert f"{step} failed: {code.decode()} no" in caplog.text


def test_auth_is_retried_without_username(scripted):
    def redis_5(command):
        if command.name == "AUTH" and len(command.words) == 3:
            return b"-ERR wrong number of arguments for 'auth' command\r\n"
        return HELLO_ERRORS["unknown"] if command.name == "HELLO" else None

    server = scripted(redis_5)
    assert prompt(lambda: Redlock([f"redis://user:secret@{server.host}:{server.port}/1"], 1).lock("r", TTL_MS))
    handshake = [command.words for command in server.commands if command.name in {"AUTH", "SELECT"}]
    assert handshake[-2:] == [(b"AUTH", b"secret"), (b"SELECT", b"1")]


def test_restart_guard_requires_info(scripted):
    server = scripted(lambda command: Action.CLOSE if command.name in {"HELLO", "INFO"} else None)
    dlm = Redlock([server.url], 1, restart_guard=True)
    assert prompt(lambda: dlm.lock("r", TTL_MS)) is False
    assert server.keys == {}


@pytest.mark.slow
@pytest.mark.parametrize(
    "reply", [*ERRORS.values(), *NOT_OK.values(), b"*3\r\n:1\r\n:2\r\n", Action.CLOSE, Action.SILENCE]
)
def test_unlock_does_not_raise_for_any_reply(scripted, reply):
    server = scripted(lambda command: reply if command.name in {"EVAL", "EVALSHA"} else None)
    dlm = manager([server])
    assert prompt(lambda: dlm.unlock(Lock(0, "r", b"k" * 22))) is None


def test_unlock_falls_back_to_eval_on_noscript(scripted):
    server = scripted(always("EVALSHA", b"-NOSCRIPT No matching script. Please use EVAL.\r\n"))
    dlm = manager([server])
    for _ in range(2):
        dlm.unlock(dlm.lock("r", TTL_MS))
        assert server.keys == {}


@pytest.mark.parametrize(
    "reply", [b"-ERR NOSCRIPT No matching script. Please use EVAL\r\n", b"-ERR upstream said: NOSCRIPT\r\n"]
)
def test_script_is_resent_on_wrapped_noscript_error(interface, scripted, reply):
    def script(command):
        if command.name == "EVAL" and b"pexpire" in command.words[1]:  # the extension, which returns the lock value
            return b"$%d\r\n%s\r\n" % (len(command.words[4]), command.words[4])
        return reply if command.name == "EVALSHA" else None

    server = scripted(script)
    dlm = interface.manager([server])
    for _ in range(2):
        with dlm.mutex("r") as lease:
            lease.extend()
            lease.extend()
        assert server.keys == {}


@pytest.mark.parametrize("denied", ["EVALSHA", "SCRIPT"])
def test_unlock_without_evalsha_permission(scripted, denied):
    error = b"-NOPERM this user has no permissions to run the '%s' command\r\n" % denied.lower().encode()
    server = scripted(always(denied, error))
    dlm = manager([server])
    lock = dlm.lock("r", TTL_MS)
    assert lock
    dlm.unlock(lock)
    assert server.keys == {}


# -- keys and releases -------------------------------------------------------------------------------------------------


def test_each_attempt_has_unique_lock_value(scripted):
    """If all attempts shared a value, a late release of the first would delete the key that the second set."""
    server = scripted(always("SET", NIL))
    assert manager([server], retry_count=5, retry_delay=0.001).lock("r", TTL_MS) is False
    keys = [command.words[2] for command in server.named("SET")]
    assert len(keys) == len(set(keys)) == 5


@pytest.mark.parametrize(
    "reply", [Action.SILENCE, ERRORS["BUSY"], pytest.param(DelayedReply(0.7, OK), marks=pytest.mark.timing)]
)
def test_uncertain_set_is_released_on_same_connection(scripted, reply):
    """A release on another connection can overtake its SET. On the same connection it cannot."""
    servers = [scripted(always("SET", reply)), scripted(always("SET", reply)), scripted()]
    dlm = Redlock([f"{server.url}?socket_timeout=0.4" for server in servers], 2, 0.02)
    assert prompt(lambda: dlm.lock("r", TTL_MS)) is False
    for server in servers:
        wait_until(lambda server=server: _all_released(server), 3, "a release for every SET")


def _all_released(server):
    sets = {(command.connection, *command.words[1:3]) for command in server.named("SET")}
    return sets <= set(releases(server))


def test_failed_attempt_releases_minority_grant(scripted):
    """One master grants the lock and two refuse it. The first one is soon free again."""
    servers = [scripted(), scripted(always("SET", NIL)), scripted(always("SET", NIL))]
    assert manager(servers, retry_count=1).lock("r", TTL_MS) is False
    wait_until(lambda: not servers[0].keys, 2)


@pytest.mark.timing
def test_retries_contact_one_master_first(scripted):
    """Contenders that contact all masters in parallel split the vote. Only the first attempt does so."""
    servers = [scripted(always("SET", NIL)) for _ in range(5)]
    assert manager(servers, retry_delay=0.1).mutex("r").acquire(timeout=0.6) is False
    *others, first = sorted(len(server.named("SET")) for server in servers)
    assert first >= 4
    assert max(others) == 1
    assert sum(others) >= 2  # the masters that were connected when that attempt was decided


@pytest.mark.timing
def test_managers_agree_on_first_master(scripted):
    """Two managers must contact the same master first. Otherwise it could not decide between them."""
    servers = [scripted(always("SET", NIL)) for _ in range(5)]
    for _ in range(2):
        assert manager(servers, retry_delay=0.1).mutex("r").acquire(timeout=0.6) is False
    *others, first = sorted(len(server.named("SET")) for server in servers)
    assert first >= 8
    assert max(others) <= 2


def test_retry_fans_out_after_first_master_grants(scripted):
    """All masters refuse the lock once and then grant it."""
    servers = [scripted(on("SET", NIL)) for _ in range(3)]
    lock = manager(servers, retry_count=10, retry_delay=0.001).lock("r", TTL_MS)
    assert lock
    wait_until(lambda: sum(server.keys == {b"r": lock.key} for server in servers) >= 2)


# -- late and lost replies ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "protocol, between",
    [pytest.param(2, b"", marks=pytest.mark.slow), pytest.param(3, b"", marks=pytest.mark.slow), (3, PUSH)],
    ids=["resp2", "resp3", "resp3 with a push"],
)
def test_late_reply_does_not_desync_connection(scripted, protocol, between):
    """FIRST gets its OK after its deadline. SECOND is held by another client and must not be granted."""
    pending = set()  # connections that still owe the reply to FIRST

    def script(command):
        if command.words[:2] == (b"SET", b"FIRST"):
            pending.add(command.connection)
            return Action.SILENCE
        reply = NIL if command.name == "SET" else server._store.answer(command)
        if command.connection in pending:  # the next command shows that FIRST has timed out
            pending.remove(command.connection)
            return [DelayedReply(0.3, between + OK), reply]
        return reply

    server = scripted(script)
    dlm = Redlock([f"{server.url}?protocol={protocol}&socket_timeout=0.4"], 1)
    assert dlm.lock("FIRST", TTL_MS) is False
    end = time.monotonic() + 1.0
    while time.monotonic() < end:
        assert dlm.lock("SECOND", TTL_MS) is False
        time.sleep(0.01)


@pytest.mark.slow
def test_late_release_reply_is_not_a_grant(scripted):
    """The reply to a release is late, and the next SET is refused."""
    server = scripted(
        lambda command: {"EVAL": DelayedReply(0.7, OK), "EVALSHA": DelayedReply(0.7, OK), "SET": NIL}.get(command.name)
    )
    dlm = manager([server], retry_count=1)
    prompt(lambda: dlm.unlock(Lock(0, "r", b"k" * 22)))
    for _ in range(3):
        assert prompt(lambda: dlm.lock("r", TTL_MS)) is False


def test_pushes_are_not_read_as_replies(scripted):
    """On RESP3, the server sends a push before and after each refusal."""
    server = scripted(lambda command: [PUSH, NIL, PUSH] if command.words[:2] == (b"SET", b"held") else None)
    dlm = Redlock([f"{server.url}?protocol=3"], 1)
    for _ in range(3):
        lock = dlm.lock("free", TTL_MS)
        assert lock
        assert dlm.lock("held", TTL_MS) is False
        dlm.unlock(lock)
        assert server.keys == {}


def test_unsolicited_greeting_is_not_a_reply(scripted):
    """Otherwise all later replies would be off by one, and the OK for the free name would grant the held one."""
    server = scripted(always("SET", NIL), greeting=b"-ERR max number of clients reached\r\n")
    granting = scripted(
        lambda command: NIL if command.words[:2] == (b"SET", b"held") else None, greeting=ERRORS["unknown"]
    )
    for place in (server, granting):
        dlm = manager([place], retry_count=1)
        for _ in range(4):
            prompt(lambda dlm=dlm: dlm.lock("free", TTL_MS))
            assert prompt(lambda dlm=dlm: dlm.lock("held", TTL_MS)) is False


@pytest.mark.parametrize(
    "extra",
    [OK, *(pytest.param(each, marks=pytest.mark.slow) for each in (NIL, b":1\r\n", ERRORS["unknown"]))],
    ids=["ok", "nil", "one", "error"],
)
@pytest.mark.parametrize("name", ["HELLO", "SET", "EVAL", "EVALSHA", "INFO"])
@pytest.mark.parametrize("position", ["before", "after"])
def test_extra_reply_does_not_desync_connection(scripted, extra, name, position):
    """A server or a proxy sends two replies in one write.

    If the second reply came after the next command was sent, no client could detect it.
    """
    server = scripted()

    def script(command):
        held = command.words[:2] == (b"SET", b"held")
        reply = NIL if held else server._store.answer(command)
        if command.name != name or held:
            return reply
        return extra + reply if position == "before" else reply + extra

    server.script = script
    dlm = manager([server], retry_count=1)
    for _ in range(4):
        lock = prompt(lambda: dlm.lock("free", TTL_MS))
        assert prompt(lambda: dlm.lock("held", TTL_MS)) is False
        if lock:
            prompt(lambda lock=lock: dlm.unlock(lock))


@pytest.mark.parametrize("name, unsupported", [("INFO", []), ("EVALSHA", ["INFO"]), ("PING", ["INFO", "EVAL"])])
def test_stray_reply_in_handshake_does_not_grant_held_lock(scripted, name, unsupported):
    """The last command of a handshake gets two extra OKs. What follows the first arrives only behind the SET."""
    server = scripted()
    postponed = {}

    def script(command):
        if command.name in unsupported:
            return Action.CLOSE
        if command.name == "SET":
            return postponed.pop(command.connection, b"") + NIL
        if command.name == name and command.words[1:] != (b"server",):
            postponed[command.connection] = OK + server._store.answer(command)
            return OK
        return None

    server.script = script
    dlm = manager([server], retry_count=1)
    for _ in range(3):
        assert prompt(lambda: dlm.lock("held", TTL_MS)) is False
    assert postponed


@pytest.mark.parametrize("reply", [OK, NIL, b":1\r\n"], ids=["ok", "nil", "one"])
def test_proxy_with_odd_reply_to_info_works_like_one_that_hides_it(scripted, reply):
    server = scripted(always("INFO", reply))
    dlm = manager([server], retry_count=1)
    assert dlm.lock("r", TTL_MS)
    assert dlm.lock("r", TTL_MS) is False
    asked = {command.connection for command in server.named("INFO")}
    assert asked.isdisjoint(command.connection for command in server.named("SET"))

    with pytest.raises(QuorumUnavailable, match="INFO has no run_id"):
        Redlock([server.url], restart_guard=1).mutex("r").acquire()


def test_set_is_not_resent_after_connection_reset(scripted):
    """The server executed the SET and cut the connection. If the SET were sent again, its own key would refuse it."""
    server = scripted()
    executed = []

    def script(command):
        if command.name == "SET" and not executed:
            executed.append(command)
            server._store.answer(command)
            return Action.RESET
        return None

    server.script = script
    dlm = manager([server], retry_count=3, retry_delay=0.01)
    lock = dlm.lock("r", TTL_MS)
    if lock is False:
        wait_until(lambda: not server.keys, 2)
    else:
        assert server.keys == {b"r": lock.key}


def test_slow_handshake_reduces_validity(scripted):
    """The client must complete the handshake before it can send the SET."""
    server = scripted(lambda command: DelayedReply(0.2, OK) if command.name == "SELECT" else None)
    lock = Redlock([f"{server.url}/1"], 1).lock("r", TTL_MS)
    assert lock
    assert lock.validity <= TTL_MS - 200 - (TTL_MS // 100 + 2)


@pytest.mark.slow
def test_deadline_is_per_round(scripted):
    """Five unresponsive masters take as much time as one."""
    servers = [scripted(always("SET", Action.SILENCE)) for _ in range(5)]
    assert prompt(lambda: manager(servers).lock("r", TTL_MS)) is False


def test_healthy_connection_is_reused(scripted):
    """One connection serves any number of calls."""
    server = scripted()
    dlm = manager([server])
    for _ in range(50):
        dlm.unlock(dlm.lock("r", TTL_MS))
    assert server.connections == 1
    assert {command.connection for command in server.commands} == {1}


def test_failed_attempts_reuse_connections(scripted):
    server = scripted(always("SET", NIL))
    dlm = manager([server], retry_count=20, retry_delay=0.001)
    assert dlm.lock("r", TTL_MS) is False
    assert server.connections == 1


def test_lock_and_unlock_wire_commands(scripted):
    """The key in Redis is exactly the resource, and its value is exactly `Lock.key`."""
    server = scripted()
    dlm = manager([server])
    lock = dlm.lock("name", 12_345)
    (command,) = server.named("SET")
    assert command.words[:3] == (b"SET", b"name", lock.key)
    options = [word.upper() for word in command.words[3:]]
    assert sorted(options) == [b"12345", b"NX", b"PX"]
    assert options[options.index(b"PX") + 1] == b"12345"
    dlm.unlock(lock)
    assert releases(server)[-1][1:] == (b"name", lock.key)
    sent = {command.name for command in server.commands}
    assert sent <= {"SET", "EVAL", "EVALSHA", "HELLO", "INFO", "ROLE", "COMMAND", "ACL"}
