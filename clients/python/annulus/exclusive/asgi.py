"""ASGI types, and small functions on scopes and responses."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, MutableMapping
from typing import Any
from urllib.parse import quote

Scope = MutableMapping[str, Any]
Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Scope, Receive, Send], Awaitable[None]]
Header = tuple[bytes, bytes]


def local_path(scope: Scope) -> str:
    """The decoded path, without the root path that the server put before it."""
    path: str = scope["path"]
    root = scope.get("root_path", "")
    return path[len(root) :] if path.startswith(root + "/") else path


def request_target(scope: Scope) -> bytes:
    """The path and query as the client sent them."""
    path: bytes = scope.get("raw_path") or quote(scope["path"]).encode()
    root = scope.get("root_path", "").encode()
    if path.startswith(root + b"/"):
        path = path[len(root) :]
    query: bytes = scope.get("query_string", b"")
    return path + b"?" + query if query else path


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
