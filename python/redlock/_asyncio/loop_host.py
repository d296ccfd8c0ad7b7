"""Lets an event loop wait for the engine, and make the calls that it delegates."""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncGenerator
from contextvars import Context
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from redlock._asyncio.watching_thread import WatchingThread
from redlock._clients.delegate import Delegate
from redlock._redlock import ClientCall, Engine, LoopSession, Operation, close_unused, now

# Seconds for which a cancelled caller waits until its lock is released. That takes a round trip, and the engine itself
# stops waiting for servers that do not answer sooner than this.
GRACE = 1.0
# Seconds after which the engine reads its clock again: the loop's clock stops while the machine is suspended.
MAX_WAIT = 0.5
# Seconds after which a call of a client is cancelled. The engine has given it up long before.
CLIENT_TIMEOUT = 10.0
# The calls that one client gets at a time. Each takes a connection, so a hung server could use up all descriptors.
MAX_CLIENT_CALLS = 64


class LoopHost:
    """Waits for the engine's sockets and deadlines with a reader and the timers of one loop.

    Only the loop's reader, timers and tasks refer to a host, so it ends with its loop, and its connections with it.
    Managers of the same servers share it. If their pool is closed, it disconnects whenever it has nothing to do.

    The reader and the timers run without context variables: those of the first caller would stay alive, and appear in
    the log of all others.
    """

    def __init__(self, session: LoopSession) -> None:
        self._session = session
        self._calls: dict[int, _Call] = {}
        self._client_tasks: set[asyncio.Task[None]] = set()
        self._shutdown_hook: Any = None
        self._client_slots: WeakValueDictionary[int, asyncio.Semaphore] = WeakValueDictionary()
        self._is_turn_due = False
        self._due = math.inf
        self._timer: ref[_Timer] | None = None  # the loop refers to it
        self._watched: int | None = None
        self._thread: ref[WatchingThread] | None = None  # the loop refers to it

    @staticmethod
    def of(engine: Engine) -> "LoopHost":
        """Return the engine's host in the running loop.

        Raises:
            RuntimeError: no loop is running.
        """
        loop, pool_id = asyncio.get_running_loop(), engine.pool_id
        hosts = _HOSTS.get(loop) or _HOSTS.setdefault(loop, WeakValueDictionary())
        return hosts.get(pool_id) or hosts.setdefault(pool_id, LoopHost(LoopSession(engine)))

    async def drain(self) -> None:
        """Wait for the pending work of a closed pool, for :data:`GRACE` seconds at most: the loop may end then."""
        end = now() + GRACE
        while not self.close_if_idle() and now() < end:  # noqa: ASYNC110 - an event would keep the loop alive
            await asyncio.sleep(0.002)

    def close_if_idle(self) -> bool:
        """Disconnect if the pool is closed and nothing is left to do. Return ``False`` if that has to wait."""
        if not self._session.is_closed():
            return True
        if self._calls or self._client_tasks or self._session.is_busy():
            return False
        if self._thread and (thread := self._thread()):
            thread.stop()
        elif self._watched is not None:
            asyncio.get_running_loop().remove_reader(self._watched)
        self._watched = self._thread = None
        self._cancel_timer()  # it would keep this host, and its share of `max_connections`
        self._session.disconnect()
        return True

    async def run(self, operation: Operation, delegate: Delegate | None) -> None:
        """Run an operation to its end.

        If the caller is cancelled, its lock is released. It waits for that, for :data:`GRACE` seconds at most. If it is
        cancelled again, it returns at once, and the release goes on in the background.

        Raises:
            BaseException: the calling task was cancelled, or the delegate has raised this.
        """
        call = _Call(self, operation, delegate)
        number = self.start(operation, call)
        try:
            await call.done
        except (Exception, asyncio.CancelledError):
            call.undone = asyncio.get_running_loop().create_future()
            if number in self._calls:
                self._session.cancel(number)
                self._turn()
            else:  # it had ended, but the task had not gone on yet
                call.finish(None)
            await asyncio.wait((call.undone,), timeout=GRACE)
            raise

    def start_now(self, release: Operation, delegate: Delegate | None) -> asyncio.Future[None]:
        """Send a release before the caller goes on, which may block or stop the loop. Return the future of its end."""
        call = _Call(self, release, delegate)
        self.start(release, call)
        if self._is_turn_due:
            self._turn()
        return call.done

    def start(self, operation: Operation, call: "_Call") -> int:
        """Start an operation, whose end goes to ``call``, and return its number."""
        number = self._session.start(operation, call.delegate and call)
        self._calls[number] = call
        if len(self._calls) > 1:
            self._turn_soon()  # the commands of all tasks that are ready share one write
        else:
            self._turn()
        return number

    def _turn_soon(self) -> None:
        if not self._is_turn_due:
            self._is_turn_due = True
            asyncio.get_running_loop().call_soon(self._turn, context=Context())

    def _call_client(self, request: ClientCall, timeout: float = CLIENT_TIMEOUT) -> None:
        """Make a call of a delegate in a task."""
        call, deadline = request.delegate, now() + timeout
        slots = self._client_slots.get(request.server) or asyncio.Semaphore(MAX_CLIENT_CALLS)
        self._client_slots[request.server] = slots

        async def send() -> None:
            async with slots:
                request.reply(await call.delegate.call(request))

        def end(task: asyncio.Task[None]) -> None:
            timer.cancel()
            self._client_tasks.discard(task)
            # The end of `asyncio.run` cancels all tasks. Only a reply shows that a release cannot overtake this call.
            if task.cancelled() and timeout > GRACE and (now() < deadline - GRACE or request.kind == "release"):
                self._call_client(request, GRACE)
                return
            error = None if task.cancelled() else task.exception()
            if error and request.kind != "release" and not call.done.done():
                call.done.set_exception(error)
            request.reply(error or TimeoutError("no answer"))  # only the first reply counts
            self._turn_soon()

        task = call.delegate.context.run(asyncio.ensure_future, send())
        timer = asyncio.get_running_loop().call_later(timeout, task.cancel)
        task.add_done_callback(end)
        self._client_tasks.add(task)
        if not self._shutdown_hook:
            self._shutdown_hook = self._drain_at_shutdown()
            _advance(self._shutdown_hook)

    async def _drain_at_shutdown(self) -> AsyncGenerator[None, None]:
        """Keep the loop running until the clients' calls have ended.

        ``asyncio.run`` closes each async generator after it has cancelled all tasks, and waits for that.
        """
        try:
            yield
        except GeneratorExit:
            end = now() + 2 * GRACE
            while (self._client_tasks or self._is_turn_due) and now() < end:  # noqa: ASYNC110 - it has no event
                await asyncio.sleep(0.002)
        self._shutdown_hook = None

    def _turn(self) -> None:
        """Let the engine handle what has arrived and what is due."""
        self._is_turn_due = False
        finished, requests, poller, pause, has_log_events = self._session.turn()
        for request in requests:
            self._call_client(request)
        if self._shutdown_hook and not self._client_tasks and not self._shutdown_hook.ag_running:
            _advance(self._shutdown_hook)
        if has_log_events:
            # The log is written later, because a log handler may raise, and `finished` must reach its callers.
            asyncio.get_running_loop().call_soon(self._session.write_log)
        if poller is not None and poller != self._watched:
            Context().run(self._watch, poller)
        if pause is None and len(self._calls) > len(finished):
            # A call waits for another thread, which cannot wake the loop if no descriptor was free for that.
            pause = MAX_WAIT
        if pause is not None:
            self._wake_in(pause)
        for number, has_panicked in finished:
            error = RuntimeError("the engine panicked; see stderr for details") if has_panicked else None
            self._calls.pop(number).finish(error)
        if not self._calls:
            self.close_if_idle()

    def _watch(self, poller: int) -> None:
        try:
            asyncio.get_running_loop().add_reader(poller, self._turn)
        except NotImplementedError:
            self._thread = ref(WatchingThread(poller, self._turn))
        self._watched = poller

    def _wake_in(self, pause: float) -> None:
        loop = asyncio.get_running_loop()
        due = loop.time() + min(pause, MAX_WAIT)
        # A timer that goes off too early costs one turn. A new timer for each operation would cost more.
        if due < self._due:
            self._cancel_timer()
            timer = _Timer(self)
            loop.call_at(due, timer.fire, context=Context())
            self._due, self._timer = due, ref(timer)

    def _cancel_timer(self) -> None:
        if timer := self._timer and self._timer():
            timer.host = None
        self._due, self._timer = math.inf, None

    def _on_timer(self) -> None:
        self._due, self._timer = math.inf, None
        self._turn()


class _Timer:
    """A timer callback that can be cancelled without the loop's timer handle.

    A strong reference to the handle would keep the loop alive, and not every loop's handles support weak references.

    Attributes:
        host: the host to wake; cleared to cancel the timer.
    """

    __slots__ = ("__weakref__", "host")

    def __init__(self, host: LoopHost) -> None:
        self.host: LoopHost | None = host

    def fire(self) -> None:
        """Wake the host, unless the timer was cancelled."""
        if self.host:
            self.host._on_timer()


class _Call:
    """An operation in progress, and its caller.

    Attributes:
        delegate: the operation's.
        done: done when the operation has ended.
        undone: exists if the caller has left by an exception; done when its lock is released.
    """

    __slots__ = ("_host", "_operation", "delegate", "done", "undone")

    def __init__(self, host: LoopHost, operation: Operation, delegate: Delegate | None) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.undone: asyncio.Future[None] | None = None
        self.delegate: Delegate | None = delegate
        self._host, self._operation = ref(host), operation

    def finish(self, error: Exception | None) -> None:
        """Wake the caller, or release the lock that it does not get."""
        if self.undone:
            if (release := self._operation.cleanup()) and (host := self._host()):
                host.start(release, self)
            else:
                self.undone.set_result(None)
        elif error and not self.done.done():
            self.done.set_exception(error)
        elif not self.done.done():
            self.done.set_result(None)


def _advance(generator: AsyncGenerator[None, None]) -> None:
    """Run an async generator that does not wait, until it yields or ends."""
    with contextlib.suppress(StopIteration, StopAsyncIteration):
        generator.asend(None).send(None)


# The hosts of each loop, by `Engine.pool_id`: engines with the same number share a host. A forked child has other
# numbers than its parent. Every subclass of `AbstractEventLoop` supports weak references.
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
