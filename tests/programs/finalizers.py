"""Lets the garbage collector end a hold inside `ContextVar.set`. Takes a URL, a manager class and a kind of hold."""

import asyncio
import contextlib
import contextvars
import gc
import logging
import sys

from redlock import AsyncRedlock, Lock, LockLost, Redlock

variable = contextvars.ContextVar("application")
messages = []
logging.getLogger("redlock").addFilter(lambda record: messages.append(record.getMessage()))


@contextlib.contextmanager
def tracing_hook(call):
    token = variable.set(call)
    yield
    variable.reset(token)


class Traced(Redlock):
    hooks = (tracing_hook,)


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
        _tokens = [variable.set(number) for number in range(50)]  # kept, so that the allocations add up
        while await asyncio.to_thread(observer.locks):
            gc.collect()
    assert not [text for text in messages if "will expire" in text], messages
    assert abandon is lost_block or dlm.stats().lost == 0


url, manager, abandon = sys.argv[1], globals()[sys.argv[2]], globals()[sys.argv[3]]
dlm, observer = manager([url]), Redlock([url])
asyncio.run(main())
