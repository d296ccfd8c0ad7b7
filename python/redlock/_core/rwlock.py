"""What the read-write locks of threads and of asyncio have in common."""

import math
import sys
import threading
from collections.abc import Iterable
from contextvars import ContextVar
from typing import Any, Generic, NoReturn, TypeVar
from weakref import WeakValueDictionary, ref

from redlock._core.block import Block
from redlock._core.primitive import BasePrimitive, L, Role
from redlock._core.types import Unpicklable
from redlock._redlock import Options, encode, now

R = TypeVar("R")
W = TypeVar("W")


class _Reads(list["ref[Any]"]):
    """The read leases of one caller on one name. Each of them refers to this list, and keeps it alive.

    A writer waits for these leases. If the caller keeps them, its next read must pass the writer, or both would wait
    for ever. If it hands them to workers, its next read must not, or the writer would starve. Only time tells which.

    Attributes:
        caller: the caller.
        longest_handed_on: the seconds of the longest of these leases that another thread or task has released, by
            whether the caller had begun a ``with`` statement with it. Only a generator can hand such a lease on.
    """

    def __init__(self, caller: "Caller") -> None:
        self.caller = caller
        self.longest_handed_on = {False: 0.0, True: 0.0}

    def record_block(self, lease: Any) -> None:
        """Record that this thread or task begins a ``with`` statement of one of the leases."""
        lease._is_of_block = self.caller.is_running()

    def record_release(self, lease: Any) -> None:
        """Record that this thread or task ends one of the leases."""
        if not self.caller.is_running():
            longest = self.longest_handed_on
            longest[lease._is_of_block] = max(longest[lease._is_of_block], now() - lease._granted_at)


def _runner() -> object:
    """Return the running task, or else the thread. Another thread may be importing asyncio at this moment."""
    asyncio: Any = sys.modules.get("asyncio")
    has_loop = hasattr(asyncio, "_get_running_loop") and asyncio._get_running_loop()
    return (has_loop and asyncio.current_task()) or threading.current_thread()


class Caller:
    """A thread or a task in one context, and the read leases that it has acquired. It keeps none of them alive.

    Attributes:
        ancestors: the callers whose context it has inherited, if they had read leases then. They may be waiting for it.
    """

    def __init__(self, runner: object, parent: "Caller | None") -> None:
        self._runner = ref(runner)
        self._reads: WeakValueDictionary[Any, _Reads] = WeakValueDictionary()
        inherited = (parent, *parent.ancestors) if parent else ()
        self.ancestors: list[Caller] = [each for each in inherited if each._reads]

    @staticmethod
    def current() -> "Caller":
        """Return the caller of this moment."""
        if (caller := _CALLER.get()) is None or not caller.is_running():
            _CALLER.set(caller := Caller(_runner(), caller))
        return caller

    def is_running(self) -> bool:
        """Whether its thread or task calls this."""
        return self._runner() is _runner()

    def add(self, place: object, lease: Any) -> None:
        """Record a read lease."""
        lease._reads = reads = self._reads.setdefault(place, _Reads(self))
        reads[:] = [ref(each) for each in (*self.leases(place), lease)]

    def time_until_kept(self, lease: Any) -> float:
        """Return the seconds until a read counts as kept for it, since a worker would have released it by then."""
        reads = lease._reads
        if not reads or reads.caller is not self:
            return 0
        return float(lease._granted_at + 2 * reads.longest_handed_on[lease._is_of_block] - now())

    def leases(self, place: object) -> list[Any]:
        """Return its read leases on this name that have not ended."""
        leases = [each() for each in self._reads.get(place, ())]
        return [each for each in leases if each and not each._state.end_reason]


_CALLER: ContextVar[Caller | None] = ContextVar("redlock.caller", default=None)


class Side(BasePrimitive[L]):
    """The readers' or the writers' side of a read-write lock."""

    _current_caller = staticmethod(Caller.current)
    _reentry = "a writer cannot take the lock again, not even for reading"

    def _place(self, route: Any) -> object:
        """Identify this lock among those of all managers."""
        return route.servers.scope, encode("prefix", self._manager.prefix or "") + encode("name", self.name)

    def _own_reads(self, route: Any, callers: Iterable[Caller], timeout: float) -> list[Any]:
        """Return their read leases. Another manager counts as another client, unless the wait would never end."""
        leases = (lease for caller in callers for lease in caller.leases(self._place(route)))
        return [lease for lease in leases if lease._route.manager is self._manager or timeout == math.inf]

    def _check_supports(self, route: Any) -> None:
        super()._check_supports(route)
        servers = route.servers
        if servers.delegated and (not servers.world or route.overridden):
            why = f"the own methods of the client for {servers.names[next(iter(servers.delegated))]} are called"
            raise NotImplementedError(f"no read-write lock for {self.name!r:.80}: {why}; pass a URL or a plain client")


class BaseReader(Side[L]):
    """The readers' side. Each read has a lease of its own, also a nested one."""

    _reads = True
    _obstacles = (("readers", "has a writer that waits"), ("others", "has a writer that holds it or waits"))

    def __repr__(self) -> str:
        return f"<redlock read lock {self.name!r:.80}>"

    def _role(self, route: Any, caller: Any, timeout: float) -> Role:
        """A nested read passes the writers that wait, since these wait for the read around it."""
        reads = self._own_reads(route, (caller, *caller.ancestors), timeout)
        return "reader", [read._state.own_read(caller.time_until_kept(read)) for read in reads]

    def _record(self, lease: Any, caller: Any, block: Block | None) -> None:
        lease._granted_at, lease._is_of_block = now(), bool(block and block.is_statement)
        caller.add(self._place(lease._route), lease)


class BaseWriter(Side[L]):
    """The writers' side."""

    _obstacles = (("others", "is held by others or has readers that wait"),)

    def _role(self, route: Any, caller: Any, timeout: float) -> Role:
        if self._own_reads(route, (caller,), timeout):
            remedy = "release it first, or take the write lock from the start"
            raise RuntimeError(f"cannot write {self.name!r:.80}: this thread or task holds a read lock on it; {remedy}")
        return "writer", ()


class BaseRWLock(Unpicklable, Generic[R, W]):
    """A pair of locks on one name.

    Attributes:
        name: the name of the lock, the very object that was passed.
    """

    name: Any

    _reader_class: Any
    _writer_class: Any

    def __init__(self, manager: Any, name: Any, options: Options) -> None:
        if isinstance(name, list):
            raise TypeError(f"a read-write lock has one name, not a list: {name!r:.80}")
        self.name, self._options = name, options
        self._write: W = self._writer_class(manager, name, options)
        self._read: R = self._reader_class(manager, name, 1, options)

    def __repr__(self) -> str:
        return f"<redlock.{type(self).__name__} object {self.name!r:.80}>"

    def __bool__(self) -> NoReturn:
        raise TypeError(f"{self!r} is a lock object, and not the result of taking it: use its read or write")

    @property
    def read(self) -> R:
        """The lock for readers. It has the interface of a semaphore with any number of permits.

        Raises:
            ValueError: the options have ``fencing`` or ``min_hold``, which only writers can use.
        """
        if self._options.fencing or self._options.has_min_hold:
            option = "fencing" if self._options.fencing else "min_hold"
            remedy = f"read through rwlock({self.name!r:.80}) without that option"
            raise ValueError(f"{option} is only for writers, since readers hold a lock side by side: {remedy}")
        return self._read

    @property
    def write(self) -> W:
        """The mutex for writers. While it waits, it stops the readers that come later."""
        return self._write
