"""Gets the login for a new connection from a credential provider, without disturbing the application's own clients."""

import asyncio
import concurrent.futures
import contextlib
import copy
from typing import Any
from weakref import WeakValueDictionary

from redis.credentials import CredentialProvider

# Seconds after which the last login is tried again if the event loop gives no new one. A renewal may be waiting for it.
LOOP_TIMEOUT = 0.25


class SharedProvider(CredentialProvider):
    """Stands in for the application's provider.

    A streaming provider has one listener, which each new client of redis-py replaces. So the clients that this package
    makes get this object, which does not stream.

    Attributes:
        loop: the event loop that has last used a manager with this provider.
    """

    loop: asyncio.AbstractEventLoop | None = None
    _last: Any = None
    _answer: concurrent.futures.Future[Any] | None = None  # to the latest question in the event loop

    def __init__(self, provider: Any) -> None:
        self._provider = provider

    @staticmethod
    def of(provider: Any) -> "SharedProvider":
        """Return the one stand-in for this provider, so that its managers share their connections."""
        is_shared = isinstance(provider, SharedProvider)
        return provider if is_shared else _SHARED.setdefault(id(provider), SharedProvider(provider))

    def get_credentials(self) -> Any:
        """Ask the provider in this thread. If it has only an async method, run that in the event loop."""
        provider = self._without_refresher()
        with contextlib.suppress(NotImplementedError):
            if hasattr(provider, "get_credentials"):
                return provider.get_credentials()
        if not (self.loop and self.loop.is_running()):
            return asyncio.run(self.get_credentials_async())
        answer = self._answer = asyncio.run_coroutine_threadsafe(self.get_credentials_async(), self.loop)
        try:
            return answer.result(LOOP_TIMEOUT if self._last else None)
        except concurrent.futures.TimeoutError:
            return self._last

    def late_credentials(self) -> Any:
        """Wait for the event loop's answer, if it was asked: a server has refused what may be the previous login."""
        return self._answer.result() if self._answer else (None, None)

    async def get_credentials_async(self) -> Any:
        """Ask the provider in the running event loop."""
        self._last = await self._without_refresher().get_credentials_async()
        return self._last

    def _without_refresher(self) -> Any:
        """Return the provider in a form that leaves it to the application's client to start refreshing tokens.

        redis-entraid starts its refresher at the first call, either for threads or for asyncio, and has no public way
        to get a token without that.
        """
        if getattr(self._provider, "_is_streaming", None) is not False:
            return self._provider
        twin = copy.copy(self._provider)
        twin._is_streaming = True
        return twin


_SHARED: WeakValueDictionary[int, SharedProvider] = WeakValueDictionary()
