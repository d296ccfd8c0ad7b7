"""The dependency in the FastAPI guide releases its lock before the response, as it does only with its `scope`."""

# ruff: noqa: PLC0415 - `make test` collects this file without the `check` group

import asyncio
from pathlib import Path

import pytest

from support.pages import blocks
from support.tools import require_modules

pytestmark = pytest.mark.check

PAGE = Path(__file__).parents[2] / "docs" / "fastapi.md"
RESEND = "/orders/7/resend"


@pytest.fixture(params=[True, False], ids=["as shown", "without scope"])
def has_scope(request):
    return request.param


@pytest.fixture
def recipe(server, has_scope, monkeypatch):
    """Run the application and its dependency, and return their global variables."""
    require_modules("fastapi", "httpx")
    monkeypatch.setenv("REDIS_URL", server.url)
    code = "\n".join(each.code for each in blocks(PAGE) if "def send_order" in each.code or "Depends" in each.code)
    variables = {}
    exec(code if has_scope else code.replace(', scope="function"', ""), variables)
    return variables


def post(recipe, path):
    """Return the status of one request, after its background tasks have finished."""
    import httpx

    transport = httpx.ASGITransport(recipe["app"], raise_app_exceptions=False)
    response = asyncio.run(transport.handle_async_request(httpx.Request("POST", f"http://localhost{path}")))
    return response.status_code


def test_lost_lock_fails_the_request(recipe, server, has_scope):
    deleted = []

    async def send(order_id):
        deleted.append(server.admin.delete(f"order:{order_id}"))

    recipe["send"] = send
    assert (post(recipe, RESEND), deleted) == (500 if has_scope else 200, [1])


def test_background_task_does_not_keep_the_next_request_out(recipe, has_scope):
    from fastapi import BackgroundTasks

    statuses = []

    async def send(_):
        pass

    def respond(order_id: int, tasks: BackgroundTasks):
        tasks.add_task(lambda: statuses.append(post(recipe, RESEND)))

    recipe["send"] = send
    resend = recipe["app"].routes[-1]
    recipe["app"].post("/orders/{order_id}/later", dependencies=resend.dependencies)(respond)
    assert (post(recipe, "/orders/7/later"), statuses) == (200, [200 if has_scope else 409])
