"""Everything that depends on redis-py: parsing a connection list, and detecting patches applied by tests.

redis-py is slow to import, so only :mod:`redlock._clients.servers` and the CLI import this package, and only when
needed.

Tests may put a mock in ``sys.modules["redis"]``. These modules therefore import only ``redis`` itself, which imports
its own submodules, and use none of its attributes at import time.
"""

from redlock._clients.redis_py.clients import (
    async_client,
    client,
    connect,
    delegated_endpoint,
    endpoint_of,
    error_text,
    live_settings,
    name_of,
    readable_client,
    settings_snapshot,
)
from redlock._clients.redis_py.logins import SharedProvider
from redlock._clients.redis_py.patches import is_pristine, method_snapshot, pristine_client

__all__ = [
    "SharedProvider",
    "async_client",
    "client",
    "connect",
    "delegated_endpoint",
    "endpoint_of",
    "error_text",
    "is_pristine",
    "live_settings",
    "method_snapshot",
    "name_of",
    "pristine_client",
    "readable_client",
    "settings_snapshot",
]
