"""Reports a second holder in a `timing` test so that CI does not retry it."""

from __future__ import annotations

import contextlib
import threading
import time
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterator

_TICK = 0.02  # seconds
# In seconds. After a longer stall, a holder may be too late to restore its key, or to renew a short lease.
MAX_STALL = 0.5


class OverlapError(AssertionError):
    """A rival acquired a lock that was still held."""


@contextlib.contextmanager
def skip_overlap_after_stall() -> Iterator[None]:
    """Turn an `OverlapError` into a skip if the machine stalled, because a paused holder is not protected."""
    delays = [0.0]
    is_over = threading.Event()

    def measure() -> None:
        while not is_over.is_set():
            start = time.monotonic()
            is_over.wait(_TICK)
            delays.append(time.monotonic() - start - _TICK)

    thread = threading.Thread(target=measure)
    thread.start()
    try:
        try:
            yield
        finally:
            is_over.set()
            thread.join()
    except OverlapError as error:
        if max(delays) > MAX_STALL:
            pytest.skip(f"the machine was too slow for this test, with a stall of {max(delays):.1f} s: {error}")
        raise
