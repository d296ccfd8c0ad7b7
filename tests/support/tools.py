"""Skip a test that needs a missing program or package. In CI, fail instead, because a skip would go unnoticed."""

from __future__ import annotations

import importlib.util
import os
import shutil
from contextvars import ContextVar
from typing import NoReturn

import pytest

current_test: ContextVar[pytest.Item] = ContextVar("current_test")


def skip_or_fail(reason: str) -> NoReturn:
    """Skip the current test, or fail it if ``CI`` is set."""
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def require_program(name: str) -> None:
    """Require a program on the PATH. Only a ``check`` test may, because only `.ci/run` installs programs."""
    is_check = current_test.get().get_closest_marker("check")
    assert is_check or name == "bash", "mark this test `check`, or it fails the release's gate"  # make needs bash too
    if not shutil.which(name):
        skip_or_fail(f"{name} is not installed")


def require_modules(*names: str) -> None:
    """Require modules of the ``check`` group. Don't call this on import: `make test` collects tests without them."""
    for name in names:
        if importlib.util.find_spec(name) is None:
            skip_or_fail(f"{name} is not installed: pip install --group check")
