"""In each recipe of docs/asyncio.md, a canceled handler's work ends before its lock is released."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import anyio
import pytest

from support.locks import HANG_TIMEOUT, manager
from support.pages import blocks
from support.servers import wait_until
from support.tools import require_modules

pytestmark = pytest.mark.check

SHOWN = [each.code for each in blocks(Path(__file__).parents[2] / "docs" / "asyncio.md") if not each.hidden]
LIMIT, ORDERS = 2, 5


@pytest.fixture
def server(server, monkeypatch):
    monkeypatch.setenv("REDIS_URL", server.url)
    return server


def recipe(function, *replacements, **names):
    """Run the page's first example and the one that defines ``function``, and return their global variables."""
    (code,) = (each for each in SHOWN if f"def {function}(" in each)
    for old, new in replacements:
        assert old in code
        code = code.replace(old, new)
    exec(SHOWN[0] + code, names)
    return names


async def until(condition):
    await asyncio.to_thread(wait_until, condition)


class Provider(ThreadingHTTPServer):
    """An HTTP server whose calls run until `may_respond` is set, even if their clients have disconnected.

    Attributes:
        concurrency: for each call, the number of calls that were running when it arrived, including itself.
    """

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Call)
        self.may_respond, self.guard = threading.Event(), threading.Lock()
        self.running, self.concurrency = 0, []

    def handle_error(self, request, client_address):
        """Ignore the reply to a client that has disconnected."""


class Call(BaseHTTPRequestHandler):
    def do_POST(self):
        with self.server.guard:
            self.server.running += 1
            self.server.concurrency.append(self.server.running)
        self.server.may_respond.wait()
        with self.server.guard:
            self.server.running -= 1
        self.send_response_only(204)
        self.end_headers()


@pytest.fixture
def provider(monkeypatch):
    require_modules("httpx")
    monkeypatch.setenv("no_proxy", "*")
    with Provider() as made:
        threading.Thread(target=made.serve_forever, args=(0.01,)).start()
        yield made
        made.may_respond.set()
        made.shutdown()


def shop(provider, recorded, *replacements):
    async def record(order, response):
        recorded.append((order, response.status_code))

    address = "https://payments.example.com", "http://{}:{}".format(*provider.server_address)
    return recipe("handle_checkout", address, ("timeout=10", "timeout=60"), *replacements, record=record)


async def cancel_handlers(how, handler, are_running):
    """Start a handler for each order, cancel all of them once ``are_running()``, and wait until they have exited."""
    if how == "AnyIO":
        async with anyio.create_task_group() as group:
            for order in range(ORDERS):
                group.start_soon(handler, order)
            await until(are_running)
            group.cancel_scope.cancel()
        return

    tasks = [asyncio.create_task(handler(order)) for order in range(ORDERS)]
    await until(are_running)
    for _ in range(10 if how == "repeatedly" else 1):
        for task in tasks:
            task.cancel()
        await asyncio.sleep(0)
    await asyncio.wait(tasks)
    assert all(task.cancelled() for task in tasks)


@pytest.mark.parametrize("how", ["once", "repeatedly", "AnyIO"])
@pytest.mark.parametrize("is_shielded", [True, False], ids=["as shown", "without shield"])
def test_canceled_handlers_stay_within_limit_of_provider(server, provider, how, is_shielded):
    recorded = []
    app = shop(provider, recorded, *([] if is_shielded else [("asyncio.shield(task)", "task")]))

    async def main():
        await cancel_handlers(how, app["handle_checkout"], lambda: provider.running == LIMIT)
        later = asyncio.create_task(app["handle_checkout"](ORDERS))
        if is_shielded:
            await until(lambda: provider.running > LIMIT or app["adlm"].stats().waiting == ORDERS + 1 - LIMIT)
        else:
            await until(lambda: provider.running > LIMIT)
        provider.may_respond.set()
        await app["finish_payments"]()
        finished = sorted(recorded)
        await later
        await app["provider"].aclose()
        return finished

    finished = asyncio.run(main())
    if is_shielded:
        assert max(provider.concurrency) == LIMIT
        assert finished == [(order, 204) for order in range(ORDERS + 1)]
    else:
        assert max(provider.concurrency) > LIMIT
    assert not app["unfinished"]


def test_thread_keeps_lock_of_canceled_handler(server):
    has_begun, may_end = threading.Event(), threading.Event()
    app = recipe("handle_report", write_report=lambda: has_begun.set() or may_end.wait(HANG_TIMEOUT))

    async def main():
        handler = asyncio.create_task(app["handle_report"]())
        await until(has_begun.is_set)
        handler.cancel()
        await asyncio.wait([handler])
        assert server.get("report")
        may_end.set()

    asyncio.run(main())  # waits for the thread
    assert not server.get("report")


def test_child_tasks_end_before_release(server):
    begun, was_locked = [], []

    async def send(order):
        begun.append(order)
        try:
            await asyncio.Event().wait()
        finally:
            was_locked.append(await app["adlm"].locked("shipping"))

    async def main():
        handler = asyncio.create_task(app["ship_all"]([1, 2]))
        await until(lambda: len(begun) == 2)
        handler.cancel()
        await asyncio.wait([handler])
        assert (was_locked, server.get("shipping")) == ([True, True], None)

    app = recipe("ship_all", send=send)
    asyncio.run(main())


def test_subprocess_ends_before_release(server, tmp_path):
    app, pid_file = recipe("run_backup"), tmp_path / "pid"
    job = f"import os, time; print(os.getpid(), file=open({str(pid_file)!r}, 'w'), flush=True); time.sleep(60)"

    async def main():
        handler = asyncio.create_task(app["run_backup"](sys.executable, "-c", job))
        await until(lambda: pid_file.exists() and pid_file.read_text())
        assert manager([server]).locked("backup")
        handler.cancel()
        await asyncio.wait([handler])

    asyncio.run(main())
    with pytest.raises(ProcessLookupError):
        os.kill(int(pid_file.read_text()), 0)
    assert not server.get("backup")
