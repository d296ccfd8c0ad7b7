"""A proxy that adds latency. It runs as a separate process so that it does not slow down the benchmark.

`delay.py PORT SECONDS` prints the port on which it listens, and delays each direction. It exits when stdin closes.
"""

from __future__ import annotations

import asyncio
import select
import selectors
import sys

CHUNK = 65_536


class PreciseSelector(selectors.DefaultSelector):
    """Waits for parts of a millisecond, which epoll cannot. Unlike `select`, it stays fast with many connections."""

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        """Wait until the descriptor of the selector itself is readable, and return the events."""
        if timeout != 0:
            select.select([self], [], [], timeout)
        return super().select(0)


class Proxy:
    """Passes bytes to a server's ``port`` and back, each after a ``delay`` in seconds."""

    def __init__(self, port: int, delay: float) -> None:
        self._port, self._delay = port, delay

    async def run(self) -> None:
        """Serve until standard input ends."""
        server = await asyncio.start_server(self._serve, "127.0.0.1", 0, backlog=1024)
        print(server.sockets[0].getsockname()[1], flush=True)
        await asyncio.to_thread(sys.stdin.read)

    async def _serve(self, near_in: asyncio.StreamReader, near_out: asyncio.StreamWriter) -> None:
        try:
            far_in, far_out = await asyncio.open_connection("127.0.0.1", self._port)
        except OSError:  # the server was killed
            near_out.close()
            return
        for writer in (near_out, far_out):
            # By default, each read allocates so much that it needs system calls of its own.
            writer.transport.max_size = CHUNK  # type: ignore[attr-defined]
        await asyncio.gather(self._pump(near_in, far_out), self._pump(far_in, near_out))

    async def _pump(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        loop, data = asyncio.get_running_loop(), b"?"
        while data:
            try:
                data = await source.read(CHUNK)
            except OSError:
                data = b""
            loop.call_later(self._delay, _deliver, sink, data)


def _deliver(sink: asyncio.StreamWriter, data: bytes) -> None:
    if not data:
        sink.close()
    elif not sink.is_closing():
        sink.write(data)


if __name__ == "__main__":
    asyncio.SelectorEventLoop(PreciseSelector()).run_until_complete(Proxy(int(sys.argv[1]), float(sys.argv[2])).run())
