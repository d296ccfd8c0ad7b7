"""Creates more readers than a test has time to acquire."""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from .servers import Server


def add_readers(server: Server, name: str, count: int, per_deadline: int = 7) -> None:
    """Let ``count`` readers hold ``name`` for about ten minutes. Their process IDs count from 0."""
    pipeline = server.admin.pipeline(transaction=False)
    for first in range(0, count, 1000):
        pids = range(first, min(count, first + 1000))
        deadlines = {f"redlock/host/{pid}/1/id::rlshared": 600_000 + pid // per_deadline for pid in pids}
        pipeline.zadd(f"{name}::rlreaders{{{name}}}", deadlines)
    pipeline.set(name, "redlock/readers::rlshared", px=600_000)
    pipeline.execute()
