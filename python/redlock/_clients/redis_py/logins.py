"""Fetches credentials for new connections from a credential provider, without disturbing the application's clients."""

import asyncio
import concurrent.futures
import contextlib
import copy
from typing import Any

from redlock._core.weak_cache import WeakCache

# Seconds to wait for new credentials from the event loop before reusing the last ones. A renewal may be waiting.
LOOP_TIMEOUT = 0.25


class SharedProvider:
    """A non-streaming proxy for the application's credential provider.

    A streaming provider has a single listener, which each new redis-py client replaces. Clients created by this package
    get this proxy instead, so that the application's listener stays in place.

    Attributes:
        loop: the event loop that most recently used a manager with this provider.
    """

    loop: asyncio.AbstractEventLoop | None = None
    _last_credentials: Any = None
    _last_request: concurrent.futures.Future[Any] | None = None  # result of the latest request to the event loop

    def __init__(self, provider: Any) -> None:
        self._provider = provider

    @staticmethod
    def of(provider: Any) -> "SharedProvider":
        """Return the unique proxy for ``provider``, so that managers with the same provider share connections."""
        if isinstance(provider, SharedProvider):
            return provider
        return _SHARED.get(id(provider), lambda: SharedProvider(provider))

    def get_credentials(self) -> Any:
        """Call the provider in the current thread, or in the event loop if the provider is async-only."""
        provider = self._without_refresher()
        with contextlib.suppress(NotImplementedError):
            if hasattr(provider, "get_credentials"):
                return provider.get_credentials()

        if not (self.loop and self.loop.is_running()):
            return asyncio.run(self.get_credentials_async())

        request = asyncio.run_coroutine_threadsafe(self.get_credentials_async(), self.loop)
        self._last_request = request
        timeout = LOOP_TIMEOUT if self._last_credentials else None
        try:
            return request.result(timeout)
        except concurrent.futures.TimeoutError:
            return self._last_credentials

    def wait_for_credentials(self) -> Any:
        """Wait for the result of the latest request to the event loop, or return ``(None, None)`` if there was none.

        Called after a server rejects credentials that may have been stale.
        """
        return self._last_request.result() if self._last_request else (None, None)

    async def get_credentials_async(self) -> Any:
        """Call the provider in the running event loop."""
        self._last_credentials = await self._without_refresher().get_credentials_async()
        return self._last_credentials

    def _without_refresher(self) -> Any:
        """Return the provider, or a copy that leaves starting the token refresher to the application's client.

        redis-entraid starts a refresher, either for threads or for asyncio, on the first call, and has no public API
        for getting a token without doing so.
        """
        if getattr(self._provider, "_is_streaming", None) is not False:
            return self._provider
        provider = copy.copy(self._provider)
        provider._is_streaming = True
        return provider


# The proxies, by the `id` of their provider.
_SHARED: WeakCache[SharedProvider] = WeakCache()
