"""`redlock doctor` detects each problem that can break locks. Most tests reproduce the problem on real servers."""

from __future__ import annotations

import argparse
import contextlib
import io
import json
import re
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest
import redis

from redlock import Redlock
from redlock.cli import main
from redlock.cli.doctor import checks
from redlock.cli.doctor.facts import Facts
from redlock.cli.doctor.flushes import find_flushes_beside_data
from support.locks import HANG_TIMEOUT, assert_refused, manager, take
from support.servers import RESP2, Server, ServerKind, wait_until
from support.topology import GOSSIP, SERVICE, Cluster, Sentinel, SentinelGroup, replicate

QUIET = ("same-machine", "persistence", "latency")  # checks that can fail for any server on this machine


@pytest.fixture
def doctor(capsys):
    """Run the doctor; return its exit code and its bad findings, each as check, level and server."""

    def call(*words, ignore=QUIET):
        ignored = [word for name in ignore for word in ("--ignore", name)]
        with pytest.raises(SystemExit) as caught:
            main(["--json", "doctor", "--samples=3", *words, *ignored])
        facts = json.loads(capsys.readouterr().out)
        bad = [each for each in facts["findings"] if each["level"] != "ok"]
        assert all(each["remedy"] for each in bad)
        assert all(each["impact"] for each in bad if each["level"] != "unknown")
        return caught.value.code, [(each["check"], each["level"], each["server"]) for each in bad]

    return call


def urls_of(servers):
    return [server.url for server in servers]


def name(server):
    return f"127.0.0.1:{server.port}/0"


def test_unix_socket_is_supported(spawn, doctor, tmp_path_factory):
    path = tmp_path_factory.mktemp("unix") / "s"  # `tmp_path` can exceed the length limit for a socket
    spawn("--unixsocket", str(path))
    _, found = doctor(f"unix://{path}")
    assert [check for check, level, _ in found if level == "error"] == []


@pytest.mark.all_server_kinds
def test_healthy_servers_pass(masters, kind, doctor):
    servers = masters(3)
    code, found = doctor(*urls_of(servers))
    assert (code, found) == (0, [])
    assert all(server.keys() == set() for server in servers)


def test_urls_from_stdin(masters, doctor, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(" ".join(urls_of(masters(3))).encode())))
    assert doctor("--urls-file=-") == (0, [])


@pytest.mark.slow
def test_cluster_nodes_count_as_one_server(doctor):
    """A node redirects keys that belong to another node. That must not be reported as an error."""
    cluster = Cluster(ServerKind.VALKEY91)
    try:
        _, found = doctor(*urls_of(cluster.nodes), ignore=("same-machine", "persistence"))
    finally:
        cluster.stop()
    others = [each for each in found if each[:2] != ("latency", "warning")]  # this machine may be busy
    assert others == [("same-server", "error", None)]


@pytest.mark.slow
def test_every_cluster_node_passes_as_seed_and_warns_of_failover(run_json):
    """Only the first shard has a replica, so `min_replicas` would stop the other from granting locks."""
    cluster = Cluster(ServerKind.VALKEY91, shards=2, replicas=1, node_timeout=30_000)
    try:
        wait_until(lambda: all("slave" in str(node.admin.cluster("NODES")) for node in cluster.nodes), GOSSIP)
        ignored = [f"--ignore={check}" for check in QUIET]
        results = [run_json("doctor", "--samples=1", *ignored, node.url) for node in cluster.nodes]
    finally:
        cluster.stop()
    for code, report in results:
        (found,) = (each for each in report["findings"] if each["level"] != "ok")
        assert (code, found["check"], found["message"]) == (1, "failover", "is in a cluster with 1 replica")
        assert "min_replicas" not in found["remedy"]


def test_read_only_does_not_write(masters, doctor):
    servers = masters(3)
    before = [server.info("rdb_changes_since_last_save") for server in servers]
    assert doctor(*urls_of(servers), "--read-only", ignore=(*QUIET, "acl")) == (0, [])
    assert before == [server.info("rdb_changes_since_last_save") for server in servers]
    doctor(*urls_of(servers))
    assert before != [server.info("rdb_changes_since_last_save") for server in servers]


@pytest.mark.parametrize("count", [2, 4])
def test_even_server_count_warns(masters, doctor, count):
    assert doctor(*urls_of(masters(count))) == (1, [("count", "warning", None)])


def test_single_server_passes_with_singular_wording(masters, run):
    code, out, _ = run("doctor", masters(1)[0].url, "--ignore=persistence", "--ignore=latency")
    assert code == 0
    assert "ok connectivity: the server is reachable" in out
    assert [word for word in ("servers", " each ", "machines", "twice") if word in out] == []


def test_duplicate_server_is_error(masters, doctor):
    first, second = masters(2)
    code, found = doctor(first.url, f"{first.url}/1", second.url)
    assert (code, found) == (2, [("same-server", "error", None)])


def test_colocated_servers_warn(masters, doctor):
    code, found = doctor(*urls_of(masters(3)), ignore=QUIET[1:])
    assert (code, found) == (1, [("same-machine", "warning", None)])


def test_unreachable_server_is_error(masters, doctor):
    servers = masters(3)
    servers[1].kill()
    assert doctor(*urls_of(servers)) == (2, [("connectivity", "error", name(servers[1]))])


def test_unreachable_single_server_is_error(masters, doctor):
    (server,) = masters(1)
    server.kill()
    assert doctor(server.url, ignore=()) == (2, [("connectivity", "error", name(server))])


@pytest.mark.slow
def test_unresponsive_server_is_error(masters, doctor):
    servers = masters(3)
    servers[1].freeze()
    assert doctor(*urls_of(servers)) == (2, [("connectivity", "error", name(servers[1]))])


def test_wrong_password_is_error(spawn, doctor):
    server = spawn(password="right")
    code, found = doctor(f"redis://:wrong@127.0.0.1:{server.port}", ignore=())
    assert (code, found) == (2, [("connectivity", "error", name(server))])


def test_replica_is_error(masters, doctor):
    servers = masters(3)
    servers[2].admin.replicaof(servers[1].host, str(servers[1].port))
    code, found = doctor(*urls_of(servers), ignore=(*QUIET, "failover", "connectivity"))
    assert code == 2
    assert ("role", "error", name(servers[2])) in found
    assert ("test-lock", "error", name(servers[2])) in found  # read-only


@pytest.mark.slow
def test_sentinel_failover_warns(capsys):
    watched = SentinelGroup(ServerKind.VALKEY91)
    try:
        master = name(watched.master)
        with pytest.raises(SystemExit) as caught:
            main(["--json", "doctor", watched.master.url, "--read-only"])
    finally:
        watched.stop()
    assert caught.value.code == 1
    findings = json.loads(capsys.readouterr().out)["findings"]
    (found,) = [each for each in findings if each["check"] == "failover"]
    assert (found["level"], found["server"], found["message"]) == (
        "warning",
        master,
        "fails over automatically to 1 replica",
    )


def test_replication_without_sentinel_warns(spawn, doctor):
    master, replica = spawn(), spawn()
    replica.admin.replicaof(master.host, str(master.port))
    wait_until(lambda: master.info("connected_slaves") == 1)
    assert doctor(master.url) == (1, [("failover", "warning", name(master))])


def test_eviction_policy_with_maxmemory_is_error(masters, doctor):
    servers = masters(3)
    servers[0].admin.config_set("maxmemory-policy", "allkeys-lru")
    assert doctor(*urls_of(servers)) == (0, [])  # without a memory limit, nothing is evicted
    servers[0].admin.config_set("maxmemory", "1gb")
    assert doctor(*urls_of(servers)) == (2, [("eviction", "error", name(servers[0]))])


@pytest.mark.parametrize("others", [{}, {"used_memory": 1000}])
def test_eviction_policy_is_judged_without_maxmemory(others):
    (finding,) = run_check("eviction", Facts("a", info={"maxmemory_policy": "volatile-lru", **others}))
    assert (finding.level, finding.message) == ("error", "evicts keys when memory is full: volatile-lru")
    assert judged("eviction", Facts("a", info={"maxmemory_policy": "noeviction", **others})) == []
    assert judged("eviction", Facts("a", info={"maxmemory": 1000, **others})) == [("unknown", "a")]


def test_nearly_full_memory_warns(masters, doctor):
    servers = masters(3)
    servers[0].admin.config_set("maxmemory", str(int(servers[0].info("used_memory") * 1.05)))
    code, found = doctor(*urls_of(servers), "--read-only", ignore=(*QUIET, "acl"))
    assert (code, found) == (1, [("eviction", "warning", name(servers[0]))])


def test_weak_persistence_warns(spawn, doctor):
    servers = [spawn(), *(spawn("--appendfsync", policy, aof=True) for policy in ("always", "everysec"))]
    code, found = doctor(*urls_of(servers), ignore=("same-machine", "latency"))
    expected = [("persistence", "warning", name(server)) for server in (servers[0], servers[2])]
    assert (code, found) == (1, expected)


@pytest.mark.slow
def test_high_latency_is_error(masters, doctor, make_proxy):
    servers = masters(3)
    proxy = make_proxy(servers[2])
    proxy.delay = 0.15
    words = ["--ttl=200ms", "--read-only", *urls_of([*servers[:2], proxy])]
    code, found = doctor(*words, ignore=("same-machine", "persistence", "same-server", "clock", "acl"))
    assert code == 2
    assert ("latency", "error", name(proxy)) in found


def test_missing_acl_commands_fail_test_lock(spawn, doctor):
    server = spawn(password="pw")
    server.admin.acl_setuser("few", enabled=True, passwords=["+pw"], keys=["lock:*"], commands=["+set", "+get"])
    code, found = doctor(f"redis://few:pw@127.0.0.1:{server.port}", "--name=lock:doctor", ignore=())
    assert code == 2
    assert ("test-lock", "error", name(server)) in found  # the lock could never be released
    unknown = {check for check, level, _ in found if level == "unknown"}
    assert unknown == {
        "role",
        "failover",
        "eviction",
        "persistence",
        "clock",
        "commands",
    }


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
@pytest.mark.parametrize("rule, db, remedy", [("db=3", 0, "db="), ("db=3", 2, "db="), ("-select", 3, "+select")])
def test_forbidden_database_is_the_only_finding(spawn, run, doctor, rule, db, remedy):
    server = spawn("--user", "app", "on", ">pw", "~*", "+@all", rule)
    url = f"redis://app:pw@127.0.0.1:{server.port}" + (f"/{db}" if db else "")
    assert doctor(url) == (2, [("connectivity", "error", f"127.0.0.1:{server.port}/{db}")])
    report = run("doctor", url)[1]
    assert "the user may not use this database" in report
    assert remedy in report

    server.admin.execute_command("ACL SETUSER", "app", "+select", f"db={db}")
    assert doctor(url) == (0, [])


def test_user_without_info_gets_only_true_statements(spawn, run, doctor):
    server = spawn("--user", "app", "on", ">pw", "~*", "+@all", "-info")
    url = f"redis://app:pw@127.0.0.1:{server.port}"
    _, found = doctor(url)
    assert {("acl", "warning", name(server)), ("run-id", "warning", name(server))} <= set(found)
    assert "everysec" not in run("doctor", "--samples=1", url)[1]


def test_server_without_run_id_is_not_told_to_use_restart_guard():
    server = Facts("a", info={"aof_enabled": 0})
    for check in ("run-id", "persistence"):
        (finding,) = run_check(check, server)
        assert (finding.level, "restart_guard" in finding.remedy) == ("warning", False)
        assert "fencing tokens" in finding.remedy


def test_acl_key_pattern_mismatch_fails_test_lock(spawn, doctor):
    server = spawn(password="pw")
    server.admin.acl_setuser("some", enabled=True, passwords=["+pw"], keys=["lock:*"], categories=["+@all"])
    url = f"redis://some:pw@127.0.0.1:{server.port}"
    assert doctor(url, "--name=lock:doctor") == (0, [])
    code, found = doctor(url)
    assert code == 2
    assert ("test-lock", "error", name(server)) in found


@pytest.mark.parametrize(
    "missing, level",
    [
        ("set", "error"),
        ("eval", "error"),
        ("get", "error"),
        ("pexpire", "warning"),
        ("pttl", "warning"),
        ("zadd -zrank", "warning"),
        ("zcount", "warning"),
    ],
)
def test_read_only_finds_missing_acl_permissions(doctor, missing, level):
    server = Server(ServerKind.VALKEY91, password="pw")
    try:
        server.admin.acl_setuser(
            "most", enabled=True, passwords=["+pw"], keys=["*"], categories=["+@all"], commands=f"-{missing}".split()
        )
        url = f"redis://most:pw@127.0.0.1:{server.port}"
        code, found = doctor(url, "--read-only")
    finally:
        server.stop()
    unknown = [("commands", "unknown", name(server))] if missing == "eval" else []
    assert (code, found) == (2 if level == "error" else 1, [("acl", level, name(server)), *unknown])


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
def test_disabled_command_is_error(spawn, doctor):
    server = spawn("--rename-command", "EVAL", "")
    code, found = doctor(server.url, "--read-only", ignore=(*QUIET, "acl"))
    assert (code, found) == (2, [("commands", "error", name(server))])


@pytest.mark.parametrize("kind", [ServerKind.VALKEY91], indirect=True)
def test_missing_lua_module_is_error(spawn, doctor):
    server = spawn("--enable-module-command", "yes")
    assert doctor(server.url, "--read-only") == (0, [])
    server.admin.module_unload("lua")
    assert doctor(server.url, "--read-only") == (2, [("commands", "error", name(server))])


def test_persistence_is_unknown_without_config(spawn, doctor):
    server = spawn("--appendfsync", "always", "--rename-command", "CONFIG", "", aof=True)
    code, found = doctor(server.url, ignore=("latency",))
    assert (code, found) == (1, [("persistence", "unknown", name(server))])


def test_unverified_certificate_is_error(masters, make_tls_proxy, authority, doctor):
    front = make_tls_proxy(masters(1)[0], authority.server)
    assert doctor(f"{front.url}?ssl_ca_certs={authority.ca}") == (0, [])
    code, found = doctor(f"{front.url}?ssl_cert_reqs=none")
    assert (code, found) == (2, [("tls", "error", name(front))])


# -- following the remedies on a server that holds data and a lock -----------------------------------------------------

DAY = 86_400  # seconds


@pytest.fixture
def remedy(run_json):
    """Return the doctor's remedy for one check on a server, which is empty if the check passes."""

    def call(server, check):
        _, report = run_json("doctor", "--samples=1", "--read-only", server.url)
        (finding,) = (each for each in report["findings"] if each["check"] == check)
        return finding["remedy"]

    return call


def store_data_and_lock(server):
    server.admin.set("data", "precious")
    return take(manager([server]), ttl=DAY, renew=False, timeout=HANG_TIMEOUT)


def assert_data_and_lock_survive(server, lease):
    assert server.admin.mget("data", "r") == [b"precious", lease.key]
    assert_refused(manager([server]), timeout=0)


def run_commands(server, advice):
    for command in re.findall(r"CONFIG SET [\w-]+ \w+|REPLICAOF NO ONE", advice):
        server.admin.execute_command(*command.split())


def shows_required_info(server, advice):
    info = server.admin.info()
    return all(info[field] == int(value) for field, value in re.findall(r"(aof_\w+):(\d)", advice))


def write_settings(configuration, advice):
    configuration.write_text("\n".join(re.findall(r"append\w+ (?:yes|always)", advice)))


@pytest.mark.all_server_kinds
def test_persistence_remedy_keeps_data_and_lock(spawn, remedy, tmp_path):
    """A server that starts with `appendonly yes` and has no append-only file yet ignores its snapshot."""
    configuration = tmp_path / "redis.conf"
    configuration.touch()
    server = spawn("--include", str(configuration))
    lease = store_data_and_lock(server)
    server.admin.save()

    advice = remedy(server, "persistence")
    run_commands(server, advice)
    wait_until(lambda: shows_required_info(server, advice))
    write_settings(configuration, advice)
    server.restart()

    assert_data_and_lock_survive(server, lease)
    assert remedy(server, "persistence") == ""


def test_persistence_remedy_keeps_data_and_lock_on_cluster(kind, remedy, tmp_path):
    """The doctor checks only one node, but all nodes read the same configuration file."""
    configuration = tmp_path / "redis.conf"
    configuration.touch()
    cluster = Cluster(kind, node_timeout=30_000)
    try:
        checked, *_, other = cluster.nodes
        keys = [cluster.key_at(node, "data") for node in cluster.nodes]
        lease = take(manager([cluster]), cluster.key_at(other), ttl=DAY, renew=False, timeout=HANG_TIMEOUT)
        for node, key in zip(cluster.nodes, keys, strict=True):
            node.admin.set(key, "precious")
            node.admin.save()

        advice = remedy(checked, "persistence")
        changed = cluster.nodes if "every node" in advice.partition("CONFIG SET")[0] else [checked]
        for node in changed:
            run_commands(node, advice)
        wait_until(lambda: all(shows_required_info(node, advice) for node in changed))
        write_settings(configuration, advice)
        for node in cluster.nodes:
            node._args += ("--include", str(configuration))
            node.restart()
            wait_until(lambda: all(map(cluster._is_complete, cluster.nodes)), GOSSIP)

        assert [cluster.get(key) for key in keys] == [b"precious"] * len(keys)
        assert cluster.get(lease.name) == lease.key
        assert_refused(manager([cluster]), lease.name, timeout=0)
        assert [remedy(node, "persistence") for node in cluster.nodes] == [""] * len(keys)
    finally:
        cluster.stop()


@pytest.mark.all_server_kinds
@pytest.mark.parametrize("is_saving", [False, True])
def test_persistence_warns_until_append_only_file_is_written(spawn, remedy, is_saving):
    """A restart before then deletes all data. During a snapshot, the server only schedules the write."""
    server = spawn("--rdb-key-save-delay", "5000000")  # in µs
    server.admin.mset(dict.fromkeys("abcdefghij", 1))
    if is_saving:
        server.admin.bgsave()
    steps = remedy(server, "persistence")
    run_commands(server, steps)
    is_ready = shows_required_info(server, steps)
    advice = remedy(server, "persistence")
    server.admin.config_set("appendonly", "no")  # this and FLUSHALL stop the server's child process
    server.admin.flushall()
    assert not is_ready
    assert "deletes all data" in advice


def test_remedy_for_skipped_fsync_keeps_data_and_lock(spawn, remedy):
    server = spawn("--appendfsync", "always", "--no-appendfsync-on-rewrite", "yes", aof=True)
    lease = store_data_and_lock(server)

    advice = remedy(server, "persistence")
    assert "CONFIG SET no-appendfsync-on-rewrite no" in advice
    run_commands(server, advice)
    assert remedy(server, "persistence") == ""
    server.restart()
    assert_data_and_lock_survive(server, lease)


def test_persistence_remedy_without_config_is_restart_guard(spawn, remedy):
    """An operator whose CONFIG SET fails might go on to edit the configuration file."""
    advice = remedy(spawn("--rename-command", "CONFIG", ""), "persistence")
    assert "appendonly" not in advice
    assert re.search(r"restart_guard .*longest TTL.* of any program", advice)
    assert "--ignore persistence" in advice


def test_eviction_remedy_keeps_data_and_lock(spawn, remedy):
    server = spawn("--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru")
    lease = store_data_and_lock(server)

    advice = remedy(server, "eviction")
    run_commands(server, advice)
    assert remedy(server, "eviction") == ""
    server.admin.config_set("maxmemory", 1)  # the server is now full

    assert_data_and_lock_survive(server, lease)
    assert "OOM" in str(assert_refused(manager([server]), "another", timeout=0))
    assert re.search(r"is a cache, .*separate server.*\n.*noeviction.*fail", advice)


def test_replica_remedy_creates_no_second_master(spawn, remedy):
    master, replica = spawn(), spawn()
    replicate(master, replica)
    run_commands(replica, remedy(replica, "role"))

    lease = store_data_and_lock(master)
    assert_refused(manager([replica]), timeout=0)
    assert_data_and_lock_survive(master, lease)


def test_failover_remedy_keeps_data_and_lock(spawn, remedy):
    master, replica = spawn(), spawn()
    replicate(master, replica)
    advice = remedy(master, "failover")
    min_replicas = int(re.search(r"min_replicas=(\d+)", advice)[1])
    master.admin.set("data", "precious")
    lease = take(Redlock([master.url], min_replicas=min_replicas), ttl=DAY, renew=False, timeout=HANG_TIMEOUT)

    master.kill()
    replica.admin.replicaof("NO", "ONE")

    assert_data_and_lock_survive(replica, lease)
    assert "quarantined" in str(assert_refused(Redlock([replica.url], restart_guard=DAY), "another", timeout=0))
    assert re.search(r"restart_guard .*longest TTL.* of any program", advice)
    assert re.search(r"min_replicas=1.*locks can be lost", advice)


# -- flushes -----------------------------------------------------------------------------------------------------------


def fill_cache(server):
    """Like locks, a cache's keys are strings with a TTL."""
    server.admin.set(":1:page", "cached", ex=DAY)


@pytest.mark.all_server_kinds
def test_flush_warning_needs_flush_and_other_data(spawn, doctor):
    server = spawn()
    fill_cache(server)
    with pytest.raises(redis.ResponseError):
        server.admin.execute_command("FLUSHDB", "misspelled")
    assert doctor(server.url) == (0, [])

    server.admin.flushdb()
    assert doctor(server.url) == (0, [])

    fill_cache(server)
    for url in (server.url, f"{server.url}?decode_responses=true"):
        assert doctor(url, "--read-only", ignore=(*QUIET, "acl")) == (1, [("flush", "warning", name(server))])
    assert doctor(f"{server.url}/1") == (0, [])


@pytest.mark.all_server_kinds
def test_fences_do_not_hide_other_data(spawn):
    server = spawn()
    server.admin.flushdb()
    server.admin.mset({f"account:{number}::rlfence": 1 for number in range(1000)} | dict.fromkeys(range(10), "page"))
    assert all(find_flushes_beside_data(server.admin, manager([server])) == ["FLUSHDB"] for _ in range(10))


@pytest.mark.all_server_kinds
def test_flush_check_knows_every_key_of_a_lock(spawn, doctor):
    master, server = spawn(), spawn()
    replicate(master, server)
    server.admin.replicaof("NO", "ONE")
    server.admin.flushall()
    dlm = manager([server])
    with Redlock([server.url], restart_guard=DAY) as guarded:
        assert_refused(guarded, timeout=0)
    assert dlm.lock("plain", DAY * 1000)
    with dlm.mutex("job", min_hold=DAY, owner="worker", fencing=True):
        pass

    def write():
        with dlm.rwlock("catalog").write:
            pass

    def has_every_kind():
        keys = b" ".join(server.keys())
        kinds = (b"redlock::failover", b"::rlfence", b"::rlpermit", b"::rlreaders", b"::rlgate", b"::rlqueue{catalog}:")
        return all(kind in keys for kind in kinds)

    permits = dlm.semaphore("exports", 2)
    with ThreadPoolExecutor(1) as pool, permits, permits, dlm.rwlock("catalog").read:
        writer = pool.submit(write)
        wait_until(has_every_kind)
        assert doctor(server.url) == (0, [])
    writer.result()


@pytest.mark.parametrize("denied", ["-info", "-scan", "-pttl", "resetkeys ~lock:*"])
def test_flush_check_is_silent_without_permission(spawn, run_json, denied):
    server = spawn("--user", "app", "on", ">pw", "~*", "+@all", *denied.split())
    server.admin.flushdb()
    assert manager([server]).lock("r", DAY * 1000)
    _, report = run_json("doctor", "--samples=1", "--name=lock:doctor", f"redis://app:pw@127.0.0.1:{server.port}")
    assert [each for each in report["findings"] if each["check"] == "flush"] == []


def test_flush_check_stops_at_first_denied_key(spawn):
    """Each denial is an entry in the server's ACL log, which keeps only the latest."""
    server = spawn("--user", "app", "on", ">pw", "~lock:*", "+@all")
    server.admin.flushdb()
    server.admin.mset(dict.fromkeys(range(200), "page"))
    url = f"redis://app:pw@127.0.0.1:{server.port}"
    with redis.Redis.from_url(url, **RESP2) as client:
        assert find_flushes_beside_data(client, Redlock([url])) is None
    assert len({entry["object"].partition("::rl")[0] for entry in server.admin.acl_log()}) == 1


@pytest.mark.all_server_kinds
def test_doctor_examines_few_of_many_expired_keys(spawn, kind, doctor):
    """A command that looks for a live key deletes expired ones until it finds one, and blocks the server meanwhile."""
    server = spawn(*([] if kind is ServerKind.REDIS62 else ["--enable-debug-command", "yes"]))
    server.admin.flushdb()
    server.admin.execute_command("DEBUG SET-ACTIVE-EXPIRE 0")
    server.admin.eval("for number = 1, 20000 do redis.call('SET', number, 1, 'PX', 1) end", 0)
    time.sleep(0.01)
    assert doctor(server.url) == (0, [])
    assert server.admin.dbsize() > 17_000


def test_flush_remedy_keeps_data_and_lock(spawn, remedy, doctor):
    server = spawn()
    server.admin.flushdb()
    fill_cache(server)
    lease = store_data_and_lock(server)
    assert re.search(r"another database.*\n.*Change the list of servers", remedy(server, "flush"))

    old, new = f"{server.url}/0", f"{server.url}/1"
    with Redlock([old, new]) as both, Redlock([new]) as moved:
        assert_refused(both, timeout=0)
        assert_data_and_lock_survive(server, lease)
        lease.release()
        with both.mutex("r", timeout=HANG_TIMEOUT):
            assert_refused(manager([server]), timeout=0)
            assert_refused(moved, timeout=0)
        with moved.mutex("r", timeout=HANG_TIMEOUT) as lease:
            assert_refused(both, timeout=0)
            server.admin.flushdb()
            fill_cache(server)
            assert lease.owned()
            assert doctor(new) == (0, [])


@pytest.mark.parametrize(
    "command, info",
    [
        ("FLUSHALL", {"maxmemory": 0}),
        ("FLUSHDB", {"maxmemory": 0, "cluster_enabled": True}),
        ("FLUSHDB", {"maxmemory": 1, "maxmemory_policy": "allkeys-lfu"}),
        ("FLUSHDB", {"maxmemory_policy": "volatile-lru"}),  # some services hide their limit
    ],
)
def test_flush_remedy_is_separate_server_if_another_database_does_not_help(command, info):
    server = Facts("a", info=info, flushes_beside_data=[command])
    (finding,) = run_check("flush", server)
    assert "separate server" in finding.remedy
    assert "another database" not in finding.remedy


# -- the sentinel user -------------------------------------------------------------------------------------------------


@pytest.fixture
def sentinels(kind, spawn):
    """Two sentinels of one master. Their user `app` has every permission."""
    master = spawn()
    with contextlib.ExitStack() as stack:
        started = []
        for _ in range(2):
            started.append(Sentinel(kind, master, None, config="user app on >pw allchannels +@all\n"))
            stack.callback(started[-1].stop)
        yield started


def sentinel_url(sentinels):
    hosts = ",".join(f"{each.host}:{each.port}" for each in sentinels)
    return f"redis+sentinel://{hosts}/{SERVICE}?sentinel_username=app&sentinel_password=pw"


@pytest.mark.all_server_kinds
def test_sentinel_acl_remedy_lets_clients_subscribe(sentinels, run_json):
    """Clients can use any sentinel, so the doctor must not stop at the first."""
    _, last = sentinels
    url = sentinel_url(sentinels)

    def acl_finding():
        _, report = run_json("doctor", "--samples=1", url)
        (finding,) = (each for each in report["findings"] if each["check"] == "acl")
        return finding

    for rules, missing in [
        ("resetchannels", "&+switch-master &+promoted-slave"),
        ("resetchannels &+switch-master", "&+promoted-slave"),
        ("allchannels -subscribe", "+subscribe"),  # the sentinel would reject a channel's rule after `allchannels`
    ]:
        last.admin.execute_command("ACL SETUSER", "app", *rules.split())
        finding = acl_finding()
        assert (finding["level"], finding["server"]) == ("warning", f"{last.host}:{last.port}")
        assert finding["message"] == f"does not grant the sentinel user {missing}"

        last.admin.execute_command("ACL SETUSER", "app", *missing.split())
        assert acl_finding()["level"] == "ok"

    with Redlock([sentinel_url([last])]) as dlm, dlm.mutex("r", timeout=HANG_TIMEOUT):
        wait_until(lambda: any(each["sub"] == "2" for each in last.admin.client_list()))


@pytest.mark.skipif(not RESP2, reason="redis-py 4 has no protocol option")
def test_sentinel_channels_are_needed_whatever_the_masters_protocol(sentinels, doctor):
    sentinels[0].admin.execute_command("ACL SETUSER", "app", "resetchannels")
    code, findings = doctor(f"{sentinel_url(sentinels)}&protocol=2", ignore=(*QUIET, "tls"))
    assert (code, len(findings)) == (1, 1)


@pytest.mark.parametrize("fault", ["kill", pytest.param("freeze", marks=pytest.mark.slow)])
def test_failed_sentinel_is_no_missing_permission(sentinels, doctor, fault):
    getattr(sentinels[1], fault)()
    assert doctor(sentinel_url(sentinels), ignore=(*QUIET, "tls")) == (0, [])


# -- problems that no server on this machine has: the checks get synthetic facts ---------------------------------------


def run_check(check, *masters, ttl=10_000):
    options = argparse.Namespace(ttl=ttl, ignore=[each for each in checks.CHECKS if each != check])
    return checks.run_checks(masters, options)


def judged(check, *masters, **options):
    return [(each.level, each.server) for each in run_check(check, *masters, **options) if each.level != "ok"]


@pytest.mark.parametrize(
    "reply, is_denial",
    [
        ("no answer", False),
        ("READONLY You can't write against a read only replica.", False),
        ("NOPERM No permissions to access a key", True),
        ("ERR ACL failure in script: User u has no permissions to run the 'get' command", True),
        ("ERR Error running script: @user_script: 2: The user executing the script can't run this command", True),
    ],
)
def test_failed_test_lock_blames_acl_only_for_denial(reply, is_denial):
    (finding,) = run_check("test-lock", Facts("a", test_lock_errors={"lock": reply}))
    assert finding.remedy
    assert ("ACL" in finding.remedy) == is_denial


@pytest.mark.parametrize("check", ["same-server", "role", "failover", "eviction", "persistence"])
def test_missing_info_fields_are_unknown(check):
    """Some providers remove fields."""
    assert judged(check, Facts("a", info={"redis_version": "99.0.0"}), Facts("b", error="down")) == [("unknown", "a")]


@pytest.mark.parametrize(
    "shard_replicas, found", [([0, 0], []), ([0, 1], [("warning", "a")]), (None, [("unknown", "a")])]
)
def test_failover_check_covers_all_shards(shard_replicas, found):
    info = {"cluster_enabled": 1, "connected_slaves": 0}
    assert judged("failover", Facts("a", info=info, shard_replicas=shard_replicas)) == found


def test_failover_remedy_suits_shard_with_fewest_replicas():
    info = {"cluster_enabled": 1, "connected_slaves": 2}
    (finding,) = run_check("failover", Facts("a", info=info, shard_replicas=[2, 1]))
    assert "min_replicas=1 " in finding.remedy


def test_failover_check_does_not_pass_replica():
    assert judged("failover", Facts("a", info={"role": "slave", "connected_slaves": 0})) == [("unknown", "a")]


@pytest.mark.parametrize("offset, level", [(500, None), (-5_000, "warning"), (3_600_000, "error")])
def test_clock_check_reports_skewed_server(offset, level):
    good = [Facts("a", offset_ms=1.0), Facts("b", offset_ms=-3.0)]
    bad = Facts("c", offset_ms=float(offset))
    assert judged("clock", *good, bad) == ([(level, "c")] if level else [])


@pytest.mark.parametrize("slowest, found", [(90, []), (110, [("warning", "a")]), (510, [("error", "a")])])
def test_latency_check_compares_minority_with_reply_timeout(slowest, found):
    others = [Facts(name, round_trips_ms=[1]) for name in "bc"]
    assert judged("latency", Facts("a", round_trips_ms=[1, 1, slowest]), *others) == found


@pytest.mark.parametrize("count", [1, 2, 3])
@pytest.mark.parametrize("ttl, level, wait", [(30_000, "warning", "5.0s"), (1_000, "error", "500ms")])
def test_latency_check_reports_longer_wait_for_needed_server(count, ttl, level, wait):
    findings = run_check("latency", *(Facts(name, round_trips_ms=[510]) for name in "abc"[:count]), ttl=ttl)
    assert [(each.level, f"waits up to {wait} " in each.impact) for each in findings] == [(level, True)] * count


def test_latency_check_uses_socket_timeout_of_url(masters, run_json):
    (server,) = masters(1)
    with mock.patch("redlock.cli.doctor.facts._measure_round_trips", return_value=[3500.0]):
        _, report = run_json("doctor", "--read-only", f"{server.url}?socket_timeout=3")
    (finding,) = (each for each in report["findings"] if each["check"] == "latency")
    assert (finding["level"], "waits up to 3.0s " in finding["impact"]) == ("error", True)


@pytest.mark.parametrize("sockets, found", [(1, []), (2, ["2 servers run on the same machine: Unix domain sockets"])])
def test_server_behind_sentinel_shares_no_machine(sockets, found):
    facts = [Facts("a", uses_sentinel=True), Facts("b", uses_sentinel=True), *map(Facts, "cd"[:sockets])]
    assert [each.message for each in run_check("same-machine", *facts) if each.level != "ok"] == found


def test_clock_check_blames_local_clock_if_servers_agree():
    assert judged("clock", *(Facts(name, offset_ms=7_200_000.0) for name in "abc")) == [("error", "this machine")]


def test_clock_check_compares_single_server_with_local_clock():
    assert judged("clock", Facts("a", offset_ms=90_000.0)) == [("error", "a")]


def test_clock_check_allows_for_latency():
    assert judged("clock", Facts("a", offset_ms=1_500.0, offset_error_ms=1_600.0), Facts("b", offset_ms=0.0)) == []


@pytest.mark.parametrize(
    "facts, found",
    [
        (Facts("a", host="10.0.0.1", has_password=True), [("warning", "a")]),
        (Facts("a", host="redis.example"), [("warning", "a")]),
        (Facts("a", host="127.0.0.1", has_password=True), []),
        (Facts("a", host="localhost"), []),
        (Facts("a", host=None), []),
        (Facts("a", host="10.0.0.1", is_tls_verified=True), []),
    ],
)
def test_tls_check_warns_of_unencrypted_remote_connections(facts, found):
    assert judged("tls", facts) == found


@pytest.mark.parametrize("is_tls_verified", [None, False], ids=["no TLS", "unverified"])
def test_tls_remedy_rejects_certificate_for_another_host(masters, make_tls_proxy, authority, is_tls_verified):
    (finding,) = run_check("tls", Facts("a", host="10.0.0.1", is_tls_verified=is_tls_verified))
    options = re.findall(r"\w+=\w+", finding.remedy)
    query = "&".join([*options, f"ssl_ca_certs={authority.ca}"])
    (server,) = masters(1)
    genuine, impostor = (make_tls_proxy(server, each) for each in (authority.server, authority.stranger))

    take(Redlock([f"{genuine.url}?{query}"]), timeout=HANG_TIMEOUT).release()
    assert "invalid peer certificate" in str(assert_refused(Redlock([f"{impostor.url}?{query}"]), timeout=HANG_TIMEOUT))


def install(folder, name, **files):
    info = folder / f"{name.replace('-', '_')}-1.0.8.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: {name}\nVersion: 1.0.8\n")
    for file, content in files.items():
        (info / file).write_bytes(content)


@pytest.mark.parametrize(
    "name, files, is_rival",
    [
        ("redlock-py", {"RECORD": b"redlock/__init__.py,,\n"}, True),
        ("anything", {"RECORD": b"bin/x,,\r\nredlock/__init__.py,,\r\n"}, True),
        ("from-debian", {"top_level.txt": b"redlock\n"}, True),
        (
            "redlock-py",
            {"RECORD": b"redlock_py-1.0.8.dist-info/RECORD,,\n"},
            False,
        ),  # the migration guide's placeholder
        ("vendoring", {"RECORD": b"vendoring/redlock/__init__.py,,\n"}, False),
        ("plugin", {"RECORD": b"redlock/plugin.py,,\n"}, False),
        ("damaged", {"RECORD": b"\xff"}, False),
        ("redlock_rs", {"RECORD": b"redlock/__init__.py,,\n"}, False),
    ],
)
def test_other_redlock_package_is_error(tmp_path, monkeypatch, name, files, is_rival):
    install(tmp_path, name, **files)
    monkeypatch.syspath_prepend(tmp_path)
    errors = [each for each in run_check("installed") if each.level != "ok"]
    assert [(each.level, each.message) for each in errors] == [("error", f"{name} 1.0.8 is also installed")] * is_rival
    assert all(f"`pip uninstall {name} redlock-rs`" in each.remedy for each in errors)


def test_cli_names_package_that_overwrote_it(tmp_path):
    shutil.copytree(Path(checks.__file__).parents[1], tmp_path / "redlock/cli")
    (tmp_path / "redlock/__init__.py").write_text("__all__ = ['AsyncRedlock']\nAsyncRedlock = object")
    install(tmp_path, "redlock-ng", RECORD=b"redlock/__init__.py,,\n")
    script = [sys.executable, "-c", "from redlock.cli import main"]
    result = subprocess.run(script, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert re.match("error: redlock-ng has overwritten .*\n.*`pip uninstall redlock-ng redlock-rs`", result.stderr)


# -- output ------------------------------------------------------------------------------------------------------------


def test_text_report(masters, capsys, monkeypatch):
    servers = masters(3)
    servers[2].kill()
    with pytest.raises(SystemExit) as caught:
        main(["doctor", *urls_of(servers)])
    assert caught.value.code == 2
    out = capsys.readouterr().out
    lines = out.splitlines()
    assert lines[0].split() == ["SERVER", "SOFTWARE", "ROLE", "AOF", "MEMORY", "FULL", "CLOCK", "P50", "P99"]
    first = lines.index("")
    assert lines[first + 1].startswith(f"error connectivity: {name(servers[2])} is unavailable: ")
    assert lines[first + 2].startswith("    why: ")
    assert lines[first + 3].startswith("    fix: ")
    # A finding that several servers share is printed once.
    assert f"warning persistence: each of {name(servers[0])}, {name(servers[1])} has no append-only file" in lines
    assert "\x1b" not in out


@pytest.mark.parametrize("options", [[], ["--appendonly", "yes"]], ids=["default", "everysec"])
def test_persistence_steps_fit_terminal_and_can_be_copied(spawn, run, options):
    _, out, _ = run("doctor", "--samples=1", "--ignore=latency", spawn(*options).url)
    lines = out.splitlines()
    assert [line for line in lines if len(line) > 120 or line.endswith(" ")] == []
    commands = [line.strip() for line in lines if "CONFIG" in line]
    assert commands
    assert commands == re.findall(r"CONFIG SET \w+ \w+", out)


def test_ignoring_unknown_check_is_usage_error(capsys):
    with pytest.raises(SystemExit) as caught:
        main(["doctor", "redis://localhost:1", "--ignore", "everything"])
    assert caught.value.code == 2
    assert "unknown check 'everything'; choose from connectivity, count" in capsys.readouterr().err
