"""Install `celery[redis]`, and run `celery --app celery_task worker`."""

import os

from celery import Celery
from redis import Redis

from redlock import CannotObtainLock, LockLost, Redlock

URL = os.environ.get("REDIS_URL", "redis://localhost:6379")
app = Celery("shop", broker=URL)
dlm = Redlock.from_url(URL)
database = Redis.from_url(URL)


def charge(order_id):
    print("charging order", order_id)


@app.task(bind=True, acks_late=True, reject_on_worker_lost=True, max_retries=None, time_limit=600)
def charge_order(self, order_id):
    try:
        with dlm.mutex(f"order:{order_id}", timeout=0) as lease:
            if database.sismember("charged", order_id):  # check while holding the lock
                return
            lease.ensure(5)
            charge(order_id)
            database.sadd("charged", order_id)  # commit before releasing the lock
    except (CannotObtainLock, LockLost) as error:
        raise self.retry(exc=error, countdown=5) from error
