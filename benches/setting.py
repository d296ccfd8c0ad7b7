"""The masters of a measurement: real servers, one of which may be broken."""

from __future__ import annotations

import asyncio
import contextlib
import selectors
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING

from support.loop import RIG
from support.proxy import Proxy
from support.servers import Server, ServerKind

from .records import DISTANT

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import redis

    from support.locks import Place

# The delay in each direction, and a random part. With the time of the proxy, it is about 2 ms: `far` measures it.
DELAY, JITTER = 0.001, 0.0005  # seconds
FAR = 0.005  # seconds each way
SLOW = 0.05  # seconds; well within the timeout below
# Users who expect masters to fail set these timeouts. Some contenders have no such option.
TIMEOUTS = "?socket_timeout=0.1&socket_connect_timeout=0.1"


class Condition(Enum):
    """The state of the masters."""

    HEALTHY = "healthy"
    DELAYED = "2 ms away"
    FROZEN = "5 ms away each way, a majority frozen for 1 s"
    LAN = "a round trip of 1 ms"
    WAN = DISTANT
    SLOW = "one slow"
    HUNG = "one hung"
    DEAD = "one dead"

    @property
    def is_fault(self) -> bool:
        """Whether one master fails. Then N must be more than 1, and all contenders get a timeout."""
        return self in {Condition.SLOW, Condition.HUNG, Condition.DEAD}


# The seconds by which a `Wire` delays each direction.
WIRED = {Condition.FROZEN: FAR, Condition.LAN: 0.0005, Condition.WAN: FAR}


class Wire:
    """A connection to a server through `wire.py`, which runs in a process of its own.

    Args:
        port: the port of the server behind it.
    """

    def __init__(self, port: int) -> None:
        command = [sys.executable, str(Path(__file__).with_name("wire.py")), str(port)]
        self._child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        assert self._child.stdout is not None  # noqa: S101 (for mypy: both are pipes)
        self.port = int(self._child.stdout.readline())
        self.url = f"redis://127.0.0.1:{self.port}"

    def delay(self, seconds: float) -> None:
        """Delay what arrives from now on by this time, in both directions."""
        assert self._child.stdin is not None  # noqa: S101
        self._child.stdin.write(f"{seconds}\n".encode())
        self._child.stdin.flush()

    def stop(self) -> None:
        """End the process."""
        self._child.kill()
        self._child.communicate()


class Setting:
    """Running masters. All are healthy until `strike`.

    Args:
        kind: the kind of the servers.
        size: the number of masters.
        condition: their condition after `strike`.
        stack: stops them at its end.
    """

    def __init__(self, kind: ServerKind, size: int, condition: Condition, stack: ExitStack) -> None:
        self.size, self.condition = size, condition
        self._servers: list[Server] = []
        for _ in range(size):
            self._servers.append(Server(kind))
            stack.callback(self._servers[-1].stop)
        self._wires: list[Wire] = []
        for server in self._servers if condition in WIRED else ():
            self._wires.append(Wire(server.port))
            stack.callback(self._wires[-1].stop)
        self._proxies: list[Proxy] = []
        for server in self._behind_proxies():
            self._proxies.append(Proxy(server))
            stack.callback(self._proxies[-1].stop)
        if condition is Condition.DELAYED:
            for proxy in self._proxies:
                proxy.delay, proxy.jitter = DELAY, JITTER

    def _behind_proxies(self) -> Sequence[Server]:
        among = {
            Condition.DELAYED: self._servers,
            Condition.SLOW: self._servers[:1],
        }
        return among.get(self.condition, [])

    @property
    def _places(self) -> Sequence[Place | Wire]:
        between: list[Place | Wire] = [*self._wires, *self._proxies]
        return [*between, *self._servers[len(between) :]]

    @property
    def urls(self) -> list[str]:
        """The URLs of the masters, with timeouts if one master is going to fail."""
        options = TIMEOUTS if self.condition.is_fault else ""
        return [place.url + options for place in self._places]

    @property
    def first_port(self) -> int:
        """The port on which contenders connect to the first master."""
        return int(self._places[0].url.rpartition(":")[2])

    def strike(self) -> None:
        """Break the first master or move all masters away, depending on the condition."""
        for wire in self._wires:
            wire.delay(WIRED[self.condition])
        if self.condition is Condition.SLOW:
            self._proxies[0].delay = SLOW
        elif self.condition is Condition.HUNG:
            self._servers[0].freeze()
        elif self.condition is Condition.DEAD:
            self._servers[0].kill()

    def freeze(self, seconds: float) -> None:
        """Stop a majority of the masters for this number of seconds."""
        majority = self._servers[: self.size // 2 + 1]
        for server in majority:
            server.freeze()
        time.sleep(seconds)
        for server in majority:
            server.thaw()

    def commands(self) -> int:
        """Return how many commands all masters have carried out so far."""
        return sum(int(_admin(server).info("stats")["total_commands_processed"]) for server in self._servers)

    def cpu(self) -> list[float]:
        """Return the seconds of processor time that each master has used so far."""
        return [
            sum(_admin(server).info("cpu")[f"used_cpu_{part}"] for part in ("sys", "user")) for server in self._servers
        ]

    def connections(self) -> int:
        """Count the clients' connections to all masters."""
        return sum(len(server.connections()) for server in self._servers)

    def occupy(self, resource: str, seconds: float) -> None:
        """Set a lock on all masters, like a holder that has died."""
        for server in self._servers:
            _admin(server).set(resource, "dead", px=int(seconds * 1000))

    def round_trips(self) -> list[float]:
        """Measure some round trips to the first master from Python, in milliseconds."""
        client = self._servers[0].client(port=self.first_port)
        return [_ping(client) for _ in range(30)][10:]


def _admin(server: Server) -> redis.Redis:
    return server.admin


def _ping(client: redis.Redis) -> float:
    begin = time.perf_counter()
    client.ping()
    return (time.perf_counter() - begin) * 1000


@contextlib.contextmanager
def setting(kind: ServerKind, size: int, condition: Condition = Condition.HEALTHY) -> Iterator[Setting]:
    """Run masters within the context."""
    with ExitStack() as stack:
        yield Setting(kind, size, condition, stack)


@contextlib.contextmanager
def network() -> Iterator[None]:
    """Run the event loop of the proxies within the context."""
    # Not epoll, which waits for whole milliseconds: the proxy has to wait for less.
    RIG.new_loop = lambda: asyncio.SelectorEventLoop(selectors.SelectSelector())
    try:
        yield
    finally:
        RIG.stop()


def distances(kind: ServerKind, condition: Condition) -> list[float]:
    """Measure some round trips to a master in this condition, in milliseconds."""
    with setting(kind, 1, condition) as masters:
        masters.strike()
        return masters.round_trips()


def far(kind: ServerKind, condition: Condition) -> str:
    """Measure how far away the masters behind a proxy are."""
    times = distances(kind, condition)
    cuts = statistics.quantiles(times, n=20)
    return f"{statistics.median(times):.1f} ms ({cuts[0]:.1f}-{cuts[-1]:.1f})"
