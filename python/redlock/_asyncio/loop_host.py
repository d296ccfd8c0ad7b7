"""Drives the engine from an asyncio event loop, and makes the client calls that the engine delegates.

A loop can be dropped without notice, and must then take its connections with it. Strong references therefore lead from
the loop to the host, and an idle host has none that lead back::

    loop --> reader, _Timer, WatchingThread, client tasks --> LoopHost --> LoopSession --> connections

The references from ``_HOSTS`` and from a ``_Caller`` to the host are weak, as are the host's to its timer and thread.
"""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncGenerator
from contextvars import Context
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast
from weakref import WeakKeyDictionary, WeakValueDictionary, ref

from redlock._asyncio.watching_thread import WatchingThread
from redlock._clients.delegate import Delegate
from redlock._redlock import RELEASE_TIMEOUT, ClientCall, Engine, LoopSession, Operation, close_unused, now

if TYPE_CHECKING:
    from types import AsyncGeneratorType

# Seconds that a canceled caller waits for its lock to be released. The release takes one round trip, and the engine
# gives up on unresponsive servers sooner than this.
CLEANUP_TIMEOUT = RELEASE_TIMEOUT + 0.1
# The longest time between engine turns while a timer is pending, in seconds. The loop's clock stops during system
# suspend, so the engine must recheck its own.
MAX_TURN_INTERVAL = 0.5
# Seconds after which a call to a custom client is canceled. The engine stops waiting for the reply much earlier.
CLIENT_TIMEOUT = 10.0
# The limit on concurrent calls per client. Each uses a connection, so a hung server could exhaust file descriptors.
MAX_CLIENT_CALLS = 64
# Seconds between checks for pending work while a manager closes or the loop shuts down.
DRAIN_POLL_INTERVAL = 0.002


class LoopHost:
    """Waits for the engine's sockets and deadlines, using one event loop's reader and timers.

    The engine makes progress only in a *turn*, which this host runs when an operation starts or is canceled, when the
    engine's file descriptor is readable, and when the timer fires.

    Managers that use the same servers share a host. Once their pool is closed, the host disconnects whenever it is
    idle.

    The reader and timers run in an empty context. Otherwise the first caller's context variables would stay alive, and
    appear in every other caller's log records.
    """

    def __init__(self, session: "LoopSession[_Caller]") -> None:
        self._session = session
        self._callers: dict[int, _Caller] = {}  # by operation ID

        # Calls to custom clients.
        self._client_tasks: dict[asyncio.Task[None], _ClientAttempt] = {}
        self._shutdown_hook: AsyncGeneratorType[None, None] | None = None  # see `_ensure_shutdown_hook`
        # By server index, or under `None` for the requests that need no server.
        self._client_slots: WeakValueDictionary[int | None, asyncio.Semaphore] = WeakValueDictionary()

        # What triggers the next turn.
        self._is_turn_scheduled = False
        self._timer_deadline = math.inf
        self._timer: ref[_Timer] | None = None  # kept alive by the loop
        self._watched_fd: int | None = None
        self._thread: ref[WatchingThread] | None = None  # kept alive by the loop

    @staticmethod
    def of(engine: Engine) -> "LoopHost":
        """Return the engine's host for the running loop, creating one if necessary.

        Raises:
            RuntimeError: No event loop is running.
        """
        loop = asyncio.get_running_loop()
        hosts = _HOSTS.get(loop)
        if hosts is None:
            hosts = _HOSTS.setdefault(loop, WeakValueDictionary())

        pool_id = engine.pool_id
        host = hosts.get(pool_id)
        if host is None:
            host = hosts.setdefault(pool_id, LoopHost(LoopSession(engine)))
        return host

    # -- closing -------------------------------------------------------------------------------------------------------

    async def drain(self) -> None:
        """Wait up to :data:`CLEANUP_TIMEOUT` for a closed pool's pending work, because the loop may stop next."""
        deadline = now() + CLEANUP_TIMEOUT
        while not self.close_if_idle() and now() < deadline:  # noqa: ASYNC110 - an event would keep the loop alive
            await asyncio.sleep(DRAIN_POLL_INTERVAL)

    def close_if_idle(self) -> bool:
        """Disconnect if the pool is closed and idle. Return ``False`` if pending work prevents disconnecting."""
        if not self._session.is_closed():
            return True
        if self._callers or self._client_tasks or self._session.is_busy():
            return False

        if self._thread and (thread := self._thread()):
            thread.stop()
        elif self._watched_fd is not None:
            asyncio.get_running_loop().remove_reader(self._watched_fd)
        self._watched_fd = None
        self._thread = None
        self._cancel_timer()  # a pending timer would keep this host alive, with its share of `max_connections`
        self._session.disconnect()
        return True

    # -- operations ----------------------------------------------------------------------------------------------------

    async def run(self, operation: Operation, delegate: Delegate | None) -> None:
        """Run an operation to completion.

        If the caller is canceled, any lock it acquired is released, and the caller waits up to :data:`CLEANUP_TIMEOUT`
        for that. A second cancellation returns immediately, and the release continues in the background.

        Raises:
            BaseException: The calling task was canceled, or the delegate raised an exception.
        """
        caller = _Caller(self, operation, delegate)
        operation_id = self.start(operation, caller)
        try:
            await caller.done
        except (Exception, asyncio.CancelledError):
            caller.cleaned_up = asyncio.get_running_loop().create_future()
            if operation_id in self._callers:
                self._session.cancel(operation_id)
                self._turn()
            else:  # the operation finished before this task resumed
                caller.finish(None)
            await asyncio.wait((caller.cleaned_up,), timeout=CLEANUP_TIMEOUT)
            raise

    def start_now(self, release: Operation, delegate: Delegate | None) -> asyncio.Future[None]:
        """Send a release immediately, since the caller may block or stop the loop next. Return a completion future."""
        caller = _Caller(self, release, delegate)
        self.start(release, caller)
        if self._is_turn_scheduled:
            self._turn()
        return caller.done

    def start(self, operation: Operation, caller: "_Caller") -> int:
        """Start an operation and return its ID. ``caller`` is notified on completion."""
        operation_id = self._session.start(operation, caller if caller.delegate else None)
        self._callers[operation_id] = caller
        if len(self._callers) > 1:
            self._schedule_turn()  # batch the commands of all ready tasks into one write
        else:
            self._turn()
        return operation_id

    # -- calls to custom clients ---------------------------------------------------------------------------------------

    def _start_client_task(self, client_call: "ClientCall[_Caller]", *, is_resend: bool) -> None:
        """Make one client call in a new task, which is canceled if it takes too long."""
        delegate = cast("Delegate", client_call.caller.delegate)  # only an operation with a delegate makes client calls
        timeout = CLEANUP_TIMEOUT if is_resend else CLIENT_TIMEOUT
        deadline = now() + timeout
        slots = self._client_slots.get(client_call.server)
        if slots is None:
            slots = asyncio.Semaphore(MAX_CLIENT_CALLS)
            self._client_slots[client_call.server] = slots

        task = delegate.context.run(asyncio.ensure_future, _call_client(client_call, delegate, slots))
        timer = asyncio.get_running_loop().call_later(timeout, task.cancel)
        self._client_tasks[task] = _ClientAttempt(client_call, is_resend, deadline, timer)
        task.add_done_callback(self._on_client_task_done)
        self._ensure_shutdown_hook()

    def _on_client_task_done(self, task: asyncio.Task[None]) -> None:
        """Resend the task's client call, or else make sure that the engine gets a reply."""
        attempt = self._client_tasks.pop(task)
        attempt.timer.cancel()
        client_call = attempt.client_call
        if task.cancelled() and attempt.should_resend():
            self._start_client_task(client_call, is_resend=True)
            return

        error = None if task.cancelled() else task.exception()
        caller = client_call.caller
        if error and not client_call.is_release and not caller.done.done():
            caller.done.set_exception(error)
        client_call.reply(error or TimeoutError("no answer"))  # ignored if the task has already replied
        self._schedule_turn()

    def _ensure_shutdown_hook(self) -> None:
        """Make the loop wait for the client calls before it shuts down.

        asyncio has no shutdown callback. But after canceling all tasks, ``asyncio.run`` closes every suspended async
        generator, and waits for each. The hook is such a generator.
        """
        if not self._shutdown_hook:
            self._shutdown_hook = cast("AsyncGeneratorType[None, None]", self._drain_at_shutdown())
            _advance(self._shutdown_hook)  # to its `yield`, which registers it with the loop

    async def _drain_at_shutdown(self) -> AsyncGenerator[None, None]:
        """Stay suspended until either the loop shuts down, or :meth:`_turn` finds that no client calls are left."""
        try:
            yield
        except GeneratorExit:  # the loop is shutting down
            deadline = now() + 2 * CLEANUP_TIMEOUT
            while (self._client_tasks or self._is_turn_scheduled) and now() < deadline:  # noqa: ASYNC110 - nothing to await
                await asyncio.sleep(DRAIN_POLL_INTERVAL)
        self._shutdown_hook = None

    # -- turns ---------------------------------------------------------------------------------------------------------

    def _schedule_turn(self) -> None:
        if not self._is_turn_scheduled:
            self._is_turn_scheduled = True
            asyncio.get_running_loop().call_soon(self._turn, context=Context())

    def _turn(self) -> None:
        """Let the engine process incoming replies and expired timers."""
        self._is_turn_scheduled = False
        finished, client_calls, fd, delay, has_log_events = self._session.turn()

        # Start the calls to custom clients. Once none are left, let the shutdown hook finish.
        for client_call in client_calls:
            self._start_client_task(client_call, is_resend=False)
        if self._shutdown_hook and not self._client_tasks and not self._shutdown_hook.ag_running:
            _advance(self._shutdown_hook)

        if has_log_events:
            # Defer logging: a log handler may raise, and the results in `finished` must still reach their callers.
            asyncio.get_running_loop().call_soon(self._session.write_log)

        # Arrange for the next turn.
        if fd is not None and fd != self._watched_fd:
            Context().run(self._watch, fd)
        if delay is None and len(self._callers) > len(finished):
            # A call is waiting for another thread, which cannot wake the loop if no file descriptor was available.
            delay = MAX_TURN_INTERVAL
        if delay is not None:
            self._set_timer(delay)

        # Wake the callers whose operations have finished.
        for operation_id, has_panicked in finished:
            error = RuntimeError("the engine panicked; see stderr for details") if has_panicked else None
            self._callers.pop(operation_id).finish(error)
        if not self._callers:
            self.close_if_idle()

    def _watch(self, fd: int) -> None:
        """Run a turn whenever ``fd`` is readable."""
        try:
            asyncio.get_running_loop().add_reader(fd, self._turn)
        except NotImplementedError:
            self._thread = ref(WatchingThread(fd, self._turn))
        self._watched_fd = fd

    def _set_timer(self, delay: float) -> None:
        loop = asyncio.get_running_loop()
        deadline = loop.time() + min(delay, MAX_TURN_INTERVAL)
        # Keep an earlier timer: firing early costs one extra turn, which is cheaper than a new timer per operation.
        if deadline < self._timer_deadline:
            self._cancel_timer()
            timer = _Timer(self)
            loop.call_at(deadline, timer.fire, context=Context())
            self._timer = ref(timer)
            self._timer_deadline = deadline

    def _cancel_timer(self) -> None:
        if self._timer and (timer := self._timer()):
            timer.host = None
        self._timer_deadline = math.inf
        self._timer = None

    def _on_timer(self) -> None:
        self._timer_deadline = math.inf
        self._timer = None
        self._turn()


class _Timer:
    """A timer callback that can be canceled without the loop's timer handle.

    A strong reference to the handle would keep the loop alive, and not every loop's handles support weak references.

    Attributes:
        host: The host to wake. Cleared to cancel the timer.
    """

    __slots__ = ("__weakref__", "host")

    def __init__(self, host: LoopHost) -> None:
        self.host: LoopHost | None = host

    def fire(self) -> None:
        """Wake the host, unless the timer was canceled."""
        if self.host:
            self.host._on_timer()


class _Caller:
    """The caller of an operation in progress: its delegate, and the futures that it waits on.

    Attributes:
        delegate: The operation's delegate, if any server uses a custom client.
        done: Completes when the operation finishes.
        cleaned_up: ``None`` until the caller is canceled or gets an exception. Completes when any grant is released.
    """

    __slots__ = ("_host", "_operation", "cleaned_up", "delegate", "done")

    def __init__(self, host: LoopHost, operation: Operation, delegate: Delegate | None) -> None:
        self.done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.cleaned_up: asyncio.Future[None] | None = None
        self.delegate: Delegate | None = delegate
        self._host = ref(host)
        self._operation = operation

    def finish(self, error: Exception | None) -> None:
        """Wake the caller or, if the caller has left, release any lock that the operation acquired."""
        if self.cleaned_up:  # the caller has left
            release = self._operation.cleanup()
            host = self._host()
            if release and host:
                host.start(release, self)  # calls this method again, with nothing left to clean up
            else:
                self.cleaned_up.set_result(None)
            return

        if self.done.done():  # canceled or failed; the caller starts the cleanup when it resumes
            return
        if error:
            self.done.set_exception(error)
        else:
            self.done.set_result(None)


@dataclass(slots=True)
class _ClientAttempt:
    """One task's attempt at a client call.

    Attributes:
        client_call: The engine's request.
        is_resend: Whether this is the second and last attempt.
        deadline: When the attempt times out.
        timer: Cancels the task at the deadline.
    """

    client_call: "ClientCall[_Caller]"
    is_resend: bool
    deadline: float
    timer: asyncio.TimerHandle

    def should_resend(self) -> bool:
        """Return whether to resend the call, now that its task was canceled.

        ``asyncio.run`` cancels all tasks on shutdown. Such a call is resent once, because only a reply proves that a
        later release cannot overtake it. A release is also resent once after it times out.
        """
        if self.is_resend:
            return False
        was_cancelled_early = now() < self.deadline - CLEANUP_TIMEOUT
        return was_cancelled_early or self.client_call.is_release


async def _call_client(client_call: "ClientCall[_Caller]", delegate: Delegate, slots: asyncio.Semaphore) -> None:
    """Make a client call once one of the client's ``slots`` is free, and pass the reply to the engine."""
    async with slots:
        # Don't store the reply in a variable: it may be an exception whose traceback refers to this frame.
        client_call.reply(await delegate.respond_async(client_call.request))


def _advance(generator: AsyncGenerator[None, None]) -> None:
    """Run an async generator that never awaits, until it yields or finishes."""
    with contextlib.suppress(StopIteration, StopAsyncIteration):
        generator.asend(None).send(None)


# Each loop's hosts, keyed by `Engine.pool_id`: engines with the same ID share a host. A forked child gets different IDs
# from its parent. Every subclass of `AbstractEventLoop` supports weak references.
_HOSTS: WeakKeyDictionary[asyncio.AbstractEventLoop, WeakValueDictionary[int, LoopHost]] = WeakKeyDictionary()


def _close_unused() -> None:
    """Close the running loop's unused hosts before a fork, so that the child does not keep their connections open."""
    with contextlib.suppress(RuntimeError, KeyError):  # no loop is running, or it has no hosts
        hosts = list(_HOSTS[asyncio.get_running_loop()].values())
        close_unused()
        for host in hosts:
            host.close_if_idle()


if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=_close_unused)
