"""Skip a test that needs a missing program or package. In CI, fail instead, because a skip would go unnoticed."""

from __future__ import annotations

import importlib.util
import os
import shutil
from typing import NoReturn

import pytest


def skip_or_fail(reason: str) -> NoReturn:
    """Skip the current test, or fail it if ``CI`` is set."""
    if os.environ.get("CI"):
        pytest.fail(reason)
    pytest.skip(reason)


def require_program(name: str) -> None:
    """Require a program on the PATH."""
    if not shutil.which(name):
        skip_or_fail(f"{name} is not installed")


def require_modules(*names: str) -> None:
    """Require modules of the ``check`` group. Don't call this on import: `make test` collects tests without them."""
    for name in names:
        if importlib.util.find_spec(name) is None:
            skip_or_fail(f"{name} is not installed: pip install --group check")
