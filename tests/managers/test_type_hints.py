"""Type hints can be evaluated at run time, as dependency injection containers do. Each test uses a fresh process."""

from __future__ import annotations

import subprocess
import sys

import pytest

import redlock

pytestmark = pytest.mark.newest_python

HINTS = """
import sys, typing, inspect
import redlock
for kind in sys.argv[1].split():
    kind = getattr(redlock, kind)
    names = sys.argv[2:] or [name for name in dir(kind) if not name.startswith("_")]
    for name in names:
        method = getattr(kind, name)
        method = getattr(method, "fget", getattr(method, "__func__", method))
        if inspect.isfunction(method):
            hints = typing.get_type_hints(method)
            assert set(hints) == set(method.__annotations__), name
            assert not any(isinstance(hint, (str, typing.ForwardRef)) for hint in hints.values()), hints
    typing.get_type_hints(kind)
    typing.get_type_hints(kind.__init__)
print("evaluated")
"""

CLASSES = [name for name in redlock.__all__ if isinstance(getattr(redlock, name), type)]


def run(*arguments):
    done = subprocess.run(
        [sys.executable, "-c", *arguments], capture_output=True, text=True, timeout=60, check=False, cwd="/"
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.slow
@pytest.mark.parametrize("name", CLASSES)
def test_class_hints_resolve(name):
    assert run(HINTS, name) == "evaluated"


@pytest.mark.parametrize(
    "names", [CLASSES, pytest.param(CLASSES[::-1], marks=pytest.mark.slow)], ids=["forwards", "backwards"]
)
def test_class_hints_resolve_in_any_order(names):
    assert run(HINTS, " ".join(names)) == "evaluated"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["lock", "mutex", "semaphore", "skip_if_locked", "status", "locks"])
def test_method_hints_resolve_first(name):
    assert run(HINTS, "Redlock", name) == "evaluated"


@pytest.mark.slow
def test_hints_resolve_to_public_types():
    program = """
import typing, redlock
from redlock import Lease, Lock, Mutex, Redlock
assert typing.get_type_hints(Redlock.lock)["return"] == Lock | typing.Literal[False]
assert typing.get_type_hints(Redlock.mutex)["return"].__args__[0] is Mutex
assert typing.get_type_hints(Mutex.__enter__)["return"] is Lease
assert typing.get_type_hints(redlock.AsyncRedlock.extend)["return"] == Lock | typing.Literal[False]
assert typing.get_type_hints(Redlock.__init__)["min_replicas"] is int
print("the same")
"""
    assert run(program) == "the same"
