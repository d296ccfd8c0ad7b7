"""`make bench-resources`: threads, descriptors and the servers' memory under three loads. All must stay flat.

The loads run at the same time, each on three masters of its own. This needs `/proc`.
"""

from __future__ import annotations

import argparse
import itertools
import multiprocessing
import signal
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from redlock import Redlock
from support.servers import Server, ServerKind

from .meters import descriptors
from .setting import Wire

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from ctypes import c_long

    Load = Callable[[list[str]], Iterator[object]]  # yields a true value for each lock that it got

PARTS, SAMPLES = 5, 10  # a column is the largest sample of one part of the time
MEASURES = ("locks so far", "threads", "descriptors", "servers, KiB", "tracked keys")


def new_managers(urls: list[str]) -> Iterator[object]:
    """A new manager for each short block of a mutex."""
    while True:
        with Redlock(urls).mutex("r", ttl=5):
            time.sleep(0.002)
        yield True


def left_to_expire(urls: list[str]) -> Iterator[object]:
    """Up to 500 locks a second that are never released, with one master 100 ms away."""
    manager = Redlock(urls)
    for number in itertools.count():
        due = time.monotonic() + 0.002
        yield manager.lock(f"r{number}", 5000)
        time.sleep(max(0, due - time.monotonic()))


def hand_overs(urls: list[str]) -> Iterator[object]:
    """Four processes pass one lock on."""
    mutex = Redlock(urls).mutex("r", ttl=5, renew=False)
    while True:
        with mutex:
            time.sleep(0.002)
        yield True


def _work(load: Load, urls: list[str], locks: c_long) -> None:
    parent = multiprocessing.parent_process()
    for granted in load(urls):
        locks.value += bool(granted)
        if not (parent and parent.is_alive()):
            return


def _samples(stack: ExitStack, load: Load, processes: int, round_trip: float) -> Iterator[tuple[int, ...]]:
    """Start a load, and yield its `MEASURES` each time that they are asked for."""
    servers: list[Server] = []
    for _ in range(3):
        servers.append(Server(ServerKind.VALKEY91))
        stack.callback(servers[-1].stop)
    urls = [server.url for server in servers]
    if round_trip:
        wire = Wire(servers[0].port)
        stack.callback(wire.stop)
        wire.delay(round_trip / 2)
        urls[0] = wire.url
    context = multiprocessing.get_context("spawn")
    counts = [context.RawValue("l") for _ in range(processes)]
    workers = [context.Process(target=_work, args=(load, urls, count)) for count in counts]
    for worker in workers:
        worker.start()
        stack.callback(worker.kill)
    while all(worker.is_alive() for worker in workers):
        yield (
            sum(count.value for count in counts),
            max(len(list(Path(f"/proc/{worker.pid}/task").iterdir())) for worker in workers),
            max(descriptors(worker.pid or 0) or 0 for worker in workers),
            sum(server.info("used_memory") for server in servers) // 1024,
            sum(server.info("tracking_total_keys") for server in servers),
        )
    sys.exit(f"a process of {load.__name__} has ended")


def main() -> None:
    """Measure and print."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seconds", type=float, nargs="?", default=600)
    seconds = parser.parse_args().seconds
    loads = (new_managers, 1, 0.0), (left_to_expire, 1, 0.1), (hand_overs, 4, 0.0)
    with ExitStack() as stack:
        sources, taken = [_samples(stack, *load) for load in loads], []
        for _ in range(PARTS * SAMPLES):
            taken.append([next(source) for source in sources])
            time.sleep(seconds / PARTS / SAMPLES)
    for (load, *_), samples in zip(loads, zip(*taken, strict=True), strict=True):
        print(f"\n{load.__doc__}")
        print(f"{'until second':14}", *(f"{seconds * (part + 1) / PARTS:8.0f}" for part in range(PARTS)))
        for name, values in zip(MEASURES, zip(*samples, strict=True), strict=True):
            print(f"{name:14}", *(f"{max(values[at : at + SAMPLES]):8}" for at in range(0, len(values), SAMPLES)))


if __name__ == "__main__":
    main()
