"""The demo's worker processes and the reports that they send."""

import contextlib
import logging
import multiprocessing
import random
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import connection
from multiprocessing.connection import Connection
from pathlib import Path
from types import FrameType
from typing import NamedTuple

from redlock import Redlock
from redlock.demo.servers import START_TIMEOUT, Server

LOCKS = ("ledger", "stock", "invoices")
TTL = 1_000  # ms
HOLD = (0.005, 0.025)  # range of seconds spent in a critical section
FREE = "free"
READY = "ready"


class Section(NamedTuple):
    """A worker's report on one critical section."""

    worker: int
    lock: str
    was_exclusive: bool
    lock_unlock_ms: float
    """Time for an uncontended lock and unlock just before this section, which isolates the cost of a majority."""


def _run_worker(worker: int, urls: list[str], directory: str, pipe: Connection) -> None:
    """Run critical sections through the redlock-py API until the demo sends a stop message."""
    # Silence warnings about unreachable servers, because the demo already shows their state.
    logging.getLogger("redlock").addHandler(logging.NullHandler())
    dlm = Redlock(urls, retry_count=20, retry_delay=0.05)
    rng = random.Random(worker)  # noqa: S311 - picks locks and hold times, which are not secret
    _time_lock_unlock(dlm, f"demo:own:{worker}")  # opens the connections
    pipe.send(READY)

    while not pipe.poll():
        lock_unlock_ms = _time_lock_unlock(dlm, f"demo:own:{worker}")
        name = rng.choice(LOCKS)
        lock = dlm.lock(f"demo:{name}", TTL)
        if not lock:
            continue
        was_exclusive = _critical_section(Path(directory, name), f"worker-{worker}", rng.uniform(*HOLD))
        dlm.unlock(lock)
        pipe.send(Section(worker, name, was_exclusive, lock_unlock_ms))
    pipe.close()


def _time_lock_unlock(dlm: Redlock, name: str) -> float:
    start = time.perf_counter()
    lock = dlm.lock(name, TTL)
    if lock:
        dlm.unlock(lock)
    return (time.perf_counter() - start) * 1000


def _critical_section(path: Path, worker_name: str, hold: float) -> bool:
    """Increment the counter in a file, marking the file with this worker's name for ``hold`` seconds.

    Returns:
        Whether no other worker was using the file at the same time.
    """
    before = path.read_text().split()
    count = before[0] if before else "0"
    path.write_text(f"{count} {worker_name}")
    time.sleep(hold)
    after = path.read_text().split()
    path.write_text(f"{int(count) + 1} {FREE}")
    return before == [count, FREE] and after == [count, worker_name]


class Workers:
    """Starts ``count`` worker processes and collects their reports."""

    def __init__(self, count: int, servers: Sequence[Server], directory: Path) -> None:
        self._directory = directory
        self._pipes: list[Connection] = []
        self._processes: list[multiprocessing.process.BaseProcess] = []
        for name in LOCKS:
            (directory / name).write_text(f"0 {FREE}")
        urls = [server.url for server in servers]

        # Spawn workers instead of forking. They ignore Ctrl-C from the start, because the demo stops them itself.
        context = multiprocessing.get_context("spawn")
        with signal_handler(signal.SIG_IGN, signal.SIGINT):
            for worker in range(1, count + 1):
                demo_end, worker_end = context.Pipe()
                process = context.Process(
                    target=_run_worker, args=(worker, urls, str(directory), worker_end), daemon=True
                )
                process.start()
                worker_end.close()
                self._pipes.append(demo_end)
                self._processes.append(process)

    def wait_ready(self) -> None:
        """Wait until every worker has made one lock attempt, so that no phase includes interpreter startup.

        Raises:
            TimeoutError: a worker was not ready within ``START_TIMEOUT``.
            EOFError: a worker died; see stderr for the traceback.
        """
        deadline = time.monotonic() + START_TIMEOUT
        for pipe in self._pipes:
            if not pipe.poll(max(0.0, deadline - time.monotonic())):
                raise TimeoutError(f"not all workers were ready within {START_TIMEOUT:g} s")
            pipe.recv()

    def reports(self, timeout: float) -> Iterator[Section]:
        """Yield the reports that arrive within ``timeout`` seconds."""
        deadline = time.monotonic() + timeout
        while self._pipes and (remaining := deadline - time.monotonic()) > 0:
            ready = connection.wait(self._pipes, remaining)
            for pipe in [pipe for pipe in self._pipes if pipe in ready]:
                section = _receive(pipe)
                if section is None:
                    self._pipes.remove(pipe)
                else:
                    yield section

    def stop(self) -> None:
        """Tell the workers to stop. `reports` still yields their last sections."""
        for pipe in self._pipes:
            with contextlib.suppress(OSError):
                pipe.send("stop")

    def close(self) -> None:
        """Kill the workers."""
        for process in self._processes:
            process.kill()
            process.join()

    def sum_counters(self) -> int:
        """Return the sum of the counters in the files. Overlapping holders lose updates, making the sum too low."""
        return sum(int((self._directory / name).read_text().split()[0]) for name in LOCKS)


def _receive(pipe: Connection) -> Section | None:
    """Return a worker's next report, or ``None`` if the worker has exited."""
    with contextlib.suppress(EOFError, OSError):
        section: Section = pipe.recv()
        return section
    return None


@contextlib.contextmanager
def signal_handler(
    handler: Callable[[int, FrameType | None], object] | signal.Handlers, *signums: int
) -> Iterator[None]:
    """Install ``handler`` for the given signals for the duration of the ``with`` block."""
    previous_handlers = {}
    for signum in signums:
        previous_handlers[signum] = signal.signal(signum, handler)
    try:
        yield
    finally:
        for signum, previous in previous_handlers.items():
            signal.signal(signum, previous)
