"""The pytest plugin. pytest imports this module on every run, so it must not import anything slow."""

import importlib
import sys
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

    from redlock.testing import MemoryServers


@pytest.fixture(autouse=True)
def _redlock_reset() -> "Iterator[None]":
    """Reset the ``memory://`` servers after each test. Leases held by wider-scoped fixtures are preserved."""
    testing = sys.modules.get("redlock.testing")
    earlier_leases = testing.MemoryServers.shared()._backend.leases() if testing else []
    yield
    if testing := sys.modules.get("redlock.testing"):
        testing.MemoryServers.shared()._reset_except(earlier_leases)


@pytest.fixture
def redlock_servers() -> "MemoryServers":
    """Return the three in-memory servers behind ``memory://``, which can also be used as a connection list."""
    servers: MemoryServers = importlib.import_module("redlock.testing").MemoryServers.shared()
    return servers
