"""Parses a connection list with redis-py, and detects the patches that tests apply to redis-py.

Each item of a connection list becomes a client (:mod:`.clients`), whose :mod:`.settings` become an engine endpoint
(:mod:`.endpoints`, with :mod:`.tls` and :mod:`.logins`). Errors on the way pass through :mod:`.redaction`.

redis-py is slow to import, so only :mod:`redlock._clients.servers` and the CLI import this package, and only when
needed.

Tests may put a mock in ``sys.modules["redis"]``. These modules therefore get redis-py from :mod:`.module` on each
use, instead of importing it.
"""

from redlock._clients.redis_py import clients, endpoints, logins, patches, redaction, settings


class RedisPy:
    """What the rest of the library uses from this package, through :func:`redlock._clients.servers.redis_py`.

    This namespace is a class because a type annotation cannot name a module.
    """

    create_clients = staticmethod(clients.create_clients)
    create_client = staticmethod(clients.create_client)
    create_async_client = staticmethod(clients.create_async_client)
    create_settings_client = staticmethod(clients.create_settings_client)

    endpoint_of = staticmethod(endpoints.endpoint_of)
    delegated_endpoint = staticmethod(endpoints.delegated_endpoint)
    name_of = staticmethod(endpoints.name_of)

    live_settings = staticmethod(settings.live_settings)
    settings_snapshot = staticmethod(settings.settings_snapshot)

    is_pristine = staticmethod(patches.is_pristine)
    method_snapshot = staticmethod(patches.method_snapshot)
    create_pristine_client = staticmethod(patches.create_pristine_client)

    error_text = staticmethod(redaction.error_text)

    SharedProvider = logins.SharedProvider
