"""With default settings, no rival enters a running block after a restart or a failover has lost the key."""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections import Counter
from types import SimpleNamespace

import pytest

from redlock import CannotObtainLock, LockContended, LockLost, QuorumUnavailable, Redlock
from support.command import command, urls
from support.locks import HANG_TIMEOUT, assert_refused, held, occupy
from support.overlaps import OverlapError, skip_overlap_after_stall
from support.programs import Program, source_of
from support.restarts import (
    ASSUMED_RESTART,
    GRACE_PERIOD,
    IDLE_SPELL,
    LONG_TTL,
    RESTART,
    USER_WITHOUT_INFO,
    WITHOUT_LATENCY,
    as_user,
    cut_off,
    flushing,
    stranger,
)
from support.servers import wait_until
from support.topology import GOSSIP, SERVICE, Sentinel, replicate

# For each lock of `programs/restart_holder.py`, one that conflicts with it.
CONFLICTS = {
    "r": lambda dlm, **options: dlm.mutex("r", **options),
    "second": lambda dlm, **options: dlm.mutex("second", **options),
    "permits": lambda dlm, **options: dlm.semaphore("permits", 2, **options),
    "read": lambda dlm, **options: dlm.rwlock("read", **options).write,
    "written": lambda dlm, **options: dlm.rwlock("written", **options).read,
    "never renewed": lambda dlm, **options: dlm.mutex("never renewed", **options),
    "min_hold": lambda dlm, **options: dlm.mutex("min_hold", **options),
}


class Rivals:
    """Two threads for each lock, which stop once they have acquired it. One waits, and the other polls."""

    def __init__(self, dlm, names=tuple(CONFLICTS), **options):
        self._dlm, self._names, self._options = dlm, names, options
        self._entered = []
        self._refusals = Counter()
        self._is_stopped = False
        self._may_enter = False
        self._threads = [
            threading.Thread(target=self._contend, args=(name, timeout), daemon=True)
            for name in names
            for timeout in (0, HANG_TIMEOUT)
        ]

    @contextlib.contextmanager
    def contending(self):
        with skip_overlap_after_stall():
            for thread in self._threads:
                thread.start()
            try:
                yield self
            finally:
                self._is_stopped = True
                self._assert_no_overlap()  # another failure must not hide it, because that one is retried

    def _assert_no_overlap(self):
        if self._entered and not self._may_enter:
            raise OverlapError(f"rivals acquired {self._entered}")

    def _contend(self, name, timeout):
        while not self._is_stopped:
            try:
                with CONFLICTS[name](self._dlm, timeout=timeout, **self._options):
                    self._entered.append(name)
                    return
            except LockContended:
                self._refusals[name] += 1
            except QuorumUnavailable:
                pass
            time.sleep(0.05)

    def assert_kept_out(self):
        """Wait until each lock was found held in an attempt that began after this call."""
        before = self._refusals.copy()
        wait_until(lambda: self._entered or all(self._refusals[name] > before[name] + 1 for name in self._names), 30)
        self._assert_no_overlap()

    def assert_kept_out_until_now(self):
        """Make the last check before the holder exits."""
        self.assert_kept_out()
        self._may_enter = True

    def assert_admitted(self):
        wait_until(lambda: not any(thread.is_alive() for thread in self._threads), 30, "every rival's turn")
        assert len(self._entered) == len(self._threads)


def assert_no_overlap(dlm):
    """Return the error of a single attempt on a lock that is held."""
    try:
        with dlm.mutex("r", timeout=0):
            raise OverlapError("a rival acquired 'r'")
    except CannotObtainLock as error:
        return error


@contextlib.contextmanager
def holding(*places, host="threads", ttl=LONG_TTL, **options):
    """Run a process that is inside a block of each kind of lock."""
    prelude = "from gevent import monkey; monkey.patch_all()\n" if host == "gevent" else ""
    settings = json.dumps([host, [place.url for place in places], options, ttl])
    with Program(source_of("restart_holder"), settings, prelude=prelude) as holder:
        assert holder.hear() == "held"
        yield holder


def exit_blocks(holder, rivals, expected=RESTART):
    """Check that the rivals enter only once the blocks have exited, and that each block ends as ``expected``."""
    time.sleep(GRACE_PERIOD)
    rivals.assert_kept_out_until_now()
    holder.say()
    code, out, err = holder.finish()
    assert (code, err) == (0, "")
    assert [result for result in json.loads(out) if expected not in result] == []
    rivals.assert_admitted()


@contextlib.contextmanager
def contest(*places, expected=RESTART, **options):
    """Run a holder and its rivals, and check that the fault in the ``with`` block lets no rival in."""
    with holding(*places, **options) as holder, Rivals(Redlock([place.url for place in places])).contending() as rivals:
        rivals.assert_kept_out()
        yield
        exit_blocks(holder, rivals, expected)


@pytest.fixture
def pair(spawn):
    """A master and its replica."""
    master, replica = spawn(*USER_WITHOUT_INFO), spawn(*USER_WITHOUT_INFO)
    replicate(master, replica)
    return master, replica


# -- restarts ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("host", ["threads", "asyncio"])
def test_restored_locks_keep_rivals_out(spawn, make_proxy, host):
    """The rivals cannot reconnect before the holder, which a busy machine may stall for a whole grace period."""
    server = spawn()
    network = make_proxy(server)
    with holding(server, host=host) as holder:
        keys = sorted(server.keys())
        values = server.admin.mget(keys)
        with Rivals(Redlock([network.url])).contending() as rivals:
            rivals.assert_kept_out()
            network.refuse()
            server.restart()
            wait_until(lambda: server.admin.exists(*keys) == len(keys), what="the restored keys")
            wait_until(lambda: server.admin.mget(keys) == values, what="the same values")
            network.accept()
            exit_blocks(holder, rivals)


@pytest.mark.timing
@pytest.mark.parametrize("host", ["threads", "asyncio", "blocked loop", "gevent"])
def test_block_that_outlasts_its_ttl_keeps_rivals_out(spawn, host):
    if host == "gevent":
        pytest.importorskip("gevent")
    server = spawn()
    with contest(server, host=host, ttl=1.5):
        server.restart()
        time.sleep(1)
        assert_no_overlap(stranger(server))


@pytest.mark.timing
@pytest.mark.parametrize("interface, fault", [("threads", "restart"), ("asyncio", "failover")], indirect=["interface"])
def test_second_fault_after_idle_spell_lets_no_rival_in(interface, spawn, make_proxy, fault):
    """The same processes meet both faults, and hold no lease in between."""
    server = spawn()
    address = make_proxy(server)
    dlm, rival = interface.manager([address]), stranger(address)
    for _ in range(2):
        if fault == "failover":
            replica = spawn()
            replicate(server, replica)
            cut_off(replica)
        time.sleep(IDLE_SPELL)
        with skip_overlap_after_stall(), pytest.raises(LockLost, match=RESTART), dlm.mutex("r", ttl=LONG_TTL) as lease:
            assert_no_overlap(rival)
            if fault == "failover":
                replica.admin.replicaof("NO", "ONE")
                address.repoint(server := replica)
            else:
                server.restart()
            assert isinstance(assert_no_overlap(rival), LockContended)
            assert server.get("r") == lease.key


@pytest.mark.timing
def test_run_keeps_rivals_out_until_its_job_has_stopped(spawn):
    server = spawn()
    job = "import signal, sys; signal.signal(15, lambda *_: print('stopping')); print('started'); sys.stdin.readline()"
    words = ["run", *urls([server]), "--ttl", "1500ms", "--kill-after", "30s", "r", "--", sys.executable, "-uc", job]
    with command(*words, stdin=subprocess.PIPE) as run:
        assert run.stdout.readline() == "started\n"
        with Rivals(Redlock([server.url]), ["r"]).contending() as rivals:
            rivals.assert_kept_out()
            server.restart()
            assert run.stdout.readline() == "stopping\n"
            time.sleep(GRACE_PERIOD)
            rivals.assert_kept_out_until_now()
            _, err = run.communicate("\n")
            rivals.assert_admitted()
    assert run.returncode == 76
    assert RESTART in err


@pytest.mark.timing
def test_grace_period_starts_when_loading_ends(spawn):
    """The snapshot predates the locks, and takes longer than a grace period to load."""
    server = spawn("--key-load-delay", "25000", "--loading-process-events-interval-bytes", "1024")
    server.admin.config_set("rdbcompression", "no")
    server.admin.mset({f"data{number}": "x" * 1024 for number in range(100)})
    server.admin.save()
    with contest(server):
        start = time.monotonic()
        server.restart()
        assert time.monotonic() - start > GRACE_PERIOD


@pytest.mark.timing
def test_restart_of_master_with_min_replicas(pair):
    master, _ = pair
    with contest(master, min_replicas=1):
        master.restart()


@pytest.mark.timing
def test_block_that_outlasts_restart_guard(spawn):
    server = spawn()
    mutex = Redlock([server.url], restart_guard=1.5).mutex("r", ttl=1.5)
    mutex.acquire()
    with Rivals(stranger(server, restart_guard=1.5), ["r"], ttl=1.5).contending() as rivals:
        with pytest.raises(LockLost, match=RESTART), mutex.lease:
            rivals.assert_kept_out()
            server.restart()
            time.sleep(GRACE_PERIOD)
            rivals.assert_kept_out_until_now()
        rivals.assert_admitted()


@pytest.mark.timing
def test_restart_of_one_of_two_servers(spawn):
    servers = [spawn(), spawn()]
    with contest(*servers):
        servers[0].restart()


@pytest.mark.timing
def test_leases_survive_rolling_restart_of_three_servers(spawn):
    servers = [spawn(), spawn(), spawn()]
    with contest(*servers, expected="kept"):
        for server in servers:
            wait_until(lambda: None not in held(servers), GRACE_PERIOD, "a backfill")
            time.sleep(0.3)  # for the other locks
            server.restart()


@pytest.mark.timing
@pytest.mark.parametrize("has_proxy", [False, True])
def test_rival_that_starts_during_outage(spawn, make_proxy, has_proxy):
    server = spawn()
    address = make_proxy(server) if has_proxy else server
    with holding(address) as holder:
        server.kill()
        with Rivals(Redlock([address.url])).contending() as rivals:
            time.sleep(0.3)
            server.start()
            exit_blocks(holder, rivals)


@pytest.mark.timing
def test_proxy_that_closes_connections_during_outage(spawn, make_proxy):
    server = spawn()
    with contest(make_proxy(server)):
        server.kill()
        time.sleep(0.5)
        server.start()


@pytest.fixture(params=[False, True], ids=["quiet", "beside flushes"])
def neighbor(request):
    """In one variant, flushes another database of a server all the time. That must not pass for the cause of a loss."""
    return lambda server: flushing(server, 1) if request.param else contextlib.nullcontext()


@pytest.mark.timing
def test_server_that_rejects_writes_after_restart(spawn, neighbor):
    server = spawn("--min-replicas-to-write", "1")
    server.admin.config_set("min-replicas-to-write", 0)
    with neighbor(server), contest(server):
        server.restart()
        time.sleep(GRACE_PERIOD + 1)
        server.admin.config_set("min-replicas-to-write", 0)


@pytest.mark.timing
def test_flushes_of_another_database_do_not_postpone_restoration(spawn, make_proxy):
    """The first flush meets more latency than the later ones, so a read after those would come before each retry."""
    server = spawn("--min-replicas-to-write", "1")
    server.admin.config_set("min-replicas-to-write", 0)
    network = make_proxy(server)
    with flushing(server, 1), contest(network):
        server.restart()
        time.sleep(GRACE_PERIOD + 1.5)
        network.delay = 0.04
        server.admin.config_set("min-replicas-to-write", 0)
        time.sleep(0.5)
        network.delay = 0


@pytest.mark.timing
@WITHOUT_LATENCY
def test_many_leases_are_restored_within_grace_period(spawn, make_proxy):
    server = spawn()
    network = make_proxy(server)
    dlm = Redlock([network.url])
    mutexes = [dlm.mutex(f"r{number}", ttl=LONG_TTL) for number in range(2000)]
    assert all(mutex.acquire() for mutex in mutexes)
    network.delay = 0.02
    server.restart()
    wait_until(lambda: server.admin.dbsize() == len(mutexes), GRACE_PERIOD, "the restored keys")
    network.delay = 0
    sent = b"".join(link.sent for link in network.links[1:])
    assert sent[: sent.index(b"\r\nSET\r\n")].count(b"EVAL") < len(mutexes) / 2, "the checks before the first SET"
    for mutex in mutexes:
        with pytest.raises(LockLost):
            mutex.release()


# -- a hidden identity -------------------------------------------------------------------------------------------------


def restart_slowly(server):
    """Stay down for long enough that a holder fails to reconnect."""
    server.kill()
    time.sleep(0.5)
    server.start()


@pytest.mark.timing
@pytest.mark.parametrize("host", ["threads", "asyncio", "blocked loop"])
def test_restart_without_info_permission(spawn, host):
    server = spawn(*USER_WITHOUT_INFO)
    with contest(as_user(server), expected=ASSUMED_RESTART, host=host):
        restart_slowly(server)


@pytest.mark.timing
def test_restart_without_info_command(spawn, make_proxy, neighbor):
    server = spawn("--rename-command", "INFO", "")
    with neighbor(server), contest(make_proxy(server), expected=ASSUMED_RESTART):
        restart_slowly(server)


@pytest.mark.timing
def test_restart_after_info_was_denied_once(spawn):
    server = spawn()
    with contest(server, expected="Redis lost the key"):
        server.admin.execute_command("ACL SETUSER default -info")
        server.admin.client_kill_filter(_type="normal", skipme=True)
        time.sleep(1)
        server.restart()


# -- a cluster ---------------------------------------------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("shards, expected", [(1, ASSUMED_RESTART), (3, "")])
def test_restart_of_cluster_node(make_cluster, shards, expected):
    cluster = make_cluster(shards, node_timeout=30_000)
    with contest(cluster, expected=expected):
        cluster.owner("r").restart()
        cluster.wait_until_up()


@pytest.mark.timing
def test_restart_of_cluster_node_beside_flushes(make_cluster):
    """A cluster has one database per node, so another node is flushed. A waiter there receives the announcements."""
    cluster = make_cluster(2, node_timeout=30_000)
    restarted, flushed = cluster.nodes
    name, other = cluster.key_at(restarted), cluster.key_at(flushed)
    dlm = Redlock([cluster.url])
    occupy([flushed], other)
    assert_refused(dlm, other, timeout=0.3)
    with pytest.raises(LockLost, match=ASSUMED_RESTART), flushing(flushed, 0), dlm.mutex(name, ttl=LONG_TTL) as lease:
        time.sleep(0.5)
        restarted.restart()
        cluster.wait_until_up()
        wait_until(lambda: restarted.get(name) == lease.key, GRACE_PERIOD, "the restored key")


@pytest.mark.timing
def test_failover_of_cluster_node(make_cluster):
    cluster = make_cluster(replicas=3, spread=True)
    master = cluster.owner("r")
    replica = cluster.nodes[3 + cluster.nodes.index(master)]
    cut_off(replica)
    with contest(cluster, expected=""):
        master.kill()
        wait_until(lambda: replica.info("role") == "master", GOSSIP)
        cluster.wait_until_up()


# -- failovers to a replica that has missed the keys -------------------------------------------------------------------


@pytest.mark.timing
@pytest.mark.parametrize("promotion_delay, has_info", [(0, True), (1.5, True), (1.5, False)])
def test_failover_behind_one_address(pair, make_proxy, promotion_delay, has_info):
    master, replica = pair
    address = make_proxy(master)
    cut_off(replica)
    with contest(address) if has_info else contest(as_user(address), expected=ASSUMED_RESTART):
        master.kill()
        address.repoint(replica)
        time.sleep(promotion_delay)
        replica.admin.replicaof("NO", "ONE")


@pytest.mark.timing
def test_failover_to_standby_that_was_never_a_replica(spawn, make_proxy):
    master, standby = spawn(), spawn()
    address = make_proxy(master)
    wait_until(lambda: standby.info("uptime_in_seconds") >= 4)
    with contest(address):
        master.kill()
        time.sleep(0.5)
        address.repoint(standby)


@pytest.mark.timing
@pytest.mark.parametrize(
    "is_master_killed, host, login, query",
    [
        (True, "threads", "", ""),
        (False, "threads", "", ""),
        (False, "blocked loop", "", ""),
        (False, "threads", "app:secret@", ""),
        (False, "threads", "", "?sentinel_username=deaf&sentinel_password=secret"),
        (False, "asyncio", "", "?sentinel_username=deaf&sentinel_password=secret"),
    ],
)
def test_sentinel_failover(kind, round_trips, pair, is_master_killed, host, login, query):
    """A master that stays up also keeps the holder's connection open. With a query, the holder cannot subscribe."""
    master, replica = pair
    sentinel = Sentinel(
        kind, master, None, config="user deaf on >secret resetchannels +@all\n", round_trip=round_trips[0]
    )
    try:
        wait_until(lambda: [each["flags"] for each in sentinel.admin.sentinel_slaves(SERVICE)] == ["slave"], GOSSIP)
        cut_off(replica)
        service = SimpleNamespace(url=f"redis+sentinel://{login}{sentinel.host}:{sentinel.port}/{SERVICE}{query}")
        with contest(service, expected=ASSUMED_RESTART if login else RESTART, host=host):
            if is_master_killed:
                master.kill()
            sentinel.ask("FAILOVER", SERVICE)
            wait_until(lambda: sentinel.admin.sentinel_master(SERVICE)["port"] == replica.port, GOSSIP)
    finally:
        sentinel.stop()
