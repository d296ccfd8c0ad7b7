"""Install `fastapi` and `uvicorn`, and run `uvicorn fastapi_service:app`."""

import asyncio
import os

from fastapi import FastAPI
from fastapi.responses import JSONResponse

from redlock import AsyncRedlock, LockContended, LockLost, QuorumUnavailable

app = FastAPI()
adlm = AsyncRedlock.from_url(os.environ.get("REDIS_URL", "redis://localhost:6379"))


async def send(order_id):
    print("sending order", order_id)
    await asyncio.sleep(2)


@app.exception_handler(LockContended)
async def busy(request, error):
    return JSONResponse({"detail": "another request is processing this order"}, 409)


@app.exception_handler(QuorumUnavailable)
async def unavailable(request, error):
    return JSONResponse({"detail": "try again later"}, 503, {"Retry-After": "5"})


@app.exception_handler(LockLost)
async def lost(request, error):
    return JSONResponse({"detail": "the order may have been sent; check before retrying"}, 500)


@app.post("/orders/{order_id}/send")
async def send_order(order_id: int):
    async with adlm.mutex(f"order:{order_id}", timeout=0, max_hold=600):
        await send(order_id)
    return {"sent": order_id}
