"""Multi-server deployments that can act as a single master: a Sentinel service and a Redis Cluster."""

from __future__ import annotations

import contextlib
import itertools
from typing import TYPE_CHECKING, Any

import redis
from redis.crc import key_slot

from .background import BUS
from .servers import LOOPBACK, Server, ServerKind, wait_until

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

SERVICE = "main"
NEVER_MS = 60_000  # long enough that sentinels never start a failover on their own during a test
GOSSIP = 30.0  # seconds: the limit for sentinels or nodes to agree; they need two to five
TILT = 30.0  # seconds for which a sentinel does nothing after the machine has paused it for two
SLOTS = 16_384


def replicate(master: Server, replica: Server) -> None:
    """Make ``replica`` follow ``master``, and wait until it confirms writes."""
    master.admin.config_set("repl-diskless-sync-delay", 0)
    replica.admin.replicaof(master.host, str(master.port))
    wait_until(lambda: replica.info("master_link_status") == "up", GOSSIP)  # an earlier probe would have the offset 0
    pipeline: Any = master.admin.pipeline(transaction=False)
    wait_until(lambda: pipeline.publish("probe", "").wait(1, 50).execute()[1], GOSSIP)


class Sentinel(Server):
    """One sentinel. It saves its state in its configuration file, which ends with the lines in ``config``."""

    def __init__(
        self,
        kind: ServerKind,
        master: Server,
        password: str | None,
        down_after: int = NEVER_MS,
        config: str = "",
        *,
        round_trip: float = 0.0,
    ) -> None:
        self._config_text = _sentinel_config(master, down_after, password) + config
        super().__init__(kind, password=password, round_trip=round_trip)

    def _command(self) -> list[str]:
        path = self.directory / "sentinel.conf"
        if not path.exists():
            path.write_text(f"port {self.local_port}\nbind {self.host}\n{self._config_text}")
        return [str(self.kind.binary()), str(path), "--sentinel"]

    def ask(self, *words: str) -> Any:
        """The reply to one SENTINEL command."""
        return _ask(self, "SENTINEL", *words)

    def sees_all(self) -> bool:
        """Whether it knows the other two sentinels and the replica, and considers the master healthy."""
        state: Any = self.admin.sentinel_master(SERVICE)
        known = (state["num-slaves"], state["num-other-sentinels"])
        return known == (1, 2) and not (state["is_sdown"] or state["is_odown"])


def _sentinel_config(master: Server, down_after: int, password: str | None) -> str:
    lines = [
        f"sentinel monitor {SERVICE} {master.host} {master.port} 2",
        f"sentinel down-after-milliseconds {SERVICE} {down_after}",
        f"sentinel failover-timeout {SERVICE} 5000",
        *([f"sentinel auth-pass {SERVICE} {master.password}"] if master.password else []),
        *([f"requirepass {password}"] if password else []),
    ]
    return "\n".join(lines) + "\n"


class SentinelGroup:
    """A master and a replica, and three sentinels that watch them.

    Args:
        kind: the kind of all five servers.
        password: the password of master and replica.
        sentinel_password: the password of the sentinels.
        down_after: how many milliseconds the master may be unresponsive before a failover. If short, a stall of a busy
            machine causes one.
        round_trips: the round trip to each server in turn.
    """

    def __init__(
        self,
        kind: ServerKind,
        password: str | None = None,
        sentinel_password: str | None = None,
        down_after: int = NEVER_MS,
        *,
        round_trips: Sequence[float] = LOOPBACK,
    ) -> None:
        self._sentinel_password, self._down_after = sentinel_password, down_after
        self._round_trips = itertools.cycle(round_trips)
        self.servers: list[Server] = []
        self.sentinels: list[Sentinel] = []
        with _stopped_if_it_fails(self):
            self._start(kind, password)

    def _start(self, kind: ServerKind, password: str | None) -> None:
        auth = ("--masterauth", password) if password else ()
        args = (*auth, "--repl-diskless-sync-delay", "0")
        for _ in range(2):
            self.servers.append(Server(kind, *args, password=password, round_trip=next(self._round_trips)))
        first, second = self.servers
        second.admin.replicaof(first.host, str(first.port))
        wait_until(lambda: first.info("connected_slaves"), GOSSIP)  # or the sentinels notice it ten seconds late
        for _ in range(3):
            round_trip = next(self._round_trips)
            self.sentinels.append(
                Sentinel(kind, first, self._sentinel_password, self._down_after, round_trip=round_trip)
            )
        self.wait_for_calm()

    def demote(self) -> None:
        """Make the old master a replica now. The sentinels would do it ten seconds after a failover."""
        master, other = self.master, self.replica
        other.admin.replicaof(master.host, str(master.port))

    def wait_for_calm(self) -> None:
        """Wait until all sentinels know all servers, and the replica is in sync. Then a failover can start."""
        self.demote()
        wait_until(lambda: all(each.sees_all() for each in self.sentinels), GOSSIP, "sentinel discovery")
        wait_until(lambda: self.replica.info("master_link_status") == "up", GOSSIP, "a replica in sync")

    @property
    def url(self) -> str:
        """The URL for `Redlock`."""
        password = self.servers[0].password
        login = f":{password}@" if password else ""
        query = f"?sentinel_password={self._sentinel_password}" if self._sentinel_password else ""
        hosts = ",".join(f"{sentinel.host}:{sentinel.port}" for sentinel in self.sentinels)
        return f"redis+sentinel://{login}{hosts}/{SERVICE}{query}"

    @property
    def places(self) -> list[tuple[str, int]]:
        """The addresses for redis-py's `Sentinel`."""
        return [(sentinel.host, sentinel.port) for sentinel in self.sentinels]

    def named_by(self, sentinel: Sentinel) -> Server:
        """The server that a sentinel considers the master."""
        port = int(sentinel.ask("GET-MASTER-ADDR-BY-NAME", SERVICE)[1])
        return next(server for server in self.servers if server.port == port)

    @property
    def master(self) -> Server:
        """The server that the first running sentinel considers the master."""
        return self.named_by(next(sentinel for sentinel in self.sentinels if sentinel.alive and not sentinel.frozen))

    @property
    def replica(self) -> Server:
        """The other server."""
        return next(server for server in self.servers if server is not self.master)

    def failover(self) -> None:
        """Promote the replica, and wait until all sentinels name it. The old master stays a master until `demote`."""
        promoted, leader = self.replica, self.sentinels[0]

        def has_switched() -> bool:
            """A sentinel aborts a failover that takes too long, or that another one has undone. If so, retry."""
            state: Any = leader.admin.sentinel_master(SERVICE)
            if state["port"] != promoted.port and "failover_in_progress" not in state["flags"]:
                with contextlib.suppress(redis.ResponseError):  # it may not have seen a good replica yet
                    leader.ask("FAILOVER", SERVICE)
            return all(self.named_by(each) is promoted for each in self.sentinels) and is_master(promoted)

        wait_until(has_switched, TILT + 2 * GOSSIP, f"the failover to {promoted}")

    def wait_for_master(self, server: Server) -> None:
        """Wait until all sentinels name ``server``, and it accepts writes."""
        wait_until(lambda: all(self.named_by(each) is server for each in self.sentinels), GOSSIP, f"{server} is named")
        wait_until(lambda: is_master(server), GOSSIP, f"{server} is promoted")

    def stop(self) -> None:
        """Stop all servers."""
        for server in (*self.sentinels, *self.servers):
            server.stop()


class Cluster:
    """A cluster. Its shards have equal parts of the slots, and no replicas by default.

    Args:
        kind: the kind of all servers.
        shards: the number of shards.
        replicas: the number of additional nodes, all replicas of the first shard.
        password: the password of all nodes.
        spread: whether the replicas are divided among all shards instead.
        node_timeout: how many milliseconds a node may be unresponsive before it counts as failed.
        round_trips: the round trip from a client to each node in turn.

    Attributes:
        nodes: the members of the cluster.
        removed: the nodes that have left it.
    """

    def __init__(
        self,
        kind: ServerKind,
        shards: int = 3,
        replicas: int = 0,
        password: str | None = None,
        *,
        spread: bool = False,
        node_timeout: int = 1500,
        round_trips: Sequence[float] = LOOPBACK,
    ) -> None:
        self._round_trips = itertools.cycle(round_trips)
        self._kind, self._password, self._spread, self._node_timeout = kind, password, spread, node_timeout
        self.nodes: list[Server] = []
        self.removed: list[Server] = []
        with _stopped_if_it_fails(self):
            for _ in range(shards + replicas):
                self._start_node()
            self._join(shards)

    def _start_node(self) -> Server:
        self.nodes.append(_node(self._kind, self._password, self._node_timeout, next(self._round_trips)))
        return self.nodes[-1]

    def _join(self, shards: int) -> None:
        for number, node in enumerate(self.nodes):
            _run(node, "SET-CONFIG-EPOCH", number + 1)
        for number, node in enumerate(self.nodes[:shards]):
            _run(node, "ADDSLOTS", *range(SLOTS * number // shards, SLOTS * (number + 1) // shards))
        self._meet(self.nodes)
        replicas = self.nodes[shards:]
        for number, node in enumerate(replicas):
            _run(node, "REPLICATE", self.identity(self.nodes[number % shards if self._spread else 0]))
        wait_until(lambda: {each.info("master_link_status") for each in replicas} <= {"up"}, GOSSIP, "replicas in sync")

    def _meet(self, newcomers: list[Server]) -> None:
        for node in newcomers:
            for other in self.nodes[: self.nodes.index(node)]:  # this is faster than gossip
                _run(node, "MEET", other.host, other.port, other.local_port + BUS)
        wait_until(lambda: all(self._is_complete(node) for node in self.nodes), GOSSIP, "a complete cluster")

    def _is_complete(self, node: Server) -> bool:
        info = _ask(node, "CLUSTER INFO")
        known = [each for each in _ask(node, "CLUSTER NODES").values() if "handshake" not in each["flags"]]
        return info["cluster_state"] == "ok" and len(known) == len(self.nodes)

    def wait_until_up(self) -> None:
        """Wait until every running node serves keys."""
        running = [node for node in self.nodes if node.alive]
        wait_until(lambda: all(_ask(node, "CLUSTER INFO")["cluster_state"] == "ok" for node in running), GOSSIP)

    def identity(self, node: Server) -> str:
        """The ID of a node in the cluster."""
        return _text(_run(node, "MYID"))

    @property
    def url(self) -> str:
        """The URL of the first shard, for `Redlock`."""
        return self.nodes[0].url

    def owner(self, key: str, according_to: Server | None = None) -> Server:
        """The node that owns ``key``, by default according to the first running node."""
        asked = according_to or next(node for node in self.nodes if node.alive and not node.frozen)
        for first, last, (_, port, *_), *_ in _ask(asked, "CLUSTER SLOTS"):
            if first <= key_slot(key.encode()) <= last:
                return next(node for node in self.nodes if node.port == port)
        raise LookupError(key)

    def key_at(self, node: Server, prefix: str = "r") -> str:
        """A key that ``node`` owns."""
        return next(key for key in (f"{prefix}{number}" for number in range(10_000)) if self.owner(key) is node)

    def get(self, key: str) -> bytes | None:
        """The value of ``key`` in the cluster."""
        return self.owner(key).get(key)

    def slots(self, node: Server, according_to: Server | None = None) -> list[int]:
        """The slots that ``node`` owns, by default according to itself."""
        ranges = _ask(according_to or node, "CLUSTER SLOTS")
        owned = [range(first, last + 1) for first, last, (_, port, *_), *_ in ranges if port == node.port]
        return sorted(slot for each in owned for slot in each)

    def begin_migration(self, key: str, target: Server) -> Server:
        """Begin to move the slot of ``key`` to ``target``. Returns the node that still owns it."""
        source = self.owner(key)
        self._open([key_slot(key.encode())], source, target)
        return source

    def move_keys(self, key: str, target: Server) -> None:
        """Move the keys in the slot of ``key`` to ``target``, and leave the slot open."""
        self._transfer([key_slot(key.encode())], self.begin_migration(key, target), target)

    def migrate(self, key: str, target: Server) -> None:
        """Move the slot of ``key``, and the keys in it, to ``target``, and wait until all nodes know its new epoch.

        A node that gets the slot before it knows that epoch may not choose a higher one. A late message of ``target``
        then takes the slot from it, and the two nodes redirect to each other forever.
        """
        slots = [key_slot(key.encode())]
        self.move_slots(slots, self.owner(key), target)
        self._assign(slots, target, self.nodes)

        wait_until(lambda: len({_epoch(target, node) for node in self.nodes}) == 1, GOSSIP, f"one epoch of {target}")

    def move_slots(self, slots: list[int], source: Server, target: Server) -> None:
        """Move these slots, and the keys in them. The other nodes learn of it from ``target``, a moment later."""
        self._open(slots, source, target)
        self._transfer(slots, source, target)
        self._assign(slots, target, [target, source])

    def _assign(self, slots: list[int], target: Server, nodes: list[Server]) -> None:
        for node in nodes:
            with contextlib.suppress(redis.ResponseError):  # a replica rejects this
                _set_slots(node, slots, "NODE", self.identity(target))

    def _open(self, slots: list[int], source: Server, target: Server) -> None:
        _set_slots(target, slots, "IMPORTING", self.identity(source))
        _set_slots(source, slots, "MIGRATING", self.identity(target))

    def _transfer(self, slots: list[int], source: Server, target: Server) -> None:
        auth = ["AUTH", target.password] if target.password else []
        for slot in {key_slot(key) for key in source.keys()}.intersection(slots):  # noqa: SIM118 - not a dict
            while keys := _run(source, "GETKEYSINSLOT", slot, 100):
                _ask(source, "MIGRATE", target.host, target.local_port, "", 0, 5000, *auth, "KEYS", *keys)

    def add_nodes(self, count: int = 1) -> list[Server]:
        """Add masters without slots. Adding several together saves time, since a new master waits for two seconds."""
        newcomers = [self._start_node() for _ in range(count)]
        self._meet(newcomers)
        return newcomers

    def remove_node(self, node: Server, successor: Server) -> None:
        """Move all slots of a master without replicas to ``successor``, and remove it as ``--cluster del-node`` does.

        The node keeps running, and responds to key commands with CLUSTERDOWN.
        """
        node.admin.config_set(
            "cluster-allow-replica-migration", "no"
        )  # otherwise it becomes a replica of the successor
        slots = self.slots(node)
        self.move_slots(slots, node, successor)
        self.nodes.remove(node)
        self.removed.append(node)
        for other in self.nodes:
            with contextlib.suppress(redis.ResponseError):  # newer servers propagate FORGET themselves
                _run(other, "FORGET", self.identity(node))
        _run(node, "RESET", "SOFT")
        wait_until(
            lambda: all(
                self._is_complete(each) and set(slots) <= set(self.slots(successor, each)) for each in self.nodes
            ),
            GOSSIP,
            f"a cluster without {node}",
        )

    def stop(self) -> None:
        """Stop all nodes."""
        for node in (*self.nodes, *self.removed):
            node.stop()


def _node(kind: ServerKind, password: str | None, timeout: int, round_trip: float) -> Server:
    auth = ("--masterauth", password) if password else ()
    timing = ("--cluster-node-timeout", str(timeout), "--cluster-replica-validity-factor", "0")
    args = ("--cluster-enabled", "yes", *timing, "--repl-diskless-sync-delay", "0", *auth)
    return Server(kind, *args, password=password, round_trip=round_trip)


def _epoch(node: Server, according_to: Server) -> int:
    return int(_ask(according_to, "CLUSTER NODES")[f"{node.host}:{node.port}"]["epoch"])


def _set_slots(node: Server, slots: list[int], state: str, identity: str) -> None:
    pipeline: Any = node.admin.pipeline(transaction=False)
    for first in range(0, len(slots), 1000):  # a slow machine must respond to each batch within the client's timeout
        for slot in slots[first : first + 1000]:
            pipeline.execute_command("CLUSTER", "SETSLOT", slot, state, identity)
        pipeline.execute()


def _run(node: Server, *words: object) -> Any:
    return _ask(node, "CLUSTER", *words)


def _ask(server: Server, *words: object) -> Any:
    admin: Any = server.admin  # partly untyped
    return admin.execute_command(*words)


def _text(reply: bytes | str) -> str:
    return reply.decode() if isinstance(reply, bytes) else reply


def is_master(server: Server) -> bool:
    """Return whether a server is a master, even while a sentinel promotes it."""
    try:
        return bool(server.info("role") == "master")
    except redis.ConnectionError:  # sentinels close all connections to a server when they change its role
        return False


@contextlib.contextmanager
def _stopped_if_it_fails(group: SentinelGroup | Cluster) -> Iterator[None]:
    try:
        yield
    except BaseException:
        group.stop()
        raise
