"""The read blocks that are open around a caller. A read inside one passes waiting writers, which wait for that block.

They are kept in a context variable, so child tasks and other copies of the context are inside them, too.
"""

from contextvars import ContextVar
from weakref import ref

from redlock._redlock import LeaseState

# The scope of the servers and the lease of each block. Only the lease knows if a block ends in another context.
_BLOCKS: ContextVar[tuple[tuple[object, ref[LeaseState]], ...]] = ContextVar("redlock.read_blocks", default=())


def open_names(scope: object) -> list[bytes]:
    """Return the names in Redis of the open blocks on these servers."""
    return [state.names[0] for on, lease in _BLOCKS.get() if on == scope and (state := lease()) and state.is_in_block]


def add(scope: object, lease: LeaseState) -> None:
    """Record that a block begins."""
    forget_ended()
    _BLOCKS.set((*_BLOCKS.get(), (scope, ref(lease))))


def forget_ended() -> None:
    """Forget the blocks that have ended."""
    _BLOCKS.set(tuple((on, lease) for on, lease in _BLOCKS.get() if (state := lease()) and state.is_in_block))
