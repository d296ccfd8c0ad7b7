"""A TCP proxy that injects network faults on demand: delays, dropped data, and reset or refused connections."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random
import socket
import struct
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Protocol

from .background import BACKGROUND_LOOP, Listener, free_port

if TYPE_CHECKING:
    from collections.abc import Iterator


CHUNK = 65_536
SET = b"$3\r\nSET\r\n"


class Target(Protocol):
    """Where a proxy leads: a server, or another proxy."""

    host: str
    port: int


class Mode(Enum):
    """What the proxy does with bytes that arrive."""

    PASS = auto()
    SWALLOW = auto()  # data is lost in both directions, both connections stay open
    SWALLOW_REPLIES = auto()  # the server receives and executes commands, but its replies are lost
    DRIP = auto()  # a byte at a time, `drip` seconds apart
    DRIP_REPLIES = auto()  # like `DRIP`, but requests pass unchanged
    HALF_OPEN = auto()  # the server's side is closed, but the client is never notified


@dataclass(eq=False)
class Link:
    """One client connection through the proxy and the data that went each way."""

    client: asyncio.StreamWriter
    server: asyncio.StreamWriter
    sent: bytearray = field(default_factory=bytearray)  # what the client wrote, delivered or not
    received: int = 0  # bytes the server wrote, delivered or not
    open: bool = True
    forgotten: bool = False


class Proxy:
    """A proxy between a client and a server. Attributes may be set at any time and apply to data that arrives later.

    Args:
        server: the server that receives the data.
        seed: the seed of the jitter.

    Attributes:
        target: the host and the port to which new connections lead.
        mode: see `Mode`.
        delay: seconds by which replies are delayed.
        delay_requests: seconds by which requests are delayed.
        jitter: the longest random extra delay, in seconds. The order is kept.
        drip: seconds between bytes in `Mode.DRIP`.
        alerts: how many of the next connections get the TLS alert ``handshake_failure`` instead of reaching the server.
        allowed_sets: how many ``SET`` commands may pass in all. The next one, and whatever follows it on its
            connection, is held back until this is raised.
        links: all connections so far, in order.
    """

    def __init__(self, server: Target, seed: int = 1) -> None:
        self.target = (server.host, server.port)
        self.host = "127.0.0.1"
        self.mode = Mode.PASS
        self.delay = self.delay_requests = self.jitter = 0.0
        self.drip = 0.001
        self.alerts = 0
        self.allowed_sets = math.inf
        self._passed_sets = 0
        self.links: list[Link] = []
        self._random = random.Random(seed)  # seeded, so that a run can be repeated
        self._listener = Listener(self._serve, self.host)
        self.port = self._listener.port

    @property
    def url(self) -> str:
        """The URL for `Redlock`."""
        return f"redis://{self.host}:{self.port}"

    @property
    def sent(self) -> int:
        """Bytes that clients wrote on all connections."""
        return sum(len(link.sent) for link in self.links)

    @property
    def sets(self) -> int:
        """The number of ``SET`` commands that clients wrote on all connections, delivered or not."""
        return sum(link.sent.count(SET) for link in self.links)

    def refuse(self) -> None:
        """Reject new connection attempts with RST (ECONNREFUSED). Open connections stay open."""
        self._listener.refuse()

    def accept(self) -> None:
        """Undo `refuse`."""
        self._listener.start()

    def reset(self, newest: int = 0) -> None:
        """Send RST on every open client connection, as a machine does after a reboot, or on the ``newest`` only."""
        BACKGROUND_LOOP.run(self._end_links(rst=True, newest=newest))

    def repoint(self, server: Target) -> None:
        """Give the proxy's address to another server, and reset the open connections."""
        self.target = (server.host, server.port)
        self.reset()

    def close(self) -> None:
        """Send FIN on every open client connection, as a server does when it closes idle ones."""
        BACKGROUND_LOOP.run(self._end_links(rst=False))

    def forget(self) -> None:
        """Drop all subsequent data on the open connections, as a NAT does with idle ones. New connections work."""
        for link in self.links:
            link.forgotten = True

    def stop(self) -> None:
        """Refuse new connections and close the open ones."""
        self._listener.stop()

    async def _serve(self, client_in: asyncio.StreamReader, client_out: asyncio.StreamWriter) -> None:
        if self.alerts > 0:
            self.alerts -= 1
            await client_in.read(65_536)
            client_out.write(b"\x15\x03\x03\x00\x02\x02\x28")
            return
        try:
            server_in, server_out = await asyncio.open_connection(*self.target)
        except OSError:
            _abort(client_out)
            return
        link = Link(client_out, server_out)
        self.links.append(link)
        pumps = [
            asyncio.create_task(self._pump(link, client_in, server_out, up=True)),
            asyncio.create_task(self._pump(link, server_in, client_out, up=False)),
        ]
        try:
            await asyncio.gather(*pumps)
        except OSError:
            _abort(client_out)
        finally:
            for pump in pumps:
                pump.cancel()
            link.open = False
            server_out.close()

    async def _pump(self, link: Link, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, up: bool) -> None:
        """Read continuously and deliver each chunk when it is due, so that a delay does not limit throughput."""
        queue: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue()
        delivery = asyncio.create_task(self._deliver(queue, link, sink, up=up))
        try:
            data = b"?"
            while data:
                data = await source.read(CHUNK)
                link.sent.extend(data if up else b"")
                link.received += 0 if up else len(data)
                queue.put_nowait((self._due(up=up), data))
            await delivery
        finally:
            delivery.cancel()

    def _due(self, *, up: bool) -> float:
        delay = self.delay_requests if up else self.delay
        return asyncio.get_running_loop().time() + delay + self._random.uniform(0, self.jitter)

    async def _deliver(
        self, queue: asyncio.Queue[tuple[float, bytes]], link: Link, sink: asyncio.StreamWriter, *, up: bool
    ) -> None:
        data = b"?"
        while data:
            due, data = await queue.get()
            await asyncio.sleep(due - asyncio.get_running_loop().time())
            if self.mode is Mode.HALF_OPEN:
                link.server.close()
            elif not (link.forgotten or self._lost(up=up)):
                rest = await self._hold_back_sets(sink, data) if up else data
                await self._write(sink, rest, up=up)

    async def _hold_back_sets(self, sink: asyncio.StreamWriter, data: bytes) -> bytes:
        """Wait until the ``SET`` commands in ``data`` may pass, and return what remains to be written."""
        sets = data.count(SET)
        while sets and self._passed_sets + sets > self.allowed_sets:
            start = data.index(SET)
            sink.write(data[:start])
            data = data[start:]
            await asyncio.sleep(0.001)
        self._passed_sets += sets
        return data

    def _lost(self, *, up: bool) -> bool:
        return self.mode is Mode.SWALLOW or (self.mode is Mode.SWALLOW_REPLIES and not up)

    async def _write(self, sink: asyncio.StreamWriter, data: bytes, *, up: bool) -> None:
        if not data:
            sink.write_eof()
            return
        drips = (Mode.DRIP,) if up else (Mode.DRIP, Mode.DRIP_REPLIES)
        for piece in (data[i : i + 1] for i in range(len(data))) if self.mode in drips else [data]:
            sink.write(piece)
            await sink.drain()
            if self.mode in drips:
                await asyncio.sleep(self.drip)

    async def _end_links(self, *, rst: bool, newest: int = 0) -> None:
        for link in [link for link in self.links if link.open][-newest:]:
            if link.open and rst:
                _abort(link.client)
            elif link.open:
                link.client.close()
            link.server.close()
        await asyncio.sleep(0)


def _abort(writer: asyncio.StreamWriter) -> None:
    """Send RST by closing with a linger time of zero."""
    raw = writer.get_extra_info("socket")
    if raw is not None and raw.fileno() >= 0:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    writer.transport.abort()


@contextlib.contextmanager
def syn_black_hole(host: str = "127.0.0.1", port: int = 0) -> Iterator[int]:
    """Yield a port that neither accepts nor refuses connections, because the backlog of its listener is full."""
    with contextlib.ExitStack() as stack:
        listener = stack.enter_context(socket.socket())
        listener.bind((host, port or free_port()))
        listener.listen(0)
        for _ in range(8):  # the kernel rounds the backlog up; surplus connections stay in SYN_SENT
            filler = stack.enter_context(socket.socket())
            filler.settimeout(0)
            filler.connect_ex(listener.getsockname())
        yield listener.getsockname()[1]
