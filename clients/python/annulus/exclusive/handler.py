"""Runs an admitted request or WebSocket, and checks ownership before each write."""

import asyncio
from contextvars import ContextVar

from . import asgi
from .asgi import App, Message, Receive, Scope, Send
from .flight import Admission
from .state import State
from .tasks import first_of, to_completion
from .worker import log

current: ContextVar[Admission] = ContextVar("annulus.exclusive.admission")


class Handler:
    def __init__(
        self,
        state: State,
        admission: Admission,
        scope: Scope,
        receive: Receive,
        send: Send,
    ) -> None:
        self._state = state
        self._admission = admission
        self._scope = scope
        self._is_websocket = scope["type"] == "websocket"
        self._server_receive = receive
        self._server_send = send
        # The application sees a client that has gone, and its response is discarded.
        self._disconnected = False
        self._interrupted = False
        self._started = False
        self._complete = False
        self._cut_short = False

    async def run(self, app: App) -> None:
        try:
            running = to_completion(self._run(app))
            if self._admission.grace is None:
                await running
            else:
                await first_of(running, self._admission.closed.wait())
                if self._admission.closed.is_set():
                    await self._disconnect()
        finally:
            self._disconnected = True
        if self._cut_short:
            # The server then closes the connection, so the client sees the truncation.
            raise ConnectionAbortedError(self._lost())

    def _lost(self) -> str:
        slot = self._admission.ownership.slot
        if self._admission.grace is None:
            return f"ownership of slot {slot} ended while the request was running"
        return (
            f"the request outlasted the grace of slot {slot}, or this node lost it or "
            "its lease; the request may have been applied"
        )

    async def _run(self, app: App) -> None:
        current.set(self._admission)
        scope = self._scope
        if self._admission.grace is not None and not self._is_websocket:
            # From 2.4 on, frameworks notice a disconnect only at their next write.
            scope["asgi"] = {**scope.get("asgi", {}), "spec_version": "2.3"}
        try:
            await app(scope, self._receive, self._send)
        except Exception:
            # Frameworks translate the error from `_send` into types of their own.
            if not self._interrupted:
                raise
            log.debug("a discarded response ended with an error", exc_info=True)
        finally:
            self._state.finish(self._admission)

    async def _receive(self) -> Message:
        closed = self._admission.closed
        if not self._disconnected and not closed.is_set():
            if self._admission.grace is None:
                return await self._server_receive()
            message = await first_of(self._server_receive(), closed.wait())
            if isinstance(message, dict):
                return message
        self._interrupted |= closed.is_set()
        if self._is_websocket:
            return {"type": "websocket.disconnect", "code": asgi.SERVICE_RESTART}
        return {"type": "http.disconnect"}

    async def _send(self, message: Message) -> None:
        admission = self._admission
        if not self._disconnected and not admission.revoked and self._state.leased():
            self._started = True
            if admission.grace is None:
                await self._server_send(message)
                return
            # A caller that has stopped reading must not keep the handler from ending.
            sending = self._server_send(message)
            if not await first_of(sending, admission.closed.wait()):
                self._complete |= asgi.is_last(message)
                return
        await self._disconnect()
        if message.get("more_body") or message["type"] == "websocket.send":
            self._interrupted = True
            raise ConnectionAbortedError("the response was discarded")

    async def _disconnect(self) -> None:
        if self._disconnected or self._complete:
            return
        self._disconnected = True
        if not self._started:
            send = asgi.http_send(self._scope, self._server_send)
            await asgi.respond(send, 502, self._lost())
        elif self._is_websocket:
            closing = asgi.close_websocket(self._server_send, asgi.SERVICE_RESTART)
            await first_of(closing, asyncio.sleep(asgi.CLOSE_TIMEOUT))
        else:
            self._cut_short = True
