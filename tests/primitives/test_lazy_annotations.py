"""Lazy annotations (Python 3.14+), which may refer to names defined later or only for type checkers."""

# ruff: noqa: F821 - the names in the annotations are undefined on purpose

import contextlib
import functools
import sys
import typing

import pytest

from redlock import AsyncRedlock, Redlock
from support.locks import amanager, manager, nothing_left
from support.loops import run

pytestmark = [
    pytest.mark.skipif(sys.version_info < (3, 14), reason="older versions evaluate annotations eagerly"),
    pytest.mark.newest_python,
]

if sys.version_info >= (3, 14):

    def name_of(account: Undefined, other: Undefined):
        return other


DECORATORS = {
    "mutex": lambda dlm: dlm.mutex("a"),
    "semaphore": lambda dlm: dlm.semaphore("a", 2),
    "read": lambda dlm: dlm.rwlock("a").read,
    "skip_if_locked": lambda dlm: dlm.skip_if_locked("a"),
    "hash tag": lambda dlm: dlm.mutex("{accounts}:a"),
    "per": lambda dlm: dlm.mutex("a", per=name_of),
}


@pytest.mark.parametrize("make", DECORATORS.values(), ids=DECORATORS)
def test_decorated_method_with_forward_reference(servers, make):
    class Account:
        @make(manager(servers))
        def merge(self, other: Account):
            return other

        @make(amanager(servers))
        async def merge_async(self, other: Account):
            return other

    assert Account().merge(1) == run(Account().merge_async(1)) == 1
    assert typing.get_type_hints(Account.merge) == typing.get_type_hints(Account.merge_async) == {"other": Account}
    nothing_left(servers)


def test_decorator_does_not_evaluate_annotations(servers):
    evaluated = []

    def job(order: evaluated.append("order")): ...

    manager(servers).mutex("a")(job)
    assert not evaluated


def test_name_template_is_rejected_for_any_callable(servers):
    def job(order: Undefined): ...

    class Job:
        def __call__(self, order: Undefined): ...

    for each in (job, functools.partial(job), functools.cache(job), Job(), Job().__call__):
        with pytest.raises(ValueError, match="per=lambda order: order"):
            manager(servers).mutex("order:{order}")(each)


@pytest.mark.parametrize("base", [Redlock, AsyncRedlock])
def test_from_url_passes_subclass_arguments(servers, base):
    class Manager(base):
        def __init__(self, connection_list, app: Undefined):
            super().__init__(connection_list)
            self.app = app

    assert Manager.from_url(servers[0].url, app="shop", socket_timeout=1).app == "shop"


def test_hooks_and_callbacks_with_undefined_annotations(servers):
    seen = []

    def hook(call: Undefined):
        seen.append(call)
        return contextlib.nullcontext()

    def on_lost(lease: Undefined): ...

    dlm = manager(servers)
    dlm.hooks = [hook]
    with dlm.mutex("a", on_lost=on_lost):
        assert seen
