"""Custom clients that override a method, so that the library uses them as delegates."""

from __future__ import annotations

import inspect
from typing import TYPE_CHECKING, Any

import pytest
import redis
import redis.asyncio
from redis.asyncio.retry import Retry as AsyncRetry
from redis.backoff import NoBackoff
from redis.retry import Retry

if TYPE_CHECKING:
    from .locks import HasUrl


# Runs a test on the engine's own connections, and through custom clients. See `Interface.manager`.
also_through_delegates = pytest.mark.parametrize("delegates", [False, True], ids=["native", "delegates"])


def needs_option(name: str) -> pytest.MarkDecorator:
    """Skip a test if the clients of this redis-py do not have the option yet."""
    is_missing = name not in inspect.signature(redis.Redis).parameters
    return pytest.mark.skipif(is_missing, reason=f"redis-py {redis.__version__} has no option {name}")


class _OverridesSet:
    def set(self, *args: Any, **options: Any) -> Any:
        return super().set(*args, **options)  # type: ignore[misc]


class CustomClient(_OverridesSet, redis.Redis):
    """A client that overrides a method, so the engine has to call it."""


class AsyncCustomClient(_OverridesSet, redis.asyncio.Redis):  # type: ignore[misc]
    """The same for asyncio."""


def custom_client(place: HasUrl, *, is_async: bool, **options: Any) -> Any:
    """A custom client without retries. By default, redis-py retries for many seconds."""
    if is_async:
        client = AsyncCustomClient.from_url(place.url, retry=AsyncRetry(NoBackoff(), 0), **options)
        client.auto_close_connection_pool = True  # redis-py 4 would leave the pool open on `close`
        return client
    return CustomClient.from_url(place.url, retry=Retry(NoBackoff(), 0), **options)
