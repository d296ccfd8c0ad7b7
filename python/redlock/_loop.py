"""Lets an event loop wait for the engine, and make the calls that it delegates."""

import asyncio
import contextlib
import os
import selectors
import socket
import threading
from collections.abc import Callable, Coroutine
from contextvars import Context
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary, WeakMethod, WeakValueDictionary, finalize, ref

from redlock._delegate import Delegate, is_release
from redlock._redlock import ClientCall, Engine, LoopSession, Operation, close_unused, now

T = TypeVar("T")

# Seconds for which a cancelled caller waits until its lock is released. That takes a round trip, and the engine itself
# stops waiting for masters that do not answer sooner than this.
GRACE = 1.0
# Seconds after which the engine reads its clock again: the loop's clock stops while the machine is suspended.
MAX_WAIT = 0.5
# Seconds after which a call of a client is cancelled. The engine has given it up long before.
CLIENT_TIMEOUT = 10.0
# The calls that one client gets at a time. Each takes a connection, so a hung master could use up all descriptors.
MAX_CLIENT_CALLS = 64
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
        self._calls: dict[int, _Call] = {}
        self._client_tasks: dict[object, asyncio.Task[None]] = {}  # the last one for each master and name
        self._client_slots: WeakValueDictionary[object, asyncio.Semaphore] = WeakValueDictionary()
        self._is_turn_due = False
        self._due: float | None = None  # not the timer itself, which would keep the loop alive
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
        self._due = self._watched = self._thread = None  # a timer that is still set does nothing
        self._session.disconnect()
        return True

    async def run(self, operation: Operation, delegate: Delegate | None = None) -> None:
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
        except GeneratorExit:
            operation.undo()  # a grant expires: nothing can be awaited now, and this may be a forked child's copy
            raise
        except (Exception, asyncio.CancelledError):
            call.undone = asyncio.get_running_loop().create_future()
            if number in self._calls:
                self._session.cancel(number)
                self._turn()
            else:  # it had ended, but the task had not gone on yet
                call.finish(None)
            await asyncio.wait((call.undone,), timeout=GRACE)
            if call.is_loop_ending and self._client_tasks:  # `asyncio.run` waits only for the tasks that it cancels
                await asyncio.wait(self._client_tasks.values(), timeout=GRACE)
            raise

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

    def _call_client(self, request: ClientCall, before: asyncio.Task[None] | None = None) -> None:
        """Start a call of a delegate. It waits for the one before it, so that a release never overtakes its ``set``."""
        call, words = request.delegate, request.words
        order = (request.master, words[3 if words[0] == b"EVAL" else 1]) if words[0] not in {b"KEY", b"SKIP"} else call
        before = before or self._client_tasks.get(order)
        slots = self._client_slots.setdefault(
            call if order is call else request.master, asyncio.Semaphore(MAX_CLIENT_CALLS)
        )
        # Other commands may be overtaken, so nothing waits for one that hangs.
        order = order if words[0] == b"SET" or is_release(words) else request
        deadline = now() + CLIENT_TIMEOUT
        call.is_loop_ending |= words[0] == b"SET" and call.done.cancelled()  # too late to be cancelled with all tasks

        async def send() -> None:
            if before:
                await asyncio.wait((before,))
            async with slots:
                request.reply(await call.delegate.call(request.master, words))

        async def send_to_the_end() -> None:
            try:
                await send()
            except asyncio.CancelledError:  # the end of `asyncio.run` cancels all tasks
                is_early = now() + GRACE < deadline
                call.is_loop_ending |= is_early
                if is_early or is_release(words):
                    await asyncio.wait_for(send(), GRACE)

        def end(task: asyncio.Task[None]) -> None:
            timer.cancel()
            call.is_loop_ending |= task.cancelled()
            if self._client_tasks.get(order) is task:
                del self._client_tasks[order]
            if task.cancelled() and is_release(words):  # before its first step
                self._call_client(request, before)
                return
            error = None if task.cancelled() else task.exception()
            if error and not is_release(words) and not call.done.done():
                call.done.set_exception(error)
            request.reply(error or TimeoutError("no answer"))  # only the first reply counts
            self._turn_soon()

        task = self._client_tasks[order] = call.delegate.context.run(asyncio.ensure_future, send_to_the_end())
        timer = asyncio.get_running_loop().call_later(CLIENT_TIMEOUT, task.cancel)
        task.add_done_callback(end)

    def _turn(self) -> None:
        """Let the engine handle what has arrived and what is due."""
        self._is_turn_due = False
        finished, requests, poller, pause, has_log_events = self._session.turn()
        for request in requests:
            self._call_client(request)
        if has_log_events:
            # Not now: a log handler may raise, and `finished` must reach its callers.
            asyncio.get_running_loop().call_soon(self._session.write_log)
        if poller is not None and poller != self._watched:
            Context().run(self._watch, poller)
        if pause is None and len(self._calls) > len(finished):
            # A call waits for another thread, which cannot wake the loop if no descriptor was free for that.
            pause = MAX_WAIT
        if pause is not None:
            self._wake_in(pause)
        for number, has_panicked in finished:
            error = RuntimeError("the engine has panicked; standard error says why") if has_panicked else None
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
        if self._due is None or due < self._due:
            self._due = due
            loop.call_at(due, self._on_timer, due, context=Context())

    def _on_timer(self, due: float) -> None:
        if due == self._due:
            self._due = None
            self._turn()


class _Call:
    """An operation in progress, and its caller.

    Attributes:
        delegate: the operation's.
        done: done when the operation has ended.
        is_loop_ending: whether a call of its delegate was cancelled from outside, or began after the caller was.
        undone: exists if the caller has left by an exception; done when its lock is released.
    """

    __slots__ = ("_host", "_operation", "delegate", "done", "is_loop_ending", "undone")

    def __init__(self, host: LoopHost, operation: Operation, delegate: Delegate | None) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.undone: asyncio.Future[None] | None = None
        self.is_loop_ending = False
        self.delegate = delegate
        self._host, self._operation = ref(host), operation

    def finish(self, error: Exception | None) -> None:
        """Wake the caller, or release the lock that it does not get."""
        if self.undone:
            if (release := self._operation.undo()) and (host := self._host()):
                host.start(release, self)
            else:
                self.undone.set_result(None)
        elif error and not self.done.done():
            self.done.set_exception(error)
        elif not self.done.done():
            self.done.set_result(None)


# The hosts of each loop, by `Engine.pool_id`: engines with the same number share a host. A forked child has other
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


def start_task(work: Coroutine[Any, Any, T], tasks: set[asyncio.Task[Any]]) -> asyncio.Task[T]:
    """Start a task, and keep it in ``tasks`` until it is done: asyncio has only weak references to tasks."""
    task = asyncio.ensure_future(work)
    tasks.add(task)
    task.add_done_callback(tasks.discard)
    return task
