"""A single event loop on a daemon thread, which runs all the fake servers and proxies."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import threading
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, TypeAlias, TypeVar

if TYPE_CHECKING:
    import ssl
    from collections.abc import Coroutine, Iterator

T = TypeVar("T")
Serve: TypeAlias = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]

# These ports are below the kernel's ephemeral range (32768 and up). An outgoing connection can take a port of that
# range while its server is down, and a client that retries it can even connect to itself. A cluster node also listens
# on its bus port, which is 10,000 higher. That port is below the range, too, and must also be free.
_FIRST, _COUNT, BUS = 12_000, 10_000, 10_000
_SPREAD = 6181  # processes with similar ids start far apart: this is _COUNT divided by the golden ratio
_PORTS: Iterator[int] = itertools.cycle(range(_COUNT))


class LoopThread:
    """An asyncio loop that runs in a daemon thread. Both are started at the first use.

    Attributes:
        new_loop: creates the loop. It can be changed before the first use.
    """

    def __init__(self) -> None:
        self.new_loop: Callable[[], asyncio.AbstractEventLoop] = asyncio.new_event_loop
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def run(self, work: Coroutine[object, object, T], timeout: float = 10.0) -> T:
        """Run a coroutine on the loop and wait for its result, ``timeout`` seconds at most."""
        return asyncio.run_coroutine_threadsafe(work, self._started()).result(timeout)

    def stop(self) -> None:
        """Cancel all tasks and stop the thread. A later `run` starts a new one."""
        loop, thread = self._loop, self._thread
        if loop is None or thread is None:
            return
        self.run(_cancel_all())
        loop.call_soon_threadsafe(loop.stop)
        thread.join(10)
        loop.close()
        self._loop = self._thread = None

    def _started(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            self._loop = self.new_loop()
            self._thread = threading.Thread(target=self._loop.run_forever, name="rig", daemon=True)
            self._thread.start()
        return self._loop


async def _cancel_all() -> None:
    tasks = asyncio.all_tasks() - {asyncio.current_task()}
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


BACKGROUND_LOOP = LoopThread()


class Listener:
    """A TCP server on the rig's loop, which leaves no connection behind when it is stopped.

    Args:
        serve: handles a connection, which is closed afterwards. An ``OSError`` means that the other side closed it.
        host: the address to listen on.
        tls: the settings of a TLS server.

    Attributes:
        port: the port, which stays the same if the server is stopped and started again.
        tls: the settings for the next start.
    """

    def __init__(self, serve: Serve, host: str = "127.0.0.1", tls: ssl.SSLContext | None = None) -> None:
        self._reservation = reserve_port(host)  # otherwise another session may take the port while not listening
        self.port: int = self._reservation.getsockname()[1]
        self._serve, self._host, self.tls = serve, host, tls
        self._server: asyncio.Server | None = None
        self._served: dict[asyncio.Task[None], asyncio.StreamWriter] = {}
        self.start()

    @property
    def open_connections(self) -> int:
        """The number of connections that are being served."""
        return len(self._served)

    def start(self) -> None:
        """Start listening."""
        BACKGROUND_LOOP.run(self._start())

    def refuse(self) -> None:
        """Stop listening, but keep the open connections."""
        BACKGROUND_LOOP.run(self._refuse())

    def stop(self) -> None:
        """Stop listening, and close every connection."""
        BACKGROUND_LOOP.run(self._refuse())
        BACKGROUND_LOOP.run(self._end())
        self._reservation.close()

    async def _start(self) -> None:
        if self._server is None:
            self._server = await asyncio.start_server(self._accepted, self._host, self.port, ssl=self.tls)

    async def _refuse(self) -> None:
        if self._server is not None:
            # asyncio must finish accepting before the server is closed: https://github.com/python/cpython/issues/109564.
            for listening in self._server.sockets:
                asyncio.get_running_loop().remove_reader(listening)
            await asyncio.sleep(0)
            self._server.close()
            self._server = None

    async def _end(self) -> None:
        for task, writer in self._served.items():
            task.cancel()
            writer.transport.abort()
        await asyncio.gather(*self._served, return_exceptions=True)

    def _accepted(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if self._server is None:  # the kernel accepted it before the server was closed
            writer.transport.abort()
            return
        task = asyncio.create_task(self._connection(reader, writer))
        self._served[task] = writer
        task.add_done_callback(self._served.pop)

    async def _connection(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            await self._serve(reader, writer)
        except (OSError, EOFError):
            pass
        finally:
            writer.close()


def _bound(host: str, port: int, kind: socket.SocketKind) -> socket.socket | None:
    """Return a socket bound to this port, or `None` if the port is in use."""
    bound = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    try:
        bound.bind((host, port))
    except OSError:
        bound.close()
        return None
    return bound


def _is_free(host: str, port: int) -> bool:
    probes = [_bound(host, port, kind) for kind in (socket.SOCK_STREAM, socket.SOCK_DGRAM)]
    for probe in filter(None, probes):
        probe.close()
    return None not in probes


def free_port(host: str = "127.0.0.1") -> int:
    """Return a TCP port that is free on ``host``, as is the bus port that a cluster node would use with it."""
    for _ in range(_COUNT):
        port = (next(_PORTS) + os.getpid() * _SPREAD) % _COUNT + _FIRST
        if _is_free(host, port) and _is_free(host, port + BUS):
            return port
    message = f"no free port on {host}"
    raise RuntimeError(message)


def reserve_port(host: str = "127.0.0.1") -> socket.socket:
    """Reserve a TCP port, also while its server is down: other test sessions do not use it until this socket is closed.

    The socket has the UDP port of the same number, which no server here uses.
    """
    while not (reserved := _bound(host, free_port(host), socket.SOCK_DGRAM)):
        pass  # another session was faster
    return reserved
