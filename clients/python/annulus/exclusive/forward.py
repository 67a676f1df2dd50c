"""Forwards a request to the slot's owner, once, streaming both bodies."""

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterable

import h11

from . import asgi
from .asgi import Header, Message, Receive, Scope, Send
from .connections import TRANSPORT_ERRORS, Connection, Pool
from .messages import Node, Routes

MAX_HOPS = 4
# How many seconds an owner that is marked down has to start its response. It may be
# back, and waiting to be marked up.
DOWN_TIMEOUT = 2.0

_HOP_BY_HOP = {
    b"connection",
    b"keep-alive",
    b"proxy-authenticate",
    b"proxy-authorization",
    b"proxy-connection",
    b"te",
    b"transfer-encoding",
    b"upgrade",
}
_STAMP = (b"annulus-generation", b"annulus-epoch", b"annulus-hops")


class Peers:
    """The connections to other services, and the requests forwarded on them."""

    def __init__(self, pool: Pool) -> None:
        self.pool = pool
        # What the server puts before every path.
        self.added_root = b""
        self.running: set[Forwarding] = set()
        self.is_stopped = False

    def see_routes(self, last: Routes, new: Routes) -> None:
        """Fails the requests to a member that is newly down, or was down and has left."""
        for forwarding in self.running:
            name = forwarding.owner.name
            states = last.down.get(name), new.down.get(name)
            if states in ((False, True), (True, None)):
                forwarding.abort("it is marked down")

    def stop(self) -> None:
        """Ends the forwarded connections, which would keep the server from stopping."""
        self.is_stopped = True
        for forwarding in self.running:
            forwarding.stop()


class Forwarding:
    """One request on its way to the owner."""

    def __init__(
        self,
        peers: Peers,
        owner: Node,
        routes: Routes,
        timeout: float | None,
        stop_after: float | None,
    ) -> None:
        self.owner = owner
        self.epoch = (b"annulus-epoch", b"%d" % routes.epoch)
        self._peers, self._routes, self._stop_after = peers, routes, stop_after
        self._timeout = timeout
        if routes.down.get(owner.name):
            self._timeout = min(timeout or math.inf, DOWN_TIMEOUT)
        self._connection: Connection | None = None
        self.aborted = ""

    def abort(self, reason: str) -> None:
        self.aborted = reason
        if self._connection is not None:
            self._connection.close()

    def stop(self) -> None:
        if self._stop_after is not None:
            loop, reason = asyncio.get_running_loop(), "this service is stopping"
            loop.call_later(self._stop_after, self.abort, reason)

    def headers(self, scope: Scope) -> list[Header]:
        # Reading the first message has already answered Expect.
        headers = end_to_end(scope["headers"], b"expect", b"trailer", *_STAMP)
        hops = asgi.number_header(scope, b"annulus-hops", 1)
        stamp = (self._routes.generation, self._routes.epoch, hops + 1)
        headers += [(name, b"%d" % value) for name, value in zip(_STAMP, stamp)]
        names = {name for name, _ in headers}
        if b"host" not in names:
            headers.append((b"host", self.owner.service.encode()))
        codings = (value for name, value in scope["headers"] if name == b"te")
        if any(b"trailers" in value.lower() for value in codings):
            headers.append((b"te", b"trailers"))
        # Named last, so that an owner that trusts its peers ignores the caller's claim.
        caller = (scope.get("client") or ["unknown"])[0].removeprefix("::ffff:")
        headers = _appended(headers, b"x-forwarded-for", caller)
        if b"forwarded" in names:
            node = f'"[{caller}]"' if ":" in caller else caller
            headers = _appended(headers, b"forwarded", f"for={node}")
        return headers

    @contextlib.asynccontextmanager
    async def exchange(
        self, method: str, scope: Scope, headers: list[Header], send: Send
    ) -> AsyncIterator[tuple[Connection, h11.Request] | None]:
        """Yields a connection and the request's head, or None after a refusal."""
        peers, request = self._peers, None
        target = asgi.sent_path(scope, peers.added_root)
        if query := scope.get("query_string"):
            target += b"?" + query
        peers.running.add(self)
        try:
            if peers.is_stopped:
                self.stop()
            try:
                request = h11.Request(method=method, target=target, headers=headers)
                self._connection = await peers.pool.acquire(self.owner.service)
                if self.aborted:
                    raise ConnectionError(self.aborted)
            except h11.LocalProtocolError as error:
                reason = f"cannot forward the request: {error}"
                await asgi.respond(send, 400, reason, [self.epoch])
            except TRANSPORT_ERRORS as error:
                name, request = self.owner.name, None
                reason = f"the owner, {name}, accepted no connection: {error!r}"
                await asgi.refuse(send, reason, [self.epoch])
            yield (self._connection, request) if self._connection and request else None
        finally:
            peers.running.discard(self)
            if self._connection is not None:
                peers.pool.release(self._connection)
                self._connection = None

    async def response(
        self, connection: Connection, send: Send
    ) -> h11.Response | h11.InformationalResponse | None:
        """The head of the owner's response. Without one, it sends 502."""
        try:
            return await asyncio.wait_for(connection.response(), self._timeout)
        except TRANSPORT_ERRORS as error:
            cause = self.aborted or repr(error)
            reason = (
                f"the owner, {self.owner.name}, sent no response ({cause}); the request "
                "may have been applied"
            )
            await asgi.respond(send, 502, reason, [self.epoch])
            return None


async def forward(to: Forwarding, scope: Scope, receive: Receive, send: Send) -> None:
    first = await receive()
    if first["type"] != "http.request":
        return
    headers = to.headers(scope)
    has_length = any(name == b"content-length" for name, _ in headers)
    if not has_length and (first.get("more_body") or first.get("body")):
        headers.append((b"transfer-encoding", b"chunked"))
    async with to.exchange(scope["method"], scope, headers, send) as exchange:
        if exchange is None:
            return
        # The upload runs beside the download, as the owner may respond before it ends.
        upload = asyncio.create_task(_upload(*exchange, first, receive))
        try:
            if response := await to.response(exchange[0], send):
                extensions = scope.get("extensions") or {}
                has_trailers = "http.response.trailers" in extensions
                await relay_response(to, exchange[0], response, send, has_trailers)
        except TRANSPORT_ERRORS:
            # Unless the client has gone, the server now closes the connection, so that
            # the client sees the truncation.
            if not upload.done():
                raise
        finally:
            upload.cancel()


async def relay_response(
    to: Forwarding,
    connection: Connection,
    response: h11.Response | h11.InformationalResponse,
    send: Send,
    may_send_trailers: bool = False,
) -> None:
    # The ASGI server adds its own Date and Server.
    dropped = [b"date", b"server", b"annulus-epoch"]
    has_trailers = may_send_trailers and b"trailer" in dict(response.headers)
    headers = end_to_end(
        response.headers, *dropped, b"" if has_trailers else b"trailer"
    )
    start = {"status": response.status_code, "headers": [*headers, to.epoch]}
    await send({"type": "http.response.start", **start, "trailers": has_trailers})
    while chunk := await connection.read():
        await asgi.send_body(send, chunk, more=True)
    if to.aborted:
        # Otherwise a body without framing would seem complete.
        raise ConnectionAbortedError(to.aborted)
    await asgi.send_body(send, b"")
    if has_trailers:
        await send({"type": "http.response.trailers", "headers": connection.trailers})


def _appended(headers: list[Header], name: bytes, last: str) -> list[Header]:
    values = [value for key, value in headers if key == name]
    others = [field for field in headers if field[0] != name]
    return [*others, (name, b", ".join([*values, last.encode()]))]


def end_to_end(headers: Iterable[Header], *without: bytes) -> list[Header]:
    headers = list(headers)
    dropped = _HOP_BY_HOP.union(without)
    for name, value in headers:
        if name == b"connection":
            dropped.update(token.strip() for token in value.lower().split(b","))
        elif name == b"transfer-encoding":
            dropped.add(b"content-length")
    return [(name, value) for name, value in headers if name not in dropped]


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
