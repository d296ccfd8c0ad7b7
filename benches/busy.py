"""`make bench ONLY=busy`: compares each kind of lock with a mutex, on one name that all callers acquire in a loop."""

from __future__ import annotations

import itertools
from typing import NamedTuple

from .processes import Deployment, Library, deploy
from .results import OURS
from .worker import TTL, Call

MUTEX = "mutex"
LOCKS = MUTEX, "3 permits", "50 permits", "read-write"  # see `busy` in worker.py
LOCKS_WITHOUT_SORTED_SETS = LOCKS[:3]
ADAPTERS = {"threads": "busy", "asyncio": "async_busy", "gevent": "gevent_busy"}
CROWDS = (1, 100), (4, 25)  # processes, and callers in each
TURNS, TURN = 2, 0.5  # how often, and for how many seconds, the callers loop on each lock
WORK = 0.002  # seconds
BLOCKS = {"empty": ("loop", TURN), "computing": ("loop_computing", TURN, WORK), "sleeping": ("loop", TURN, WORK)}
MIN_RATIO = 0.5


class Case(NamedTuple):
    """The conditions of one row."""

    has_queue: bool
    interface: str
    crowd: tuple[int, int]
    block: str

    @property
    def title(self) -> str:
        """The row's title."""
        processes, callers = self.crowd
        return f"{self.interface}, {processes}x{callers}, {self.block}, queue {'on' if self.has_queue else 'denied'}"


def busy(words: list[str]) -> None:
    """Measure and print the rows whose title contains all of these ``words``."""
    print(f"\n{'acquisitions/s':42}" + "".join(f"{lock:>18}" for lock in LOCKS))
    for case in itertools.starmap(Case, itertools.product((True, False), ADAPTERS, CROWDS, BLOCKS)):
        if all(word in case.title for word in words):
            rates = measure(case)
            cells = "".join(f"{rate:11.0f} {rate / rates[MUTEX]:5.2f}x" for rate in rates.values())
            is_miss = min(rates.values()) < MIN_RATIO * rates[MUTEX]
            print(f"{case.title:42}{cells}{'  MISS' if is_miss else ''}", flush=True)


def measure(case: Case) -> dict[str, float]:
    """Return each lock's acquisitions per second. The locks take turns, so that other load affects all of them."""
    processes, callers = case.crowd
    locks = LOCKS if case.has_queue else LOCKS_WITHOUT_SORTED_SETS
    rates = dict.fromkeys(locks, 0.0)
    with deploy([Library(OURS, ADAPTERS[case.interface])] * processes, 1, 0) as deployment:
        if not case.has_queue:
            deployment.servers[0].admin.acl_setuser("default", enabled=True, categories=["-@sortedset"])
        deployment.ask_all("prepare", callers, "warm", TTL)
        deployment.ask_all("loop", TURN / 5)
        for lock in locks * TURNS:
            deployment.ask_all("prepare", callers, lock, TTL)
            rates[lock] += _rate(deployment, case.block) / TURNS
    return rates


def _rate(deployment: Deployment, block: str) -> float:
    calls = [Call(*call) for answer in deployment.ask_all(*BLOCKS[block]) for calls in answer for call in calls]
    seconds = max(call.ended for call in calls) - min(call.asked for call in calls)
    return sum(call.held is not None for call in calls) / seconds
