"""The backends of asyncio, and the hosts that let an event loop wait for the engine."""

import asyncio
import contextlib
import math
import os
import selectors
import socket
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from contextvars import Context
from functools import partial
from typing import Any, Generic, TypeAlias, TypeVar
from weakref import WeakKeyDictionary, WeakMethod, WeakValueDictionary, finalize, ref

from redlock._backend import BaseBackend, E, Grant, Holding, is_over, log_failures
from redlock._options import RetryPolicy, encode, ttl_and_drift
from redlock._redlock import (
    Engine,
    Held,
    LoopSession,
    Operation,
    Vote,
    close_unused,
    now,
    pause,
)
from redlock._types import Encodable, RawView, Reason

T = TypeVar("T")

Undo: TypeAlias = "Callable[[T], Operation[Any] | None]"
"""Returns the operation that undoes an outcome, or ``None`` if there is nothing to undo."""

# Seconds for which a cancelled caller waits until its lock is released. That takes a round trip, and the engine itself
# stops waiting for masters that do not answer sooner than this.
GRACE = 1.0
# Seconds after which the engine reads its clock again: the loop's clock stops while the machine is suspended.
MAX_WAIT = 0.5
A_DAY = 86_400.0


class LoopHost:
    """Waits for the engine's sockets and deadlines with a reader and the timers of one loop.

    Only the loop's reader, timers and tasks refer to a host, so it ends with its loop, and its connections with it.
    Managers of the same masters share it. If their pool is closed, it disconnects whenever it has nothing to do.

    The reader and the timers run without context variables: those of the first caller would stay alive, and appear in
    the log of all others.
    """

    def __init__(self, session: LoopSession) -> None:
        self._session = session
        self._calls: dict[int, _Call[Any]] = {}
        self._due: float | None = None  # not the timer itself, which would keep the loop alive
        self._watched: int | None = None
        self._thread: ref[WatchingThread] | None = None  # the loop refers to it

    def close_if_idle(self) -> bool:
        """Disconnect if the pool is closed and nothing is left to do. Return ``False`` if that has to wait."""
        if not self._session.is_closed():
            return True
        if self._calls or self._session.is_busy():
            return False
        if self._thread and (thread := self._thread()):
            thread.stop()
        elif self._watched is not None:
            asyncio.get_running_loop().remove_reader(self._watched)
        self._due = self._watched = self._thread = None  # a timer that is still set does nothing
        self._session.disconnect()
        return True

    async def run(self, operation: "Operation[T]", undo: "Undo[T] | None" = None) -> T:
        """Run an operation to its end and return its outcome.

        If the caller is cancelled, its lock is released. It waits for that, for :data:`GRACE` seconds at most. If it is
        cancelled again, it returns at once, and the release goes on in the background.

        Args:
            operation: the operation.
            undo: undoes an outcome that a cancelled caller does not get.

        Raises:
            asyncio.CancelledError: the calling task was cancelled.
        """
        call = _Call(self, undo)
        number = self.start(operation, call)
        try:
            return await call.outcome
        except asyncio.CancelledError:
            if call.outcome.cancelled():
                self._session.cancel(number)
                self._turn()
            else:  # the outcome had arrived, but the task had not gone on yet
                call.abandon(call.outcome.result())
            await asyncio.wait((call.over,), timeout=GRACE)
            raise

    def start(self, operation: "Operation[Any]", call: "_Call[Any]") -> int:
        """Start an operation, whose outcome goes to ``call``, and return its number."""
        number = self._session.start(operation)
        self._calls[number] = call
        self._turn()
        return number

    def _turn(self) -> None:
        """Let the engine handle what has arrived and what is due."""
        finished, queue, pause, is_news = self._session.turn()
        if is_news:
            # Not now: a log handler may raise, and `finished` must reach its callers.
            asyncio.get_running_loop().call_soon(self._session.write_log)
        if queue is not None and queue != self._watched:
            Context().run(self._watch, queue)
        if pause is None and len(self._calls) > len(finished):
            # A call waits for another thread, which cannot wake the loop if no descriptor was free for that.
            pause = MAX_WAIT
        if pause is not None:
            self._wake_in(pause)
        for number, outcome in finished:
            self._calls.pop(number).finish(outcome)
        if not self._calls:
            self.close_if_idle()

    def _watch(self, queue: int) -> None:
        try:
            asyncio.get_running_loop().add_reader(queue, self._turn)
        except NotImplementedError:
            self._thread = ref(WatchingThread(queue, self._turn))
        self._watched = queue

    def _wake_in(self, pause: float) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time() + min(pause, MAX_WAIT)
        # A timer that goes off too early costs one turn. A new timer for each operation would cost more.
        if self._due is None or due < self._due:
            self._due = due
            loop.call_at(due, self._on_timer, due, context=Context())

    def _on_timer(self, due: float) -> None:
        if due == self._due:
            self._due = None
            self._turn()


class _Call(Generic[T]):
    """An operation in progress, and its caller.

    Attributes:
        outcome: the outcome, for the caller.
        over: done when nothing is left to undo for a cancelled caller.
    """

    __slots__ = ("_host", "_undo", "outcome", "over")

    def __init__(self, host: LoopHost, undo: "Undo[T] | None") -> None:
        loop = asyncio.get_running_loop()
        self.outcome: asyncio.Future[T] = loop.create_future()
        self.over: asyncio.Future[None] = loop.create_future()
        self._host = host
        self._undo = undo

    def finish(self, outcome: T) -> None:
        """Pass the outcome on."""
        if self.outcome.done():
            self.abandon(outcome)
        elif isinstance(outcome, BaseException):
            self.outcome.set_exception(outcome)  # the engine has panicked
        else:
            self.outcome.set_result(outcome)

    def abandon(self, outcome: T) -> None:
        """Undo the outcome, since its caller was cancelled."""
        undo, self._undo = self._undo, None
        operation = undo(outcome) if undo else None
        if operation:
            self._host.start(operation, self)
        elif not self.over.done():
            self.over.set_result(None)


# The hosts of each loop, by `Engine.home`: engines with the same number share a host. A forked child has other
# numbers than its parent.
_HOSTS: WeakKeyDictionary[asyncio.AbstractEventLoop, WeakValueDictionary[int, LoopHost]] = WeakKeyDictionary()


def _close_unused() -> None:
    """Close the unused hosts of the running loop: a forked child would keep their connections open."""
    with contextlib.suppress(RuntimeError, KeyError):  # no loop is running, or it has no hosts
        hosts = list(_HOSTS[asyncio.get_running_loop()].values())
        close_unused()
        for host in hosts:
            host.close_if_idle()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=_close_unused)


class LoopHosts:
    """The hosts of one manager, one for each event loop that uses it."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine

    def current(self) -> LoopHost:
        """Return the host of the running loop. A forked child makes its own: it must not use its parent's connections.

        Raises:
            RuntimeError: no loop is running.
        """
        loop, home = asyncio.get_running_loop(), self._engine.home
        hosts = _HOSTS.get(loop) or _HOSTS.setdefault(loop, WeakValueDictionary())
        return hosts.get(home) or hosts.setdefault(home, LoopHost(LoopSession(self._engine)))

    async def aclose(self) -> None:
        """Close the engine. Wait for pending work, for :data:`GRACE` seconds at most: the loop may end after this."""
        self._engine.close()
        host, end = self.current(), now() + GRACE
        while not host.close_if_idle() and now() < end:  # noqa: ASYNC110 - an event would keep the loop alive
            await asyncio.sleep(0.002)


# -- loops that cannot watch a descriptor, such as the default one of Windows ------------------------------------------


class WatchingThread:
    """Does what ``add_reader`` does in other loops: calls a function in the loop when a descriptor is readable.

    The thread ends when this is stopped or the loop is closed.

    Args:
        fd: the descriptor.
        ready: called in the loop. The thread checks the descriptor again when it has returned.
    """

    def __init__(self, fd: int, ready: Callable[[], None]) -> None:
        self._ready = ready
        self._near, far = socket.socketpair()
        finalize(self, _close, self._near, os.getpid())
        selector = selectors.DefaultSelector()
        for each in (fd, far):
            selector.register(each, selectors.EVENT_READ)
        loop = asyncio.get_running_loop()
        self._stay(loop)
        # A weak reference: the thread must end when this object is collected.
        call = partial(loop.call_soon_threadsafe, call_if_alive, WeakMethod(self._on_ready))
        threading.Thread(target=_watch, args=(selector, far, call), name="redlock-watch", daemon=True).start()

    def _on_ready(self) -> None:
        try:
            self._ready()
        finally:
            self._near.send(b".")

    def _stay(self, loop: asyncio.AbstractEventLoop) -> None:
        """Have the loop refer to this object, since nothing else does between two calls."""
        self._timer = loop.call_later(A_DAY, self._stay, loop)

    def stop(self) -> None:
        """End the thread. Called in the loop."""
        self._timer.cancel()
        self._ready = lambda: None


def _close(near: socket.socket, pid: int) -> None:
    """Close the socket, but not in a forked child, where its number may belong to another file."""
    if pid == os.getpid():
        near.close()
    else:
        near.detach()


def call_if_alive(method: WeakMethod[Callable[[], None]]) -> None:
    """Call a method if its object still exists. This is for timers and threads that must not keep the object alive."""
    if alive := method():
        alive()


def _watch(selector: selectors.BaseSelector, handled: socket.socket, call: Callable[[], object]) -> None:
    """Run the thread: when the descriptor is readable, call once, and wait until the loop has handled that."""
    with handled, selector, contextlib.suppress(OSError):  # the host has disconnected
        while selector.select():
            with contextlib.suppress(RuntimeError):  # the loop is closed
                call()
            if not handled.recv(1):
                return


# -- the backends ------------------------------------------------------------------------------------------------------


class AsyncBackend(BaseBackend[E], ABC):
    """Asks the masters in one call of a task. If the task is cancelled, its lock is released.

    Methods without a description do the same as in :class:`~redlock._backend.Backend`.
    """

    async def acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool = False, owner: bytes = b""
    ) -> Grant | list[Vote]:
        """Acquire all resources with one key, or none of them."""
        if not self.hooks:
            return await self._acquire(resources, ttl, retry, fencing=fencing, owner=owner)
        outcome: Grant | list[Vote] = []
        start = now()
        try:
            with self._reported("acquire", resources, ttl) as call:
                outcome = await self._acquire(resources, ttl, retry, fencing=fencing, owner=owner)
                self._end_call(call, outcome, is_timeout=retry.is_timeout(now() - start))
        except BaseException:  # a hook may raise after the grant
            if not isinstance(outcome, list):
                await self._release(resources, outcome.key)
            raise
        if is_over(outcome):  # a hook took too long
            await self._release(resources, outcome.key)
            return outcome.votes
        return outcome

    @abstractmethod
    async def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> Grant | list[Vote]: ...

    async def release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        """Release on every master, even if the caller is cancelled."""
        if not self.hooks:
            return await self._release(resources, key)
        try:
            with self._reported("release", resources) as call:
                votes = await self._release(resources, key)
                self._end_call(call, votes)
        except asyncio.CancelledError:  # the release goes on
            raise
        except BaseException:  # a hook may raise before the release
            await self._release(resources, key)
            raise
        return votes

    @abstractmethod
    async def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]: ...

    @abstractmethod
    async def extend_lease(self, lease: Holding, ttl: int) -> Reason | None: ...

    @abstractmethod
    async def release_lease(self, lease: Holding) -> None: ...

    @abstractmethod
    async def inspect(self, resource: Encodable) -> list[RawView]: ...

    async def extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]:
        """Set a new TTL on the masters that still have the key, and count the extension."""
        with self.activity.round_trip.timed(), self._reported("extend", resources, ttl) as call:
            outcome = await self._extend(resources, key, ttl)
            self._end_call(call, outcome)
        if is_over(outcome):  # a hook took too long, or the loop was busy
            return outcome.votes
        self.activity.extended += not isinstance(outcome, list)
        return outcome

    @abstractmethod
    async def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]: ...


class AsyncEngineBackend(AsyncBackend[Engine]):
    """Asks the masters through the engine. The event loop waits for it.

    Args:
        hosts: the manager's hosts.
        others: the arguments of every backend.
    """

    def __init__(self, hosts: LoopHosts, *others: Any) -> None:
        super().__init__(*others)
        self._hosts = hosts

    async def _acquire(
        self, resources: Sequence[Encodable], ttl: int, retry: RetryPolicy, *, fencing: bool, owner: bytes
    ) -> Grant | list[Vote]:
        times = ttl_and_drift(ttl, self.drift_factor)
        names = self.encoded(resources)
        if retry.tries < 1 or times[0] <= times[1]:
            return []
        if self.new_key is None:
            return await self._ask(names, times, retry, None, fencing=fencing, owner=owner)
        votes: list[Vote] = []
        tried, end = 0, math.inf if retry.timeout is None else now() + retry.timeout
        while await has_another_try(tried, retry, end):
            key = owner + encode("key", self.new_key())
            once = RetryPolicy(1, 0.0, None if end == math.inf else max(0.0, end - now()))
            outcome = await self._ask(names, times, once, key, fencing=fencing)
            if not isinstance(outcome, list):
                return outcome
            if votes and now() >= end:
                break  # the timeout ended this round early, so the votes of the round before tell more
            tried, votes = tried + 1, outcome
        return votes

    async def _ask(
        self,
        names: list[bytes],
        times: tuple[int, int],
        retry: RetryPolicy,
        key: bytes | None,
        *,
        fencing: bool,
        owner: bytes = b"",
    ) -> Grant | list[Vote]:
        def undo(outcome: Held | list[Vote]) -> "Operation[list[Vote]] | None":
            return Operation.release(names, outcome.key, self._own_script) if isinstance(outcome, Held) else None

        script = self._own_script
        operation = Operation.acquire(
            names, times[0], self.quorum, times[1], *retry[:3], script, key, fencing, owner, retry.full_pauses
        )
        rest: Operation[Held | list[Vote]] | None = operation
        outcome: Held | list[Vote] = []
        while rest:
            start = now()
            outcome = await self._hosts.current().run(rest, undo)
            if not isinstance(outcome, Held) or outcome.validity_ms:
                break
            # The loop was busy until the validity was over.
            await self._hosts.current().run(Operation.release(names, outcome.key, self._own_script))
            outcome, rest = outcome.votes, rest.rest(now() - start)
        self.attempts += operation.rounds
        self.place = self.place or operation.place
        return outcome

    async def _release(self, resources: Sequence[Encodable], key: Encodable) -> list[Vote]:
        votes = await self._hosts.current().run(self._release_of(resources, key))
        log_failures(self.activity.failing_releases, resources, self.names, votes)
        return votes

    def _release_of(self, resources: Sequence[Encodable], key: Encodable) -> "Operation[list[Vote]]":
        return Operation.release(self.encoded(resources), encode("key", key), self._own_script)

    async def _extend(self, resources: Sequence[Encodable], key: Encodable, ttl: int) -> Grant | list[Vote]:
        ttl, drift = ttl_and_drift(ttl, self.drift_factor)
        operation = Operation.extend(self.encoded(resources), encode("key", key), ttl, self.quorum, drift)
        outcome: Held | list[Vote] = await self._hosts.current().run(operation)
        return outcome

    async def inspect(self, resource: Encodable) -> list[RawView]:
        return await self._hosts.current().run(Operation.inspect(*self.encoded((resource,))))

    async def extend_lease(self, lease: Holding, ttl: int) -> Reason | None:
        times = ttl_and_drift(ttl, self.drift_factor)
        with self._reported("extend", lease.resources, ttl) as call:
            reason = await self._hosts.current().run(Operation.extend_lease(lease.state, *times))
            if call:
                call.outcome = reason or "extended"
        return reason

    async def release_lease(self, lease: Holding) -> None:
        with self.activity.round_trip.timed(), self._reported("release", lease.resources) as call:
            votes = await self._hosts.current().run(Operation.release_lease(lease.state))
            self._end_call(call, votes or [])
        if votes is not None:
            log_failures(self.activity.failing_releases, lease.resources, self.names, votes)


async def has_another_try(tried: int, retry: RetryPolicy, end: float) -> bool:
    """Pause before each try but the first. Return whether there is another try, and time for it.

    Args:
        tried: how many tries there were.
        retry: how hard to try.
        end: when the time is over.
    """
    if tried in {0, retry.tries}:
        return tried < retry.tries
    seconds, is_time_left = pause(retry.delay, end - now())
    await asyncio.sleep(seconds)
    return is_time_left


def start_task(work: Coroutine[Any, Any, T], tasks: set[asyncio.Task[Any]]) -> asyncio.Task[T]:
    """Start a task, and keep it in ``tasks`` until it is done: asyncio has only weak references to tasks."""
    task = asyncio.ensure_future(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
