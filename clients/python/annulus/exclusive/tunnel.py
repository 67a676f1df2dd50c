"""Forwards a WebSocket to the slot's owner. ASGI passes messages, and not bytes."""

import asyncio
import contextlib
from typing import Any

import h11
from wsproto import ConnectionType, events
from wsproto.connection import Connection as Framing
from wsproto.connection import ConnectionState
from wsproto.utilities import generate_nonce

from . import asgi
from .asgi import Header, Message, Receive, Scope, Send
from .connections import TRANSPORT_ERRORS, Connection
from .forward import Forwarding, end_to_end, relay_response
from .tasks import first_of

# These codes report that no close frame arrived, and must not be sent in one.
_NO_STATUS, _BROKEN = 1005, 1006
_PER_HOP = (
    b"sec-websocket-accept",
    b"sec-websocket-extensions",
    b"sec-websocket-key",
    b"sec-websocket-version",
)


async def tunnel(to: Forwarding, scope: Scope, receive: Receive, send: Send) -> None:
    if (await receive())["type"] != "websocket.connect":
        return
    headers: list[Header] = [
        *(field for field in to.headers(scope) if field[0] not in _PER_HOP),
        (b"connection", b"Upgrade"),
        (b"upgrade", b"websocket"),
        (b"sec-websocket-key", generate_nonce()),
        (b"sec-websocket-version", b"13"),
    ]
    deny = asgi.http_send(scope, send)
    async with to.exchange("GET", scope, headers, deny) as exchange:
        if exchange is None:
            return
        connection, request = exchange
        with contextlib.suppress(OSError):
            await connection.send(request, h11.EndOfMessage())
        if (response := await to.response(connection, deny)) is None:
            return
        if response.status_code != 101:
            await relay_response(to, connection, response, deny)
            return
        name = b"sec-websocket-protocol"
        protocol = dict(response.headers).get(name, b"").decode("latin-1")
        kept = end_to_end(response.headers, name, b"date", b"server", *_PER_HOP)
        accept = {"subprotocol": protocol or None, "headers": kept}
        await send({"type": "websocket.accept", **accept})
        relay = _Relay(connection, receive, send)
        # The caller reconnects after a broken connection, as after a handover.
        with contextlib.suppress(*TRANSPORT_ERRORS):
            await first_of(relay.to_caller(), relay.to_owner())
        await relay.close_caller(asgi.SERVICE_RESTART)


class _Relay:
    def __init__(self, connection: Connection, receive: Receive, send: Send) -> None:
        self._connection, self._receive, self._send = connection, receive, send
        self._framing = Framing(ConnectionType.CLIENT)
        self._is_closed = False

    async def close_caller(self, code: int, reason: str = "") -> None:
        if not self._is_closed:
            self._is_closed = True
            await asgi.close_websocket(self._send, code, reason)

    async def _write(self, event: events.Event) -> None:
        # After a failed write, the owner's last messages may still be readable.
        with contextlib.suppress(OSError):
            await self._connection.write(self._framing.send(event))

    async def to_owner(self) -> None:
        while (message := await self._receive())["type"] == "websocket.receive":
            if self._framing.state is ConnectionState.OPEN:
                text = message.get("text")
                await self._write(
                    events.BytesMessage(message.get("bytes") or b"")
                    if text is None
                    else events.TextMessage(text)
                )
        self._is_closed = True
        code = message.get("code", _NO_STATUS)
        if code != _BROKEN and self._framing.state is ConnectionState.OPEN:
            await self._write(events.CloseConnection(code, message.get("reason")))
            # Closing with unread data could discard that frame.
            await asyncio.sleep(asgi.CLOSE_TIMEOUT)

    async def to_caller(self) -> None:
        parts: list[Any] = []
        while data := await self._connection.read_upgraded():
            self._framing.receive_data(data)
            for event in self._framing.events():
                if isinstance(event, events.CloseConnection):
                    if self._framing.state is ConnectionState.REMOTE_CLOSING:
                        await self._write(event.response())
                    code = 1000 if event.code == _NO_STATUS else int(event.code)
                    await self.close_caller(code, event.reason or "")
                    return
                if self._framing.state is not ConnectionState.OPEN and self._is_closed:
                    continue
                if isinstance(event, events.Ping):
                    if self._framing.state is ConnectionState.OPEN:
                        await self._write(event.response())
                elif isinstance(event, events.Message):
                    parts.append(event.data)
                    if event.message_finished:
                        await self._send(_joined(parts))
                        parts.clear()


def _joined(parts: list[Any]) -> Message:
    if isinstance(parts[0], str):
        return {"type": "websocket.send", "text": "".join(parts)}
    return {"type": "websocket.send", "bytes": b"".join(parts)}
