"""With `per`, a decorator acquires a separate lock for each argument value."""

from __future__ import annotations

import asyncio
import enum
import uuid

import pytest

from redlock import AsyncRedlock, Redlock
from redlock.testing import MemoryServers

pytestmark = pytest.mark.newest_python

DECORATORS = {
    "mutex": lambda dlm, name, **options: dlm.mutex(name, **options),
    "semaphore": lambda dlm, name, **options: dlm.semaphore(name, 1, **options),
    "skip_if_locked": lambda dlm, name, **options: dlm.skip_if_locked(name, **options),
}


@pytest.fixture(params=[Redlock, AsyncRedlock])
def dlm(request):
    return request.param(MemoryServers(1))


def decorated(dlm, decorator):
    """Return a blocking function under this decorator. It returns the server's keys during the call."""

    def handle(order_id):
        return dlm._redlock_state.items[0].scan()[1]

    async def handle_async(order_id):
        return handle(order_id)

    if isinstance(dlm, Redlock):
        return decorator(handle)
    wrapped = decorator(handle_async)
    return lambda *args, **kwargs: asyncio.run(wrapped(*args, **kwargs))


@pytest.mark.parametrize("make", DECORATORS.values(), ids=DECORATORS)
def test_each_call_locks_its_argument(dlm, make):
    handle = decorated(dlm, make(dlm, "order", per=lambda order_id: order_id))
    assert handle(7) == handle(order_id="7") == handle(enum.IntEnum("Id", {"A": 7}).A) == [b"order:7"]
    assert handle(number := uuid.uuid4()) == [f"order:{number}".encode()]
    for unstable in (object(), None, 7.0, True, (1, 2)):
        with pytest.raises(TypeError, match="per must return a str, an int or a UUID"):
            handle(unstable)


def test_only_repeated_argument_is_skipped(dlm):
    handle = decorated(dlm, dlm.skip_if_locked("order", per=lambda order_id: order_id, min_hold=60))
    assert [handle(number) is not None for number in (1, 2, 3, 2)] == [True, True, True, False]


@pytest.mark.parametrize("make", DECORATORS.values(), ids=DECORATORS)
def test_name_template_is_rejected_but_hash_tag_is_not(dlm, make):
    with pytest.raises(ValueError, match='"order", per=lambda order_id: order_id'):
        decorated(dlm, make(dlm, "order:{order_id}"))
    assert decorated(dlm, make(dlm, "{orders}:all"))(7) == [b"{orders}:all"]


def test_per_lock_is_decorator_only(dlm):
    lock = dlm.mutex("order", per=str)
    with pytest.raises(TypeError, match="only be used as a decorator"), lock:
        pass
    for call in (lock.acquire, lock.__aenter__):
        with pytest.raises(TypeError, match="only be used as a decorator"):
            call()
    for name, options in ((["a", "b"], {}), ("a", {"reentrant": True}), ("a", {"per": "order_id"})):
        with pytest.raises(TypeError, match="per"):
            dlm.mutex(name, **{"per": str, **options})


@pytest.mark.parametrize(
    "make, advice",
    [
        (lambda dlm: dlm.skip_if_locked("job"), r"mutex\('job', timeout=0\).* catch LockContended"),
        (lambda dlm: dlm.skip_if_locked("job", per=str), r"mutex\('job:<value>', timeout=0\).* catch LockContended"),
        (lambda dlm: dlm.mutex("job", per=str), "omit per= and pass the full name, 'job:<value>'"),
        (lambda dlm: dlm.semaphore("job", 2, per=str), "omit per= and pass the full name, 'job:<value>'"),
    ],
)
def test_decorator_used_as_lock_suggests_equivalent(dlm, make, advice):
    decorator = make(dlm)
    for method in ("__enter__", "__aenter__", "__bool__", "acquire", "release", "locked"):
        with pytest.raises(TypeError, match=advice):
            getattr(decorator, method)()


def test_template_hint_includes_all_fields_and_defaults():
    with pytest.raises(ValueError, match=r"per=lambda i, j=1, \*\*more: f'{i}:{j}'"):
        Redlock.from_url("memory://").mutex("order:{i}:{j}")(lambda i, j=1, **more: None)
