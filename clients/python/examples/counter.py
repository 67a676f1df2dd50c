"""Counters that keep every acknowledged increment while their slots move.

Run `python counter.py PORT` beside `annulus agent --hooks /annulus` on an exclusive
ring. `POST /` increments the counter named by the X-Key header, and `GET /` reads it.
It listens on COUNTER_HOST, by default 127.0.0.1, and hands its slots over on SIGTERM.
"""

import asyncio
import json
import os
import signal
import socket
import sys
from collections.abc import AsyncIterator
from typing import Annotated

import uvicorn
from annulus.exclusive import ExclusiveMiddleware, Slots, ownership
from fastapi import FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse, StreamingResponse
from starlette.types import Scope

# Handlers and callbacks are all async, so this needs no lock.
counts: dict[int, dict[str, int]] = {}


async def export(slot: int) -> bytes:
    return json.dumps(counts[slot]).encode() if counts.get(slot) else b""


async def import_(slot: int, data: bytes) -> None:
    counts[slot] = json.loads(data)


async def drop(slot: int) -> None:
    counts.pop(slot, None)


def key_of(scope: Scope) -> bytes:
    # Starlette decodes headers as Latin-1, which would hash other keys differently.
    return next((value for name, value in scope["headers"] if name == b"x-key"), b"")


slots = Slots(export=export, import_=import_, drop=drop)
app = FastAPI()
app.add_middleware(
    ExclusiveMiddleware,
    key=lambda scope: key_of(scope) or None,
    slots=slots,
)


Delay = Annotated[int, Header(ge=0, le=30_000)]


async def later(body: str, milliseconds: int) -> AsyncIterator[str]:
    await asyncio.sleep(milliseconds / 1000)
    yield body


@app.get("/")
@app.post("/")
async def count(
    request: Request, x_sleep_ms: Delay = 0, x_stream_ms: Delay = 0
) -> Response:
    key = key_of(request.scope).decode(errors="replace")
    if not key:
        raise HTTPException(400, "the X-Key header is missing")
    owned = ownership()
    await asyncio.sleep(x_sleep_ms / 1000)
    if request.method == "POST":
        slot = counts.setdefault(owned.slot, {})
        slot[key] = slot.get(key, 0) + 1
    reply = {
        "count": counts.get(owned.slot, {}).get(key, 0),
        "port": request.scope["server"][1],
        "generation": str(owned.generation),
        "term": str(owned.term),
    }
    if x_stream_ms:
        return StreamingResponse(later(json.dumps(reply), x_stream_ms))
    return JSONResponse(reply)


class Server(uvicorn.Server):
    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        try:
            await slots.shutdown()
        finally:
            await super().shutdown(sockets)


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].isdecimal():
        sys.exit("usage: counter.py PORT")
    host, port = os.getenv("COUNTER_HOST", "127.0.0.1"), int(sys.argv[1])
    # Uvicorn raises the signal again after its shutdown, which would hide the exit code.
    signal.signal(signal.SIGTERM, lambda *_: None)
    Server(uvicorn.Config(app, host=host, port=port, log_level="warning")).run()
