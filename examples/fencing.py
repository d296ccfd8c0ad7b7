"""Reject a stale write from a former lock holder. Run with `python fencing.py`."""

import os
import sqlite3

from redlock import Redlock

dlm = Redlock.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379"))
database = sqlite3.connect(":memory:")
database.execute("CREATE TABLE report AS SELECT '' AS body, 0 AS fence")


def write(body: str, token: int) -> None:
    with database:
        update = database.execute("UPDATE report SET body = ?, fence = ? WHERE fence <= ?", (body, token, token))
    print(body, "was accepted" if update.rowcount else "was rejected")


with dlm.mutex("report", fencing=True) as first:
    write("the first write", first.token)

with dlm.mutex("report", fencing=True) as second:
    write("the second write", second.token)
    write("a stale write", first.token)  # the first holder resumes after a pause
