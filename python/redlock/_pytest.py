"""The plugin for pytest. pytest imports this module at each start, so it must not import anything slow."""

import importlib
import sys
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redlock.testing import MemoryServers


@pytest.fixture(autouse=True)
def _redlock_reset() -> "Iterator[None]":
    """Remove what a test leaves behind ``memory://``. Fixtures with a wider scope keep the leases that they hold."""
    testing = sys.modules.get("redlock.testing")
    earlier = testing.MemoryServers.shared()._world.leases() if testing else []
    yield
    if testing := sys.modules.get("redlock.testing"):
        testing.MemoryServers.shared()._reset_except(earlier)


@pytest.fixture
def redlock_servers() -> "MemoryServers":
    """The three servers in memory behind ``memory://``. They are also a connection list."""
    servers: MemoryServers = importlib.import_module("redlock.testing").MemoryServers.shared()
    return servers
