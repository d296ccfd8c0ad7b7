"""Fixtures shared by the failover tests: latency, Sentinel, Redis Cluster, TLS proxies and twemproxy."""

from __future__ import annotations

import shutil

import pytest

from redlock import Redlock
from support.background import free_port
from support.detached import Detached
from support.locks import HANG_TIMEOUT, TTL_SECONDS, take
from support.scripted import address_of
from support.servers import UNEQUAL_DISTANCES
from support.tls import TlsProxy
from support.tools import skip_or_fail
from support.topology import Cluster, SentinelGroup


@pytest.fixture(scope="session")
def round_trips():
    """Puts every server some milliseconds away, because loopback hides what happens while a reply is on its way."""
    return UNEQUAL_DISTANCES


@pytest.fixture(scope="module")
def sentinel_groups_by_kind():
    groups = {}
    yield groups
    for group in groups.values():
        group.stop()


@pytest.fixture
def sentinel_group(sentinel_groups_by_kind, kind, round_trips):
    """A healthy master, its replica and three sentinels. The next test uses them too, so leave all of them running."""
    if kind not in sentinel_groups_by_kind:
        sentinel_groups_by_kind[kind] = SentinelGroup(kind, round_trips=round_trips)
    group = sentinel_groups_by_kind[kind]
    group.wait_for_calm()
    group.master.admin.flushall()
    return group


@pytest.fixture(scope="module")
def clusters_by_kind():
    clusters = {}
    yield clusters
    for cluster in clusters.values():
        cluster.stop()


@pytest.fixture
def cluster(clusters_by_kind, kind):
    """A cluster of three shards, without latency. The next test uses it too, so leave all nodes running."""
    cluster = clusters_by_kind.get(kind) or clusters_by_kind.setdefault(kind, Cluster(kind, node_timeout=30_000))
    for node in cluster.nodes:
        node.admin.flushall()
    return cluster


@pytest.fixture
def make_cluster(kind, round_trips):
    """Starts clusters for this test only."""
    clusters = []

    def start(*args, **options):
        clusters.append(Cluster(kind, *args, round_trips=round_trips, **options))
        return clusters[-1]

    yield start
    for cluster in clusters:
        cluster.stop()


@pytest.fixture
def add_tls_proxy(authority):
    """Puts TLS in front of a server."""
    fronts = []

    def put(server):
        fronts.append(TlsProxy(server, authority.server))
        return fronts[-1]

    yield put
    for front in fronts:
        front.stop()


@pytest.fixture
def fake_sentinel(scripted):
    """Starts a scripted sentinel that always names this server as the master, even if it is not."""

    def start(*server):
        return scripted(lambda command: address_of(*server) if command.name == "SENTINEL" else None)

    return start


@pytest.fixture
def twemproxy(tmp_path):
    """Puts twemproxy in front of a server, and returns its URL."""
    program = shutil.which("nutcracker") or shutil.which("/usr/sbin/nutcracker")
    if not program:
        skip_or_fail("needs twemproxy: the package nutcracker")
    processes = []

    def start(server):
        address, config = f"127.0.0.1:{free_port()}", tmp_path / "proxy.yml"
        servers = f"servers:\n   - {server.host}:{server.port}:1"
        config.write_text(f"pool:\n  listen: {address}\n  redis: true\n  timeout: 300\n  {servers}\n")
        processes.append(Detached([program, "-c", config, "-a", "127.0.0.1", "-s", str(free_port())]))
        take(Redlock([f"redis://{address}"]), "ready", ttl=TTL_SECONDS, timeout=HANG_TIMEOUT, renew=False).release()
        return f"redis://{address}"

    yield start
    for process in processes:
        process.kill()
        process.wait()
