"""A lock's decorator goes below a queue's task decorator, because a worker runs the function that was registered."""

# ruff: noqa: PLC0415 - importing the queues on collection would slow down `make test`

import asyncio
import functools
from collections.abc import Callable
from typing import NamedTuple
from unittest import mock

import pytest
import redis

from support.locks import amanager, manager
from support.programs import run as run_program
from support.tools import require_modules

pytestmark = pytest.mark.check

WRONG_ORDER = r"workers would run it without the lock.* below the task's decorator.* with block"


@pytest.fixture(autouse=True)
def _packages():
    require_modules("celery", "django", "dramatiq", "huey", "procrastinate", "rq", "taskiq")


class Queue(NamedTuple):
    """A queue's task decorator, and a function that makes its worker run a task once."""

    task: Callable
    run: Callable
    is_async: bool = False


def celery_queue(**options):
    import celery

    app = celery.Celery(set_as_current=False)
    return Queue(app.task(name="job", shared=False, **options), lambda _: app.tasks["job"].apply(throw=True))


def celery_shared_queue():
    """A shared task is added to every later app, so it has a name of its own."""
    import celery

    app = functools.partial(celery.Celery, set_as_current=False)
    name = f"shared-{celery.uuid()}"
    return Queue(celery.shared_task(name=name), lambda _: app().tasks[name].apply(throw=True))


def dramatiq_queue():
    import dramatiq
    from dramatiq.brokers.stub import StubBroker

    broker = StubBroker()

    def run(_):
        broker.get_actor("job").send()
        worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=10)
        worker.start()
        try:
            broker.join("default")
        finally:
            worker.stop()

    return Queue(dramatiq.actor(broker=broker, actor_name="job", max_retries=0), run)


def huey_queue(*, is_periodic=False):
    import huey

    app = huey.MemoryHuey()

    def run(task):
        task()
        app.execute(app.dequeue())

    return Queue(app.periodic_task(huey.crontab()) if is_periodic else app.task(), run)


def taskiq_queue():
    import taskiq

    broker = taskiq.InMemoryBroker(await_inplace=True)
    return Queue(broker.task(task_name="job"), lambda task: asyncio.run(task.kiq()), is_async=True)


def procrastinate_queue():
    import procrastinate.testing

    app = procrastinate.App(connector=procrastinate.testing.InMemoryConnector())

    async def run(task):
        await task.defer_async()
        await app.run_worker_async(wait=False, install_signal_handlers=False, listen_notify=False)

    return Queue(app.task(name="job"), lambda task: asyncio.run(run(task)), is_async=True)


QUEUES = {
    "celery": celery_queue,
    "celery, not lazy": functools.partial(celery_queue, lazy=False),
    "celery, shared": celery_shared_queue,
    "dramatiq": dramatiq_queue,
    "huey": huey_queue,
    "huey, periodic": functools.partial(huey_queue, is_periodic=True),
    "taskiq": taskiq_queue,
    "procrastinate": procrastinate_queue,
}


def report_lock(url):
    """Record on the server whether the lock is held. RQ imports this function by name."""
    with redis.Redis.from_url(url) as client:
        client.rpush("was_locked", client.exists("r"))


def job_for(server, *, is_async=False):
    def job():
        report_lock(server.url)

    async def async_job():
        job()

    return async_job if is_async else job


def runs(server):
    """Return whether the lock was held, for each run of the job."""
    return [each == b"1" for each in server.admin.lrange("was_locked", 0, -1)]


def traced(function):
    return functools.wraps(function)(lambda: function())  # noqa: PLW0108 - another layer


@pytest.mark.parametrize("make", [manager, amanager])
@pytest.mark.parametrize("name", QUEUES)
def test_lock_above_task_is_rejected(masters, name, make):
    (server,) = masters(1)
    queue, dlm = QUEUES[name](), make([server])
    task = queue.task(job_for(server, is_async=queue.is_async))
    decorators = [dlm.mutex("r"), dlm.mutex("r", per=str), dlm.semaphore("r", 2), dlm.skip_if_locked("r")]
    for decorator in (*decorators, dlm.rwlock("r").read, dlm.rwlock("r").write):
        for function in (task, traced(task), traced(traced(task))):
            with pytest.raises(TypeError, match=f"(?i){name.partition(',')[0]} task.*{WRONG_ORDER}"):
                decorator(function)


def test_lock_above_class_based_actor_is_rejected(masters):
    import dramatiq
    from dramatiq.brokers.stub import StubBroker

    class Job(dramatiq.GenericActor):
        class Meta:
            broker = StubBroker()

    with pytest.raises(TypeError, match=WRONG_ORDER):
        manager(masters(1)).mutex("r")(Job)


def test_rejection_does_not_finalize_celery_app(masters):
    import celery

    app = celery.Celery(set_as_current=False, autofinalize=False)
    with pytest.raises(TypeError, match=WRONG_ORDER):
        manager(masters(1)).mutex("r")(app.task(shared=False)(report_lock))


@pytest.mark.parametrize("name", QUEUES)
def test_worker_holds_lock_below_task(masters, name):
    (server,) = masters(1)
    queue = QUEUES[name]()
    dlm = (amanager if queue.is_async else manager)([server])
    queue.run(queue.task(dlm.skip_if_locked("r")(job_for(server, is_async=queue.is_async))))
    assert runs(server) == [True]


@pytest.mark.parametrize("is_lock_above", [False, True])
def test_rq_worker_holds_lock_in_either_order(masters, monkeypatch, is_lock_above):
    import rq.decorators

    (server,) = masters(1)
    queue = rq.Queue(connection=server.client())
    lock, job = manager([server]).mutex("r"), rq.decorators.job(queue, connection=queue.connection)
    bare = functools.wraps(report_lock)(lambda url, report=report_lock: report(url))  # `job` modifies its function
    decorated = lock(job(bare)) if is_lock_above else job(lock(bare))
    monkeypatch.setitem(globals(), "report_lock", decorated)
    decorated.enqueue(server.url)
    (queued,) = queue.jobs
    queued.perform()  # as a worker does, but stopping one can take a minute
    assert runs(server) == [True]


def test_other_callables_hold_lock(masters):
    import celery

    (server,) = masters(1)
    job = job_for(server)
    task = celery_queue().task(job)

    class Task:
        """Like a Prefect task, has `apply_async` and wraps a function, but is run by calling it."""

        __module__ = "prefect.tasks"
        __wrapped__ = fn = apply_async = __call__ = staticmethod(job)

    mocks = [mock.Mock(side_effect=job), mock.Mock(celery.Task, side_effect=job, __name__="job")]
    accepted = [task.s(), task.run, task.apply, Task(), *mocks]
    for function in accepted:
        manager([server]).mutex("r")(function)()
    assert runs(server) == [True] * len(accepted)


# Django's settings are global, so these run in a process of their own.
DJANGO = """
import asyncio, functools, django, pytest
from django.conf import settings
from redlock import AsyncRedlock

settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    HUEY={"huey_class": "huey.MemoryHuey", "immediate": True},
)
django.setup()
dlm, adlm = Redlock([sys.argv[1]]), AsyncRedlock([sys.argv[1]])
lock = dlm.mutex("r")

def job(*args, **options):
    say(dlm.locked("r"))
"""

ON_COMMIT_TASK = """
from huey.contrib.djhuey import close_db, on_commit_task

task = on_commit_task(name="unlocked")(job)
for each in (task, functools.wraps(task)(lambda: None), close_db(task)):
    with pytest.raises(TypeError, match="Huey task.* below the task's decorator"):
        lock(each)
on_commit_task(name="locked")(lock(job))()
lock(task.call_local)()
lock(close_db(job))()
"""

COMMAND = """
from django.core.management import BaseCommand, call_command
from django.utils.decorators import method_decorator

def command(handle):
    return type("Command", (BaseCommand,), {"handle": handle})

with pytest.raises(TypeError, match="a Django command's handle"):
    lock(command(job))
call_command(command(lock(job))())
call_command(method_decorator(lock, name="handle")(command(job))())
"""


def test_huey_on_commit_task(masters):
    assert run_program(DJANGO + ON_COMMIT_TASK, masters(1)[0].url).split() == ["True"] * 3


def test_django_command(masters):
    assert run_program(DJANGO + COMMAND, masters(1)[0].url).split() == ["True"] * 2


ASYNC_VIEW = """
from django.http import HttpResponse
from django.test import RequestFactory
from django.utils.decorators import method_decorator
from django.views import View

async def get(self, request):
    job()
    return HttpResponse()

def view(get):
    return type("Page", (View,), {"get": get})

def request(view):
    asyncio.run(view.as_view()(RequestFactory().get("/")))

for each in (lock, adlm.mutex("r")):
    with pytest.raises(TypeError, match="directly above the async def"):
        request(view(method_decorator(each)(get)))
request(view(adlm.mutex("r")(get)))
"""


def test_advice_for_async_django_view_can_be_followed(masters):
    assert run_program(DJANGO + ASYNC_VIEW, masters(1)[0].url).split() == ["True"]
