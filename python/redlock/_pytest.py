"""The plugin for pytest. pytest imports this module at each start, so it must not import anything slow."""

import importlib
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redlock.testing import MemoryServers


@pytest.fixture
def redlock_servers() -> "Iterator[MemoryServers]":
    """The three servers in memory behind ``memory://``, without locks. They are also a connection list."""
    servers: MemoryServers = importlib.import_module("redlock.testing").MemoryServers.shared()
    servers.reset()
    yield servers
    servers.reset()
