"""Starts the processes of a measurement: the servers, the latency proxies, and the workers."""

from __future__ import annotations

import contextlib
import json
import select
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from support.background import free_port
from support.servers import Server, ServerKind

if TYPE_CHECKING:
    from collections.abc import Iterator

HERE = Path(__file__).parent
SERVER = ServerKind.VALKEY91
SOURCE_BUILD = ".venvs/release"
IS_SOURCE_BUILD = Path(sys.prefix).name != "dist"  # see `make bench DIST=dist`


class Library(NamedTuple):
    """A name for the tables, an adapter of `worker.py`, and the environment in which that runs."""

    name: str
    adapter: str
    environment: str = sys.prefix


class Child:
    """A Python program that reads and writes lines of JSON."""

    def __init__(self, python: Path | str, program: str, *arguments: object) -> None:
        command = [python, "-E", "-W", "ignore", HERE / program, *map(str, arguments)]
        self._process: Any = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def send(self, *command: object) -> None:
        """Send a command."""
        print(json.dumps(command), file=self._process.stdin, flush=True)

    def receive(self, timeout: float = 60) -> Any:
        """Return the next answer. Raise `TimeoutError` if there is none within ``timeout`` seconds."""
        if not select.select([self._process.stdout], [], [], timeout)[0]:
            raise TimeoutError(self._process.args)
        return json.loads(self._process.stdout.readline() or sys.exit(f"{self._process.args} has failed"))

    def ask(self, *command: object, timeout: float = 60) -> Any:
        """Send a command, and return its answer."""
        self.send(*command)
        return self.receive(timeout)

    def close(self) -> None:
        """End the program."""
        self._process.kill()
        self._process.communicate()


class Deployment(NamedTuple):
    """The workers of a measurement, and their Redis servers."""

    workers: list[Child]
    servers: list[Server]

    def ask_all(self, *command: object) -> list[Any]:
        """Run a command on all workers concurrently, and return their replies."""
        for worker in self.workers:
            worker.send(*command)
        return [worker.receive() for worker in self.workers]


@contextlib.contextmanager
def deploy(
    libraries: list[Library], servers: int, round_trip: float, query: str = "", *, in_zones: bool = False
) -> Iterator[Deployment]:
    """Start new servers, and one worker for each item of ``libraries``, at a distance of ``round_trip`` seconds.

    ``query`` is appended to each Redis URL. With ``in_zones``, the server with the same index is local to each worker.
    """
    with contextlib.ExitStack() as stack:

        def start(*command: Any) -> Child:
            return stack.enter_context(contextlib.closing(Child(*command)))

        started = []
        if libraries[0].adapter == "postgres":
            from support.postgres import Postgres  # noqa: PLC0415 - only this peer needs the `check` group

            url, ports = "postgresql://postgres@127.0.0.1:{}/postgres", [free_port()]
            stack.callback(
                Postgres("-c", "listen_addresses=127.0.0.1", "-c", "max_connections=600", port=ports[0]).stop
            )
        else:
            for _ in range(servers):
                started.append(Server(SERVER))
                stack.callback(started[-1].stop)
            url, ports = "redis://127.0.0.1:{}" + query, [server.port for server in started]
        if round_trip:
            ports = [start(sys.executable, "delay.py", port, round_trip / 2).receive() for port in ports]
        workers = []
        for index, library in enumerate(libraries):
            own_ports = list(ports)
            if in_zones:
                own_ports[index] = started[index].port
            python = HERE.parent / library.environment / "bin/python"
            workers.append(start(python, "worker.py", library.adapter, *map(url.format, own_ports)))
        yield Deployment(workers, started)
