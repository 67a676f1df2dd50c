"""Counters that keep every acknowledged increment while their slots move.

Run `python counter.py PORT` beside `annulus agent --hooks /annulus` on an exclusive
ring. `POST /` increments the counter named by the X-Key header, and `GET /` reads it.
"""

import asyncio
import json
import sys
from typing import Annotated

import uvicorn
from annulus.exclusive import ExclusiveMiddleware, Slots, ownership
from fastapi import FastAPI, Header, HTTPException, Request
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


app = FastAPI()
app.add_middleware(
    ExclusiveMiddleware,
    key=lambda scope: key_of(scope) or None,
    slots=Slots(export=export, import_=import_, drop=drop),
)


@app.get("/")
@app.post("/")
async def count(
    request: Request, x_sleep_ms: Annotated[int, Header(ge=0, le=30_000)] = 0
) -> dict[str, object]:
    key = key_of(request.scope).decode(errors="replace")
    if not key:
        raise HTTPException(400, "the X-Key header is missing")
    owned = ownership()
    await asyncio.sleep(x_sleep_ms / 1000)
    if request.method == "POST":
        slot = counts.setdefault(owned.slot, {})
        slot[key] = slot.get(key, 0) + 1
    return {
        "count": counts.get(owned.slot, {}).get(key, 0),
        "port": request.scope["server"][1],
        "generation": str(owned.generation),
        "term": str(owned.term),
    }


if __name__ == "__main__":
    if len(sys.argv) != 2 or not sys.argv[1].isdecimal():
        sys.exit("usage: counter.py PORT")
    uvicorn.run(app, host="127.0.0.1", port=int(sys.argv[1]), log_level="warning")
