"""Forwards a request to the slot's owner, once, streaming both bodies."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable

import h11

from . import asgi
from .asgi import Header, Message, Receive, Scope, Send
from .connections import TRANSPORT_ERRORS, Connection, Pool
from .messages import Node, Routes

MAX_HOPS = 4

_HOP_BY_HOP = {
    b"connection",
    b"keep-alive",
    b"proxy-authenticate",
    b"proxy-authorization",
    b"proxy-connection",
    b"te",
    b"trailer",
    b"transfer-encoding",
    b"upgrade",
}
_STAMP = (b"annulus-generation", b"annulus-epoch", b"annulus-hops")


async def forward(
    pool: Pool, owner: Node, routes: Routes, scope: Scope, receive: Receive, send: Send
) -> None:
    epoch = (b"annulus-epoch", b"%d" % routes.epoch)
    hops = asgi.number_header(scope, b"annulus-hops", 1)
    if hops >= MAX_HOPS:
        reason = f"the request has not reached its owner after {hops} hops"
        await asgi.refuse(send, reason, [epoch])
        return
    first = await receive()
    if first["type"] != "http.request":
        return
    stamp = (routes.generation, routes.epoch, hops + 1)
    try:
        request = _request(scope, first, owner, stamp)
    except h11.LocalProtocolError as error:
        await asgi.respond(send, 400, f"cannot forward the request: {error}", [epoch])
        return
    try:
        connection = await pool.acquire(owner.service)
    except TRANSPORT_ERRORS as error:
        reason = f"the owner, {owner.name}, accepted no connection: {error!r}"
        await asgi.refuse(send, reason, [epoch])
        return

    # The upload runs beside the download, as the owner may respond before it ends.
    upload = asyncio.create_task(_upload(connection, request, first, receive))
    try:
        try:
            response = await connection.response()
        except TRANSPORT_ERRORS as error:
            reason = f"the owner, {owner.name}, sent no response: {error!r}"
            await asgi.respond(send, 502, reason, [epoch])
            return
        # The ASGI server adds its own Date and Server.
        headers = _end_to_end(response.headers, b"date", b"server", b"annulus-epoch")
        await asgi.start_response(send, response.status_code, [*headers, epoch])
        try:
            while chunk := await connection.read():
                await asgi.send_body(send, chunk, more=True)
        except TRANSPORT_ERRORS:
            if upload.done():  # The client has gone.
                return
            # The server then closes the connection, so the client sees the truncation.
            raise
    finally:
        upload.cancel()
        pool.release(connection)
    await asgi.send_body(send, b"")


def _end_to_end(headers: Iterable[Header], *without: bytes) -> list[Header]:
    headers = list(headers)
    dropped = _HOP_BY_HOP.union(without)
    for name, value in headers:
        if name == b"connection":
            dropped.update(token.strip() for token in value.lower().split(b","))
        elif name == b"transfer-encoding":
            dropped.add(b"content-length")
    return [(name, value) for name, value in headers if name not in dropped]


def _request(
    scope: Scope, first: Message, owner: Node, stamp: tuple[int, int, int]
) -> h11.Request:
    # Reading the first message has already answered Expect.
    headers = _end_to_end(scope["headers"], b"expect", *_STAMP)
    names = {name for name, _ in headers}
    headers += [(name, b"%d" % value) for name, value in zip(_STAMP, stamp)]
    if b"host" not in names:
        headers.append((b"host", owner.service.encode()))
    if b"content-length" not in names and (first.get("more_body") or first.get("body")):
        headers.append((b"transfer-encoding", b"chunked"))
    target = asgi.request_target(scope)
    return h11.Request(method=scope["method"], target=target, headers=headers)


async def _upload(
    connection: Connection, request: h11.Request, message: Message, receive: Receive
) -> None:
    """Sends the request, and closes the connection once the client has gone."""
    events: list[h11.Event] = [request]
    try:
        # After a failed write, the owner's response may still be readable.
        with contextlib.suppress(OSError):
            while message["type"] == "http.request":
                more = message.get("more_body", False)
                # An empty chunk would end a chunked body.
                if message.get("body"):
                    events.append(h11.Data(data=message["body"]))
                if not more:
                    await connection.send(*events, h11.EndOfMessage())
                    break
                await connection.send(*events)
                events.clear()
                message = await receive()
        while message["type"] == "http.request":
            message = await receive()
    except h11.LocalProtocolError:
        pass
    connection.close()
