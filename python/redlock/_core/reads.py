"""Tracks the read blocks that enclose the caller.

A nested read must bypass waiting writers, because those writers are waiting for the enclosing block. The blocks are
stored in the context's record, so child tasks and other copies of the context count as nested too.
"""

import os

from redlock._redlock import LeaseState, is_in_read_block


def is_open(name: bytes) -> bool:
    """Return whether the caller is in a read block on the Redis key ``name``."""
    return is_in_read_block(_lock_id(name))


def add(lease: LeaseState) -> None:
    """Record the start of a read block in the current context."""
    lease.record_read_block(_lock_id(lease.names[0]))


def _lock_id(name: bytes) -> int:
    """Identify a read lock within this process. A collision would only let one reader bypass a waiting writer.

    The servers are not part of the ID, because redis-py may change a client's host during a block.
    """
    return hash((os.getpid(), name))
