"""The garbage collector can end a block or release a lock at any allocation, even inside `ContextVar.set`.

Python 3.10 and 3.11 crash if a context variable is written there. `.ci/matrix` runs these tests on one of them.
"""

from __future__ import annotations

import pytest

from support.locks import nothing_left
from support.programs import run

PROGRAM = """
import asyncio, contextlib, contextvars, gc
from redlock import AsyncRedlock, LockLost

variable = contextvars.ContextVar("application")
messages = []
logging.getLogger("redlock").addFilter(lambda record: messages.append(record.getMessage()))

@contextlib.contextmanager
def tracing_hook(call):
    token = variable.set(call)
    yield
    variable.reset(token)

class Traced(Redlock):
    hooks = [tracing_hook]

class Overriding(Redlock):
    def unlock_instance(self, *arguments):
        super().unlock_instance(*arguments)

class Finalizer:
    def __init__(self, work):
        self.work = work

    def __del__(self):
        with contextlib.suppress(LockLost):
            self.work()

async def generator(lock):
    def body():
        with lock:
            yield
    next(suspended := body())
    return suspended

async def async_generator(lock):
    async def body():
        async with lock:
            yield
    await anext(suspended := body())
    return suspended

async def coroutine(lock):
    async def body():
        async with lock:
            entered.set()
            await asyncio.Future()
    entered = asyncio.Event()
    task = asyncio.create_task(body())
    task._log_destroy_pending = False
    await entered.wait()
    return task

async def release(lock):
    acquired = await lock.acquire() if isinstance(dlm, AsyncRedlock) else lock.acquire()
    return Finalizer(lock.release if acquired is True else acquired.release)

async def lost_block(lock):
    stack = contextlib.ExitStack()
    lease = stack.enter_context(lock)
    dlm.unlock(Lock(0, lease.name, lease.key))
    return Finalizer(stack.close)

async def whole_block(lock):
    return Finalizer(lock(lambda: None))

async def unlock(lock):
    held = dlm.lock(lock.name, 20_000)
    return Finalizer(lambda: dlm.unlock(held))

def locks(name):
    yield dlm.mutex(f"mutex:{name}")
    yield dlm.mutex(f"reentrant:{name}", reentrant=True)
    yield dlm.semaphore(f"semaphore:{name}", 2)
    if not isinstance(dlm, Overriding):
        yield dlm.rwlock(f"read:{name}").read
        yield dlm.rwlock(f"write:{name}").write

async def main():
    gc.freeze()
    for allocations in range(1, 9):
        gc.disable()
        gc.collect()
        cycle = [await abandon(lock) for lock in locks(allocations)]
        cycle.append(cycle)
        del cycle
        gc.set_threshold(gc.get_count()[0] + allocations)
        gc.enable()
        tokens = [variable.set(number) for number in range(50)]
        while await asyncio.to_thread(observer.locks):
            gc.collect()
    assert not [text for text in messages if "will expire" in text], messages
    assert abandon is lost_block or dlm.stats().lost == 0

url, manager, abandon = sys.argv[1], globals()[sys.argv[2]], globals()[sys.argv[3]]
dlm, observer = manager([url]), Redlock([url])
asyncio.run(main())
"""


@pytest.mark.parametrize(
    "manager, abandon",
    [
        ("Redlock", "generator"),
        ("Redlock", "release"),
        ("Redlock", "lost_block"),
        ("Redlock", "whole_block"),
        ("Traced", "generator"),
        ("Overriding", "unlock"),
        ("AsyncRedlock", "async_generator"),
        ("AsyncRedlock", "coroutine"),
        ("AsyncRedlock", "release"),
    ],
)
def test_collector_releases_without_crash_or_warning(masters, monkeypatch, manager, abandon):
    (server,) = masters(1)
    monkeypatch.setenv("PYTHONMALLOC", "debug")  # makes a use after free crash reliably
    run(PROGRAM, f"{server.url}?socket_timeout=20", manager, abandon)
    nothing_left([server])


@pytest.mark.parametrize(
    "modules, work",
    [("greenlet", "self.lease.release()"), ("gevent, greenlet", "pass")],
    ids=["releasing", "unrelated"],
)
def test_other_greenlets_do_not_count_as_finalizers(masters, modules, work):
    """Under gevent, a finalizer that waits lets other greenlets run in the middle of the collection."""
    pytest.importorskip("gevent")
    source = f"""
    import gc, {modules}
    dlm = Redlock(sys.argv[1:])
    mutex = dlm.mutex("r", reentrant=True)

    def steal():
        try:
            mutex.release()
        except RuntimeError:
            say("refused")

    class Finalizer:
        def __del__(self):
            {work}
            greenlet.greenlet(steal).switch()

    mutex.acquire()
    cycle = Finalizer()
    cycle.lease, cycle.itself = take(dlm, "other"), cycle
    del cycle
    gc.collect()
    """
    assert run(source, masters(1)[0].url) == "refused\n"
