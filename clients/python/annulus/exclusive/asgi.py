"""ASGI types, and small functions on scopes and responses."""

import contextlib
from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any
from urllib.parse import quote

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Header = tuple[bytes, bytes]

SERVICE_RESTART = 1012
# How many seconds a WebSocket's close frame may take.
CLOSE_TIMEOUT = 1.0


def local_path(scope: Scope) -> str:
    """The decoded path, without the root path that the server put before it."""
    path: str = scope["path"]
    root = scope.get("root_path", "")
    return path[len(root) :] if path.startswith(root + "/") else path


def added_root(scope: Scope) -> bytes:
    """What the server puts before every path, judging by a call to a hook.

    Uvicorn adds its root path. Other servers, and mounts, leave the path as it was sent.
    """
    root: str = scope.get("app_root_path", scope.get("root_path", ""))
    return root.encode() if scope["path"].startswith(root + "/") else b""


def sent_path(scope: Scope, added: bytes) -> bytes:
    """The path as the client sent it."""
    path: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
    return path.removeprefix(added)


def number_header(scope: Scope, name: bytes, default: int) -> int:
    """An unsigned 64-bit header, or ``default`` if it is missing or malformed."""
    value = next((value for key, value in scope["headers"] if key == name), b"")
    if value.isdigit() and len(value) <= 20 and int(value) < 1 << 64:
        return int(value)
    return default


async def start_response(send: Send, status: int, headers: Iterable[Header]) -> None:
    await send({"type": "http.response.start", "status": status, "headers": [*headers]})


async def send_body(send: Send, body: bytes, more: bool = False) -> None:
    await send({"type": "http.response.body", "body": body, "more_body": more})


async def respond(
    send: Send,
    status: int,
    text: str,
    headers: Iterable[Header] = (),
    content_type: bytes = b"text/plain; charset=utf-8",
) -> None:
    body = text.encode(errors="replace")
    length = (b"content-length", b"%d" % len(body))
    await start_response(
        send, status, [(b"content-type", content_type), length, *headers]
    )
    await send_body(send, body)


async def refuse(send: Send, reason: str, headers: Iterable[Header] = ()) -> None:
    """Tells the client that the request was not applied and may be retried."""
    refused = [(b"annulus-refused", b"unavailable"), (b"retry-after", b"1")]
    await respond(send, 503, reason, [*refused, *headers])


def is_last(message: Message) -> bool:
    """Whether the application's message completes its response."""
    if message["type"].endswith("http.response.body"):
        return not message.get("more_body")
    return message["type"] in ("websocket.close", "http.response.pathsend")


def http_send(scope: Scope, send: Send) -> Send:
    """Sends an HTTP response, also in place of a WebSocket's handshake."""
    if scope["type"] == "http":
        return send

    async def deny(message: Message) -> None:
        if "websocket.http.response" in (scope.get("extensions") or {}):
            await send({**message, "type": f"websocket.{message['type']}"})
        elif message["type"] == "http.response.start":
            await send({"type": "websocket.close"})

    return deny


async def close_websocket(send: Send, code: int, reason: str = "") -> None:
    # Servers raise either error if the client has already closed it.
    with contextlib.suppress(OSError, RuntimeError):
        await send({"type": "websocket.close", "code": code, "reason": reason})
