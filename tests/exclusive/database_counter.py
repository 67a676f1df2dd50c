"""A counter that caches its rows in PostgreSQL, and fences with the SQL of the guide.

It writes whole values, so a late write would undo its successor's increments.
"""

import asyncio
import os
import signal
import socket
import sys
from collections import defaultdict
from typing import Annotated

import asyncpg
import uvicorn
from annulus.exclusive import ExclusiveMiddleware, Slots, ownership
from fastapi import FastAPI, Header, HTTPException, Request
from postgres import FENCE
from starlette.requests import HTTPConnection

READ = "SELECT count FROM counters WHERE key = $1"
WRITE = (
    "INSERT INTO counters VALUES ($1, $2) ON CONFLICT (key) DO UPDATE SET count = $2"
)

slots = Slots()
app = FastAPI()
app.add_middleware(
    ExclusiveMiddleware,
    key=lambda scope: HTTPConnection(scope).headers.get("x-key"),
    slots=slots,
)
cache: dict[tuple[str, int, int], int] = {}
locks: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)


@app.get("/")
@app.post("/")
async def count(
    request: Request,
    x_key: Annotated[str, Header()],
    x_sleep_ms: Annotated[int, Header()] = 0,
) -> dict[str, object]:
    owned = ownership()
    token = (owned.generation, owned.term)
    async with locks[x_key]:
        # A write that fails has an unknown outcome, so the value leaves the cache first.
        value = cache.pop((x_key, *token), None)
        if x_sleep_ms:
            print(f"stalled {x_key}", flush=True)
            await asyncio.sleep(x_sleep_ms / 1000)
        async with app.state.pool.acquire() as database, database.transaction():
            if await database.fetchval(FENCE, owned.slot, *token) is None:
                print(f"fenced {x_key}", flush=True)
                raise HTTPException(409, "the slot has a newer owner")
            if value is None:
                value = await database.fetchval(READ, x_key) or 0
            if request.method == "POST":
                value += 1
                await database.execute(WRITE, x_key, value)
        cache[x_key, *token] = value
    return {
        "count": value,
        "port": request.scope["server"][1],
        "generation": str(owned.generation),
        "term": str(owned.term),
    }


class Server(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        address = os.environ["DATABASE_URL"]
        app.state.pool = await asyncpg.create_pool(address, min_size=1, max_size=4)
        await super().startup(sockets)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        if "COUNTER_NO_HANDOVER" not in os.environ:
            await slots.shutdown()
        await super().shutdown(sockets)


if __name__ == "__main__":
    # Uvicorn raises the signal again after its shutdown, which would hide the exit code.
    signal.signal(signal.SIGTERM, lambda *_: None)
    Server(uvicorn.Config(app, port=int(sys.argv[1]), log_level="warning")).run()
