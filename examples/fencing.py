"""Run `python fencing.py`. The database refuses the late write of a holder that has lost its lock."""

import os
import sqlite3

from redlock import Redlock

dlm = Redlock.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379"))
database = sqlite3.connect(":memory:")
database.execute("CREATE TABLE report AS SELECT '' AS body, 0 AS fence")


def write(body: str, token: int | None) -> None:  # a lease without fencing=True has no token
    with database:
        update = database.execute("UPDATE report SET body = ?, fence = ? WHERE fence <= ?", (body, token, token))
    print(body, "is accepted" if update.rowcount else "is refused")


with dlm.mutex("report", fencing=True) as first:
    write("the first write", first.token)

with dlm.mutex("report", fencing=True) as second:
    write("the second write", second.token)
    write("a late write", first.token)  # as if the first holder had been paused until now
