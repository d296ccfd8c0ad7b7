"""redlock-rs survives the cluster changes that redis-py's client survives. The same program runs on both libraries."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from compat.test_differential import redlock_py  # noqa: F401 - a fixture
from support.locks import HANG_TIMEOUT, nothing_left
from support.programs import source_of
from support.servers import LOOPBACK
from support.topology import Cluster

WORKER = source_of("cluster_client")


def read_reply(process):
    line = process.stdout.readline()
    assert line, "the worker has exited"
    return json.loads(line)


@pytest.fixture
def round_trips():
    """Slots move here, but no key is lost."""
    return LOOPBACK


@pytest.fixture(params=["redlock-py", "redlock-rs"])
def start_worker(request):
    """Starts the worker with each library in turn, and returns a function that calls the worker's functions."""
    python = request.getfixturevalue("redlock_py") if request.param == "redlock-py" else sys.executable
    processes = []

    def start(place, attempts=3, max_connections=None):
        command = [python, "-E", "-c", WORKER, json.dumps([place.port, attempts, max_connections])]
        process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        processes.append(process)
        read_reply(process)

        def call(*words):
            print(json.dumps(words), file=process.stdin, flush=True)
            return read_reply(process)

        return call

    yield start
    for process in processes:
        process.kill()
        process.communicate()


@pytest.fixture
def cluster(kind):
    """A cluster for this test only. Its nodes do not mistake a slow machine for a failure."""
    cluster = Cluster(kind, node_timeout=30_000)
    yield cluster
    cluster.stop()


def names(count):
    """Different names. Even the first ten are spread over all three shards."""
    return [f"job{number}" for number in range(count)]


@pytest.mark.slow
def test_release_after_key_moves_during_migration(start_worker, cluster):
    source, target, _ = cluster.nodes
    name, worker = cluster.key_at(source), start_worker(source, attempts=1)
    assert worker("lock", name)
    cluster.move_keys(name, target)
    assert target.keys() == {name.encode()}
    assert not worker("lock", name)
    worker("unlock", name)
    nothing_left(cluster.nodes, HANG_TIMEOUT)
    cluster.migrate(name, target)
    assert worker("lock", name)


@pytest.mark.slow
def test_migrating_slot_grants_only_free_locks(start_worker, cluster):
    source, target, _ = cluster.nodes
    old, worker = cluster.key_at(source), start_worker(source, attempts=1)
    new = f"{{{old}}}.new"
    assert worker("lock", old)
    cluster.begin_migration(old, target)
    assert worker("lock", new)
    assert (source.keys(), target.keys()) == ({old.encode()}, {new.encode()})
    assert [worker("lock", old), worker("lock", new)] == [False, False]
    cluster.migrate(old, target)
    assert [worker("lock", old), worker("lock", new)] == [False, False]
    worker("unlock", old)
    worker("unlock", new)
    nothing_left(cluster.nodes, HANG_TIMEOUT)


def replace_all_nodes(cluster):
    """Replace the nodes one by one, and yield whenever one has stopped."""
    for old, new in zip(cluster.nodes.copy(), cluster.add_nodes(3), strict=True):
        cluster.remove_node(old, new)
        old.kill()
        yield


@pytest.mark.slow
def test_threads_acquire_after_all_nodes_are_replaced(start_worker, cluster):
    """Only one thread works during the replacement, so the others cannot have learned of it by themselves."""
    worker = start_worker(cluster.nodes[0])
    assert worker("count_failures", names(10)) == 0
    for _ in replace_all_nodes(cluster):
        assert worker("count_failures", names(10)) == 0
    assert worker("count_failures", names(160), 8) == 0
    nothing_left(cluster.nodes, HANG_TIMEOUT)


@pytest.mark.slow
def test_idle_manager_acquires_after_all_nodes_are_replaced(start_worker, cluster):
    worker = start_worker(cluster.nodes[0])
    assert worker("count_failures", names(10)) == 0
    nothing_left(cluster.nodes, HANG_TIMEOUT)
    for _ in replace_all_nodes(cluster):
        worker("read", names(10))
    assert worker("count_failures", names(10), 8) == 0
    nothing_left(cluster.nodes, HANG_TIMEOUT)


@pytest.mark.slow
def test_first_attempt_succeeds_after_node_removal(start_worker, cluster):
    removed, successor, _ = cluster.nodes
    worker = start_worker(removed, attempts=1)
    everywhere = [cluster.key_at(node) for node in cluster.nodes]
    assert worker("count_failures", everywhere) == 0
    nothing_left(cluster.nodes, HANG_TIMEOUT)
    cluster.remove_node(removed, successor)
    assert worker("count_failures", everywhere * 3) == 0
    nothing_left(cluster.nodes, HANG_TIMEOUT)


@pytest.mark.slow
def test_threads_acquire_within_max_connections(start_worker, spawn, make_proxy):
    """The server has room only for the pool and the test, so it counts each additional connection, however brief."""
    server = spawn()
    server.admin.config_set("maxclients", 4 + 1)
    proxy = make_proxy(server)
    proxy.delay = 0.001
    failed = start_worker(proxy, max_connections=4)("count_failures", names(640), 32)
    assert {"locks": failed, "connections": server.info("rejected_connections")} == {"locks": 0, "connections": 0}
    nothing_left([server], HANG_TIMEOUT)
