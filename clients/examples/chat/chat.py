"""Chat rooms that move between nodes with their history. Usage: chat.py PORT"""

import asyncio
import json
import signal
import socket
import sys
from collections import defaultdict
from contextlib import suppress
from pathlib import Path
from typing import Annotated

import uvicorn
from annulus.exclusive import ExclusiveMiddleware, Slots, leaving, ownership
from fastapi import FastAPI, Query, WebSocket, WebSocketDisconnect
from fastapi.responses import FileResponse
from starlette.requests import HTTPConnection

# Each room's history, by slot. Handlers and callbacks are async, so it needs no lock.
histories: dict[int, dict[str, list[dict[str, object]]]] = {}
# For each connection of a room, an event that wakes its writer.
members: dict[str, set[asyncio.Event]] = defaultdict(set)


async def export(slot: int) -> bytes:
    return json.dumps(histories[slot]).encode() if slot in histories else b""


async def import_(slot: int, data: bytes) -> None:
    histories[slot] = json.loads(data)


async def drop(slot: int) -> None:
    histories.pop(slot, None)


slots = Slots(export=export, import_=import_, drop=drop)
app = FastAPI()
app.add_middleware(
    ExclusiveMiddleware,
    key=lambda scope: HTTPConnection(scope).query_params.get("room"),
    slots=slots,
    grace=2.0,
)


@app.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.websocket("/ws")
async def chat(
    client: WebSocket, room: str, after: Annotated[int, Query(ge=0)]
) -> None:
    owned, wake = ownership(), asyncio.Event()
    history = histories.setdefault(owned.slot, {}).setdefault(room, [])

    async def read() -> None:
        async for sent in client.iter_json():
            if all(old["id"] != str(sent["id"]) for old in history):
                message = {"id": str(sent["id"]), "text": str(sent["text"])}
                history.append({**message, "term": owned.term})
                for member in members[room]:
                    member.set()

    async def write(count: int) -> None:
        while True:
            wake.clear()
            while count < len(history):
                await client.send_json(history[count])
                count += 1
            await wake.wait()

    await client.accept()
    members[room].add(wake)
    tasks = [*map(asyncio.ensure_future, (read(), write(after), leaving().wait()))]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    members[room].remove(wake)
    for task in tasks:
        task.cancel()
    # The handover waits for this handler, so its tasks must have ended when it returns.
    await asyncio.gather(*tasks, return_exceptions=True)
    with suppress(RuntimeError, WebSocketDisconnect):
        await client.close(1012 if leaving().is_set() else 1008)


class Server(uvicorn.Server):
    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        try:
            await slots.shutdown()
        finally:
            await super().shutdown(sockets)


if __name__ == "__main__":
    # Uvicorn raises the signal again after its shutdown, which would hide the exit code.
    signal.signal(signal.SIGTERM, lambda *_: None)
    Server(uvicorn.Config(app, port=int(sys.argv[1]), log_level="warning")).run()
