"""Differential tests against redlock-py 1.0.8: the same calls have the same outcomes, and the libraries interoperate.

redlock-py needs a separate environment, because both packages are named ``redlock``. Create one with
``make .venvs/redlock-py/.installed``, or set ``REDLOCK_PY_PYTHON`` to the interpreter of an existing one.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import redis

from redlock import Lock
from support.locks import HANG_TIMEOUT, TTL_MS, held, manager, nothing_left, occupy
from support.proxy import syn_black_hole
from support.scripted import OK, Action
from support.servers import RESP2, wait_until
from support.tools import skip_or_fail
from support.topology import SERVICE, Sentinel

HERE = Path(__file__).parent
DEFAULT = HERE.parents[1] / ".venvs" / "redlock-py" / "bin" / "python"


@pytest.fixture(scope="module")
def redlock_py():
    """The path of an interpreter that has redlock-py."""
    python = os.environ.get("REDLOCK_PY_PYTHON", str(DEFAULT))
    if not Path(python).exists():
        skip_or_fail(f"no redlock-py to compare with: {python} is missing; make .venvs/redlock-py/.installed")
    # PYTHONPATH may give both interpreters another redis-py, but must not give this package to redlock-py's.
    check = f"""if True:
        import importlib.metadata, redis, redlock
        assert importlib.metadata.version("redlock-py") == "1.0.8" and not hasattr(redlock, "AsyncRedlock")
        assert redis.__version__ == "{redis.__version__}"
    """
    subprocess.run([python, "-c", check], check=True)
    return python


def outcomes(python, servers, grace=0.0):
    """The outcomes of the calls in differential.py under an interpreter."""
    command = [python, "-W", "ignore", HERE / "differential.py", str(grace), *(server.url for server in servers)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert done.returncode == 0, done.stderr
    for server in servers:
        server.admin.flushall()
    return json.loads(done.stdout)


def test_outcomes_match_redlock_py(redlock_py, masters, timed):
    servers = masters(3)
    theirs, ours = outcomes(redlock_py, servers), outcomes(sys.executable, servers, 0 if timed else HANG_TIMEOUT)
    assert len(ours) > 80
    differ = {name: (theirs[name], ours[name]) for name in ours if theirs[name] != ours[name]}
    assert differ == {}


THEIR_PROGRAM = """
import json, sys
from redlock import Lock, Redlock
dlm = Redlock(sys.argv[2:], retry_count=1, retry_delay=0.01)
if sys.argv[1] == "lock":
    lock = dlm.lock("r", 20000)
    print(json.dumps(lock and [lock.resource, lock.key.decode()]))
else:
    dlm.unlock(Lock(0, "r", sys.argv[1]))
"""


@pytest.fixture
def theirs(redlock_py):
    """Runs redlock-py: ``lock`` returns the lock that it got, any other string is the lock value to release."""

    def run(what, servers):
        command = [redlock_py, "-c", THEIR_PROGRAM, what, *(server.url for server in servers)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
        return json.loads(done.stdout or "null")

    return run


def test_libraries_honor_each_others_locks(masters, theirs):
    servers = masters(3)
    ours = manager(servers)
    mine = ours.lock("r", TTL_MS)
    assert theirs("lock", servers) is False
    assert held(servers).count(mine.key) >= 2
    ours.unlock(mine)
    nothing_left(servers)
    resource, key = theirs("lock", servers)
    assert (resource, held(servers)) == ("r", [key.encode()] * 3)
    assert ours.lock("r", TTL_MS) is False
    assert held(servers) == [key.encode()] * 3


def test_libraries_release_each_others_locks(masters, theirs):
    servers = masters(3)
    ours = manager(servers)
    mine = ours.lock("r", TTL_MS)
    theirs(mine.key.decode(), servers)
    nothing_left(servers)
    resource, key = theirs("lock", servers)
    ours.unlock(Lock(0, resource, key))
    nothing_left(servers)


@pytest.mark.slow
def test_redlock_py_cannot_unlock_with_wrong_value(masters, theirs):
    servers = masters(3)
    ours = manager(servers)
    mine = ours.lock("r", TTL_MS)
    theirs("wrong", servers)
    assert held(servers).count(mine.key) >= 2


# -- timing and process exit: each program runs on redlock-py, on `Redlock` and on `AsyncRedlock` ----------------------

PRELUDE = """
import asyncio, os, sys, time, redis
from redlock import {manager} as Redlock
HOUR_MS, urls = 3_600_000, sys.argv[1:]
admin = redis.Redis.from_url(urls[0])
async def main():
{body}
asyncio.run(main())
"""


@pytest.fixture(params=["redlock-py", "Redlock", "AsyncRedlock"])
def run(request):
    """Runs a program, which asserts its own outcomes, to completion. Only `AsyncRedlock` keeps its ``await``."""
    python = request.getfixturevalue("redlock_py") if request.param == "redlock-py" else sys.executable
    is_async = request.param == "AsyncRedlock"

    def run(places, *lines):
        body = "\n".join(f"    {line if is_async else line.replace('await ', '')}" for line in lines)
        program = PRELUDE.format(manager="AsyncRedlock" if is_async else "Redlock", body=body)
        subprocess.run([python, "-c", program, *(place.url for place in places)], timeout=120, check=True)

    return run


@pytest.mark.timing
def test_retries_outlast_holder(run, masters):
    run(masters(1), "admin.set('r', 'another', px=2300)", "assert await Redlock(urls, 25, 0.1).lock('r', HOUR_MS)")


@pytest.mark.timing
def test_loop_around_lock_does_not_spin(run, masters):
    run(
        masters(1),
        "admin.set('r', 'another', px=1200)",
        "failures = 0",
        "while not await Redlock(urls, 1).lock('r', HOUR_MS): failures += 1",
        "assert failures <= 7, failures",
    )


@pytest.mark.timing
@pytest.mark.parametrize(
    "count, dlm, stall",
    [
        (1, "Redlock([urls[0] + '?socket_timeout=5'], 1)", 1000),
        (1, "Redlock(urls, 3)", 2500),
        (3, "Redlock(urls, 1)", 1000),
    ],
)
def test_lock_waits_for_stalled_servers(run, masters, count, dlm, stall):
    run(
        masters(count),
        f"dlm = {dlm}",
        "for name in 'cold', 'warm':",
        f"    for url in urls: redis.Redis.from_url(url).client_pause({stall})",
        "    assert await dlm.lock(name, HOUR_MS), name",
    )


@pytest.mark.timing
def test_unlock_waits_for_the_only_server(run, masters):
    servers = masters(1)
    run(
        servers,
        "dlm = Redlock(urls)",
        "lock = await dlm.lock('r', HOUR_MS)",
        "admin.client_pause(2000, all=False)",
        "await dlm.unlock(lock)",
        "os._exit(0)",
    )
    assert held(servers) == [None]


@pytest.mark.timing
@pytest.mark.parametrize("delay, end", [(0.01, "os._exit(0)"), (0.1, "return")])
def test_short_script_locks_high_latency_master(run, servers, make_proxy, delay, end):
    proxy = make_proxy(servers[2])
    proxy.delay = delay
    run([*servers[:2], proxy], "assert await Redlock(urls).lock('r', HOUR_MS)", end)
    wait_until(lambda: all(held(servers)), what="the lock on all masters")


# -- short timeouts: `make test-timing-oldest-redis-py` repeats these tests --------------------------------------------

SHORT_TIMEOUTS = "socket_timeout=0.1&socket_connect_timeout=0.1"


@pytest.mark.timing
@pytest.mark.short_timeouts
@pytest.mark.parametrize("timeouts", ["socket_timeout=0.1", "socket_connect_timeout=0.1", SHORT_TIMEOUTS])
def test_short_timeouts_limit_each_step_of_connecting(run, masters, make_proxy, make_tls_proxy, authority, timeouts):
    proxy = make_proxy(make_tls_proxy(masters(1)[0], authority.server))
    proxy.delay = 0.04
    url = f"rediss://localhost:{proxy.port}/1?ssl_ca_certs={authority.ca}&{timeouts}"
    run([proxy], f"assert await Redlock([{url!r}], 1).lock('r', HOUR_MS)")


@pytest.mark.timing
@pytest.mark.short_timeouts
def test_short_timeouts_skip_unresponsive_sentinel(run, masters, kind, scripted):
    (master,) = masters(1)
    unresponsive = scripted(lambda _: Action.SILENCE)
    sentinel = Sentinel(kind, master, None)
    try:
        run(
            [master],
            "from redis import backoff, retry, sentinel",
            "timeouts = {'socket_timeout': 0.1, 'socket_connect_timeout': 0.1}",
            "options = {**timeouts, 'retry': retry.Retry(backoff.NoBackoff(), 0)}",
            f"addresses = {[(each.host, each.port) for each in (unresponsive, sentinel, sentinel)]}",
            f"client = sentinel.Sentinel(addresses, sentinel_kwargs=options, **timeouts).master_for({SERVICE!r})",
            "assert await Redlock([client], 1).lock('r', HOUR_MS)",
        )
    finally:
        sentinel.stop()
    assert unresponsive.commands


@pytest.mark.timing
@pytest.mark.short_timeouts
@pytest.mark.parametrize("options", ["socket_timeout=0.1", SHORT_TIMEOUTS])
def test_short_timeouts_abandon_lost_handshake(run, scripted, options):
    server = scripted(lambda command: Action.SILENCE if command.connection == 1 else None)
    run(
        [server],
        f"dlm = Redlock([urls[0] + '?{options}'], 1, 0.01)",
        "assert any([await dlm.lock(name, HOUR_MS) for name in 'abc'])",
    )


FAILING_ATTEMPTS = """
import concurrent.futures, logging, os, signal, sys, time
from redlock import Redlock
logging.disable()
url, pid, earlier_calls = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
dlm = Redlock([url], 5, 0.01)
with concurrent.futures.ThreadPoolExecutor() as pool:  # leaves idle connections
    list(pool.map(lambda name: dlm.unlock(dlm.lock(name, 60_000)), range(earlier_calls)))
os.kill(pid, signal.SIGSTOP)
start = time.monotonic()
assert dlm.lock("r", 60_000) is False
print(time.monotonic() - start)
os.kill(pid, signal.SIGCONT)
"""


@pytest.mark.timing
@pytest.mark.short_timeouts
@pytest.mark.parametrize("fault", ["frozen", "frozen after use", "frozen in SELECT", "frozen in TLS", "dropping SYNs"])
def test_short_timeouts_fail_as_fast_as_redlock_py(redlock_py, spawn, fault):
    server = spawn()
    with syn_black_hole() as port:
        url = {
            "frozen in SELECT": f"{server.url}/1?{'protocol=2&' if RESP2 else ''}",
            "frozen in TLS": f"{server.url.replace('redis', 'rediss')}?ssl_cert_reqs=none&",
            "dropping SYNs": f"redis://127.0.0.1:{port}?",
        }.get(fault, f"{server.url}?")
        arguments = [url + SHORT_TIMEOUTS, str(server.pid), "50" if fault == "frozen after use" else "0"]
        theirs, ours = (
            float(subprocess.check_output([python, "-c", FAILING_ATTEMPTS, *arguments], timeout=120))
            for python in (redlock_py, sys.executable)
        )
    assert ours <= theirs


# -- patterns from applications ----------------------------------------------------------------------------------------

SETUP = """
import json, sys, redis
from redlock import Redlock
ports = [int(port) for port in sys.argv[1:]]
results = {}
"""


@pytest.fixture
def compare(redlock_py):
    """Runs a program with both libraries, and asserts that its ``results`` match. Returns them and our log lines."""

    def run(source, servers):
        arguments = ["-c", f"{SETUP}{source}print(json.dumps(results))", *(str(server.port) for server in servers)]
        theirs, ours = (
            subprocess.run([python, *arguments], capture_output=True, text=True, timeout=120, check=False)
            for python in (redlock_py, sys.executable)
        )
        assert (theirs.returncode, ours.returncode) == (0, 0), theirs.stderr + ours.stderr
        assert json.loads(ours.stdout) == json.loads(theirs.stdout)
        return json.loads(ours.stdout), ours.stderr.splitlines()

    return run


def test_metrics_wrapper_sees_lock_and_unlock(compare, masters):
    program = """
import functools
original, results = redis.Redis.execute_command, []

@functools.wraps(original)
def execute_command(client, *args, **options):
    results.append(args[0])
    return original(client, *args, **options)

redis.Redis.execute_command = execute_command
dlm = Redlock([{"port": ports[0]}])
dlm.unlock(dlm.lock("r", 60_000))
if hasattr(dlm, "mutex"):
    with dlm.mutex("r", fencing=True):
        pass
"""
    assert compare(program, masters(1)) == (["SET", "EVAL"], [])


def test_subclass_attributes_do_not_change_the_key(compare, masters):
    redlock_pys = {"servers", "quorum", "retry_count", "retry_delay", "default_retry_count", "default_retry_delay"}
    redlock_pys |= {"clock_drift_factor", "unlock_script", "get_unique_id"}
    redlock_pys |= {"lock", "unlock", "lock_instance", "unlock_instance"}
    servers = masters(1)
    ours = {name for name in dir(manager(servers)) if not name.startswith(("__", "_redlock_"))} - redlock_pys
    program = f"""
admin = redis.Redis(port=ports[0])
for name in {sorted(ours | {"prefix", "_prefix", "_servers", "_host", "_connect", "_release", "_state"})}:
    on_class = type("Shop", (Redlock,), {{name: "shop:"}})([admin])
    on_instance = type("Shop", (Redlock,), {{}})([admin])
    setattr(on_instance, name, "shop:")
    for dlm in (on_class, on_instance):
        lock = dlm.lock(getattr(dlm, name) + "a", 60_000)
        results.setdefault(name, []).extend(key.decode() for key in admin.keys())
        dlm.unlock(lock)
"""
    results, _ = compare(program, servers)
    assert {tuple(keys) for keys in results.values()} == {("shop:a", "shop:a")}


def test_lock_follows_repointed_client(compare, masters):
    program = """
old, new = ports
target = redis.Redis(port=new, db=1)
for change in [
    "client.connection_pool = other.connection_pool",
    "client.connection_pool.connection_kwargs.update(port=new, db=1)",
    "client.connection_pool.connection_kwargs = {'port': new, 'db': 1}",
    "client.connection_pool.__init__(port=new, db=1)",
    "client.__init__(port=new, db=1)",
    "client.__dict__ = other.__dict__",
    "vars(client).update(vars(other))",
    "client.connection = redis.Connection(port=new, db=1)",
    "client.execute_command = other.execute_command",
    "dlm.servers[0] = other",
    "dlm.servers = [other]",
]:
    for item in (redis.Redis(port=old), {"port": old}, f"redis://localhost:{old}"):
        dlm, other = Redlock([item]), redis.Redis(port=new, db=1)
        dlm.unlock(dlm.lock("r", 60_000))
        client = dlm.servers[0]
        client.connection_pool.reset()
        exec(change)
        lock = dlm.lock("r", 60_000)
        results[f"{type(item).__name__}: {change}"] = target.get("r") == lock.key
        dlm.unlock(lock)
"""
    results, _ = compare(program, masters(2))
    assert all(results.values())


def test_manager_per_call_warns_once(compare, masters):
    program = """
for name in "abc":
    dlm = Redlock([{"port": ports[0], "db": db, "socket_timeout": 30} for db in range(3)])
    results[name] = dlm.unlock(dlm.lock(name, 60_000))
"""
    _, (warning,) = compare(program, masters(1))
    assert "several databases" in warning


@pytest.mark.parametrize(
    "item, bind",
    [
        ("{'host': None, 'port': None}", "client.connection_pool = real.connection_pool"),
        ("Extension()", "client.client = real"),
        pytest.param("redis.Redis(port='')", "client.connection_pool = real.connection_pool", marks=pytest.mark.slow),
        pytest.param("redis.Redis(port=1)", "client.connection_pool = real.connection_pool", marks=pytest.mark.slow),
        pytest.param("None", "dlm.servers[index] = real", marks=pytest.mark.slow),
        pytest.param("ContextProxy()", "client.client = real", marks=pytest.mark.slow),
    ],
)
def test_unconfigured_clients_work_once_bound(compare, masters, item, bind):
    program = f"""
class Extension:  # like FlaskRedis
    client = None
    def __getattr__(self, name):
        return getattr(self.client, name)

class ContextProxy(Extension):  # like werkzeug's LocalProxy
    def __getattr__(self, name):
        if self.client is None:
            raise RuntimeError("working outside of application context")
        return super().__getattr__(name)

dlm, reals = Redlock([{item} for _ in ports]), [redis.Redis(port=port, socket_timeout=30) for port in ports]
for index, (client, real) in enumerate(zip(dlm.servers, reals)):
    {bind}
lock = dlm.lock("r", 60_000)
results = [real.get("r") == lock.key for real in reals]
dlm.unlock(lock)
"""
    results, (warning,) = compare(program, masters(2))
    assert results == [True, True]
    assert "configure" in warning


def test_proxy_that_requires_auth_first(compare, scripted):
    authenticated = set()

    def proxy(command):
        if command.name == "AUTH" and command.words[-1] == b"right":
            authenticated.add(command.connection)
            return OK
        if command.name == "AUTH":
            return b"-ERR invalid password\r\n"
        if command.connection not in authenticated:
            return b"-NOAUTH Authentication required.\r\n"
        return b"-ERR unknown command\r\n" if command.name in {"HELLO", "CLIENT"} else None

    program = """
import redis
options = "" if hasattr(Redlock, "mutex") or redis.VERSION < (8,) else "?protocol=2"  # the default before redis-py 8
for password in ("right", "wrong"):
    dlm = Redlock([f"redis://:{password}@127.0.0.1:{ports[0]}{options}"], 1, 0.001)
    results[password] = bool(lock := dlm.lock("r", 60_000))
    if lock:
        dlm.unlock(lock)
"""
    results, (warning,) = compare(program, [scripted(proxy)])
    assert results == {"right": True, "wrong": False}
    assert "the password was not accepted" in warning


def test_real_client_works_while_redis_is_mocked(compare, masters):
    program = """
from unittest import mock
client = redis.Redis(port=ports[0])
for name in "Redis", "StrictRedis", "client.Redis", "Redis.__init__", "Redis.from_url", "ConnectionPool", "Connection":
    with mock.patch(f"redis.{name}"):
        dlm = Redlock([client])
        lock = dlm.lock("r", 60_000)
        results[name] = client.get("r") == lock.key
        dlm.unlock(lock)
"""
    results, _ = compare(program, masters(1))
    assert all(results.values())


@pytest.mark.linux("RLIMIT_NPROC")
def test_hostname_is_resolved_without_threads(compare, masters):
    program = """
import os, resource, threading
redis.Redis(port=ports[0]).ping()  # imports the modules, which another user may be unable to read
dlm, other = (Redlock([{"host": host, "port": ports[0]}], 2, 0.01) for host in ("localhost", "127.0.0.1"))
other.unlock(other.lock("r", 60_000))
resource.setrlimit(resource.RLIMIT_NPROC, (0, 0))
if os.getuid() == 0:  # root has no thread limit
    os.setuid(100_000 + os.getpid())
try:
    threading.Thread().start()
except RuntimeError:
    results = [bool(lock := dlm.lock("r", 60_000)), dlm.lock("r", 60_000)]
    dlm.unlock(lock)
"""
    results, _ = compare(program, masters(1))
    assert results == [True, False]


def test_patch_applies_after_modules_are_reimported(redlock_py, masters):
    """To locate the source of `--cov=package.module`, coverage.py imports the package and then forgets its imports."""
    (server,) = masters(1)
    program = """
import sys
from unittest import mock
if sys.argv[2] == "with a pytest plugin":
    import redlock
before = set(sys.modules)
import redis, redlock
redlock.Redlock([sys.argv[1]])
for name in set(sys.modules) - before:
    if name.startswith(("redis", "redlock")):
        del sys.modules[name]
import redis, redlock
dlm = redlock.Redlock([sys.argv[1]], 1, 0.01)
with mock.patch("redis.Redis.set", return_value=None):
    assert dlm.lock("r", 20_000) is False
"""
    for python, variant in (redlock_py, "alone"), (sys.executable, "with a pytest plugin"):
        subprocess.run([python, "-c", program, server.url, variant], timeout=120, check=True)
    assert server.keys() == set()


@pytest.mark.parametrize("module", ["mock.MagicMock()", "mock.Mock(spec=['StrictRedis'])"])
def test_mocked_redis_package_is_called(redlock_py, module):
    program = f"""
import sys
from unittest import mock
redis = sys.modules["redis"] = {module}
sys.modules["redis.exceptions"] = mock.MagicMock()
from redlock import Redlock
dlm = Redlock(["redis://h", dict(host="i")])
dlm.unlock(dlm.lock("r", 20_000))
for client in redis.StrictRedis.from_url.return_value, redis.StrictRedis.return_value:
    assert [call[0] for call in client.method_calls] == ["set", "eval"], client.method_calls
"""
    for python in redlock_py, sys.executable:
        subprocess.run([python, "-c", program], timeout=120, check=True)


def test_unlock_accepts_result_of_mocked_lock(run, masters):
    run(masters(1), "from unittest import mock", "assert await Redlock(urls).unlock(mock.MagicMock()) is None")


# -- contention --------------------------------------------------------------------------------------------------------


def test_contended_lock_only_makes_its_attempts(run, masters):
    (server,) = masters(1)
    occupy([server], "busy", ttl=300_000)
    with server.client().monitor() as monitor:
        run([server], "for _ in range(2): assert not await Redlock(urls, 4, 0.02).lock('busy', HOUR_MS)")
        server.admin.echo("end")
        # redis-py 5.0 misparses a script that contains "] ", so read the raw lines.
        commands = []
        while '"ECHO" "end"' not in (line := monitor.connection.read_response().decode()):
            commands.append(line.partition("] ")[2].replace('"', ""))
    about_lock = [command.split() for command in commands if "busy" in command]
    names = [words[0].upper() for words in about_lock]
    assert names.count("SET") == 8
    assert set(names) <= {"SET", "EVAL", "EVALSHA", "GET", "DELIFEQ"}
    assert {word for words in about_lock for word in words if "busy" in word} == {"busy"}
    assert not any("TRACKING" in command for command in commands)


BUSY_WORKER = """
import sys, time
from redlock import Redlock
dlm = Redlock(sys.argv[1:], 3, 0.05)
print(flush=True)
sys.stdin.read()
end = time.monotonic() + 3
while time.monotonic() < end:
    if lock := dlm.lock("r", 20_000):
        time.sleep(0.005)
        dlm.unlock(lock)
    print(bool(lock))
    time.sleep(0.0075)
"""


@pytest.mark.timing
def test_rolling_deploy_does_not_starve_old_processes(redlock_py, masters):
    (server,) = masters(1)
    with contextlib.ExitStack() as stack:
        workers = []
        for python in [redlock_py] * 3 + [sys.executable] * 3:
            command = [python, "-c", BUSY_WORKER, server.url]
            workers.append(
                stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            )
            workers[-1].stdout.readline()
        for worker in workers:
            worker.stdin.close()  # starts the loop
        old_calls = [line for worker in workers[:3] for line in worker.stdout.read().split()]
        for worker in workers:
            assert worker.wait() == 0
    assert old_calls.count(b"True") / len(old_calls) > 0.65
