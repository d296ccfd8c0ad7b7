"""Measures one workload in a process of its own: CPU time, peak memory, commands sent and the longest command."""

from __future__ import annotations

import contextlib
import logging
import multiprocessing
import re
import resource
import socket
import sys
import threading
import time
from typing import TYPE_CHECKING, Any, NamedTuple

from support.servers import Server

from .processes import SERVER
from .workloads import Shape, Workloads

if TYPE_CHECKING:
    from collections.abc import Iterator
    from multiprocessing.connection import Connection

FORK = multiprocessing.get_context("fork")  # starts in milliseconds, because the libraries are already imported
TIMEOUT = 20  # seconds for one measurement
CHUNK = 65_536
COMMAND_START = re.compile(rb"\*\d+\r\n\$")
MAXRSS_UNIT = 1 if sys.platform == "darwin" else 1024  # bytes
ADD_KEYS = "for number = 1, ARGV[1] do redis.call('set', 'key:' .. number, 'value') end"


class Work(NamedTuple):
    """The method of `Workloads` that prepares, if any, and the one that is measured, with its arguments."""

    preparation: str | None
    method: str
    arguments: tuple[str, ...] = ()


class Cost(NamedTuple):
    """What a workload used, in seconds and bytes."""

    cpu: float
    memory: int
    commands: int
    longest_command: float


class Meter:
    """A server, and a proxy that counts commands. The server's own counters include those that scripts run."""

    def __init__(self, server: Server, port: int, commands: Any) -> None:
        self._server = server
        self._url = f"redis://127.0.0.1:{port}"
        self._commands = commands

    def measure(self, work: Work, shape: Shape, interface: str) -> Cost | str:
        """Return the cost of a workload, or why it failed."""
        admin = self._server.admin
        admin.client_kill_filter(_type="normal", skipme=True)
        admin.flushall()
        if interface != "memory":
            admin.eval(ADD_KEYS, 0, shape.keys)

        receiver, sender = FORK.Pipe(duplex=False)
        process = FORK.Process(target=self._report, args=(sender, work, shape, interface))
        process.start()
        sender.close()
        try:
            result: Cost | str = receiver.recv() if receiver.poll(TIMEOUT) else f"not finished after {TIMEOUT} s"
        except EOFError:
            result = "the process crashed"
        finally:
            process.kill()
            process.join()
        return result

    def _report(self, sender: Connection, work: Work, shape: Shape, interface: str) -> None:
        async def run() -> None:
            await workloads.connect()
            if work.preparation:
                await getattr(workloads, work.preparation)()
            admin.slowlog_reset()
            before = self._totals(admin)
            await getattr(workloads, work.method)(*work.arguments)
            cpu, memory, commands = (new - old for new, old in zip(self._totals(admin), before, strict=True))
            longest = max((entry["duration"] for entry in admin.slowlog_get(-1)), default=0)
            sender.send(Cost(cpu, memory, commands, longest / 1e6))

        logging.disable()
        admin: Any = self._server.client()
        try:
            workloads = Workloads(shape, interface, self._url)
            workloads.run(run())
        except Exception as error:  # noqa: BLE001 - it is reported
            sender.send(f"{type(error).__name__}: {error}"[:100])

    def _totals(self, admin: Any) -> tuple[Any, ...]:
        """Return the CPU time of this process and the server, this process's peak memory, and the commands so far."""
        server = admin.info("cpu")
        cpu = time.process_time() + server["used_cpu_user"] + server["used_cpu_sys"]
        return cpu, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * MAXRSS_UNIT, self._commands.value


@contextlib.contextmanager
def start_meter() -> Iterator[Meter]:
    """Start the server and the proxy."""
    _, most_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(most_files, 10_000), most_files))  # for a connection per waiter
    with contextlib.ExitStack() as stack:
        server = Server(SERVER, "--slowlog-log-slower-than", "1000", "--slowlog-max-len", "10000")
        stack.callback(server.stop)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1024))
        commands = FORK.Value("q")
        proxy = FORK.Process(target=_serve, args=(listener, server.port, commands))
        proxy.start()
        stack.callback(proxy.join)
        stack.callback(proxy.kill)
        yield Meter(server, listener.getsockname()[1], commands)


def _serve(listener: socket.socket, port: int, commands: Any) -> None:
    while True:
        near, _ = listener.accept()
        far = socket.create_connection(("127.0.0.1", port))
        for arguments in (near, far, commands), (far, near, None):
            arguments[0].setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            threading.Thread(target=_pump, args=arguments).start()


def _pump(source: socket.socket, sink: socket.socket, commands: Any) -> None:
    """Pass bytes on, and count the commands in them. The rare command whose header spans two reads is missed."""
    with contextlib.suppress(OSError):
        while data := source.recv(CHUNK):
            if commands:
                with commands.get_lock():
                    commands.value += len(COMMAND_START.findall(data))
            sink.sendall(data)
    with contextlib.suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
    source.close()
