"""Watches a descriptor for an event loop that cannot do so, such as the default one of Windows."""

import asyncio
import contextlib
import os
import selectors
import socket
import threading
from collections.abc import Callable
from functools import partial
from weakref import WeakMethod, finalize

A_DAY = 86_400.0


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
