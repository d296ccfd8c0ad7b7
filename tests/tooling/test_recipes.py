"""The recipes in the documentation run with the real programs: cron's shell, Celery, uvicorn, gunicorn and Django.

The code comes from the pages. The tests add the work, which reports its start and ends when the test tells it to.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from support.locks import TTL_SECONDS, manager
from support.pages import blocks, placed
from support.servers import wait_until

celery, httpx, *_ = [
    pytest.importorskip(name, reason="`make check` runs the recipes")
    for name in ("celery", "httpx", "django", "fastapi", "gevent", "gunicorn", "uvicorn")
]
pytestmark = pytest.mark.check

DOCS = Path(__file__).parents[2] / "docs"
SHOWN = [block for page in sorted(DOCS.glob("*.md")) for block in blocks(page) if not block.hidden]
EXAMPLES = [block.code for block in SHOWN if (block.page, block.language) == ("recipes.md", "python")]
LONG = 60  # seconds: programs start slowly on a busy machine

WORK = """
import os, time

def work(*_):
    server = dlm.servers[0]
    server.rpush("begun", os.getpid())
    while not server.exists("enough"):
        time.sleep(0.01)
    server.rpush("done", os.getpid())
"""


def module(path, servers, *parts):
    """Write a module with the manager, the work, and for each part the example that contains it, or the part itself."""
    code = [EXAMPLES[0], WORK, *(next((each for each in EXAMPLES if part in each), part) for part in parts)]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(placed("\n".join(code), [f"{server.host}:{server.port}" for server in servers]))


@contextlib.contextmanager
def running(directory, *words, **options):
    """Run a module as a program. At the end, kill it and all processes that it started."""
    environment = {**os.environ, "PYTHONPATH": str(directory)}
    words = (sys.executable, "-m", *words)
    process = subprocess.Popen(words, cwd=directory, env=environment, start_new_session=True, **options)
    try:
        yield process
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()


@contextlib.contextmanager
def serving(directory, *words):
    """Run a web server. Its socket listens before it starts, so requests wait until it is ready."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url, descriptor = "http://{}:{}".format(*listener.getsockname()), listener.fileno()
        program = running(directory, *(word.format(descriptor) for word in words), pass_fds=[descriptor])
        with program, httpx.Client(base_url=url, timeout=LONG, trust_env=False) as browser:
            listener.close()  # otherwise requests to a server that has ended would wait, too
            yield browser


def told(server, event):
    """Wait until a process reports this event; return the id of the process."""
    found = server.client(socket_timeout=None).blpop(event, timeout=LONG)
    assert found, f"no process has said {event!r}"
    return int(found[1])


def outlive(servers, name):
    """Let the lock of a killed process expire, but not before another call waits for it."""
    for server in servers:
        server.admin.expire(name, 3600)
    wait_for_a_waiter(servers, name)
    for server in servers:
        server.admin.pexpire(name, 1)


def wait_for_a_waiter(servers, name):
    dlm = manager(servers)
    wait_until(lambda: dlm.status(name).waiting, LONG, f"a call that waits for {name}")


@pytest.mark.parametrize(
    "crontab", [block for block in SHOWN if block.language == "crontab"], ids=lambda block: f"{block.page}:{block.line}"
)
def test_a_crontab_runs_its_job_on_one_machine_at_a_time(crontab, masters, tmp_path):
    (tmp_path / "redlock").symlink_to(Path(sys.executable).with_name("redlock"))
    (name,) = set(re.findall(r"/usr/local/bin/([\w-]+)", crontab.code)) - {"redlock"}
    job = tmp_path / name
    job.write_text(f"#!/bin/sh\ncd {tmp_path}\ntouch begun\nwhile [ ! -e enough ]; do sleep 0.01; done\necho done\n")
    job.chmod(0o755)

    # cron reads variables, and a command that ends at the first % without a backslash.
    code = placed(crontab.code, [f"{server.host}:{server.port}" for server in masters(3)])
    *variables, line = code.replace("/usr/local/bin", str(tmp_path)).splitlines()
    environment = {"HOME": "/", "LOGNAME": "root", "PATH": "/usr/bin:/bin", "SHELL": "/bin/sh"}
    environment |= [re.fullmatch(r'(\w+)="(.*)"', variable).groups() for variable in variables]
    command = re.split(r"(?<!\\)%", line.split(maxsplit=5)[5])[0].replace(r"\%", "%")

    def machine():
        words = ["/bin/sh", "-c", command]
        return subprocess.Popen(words, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)

    with machine() as first:
        try:
            wait_until(lambda: (tmp_path / "begun").exists() or first.poll() is not None, LONG, "the job")
            with machine() as second:
                assert second.communicate(timeout=LONG)[0] == ""  # cron would mail any output
                assert second.returncode in {1, 75}
        finally:
            (tmp_path / "enough").touch()
        assert (first.communicate(timeout=LONG)[0], first.returncode) == ("done\n", 0)


@pytest.mark.parametrize("pool", ["prefork", "gevent"])
def test_celery_task_of_a_killed_worker_is_completed_once(pool, masters, tmp_path):
    servers = masters(3)
    module(tmp_path / "reports.py", servers, "def nightly_report", "make_report = work")
    worker = ("celery", "--app=reports", "worker", "--concurrency=2", "--loglevel=warning")
    broker = servers[0].client(db=1)
    with contextlib.ExitStack() as stack:
        app = stack.enter_context(celery.Celery(broker=f"redis://{servers[0].host}:{servers[0].port}/1"))
        process = stack.enter_context(running(tmp_path, *worker, f"--pool={pool}"))
        app.send_task("reports.nightly_report")
        first = told(servers[0], "begun")
        os.kill(first, signal.SIGKILL)
        if first == process.pid:  # the whole worker: others deliver its tasks again after `visibility_timeout`
            # The server must first notice that the worker is dead, or it would still send it the task.
            wait_until(lambda: servers[0].info("blocked_clients") == 0)
            with app.connection() as connection:
                for tag in broker.zrange("unacked_index", 0, -1):
                    connection.default_channel.qos.restore_by_tag(tag)
            stack.enter_context(running(tmp_path, *worker))
        outlive(servers, "nightly-report")
        second = told(servers[0], "begun")
        assert second != first
        servers[0].admin.set("enough", 1)
        wait_until(lambda: not broker.exists("celery", "unacked"), LONG, "the end of all tasks")
        assert servers[0].admin.lrange("done", 0, -1) == [b"%d" % second]


BEAT = """
from celery.signals import task_postrun

send_reminders = work
app.conf.beat_schedule = {"reminders": {"task": "reports.every_minute", "schedule": 1}}

@task_postrun.connect
def say_who_has_sent_it(task, **_):
    dlm.servers[0].rpush("sent", task.request.origin.removeprefix("gen").partition("@")[0])
"""


def test_the_tasks_of_two_celery_beats_do_the_work_once(masters, tmp_path):
    servers = masters(3)
    servers[0].admin.set("enough", 1)
    module(tmp_path / "reports.py", servers, "def nightly_report", "def every_minute", BEAT)
    with (
        running(tmp_path, "celery", "--app=reports", "worker", "--concurrency=1", "--loglevel=warning"),
        running(tmp_path, "celery", "--app=reports", "beat", "--schedule=one", "--pidfile=") as one,
        running(tmp_path, "celery", "--app=reports", "beat", "--schedule=other", "--pidfile=") as other,
    ):
        told(servers[0], "done")
        for server in servers:
            server.admin.persist("every-minute")  # the minute does not end before both beats have sent a task
        senders = set()
        while senders != {one.pid, other.pid}:
            senders.add(told(servers[0], "sent"))
        assert not servers[0].admin.exists("done")


def test_endpoints_return_409_for_a_held_lock_and_503_in_an_outage(masters, tmp_path):
    servers = masters(3)
    work = "send = print\nasync def paper(order): ..."
    module(tmp_path / "api.py", servers, "api = FastAPI()", "def send_order", "async def print_order", work)
    with ThreadPoolExecutor() as threads, serving(tmp_path, "uvicorn", "--fd={}", "api:api") as browser:

        def answers():
            return [answer.status_code for answer in threads.map(browser.post, ["/orders/7/send", "/orders/8/print"])]

        assert answers() == [200, 200]
        with manager(servers).mutex(["order:7", "order:8"], ttl=TTL_SECONDS):
            assert answers() == [409, 409]
        for server in servers[1:]:
            server.kill()
        assert answers() == [503, 503]


SETTINGS = """
ALLOWED_HOSTS = ["*"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}}
INSTALLED_APPS = ["books"]
REDLOCK_SERVERS = ["redis://a:6379", "redis://b:6379", "redis://c:6379"]
ROOT_URLCONF = "shop"
"""
SHOP = """
from types import SimpleNamespace
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

def view(request):
    ship(SimpleNamespace(pk=7, save=work))
    return HttpResponse()

urlpatterns = [path("ship", view)]
application = get_wsgi_application()
"""


@pytest.fixture
def project(masters, tmp_path):
    """Create a Django project in `tmp_path`; return its masters."""
    servers = masters(3)
    module(tmp_path / "settings.py", servers, SETTINGS)
    chosen = 'os.environ["DJANGO_SETTINGS_MODULE"] = "settings"'
    module(tmp_path / "shop.py", servers, chosen, "Redlock(settings.REDLOCK_SERVERS)", "def ship", SHOP)
    module(tmp_path / "books/management/commands/close_books.py", servers, "class Command", "close_books = work")
    return servers


def test_workers_of_a_django_project_take_turns(project, tmp_path):
    """The manager is created before the fork."""
    words = ("gunicorn", "--workers=2", "--preload", "--no-control-socket", "--bind=fd://{}", "shop:application")
    with ThreadPoolExecutor() as threads, serving(tmp_path, *words) as browser:
        answers = [threads.submit(browser.get, "/ship")]
        first = told(project[0], "begun")
        answers.append(threads.submit(browser.get, "/ship"))
        wait_for_a_waiter(project, "order:7")
        project[0].admin.set("enough", 1)
        assert [told(project[0], "done"), told(project[0], "done")] == [first, second := told(project[0], "begun")]
        assert first != second
        assert [answer.result().status_code for answer in answers] == [200, 200]


def test_a_django_command_runs_on_one_machine_at_a_time(project, tmp_path):
    with running(tmp_path, "django", "close_books", "--settings=settings") as first:
        told(project[0], "begun")
        with running(tmp_path, "django", "close_books", "--settings=settings") as second:
            assert second.wait(LONG) == 75
        project[0].admin.set("enough", 1)
        assert first.wait(LONG) == 0


def test_another_process_becomes_leader_after_the_leader_is_killed(masters, tmp_path):
    servers = masters(3)
    module(tmp_path / "leader.py", servers, "lead_a_little = work", "def run_for_leader")
    with running(tmp_path, "leader"), running(tmp_path, "leader"):
        first = told(servers[0], "begun")
        os.kill(first, signal.SIGKILL)
        outlive(servers, "leader")
        assert told(servers[0], "begun") != first
