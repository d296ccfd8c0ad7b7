"""Everything that needs redis-py: how a connection list is read, and the backends that call the masters' clients.

:mod:`redlock._sync` imports this package when the first manager is made: redis-py takes long to import. It also
imports :mod:`ssl`, which gevent must patch first.
"""

from redlock._redis_py.backend import AsyncClientBackend, ClientBackend, Overrides, unlock_instance
from redlock._redis_py.masters import Clients, Masters

__all__ = ["AsyncClientBackend", "ClientBackend", "Clients", "Masters", "Overrides", "unlock_instance"]
