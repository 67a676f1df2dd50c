"""The Python service of test_connections.py, which says what it must do."""

import asyncio
import os
import signal
import socket
import ssl
import sys
from collections.abc import AsyncIterator

import uvicorn
from annulus.exclusive import (
    ExclusiveMiddleware,
    Ownership,
    Slots,
    leaving,
    ownership,
    peek_json,
)
from fastapi import BackgroundTasks, FastAPI, Request, Response, WebSocket
from fastapi.responses import StreamingResponse
from starlette.requests import HTTPConnection
from starlette.types import Scope

CLEAN_UP = 0.3


def seconds(name: str) -> float | None:
    return int(os.environ[name]) / 1000 if name in os.environ else None


async def note(event: str, owned: Ownership, delay: float = 0) -> None:
    await asyncio.sleep(delay)
    print(event, owned.slot, owned.term, flush=True)


async def run(owned: Ownership) -> None:
    await note("run", owned)
    if owned.term == 13:
        raise RuntimeError("an injected failure")
    try:
        await asyncio.Future()
    finally:
        await note("stopped", owned, CLEAN_UP)


async def key(scope: Scope) -> str | None:
    if scope["path"] == "/json":
        return str((await peek_json())["key"])
    return HTTPConnection(scope).headers.get("x-key")


async def wait_if_polite(connection: HTTPConnection) -> None:
    await (leaving() if "x-polite" in connection.headers else asyncio.Event()).wait()


ca = os.getenv("PROBE_CA")
slots = Slots(tls=ssl.create_default_context(cafile=ca) if ca else None)
if "PROBE_WORKER" in os.environ:
    slots = Slots(
        gained=lambda owned: note("gained", owned, CLEAN_UP),
        run=run,
        lost=lambda owned: note("lost", owned),
    )
app = FastAPI()
app.add_middleware(
    ExclusiveMiddleware,
    key=key,
    slots=slots,
    grace=seconds("PROBE_GRACE_MS"),
    forward_timeout=seconds("PROBE_FORWARD_TIMEOUT_MS"),
)


@app.post("/")
@app.post("/json")
async def echo_body(request: Request) -> Response:
    return Response(await request.body() or b"ok")


@app.get("/events")
async def events(request: Request, later: BackgroundTasks) -> Response:
    async def parts() -> AsyncIterator[str]:
        yield "open\n"
        await wait_if_polite(request)
        yield "bye\n"

    later.add_task(note, "ended", ownership(), CLEAN_UP)
    return StreamingResponse(parts())


@app.websocket("/ws")
async def echo(client: WebSocket) -> None:
    async def leave() -> None:
        await wait_if_polite(client)
        await client.close(1012)

    await client.accept()
    closing = asyncio.create_task(leave())
    try:
        while (message := await client.receive())["type"] == "websocket.receive":
            await client.send({**message, "type": "websocket.send"})
    finally:
        closing.cancel()
        await note("ended", ownership(), CLEAN_UP)


class Server(uvicorn.Server):
    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        await slots.shutdown()
        await super().shutdown(sockets)


if os.getenv("PROBE_WORKER") == "alone":
    asyncio.run(slots.serve(int(sys.argv[1])))
else:
    outer = FastAPI()
    outer.mount(os.getenv("PROBE_MOUNT", ""), app)
    signal.signal(signal.SIGTERM, lambda *_: None)
    Server(uvicorn.Config(outer, port=int(sys.argv[1]), log_level="warning")).run()
