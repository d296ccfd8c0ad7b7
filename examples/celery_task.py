"""Install `celery[redis]`, and run `celery --app celery_task worker`."""

import os
import sqlite3
from contextlib import closing

from celery import Celery

from redlock import CannotObtainLock, LockLost, Redlock

app = Celery("shop", broker=os.environ.get("BROKER_URL", "redis://localhost:6379"))
dlm = Redlock.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379"))


def connect():
    """Replace SQLite with the SQL database that all your workers share."""
    database = sqlite3.connect("shop.db", isolation_level=None)  # autocommit
    database.execute("CREATE TABLE IF NOT EXISTS charged (id TEXT PRIMARY KEY)")
    return closing(database)


def charge(order_id):
    print("charging order", order_id)


@app.task(bind=True, acks_late=True, reject_on_worker_lost=True, max_retries=None, time_limit=600)
def charge_order(self, order_id):
    try:
        with dlm.mutex(f"order:{order_id}", timeout=0) as lease, connect() as database:
            # Check while holding the lock, and commit before releasing it.
            if database.execute("SELECT 1 FROM charged WHERE id = ?", [order_id]).fetchone():
                return
            lease.ensure(5)
            charge(order_id)
            database.execute("INSERT OR IGNORE INTO charged VALUES (?)", [order_id])
    except (CannotObtainLock, LockLost) as error:
        raise self.retry(exc=error, countdown=5) from error
