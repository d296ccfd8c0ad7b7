"""Tracks the read blocks that enclose the caller.

A nested read must bypass waiting writers, because those writers are waiting for the enclosing block. The blocks are
stored in a context variable, so child tasks and other copies of the context count as nested too.
"""

from contextvars import ContextVar
from weakref import ref

from redlock._redlock import LeaseState

# The server scope and the lease of each block. A block may exit in another context, so only the lease knows whether the
# block is still open.
_BLOCKS: ContextVar[tuple[tuple[object, ref[LeaseState]], ...]] = ContextVar("redlock.read_blocks", default=())


def open_names(scope: object) -> list[bytes]:
    """Return the Redis keys of the open read blocks on the servers identified by ``scope``."""
    return [state.names[0] for on, lease in _BLOCKS.get() if on == scope and (state := lease()) and state.is_in_block]


def add(scope: object, lease: LeaseState) -> None:
    """Record the start of a read block in the current context."""
    forget_ended()
    _BLOCKS.set((*_BLOCKS.get(), (scope, ref(lease))))


def forget_ended() -> None:
    """Remove the blocks that have exited from the current context."""
    _BLOCKS.set(tuple((on, lease) for on, lease in _BLOCKS.get() if (state := lease()) and state.is_in_block))
