"""A mutex used as a decorator holds the lock for the entire function call."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import functools
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from redlock import LockContended
from support.locks import amanager, manager, nothing_left

pytestmark = pytest.mark.newest_python


@pytest.mark.parametrize("make", [manager, amanager])
def test_decorator_holds_lock_during_call(servers, make):
    def job(value, *, more=0):
        """Sync docstring."""
        assert manager(servers).locked("r")
        with ThreadPoolExecutor() as pool, pytest.raises(LockContended):
            pool.submit(call, value).result()
        return value + more

    async def async_job(value, *, more=0):
        """Async docstring."""
        return job(value, more=more)

    def call(*args, **kwargs):
        result = decorated(*args, **kwargs)
        return result if make is manager else asyncio.run(result)

    function = job if make is manager else async_job
    decorated = make(servers).mutex("r", timeout=0)(function)
    assert (decorated.__name__, decorated.__doc__) == (function.__name__, function.__doc__)
    for value in range(2):
        assert call(value, more=2) == value + 2
        nothing_left(servers)


def test_async_decorator_rejects_sync_function(servers):
    with pytest.raises(TypeError, match="use Redlock instead of AsyncRedlock"):
        amanager(servers).mutex("r")(lambda: None)


def test_async_decorator_accepts_wrappers_and_callables(servers):
    adlm = amanager(servers)

    async def job():
        return await adlm.locked("r")

    class Job:
        async def __call__(self):
            return await job()

    decorated = functools.wraps(job)(lambda: job())  # noqa: PLW0108 - not an async function itself

    async def main():
        for each in (decorated, Job(), functools.partial(job)):
            assert await adlm.mutex("r")(each)()

    asyncio.run(main())
    nothing_left(servers)


def test_decorator_rejects_generators_and_async_functions(servers):
    async def asynchronous():
        yield

    async def coroutine():
        pass

    def generator():
        yield

    for function, hint in ((asynchronous, "AsyncRedlock"), (coroutine, "AsyncRedlock"), (generator, "function body")):
        called = type("Called", (), {"__call__": function})()
        for each in (function, functools.partial(function), called):
            with pytest.raises(TypeError, match=hint):
                manager(servers).mutex("r")(each)


def test_decorator_rejects_returned_coroutine(servers):
    dlm = manager(servers)

    async def coroutine():
        pass

    hidden = functools.wraps(coroutine)(lambda: coroutine())  # noqa: PLW0108 - not an async function itself
    with pytest.raises(TypeError, match="AsyncRedlock"):
        dlm.mutex("r")(hidden)()
    nothing_left(servers)
    run_through = functools.wraps(coroutine)(lambda: asyncio.run(coroutine()))
    assert dlm.mutex("r")(run_through)() is None


# -- functions whose body runs later -----------------------------------------------------------------------------------


def generator():
    yield


async def async_generator():
    yield


async def coroutine():
    pass


DEFERRED = {
    "contextmanager": contextlib.contextmanager(generator),
    "asynccontextmanager": contextlib.asynccontextmanager(async_generator),
    "generator": generator,
    "async generator": async_generator,
    "coroutine": coroutine,
    "map": functools.partial(map, print, "ab"),
    "future": Future,
}


@pytest.mark.parametrize("function", DEFERRED.values(), ids=DEFERRED)
def test_decorator_rejects_lazy_result(servers, function):
    @manager(servers).mutex("r")
    def hidden():
        return function()

    @amanager(servers).mutex("r")
    async def awaited():
        return function()

    for call in (hidden, lambda: asyncio.run(awaited())):
        with pytest.raises(TypeError, match="after the lock is released"):
            call()
    nothing_left(servers)


def test_decorator_returns_finished_future(servers):
    @manager(servers).mutex("r")
    def job():
        with ThreadPoolExecutor() as pool:
            return pool.submit(int, "7")

    @amanager(servers).mutex("r")
    async def async_job():
        task = asyncio.create_task(asyncio.sleep(0, 7))
        await task
        return task

    assert job().result() == asyncio.run(async_job()).result() == 7


@pytest.mark.parametrize("attributes", [{}, {"done": False}, {"done": lambda _: None}])
def test_decorator_rejects_future_of_unknown_state(servers, attributes):
    future = type("Promise", (), {"add_done_callback": print, **attributes})()
    with pytest.raises(TypeError, match="after the lock is released"):
        manager(servers).mutex("r")(lambda: future)()


# -- tasks of queues; `test_queue_tasks.py` has the real ones ----------------------------------------------------------


@pytest.mark.parametrize("make", [manager, amanager])
def test_decorator_rejects_task_of_queue(servers, make):
    actor = type("Actor", (), {"__module__": "dramatiq.actor", "__call__": coroutine})
    task = type("CustomActor", (actor,), {})()
    for each in (task, functools.wraps(task)(lambda: None)):
        with pytest.raises(TypeError, match=r"Dramatiq task.* below the task's decorator"):
            make(servers).mutex("r")(each)


def test_decorator_accepts_function_that_wraps_itself(servers):
    def job():
        return dlm.locked("r")

    dlm = manager(servers)
    job.__wrapped__ = job
    assert dlm.mutex("r")(job)()


@pytest.mark.parametrize("make", [manager, amanager])
def test_decorator_rejects_class(servers, make):
    class Command(abc.ABC):  # noqa: B024 - has a metaclass
        pass

    for decorator in (make(servers).mutex("r"), make(servers).skip_if_locked("r")):
        with pytest.raises(TypeError, match="only its constructor would hold the lock; decorate the method"):
            decorator(Command)


def test_decorator_accepts_constructor_and_factories(servers):
    lock, seen = manager(servers).mutex("r"), []

    class Job:
        def __init__(self):
            seen.append(lock.locked())

    class LockedJob(Job):
        __init__ = lock(Job.__init__)

    for create in (LockedJob, lock(functools.partial(Job)), lock(functools.cache(Job))):
        assert isinstance(create(), Job)
    assert seen == [True] * 3
