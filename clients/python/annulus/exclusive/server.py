"""Serves the hooks of a process that has no web server, one call per connection."""

import asyncio
import contextlib
from urllib.parse import unquote

import h11

from .asgi import App, Message
from .connections import READ_SIZE, TRANSPORT_ERRORS

_READ_TIMEOUT = 10.0


async def serve_call(
    app: App, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> None:
    http = h11.Connection(h11.SERVER)

    async def next_event() -> object:
        while (event := http.next_event()) is h11.NEED_DATA:
            data = await asyncio.wait_for(reader.read(READ_SIZE), _READ_TIMEOUT)
            http.receive_data(data)
        return event

    async def receive() -> Message:
        event = await next_event()
        body = event.data if isinstance(event, h11.Data) else b""
        return {"type": "http.request", "body": body, "more_body": bool(body)}

    async def send(message: Message) -> None:
        events: list[h11.Event]
        if message["type"] == "http.response.start":
            headers = [*message["headers"], (b"connection", b"close")]
            events = [h11.Response(status_code=message["status"], headers=headers)]
        else:
            events = [h11.Data(data=message["body"])] if message["body"] else []
            events += [] if message["more_body"] else [h11.EndOfMessage()]
        writer.write(b"".join(http.send(event) or b"" for event in events))
        await writer.drain()

    with contextlib.closing(writer), contextlib.suppress(*TRANSPORT_ERRORS):
        if isinstance(request := await next_event(), h11.Request):
            path = request.target.partition(b"?")[0]
            scope = {
                "type": "http",
                "method": request.method.decode(),
                "path": unquote(path.decode()),
                "raw_path": path,
                "headers": list(request.headers),
            }
            await app(scope, receive, send)
