"""The public API, and the path of an application's request."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from . import asgi, hooks
from .asgi import App, Message, Receive, Scope, Send
from .connections import Pool
from .forward import forward
from .hold import ReadAhead, Ticket
from .messages import Node
from .state import Admission, Callbacks, Ownership, State, log
from .tally import MAX_COST
from .tasks import to_completion

# A sidecar that has not called for this many seconds has stopped.
_SIDECAR_SILENCE = 2.0
_SHUTDOWN_POLL = 0.05

_admission: ContextVar[Admission] = ContextVar("annulus.exclusive.admission")


def ownership() -> Ownership:
    """The slot and fencing token of the current request.

    Works in async and sync handlers, dependencies and background tasks. Raises
    ``LookupError`` anywhere else, including in a request without a key.
    """
    try:
        return _admission.get().ownership
    except LookupError:
        raise LookupError(
            "ownership() needs a request that ExclusiveMiddleware admitted: check that "
            "the middleware is installed and that its key function returned a key"
        ) from None


def set_cost(cost: int) -> None:
    """Sets the load that the balancer counts for the current request, 1 by default.

    Use one unit on all nodes, such as microseconds of CPU time. The last call counts.
    Works where ``ownership`` does, and does nothing elsewhere.
    """
    if not isinstance(cost, int):
        raise TypeError(f"cost must be an integer, found {cost!r:.60}")
    if not 0 <= cost <= MAX_COST:
        raise ValueError(f"cost must be from 0 to {MAX_COST}, found {cost}")
    if admission := _admission.get(None):
        admission.cost = cost


class ShutdownError(RuntimeError):
    """The process still has slots, and stopping it loses their state."""


class Slots:
    """The slots of this process, and the callbacks that move one slot's state.

    ``export(slot)`` returns the state as bytes, or ``b""`` if there is none.
    ``import_(slot, data)`` loads it, after ``drop(slot)`` has deleted the old state.
    ``drop`` is also called for slots without state. An exception fails the hook, which
    the sidecar retries.

    An ``async def`` callback runs on the event loop and must not block it. Any other
    callback runs in a thread. A slot's callbacks never overlap with each other or with
    its requests, so state that is kept by slot needs no lock against them.

    The exception is an async ``export``, which may run while the slot has requests in
    flight. It is safe if the handlers are async too and it reads the state without an
    ``await``. If handlers run in threads, use a plain ``def``: the slot's new requests
    are then held while it runs, and it first waits up to 2 s for those in flight.
    """

    def __init__(
        self,
        *,
        export: Callable[[int], bytes | Awaitable[bytes]] | None = None,
        import_: Callable[[int, bytes], object] | None = None,
        drop: Callable[[int], object] | None = None,
    ) -> None:
        self._callbacks = Callbacks(export, import_, drop)
        for name, callback in vars(self._callbacks).items():
            if callback is not None and not callable(callback):
                raise TypeError(f"{name} must be a function, found {callback!r}")
        self._state = State(self._callbacks)
        self._pool = Pool()

    def served(self) -> dict[int, Ownership]:
        """The slots that are served now: none while the lease is expired.

        Any thread may call this. The result does not delay a handover, so work outside
        a request must pass the fencing token to the store that it writes to.
        """
        state = self._state
        served = state.served.copy()
        return served if state.pid == os.getpid() and state.leased() else {}

    async def shutdown(self, timeout: float = 25.0) -> None:
        """Asks the sidecar to drain this node, and waits for that and the ring's soak.

        Await it on SIGTERM, on the server's event loop, while the server still accepts
        connections. A lifespan handler runs too late for that. Raises ``ShutdownError``
        if slots are left after ``timeout`` seconds, or if the sidecar cannot drain.
        """
        if not timeout >= 0:
            raise ValueError(f"timeout must be 0 or more seconds, found {timeout!r}")
        state, _ = self._in_this_process()
        state.stopping = True
        deadline = time.monotonic() + timeout
        while state.drain_error != "":
            now = time.monotonic()
            is_over = state.drain_error is not None or now >= deadline
            if is_over or now - state.last_lease_call >= _SIDECAR_SILENCE:
                if not (left := state.slots_left()):
                    return
                if is_over:
                    reason = state.drain_error or f"{timeout:g} s have passed"
                    raise ShutdownError(
                        f"{left} slot(s) were not handed over: {reason}"
                    )
            await asyncio.sleep(_SHUTDOWN_POLL)

    def _in_this_process(self) -> tuple[State, Pool]:
        # A forked child is a new instance, without the parent's lease or connections.
        if self._state.pid != os.getpid():
            self._state, self._pool = State(self._callbacks), Pool()
        return self._state, self._pool


class ExclusiveMiddleware:
    """Runs each request on the one process that owns its key's slot.

    ``key`` maps an ASGI scope to the request's key (a string is encoded as UTF-8), or
    to None if the request bypasses the middleware. ``prefix`` is the sidecar's
    ``--hooks`` path. ``hold`` is how many seconds a request may wait for an owner.

    A request is in flight, and delays its slot's handover, until ``app`` returns. That
    includes streamed responses and Starlette's background tasks, but not tasks that the
    handler starts itself. Handlers are never cancelled. A WebSocket with a key is
    refused with 403, because it would block the handover for as long as it is open.

    Needs asyncio, and one process with one event loop for each service address.
    """

    def __init__(
        self,
        app: App,
        *,
        key: Callable[[Scope], str | bytes | None],
        slots: Slots | None = None,
        prefix: str = "/annulus",
        hold: float = 10.0,
    ) -> None:
        if not callable(key):
            raise TypeError(f"key must be a function of the ASGI scope, found {key!r}")
        if not prefix.startswith("/") or not prefix.strip("/"):
            raise ValueError(f"prefix must be a path like '/annulus', found {prefix!r}")
        if not 0 <= hold < math.inf:
            raise ValueError(f"hold must be 0 or more seconds, found {hold!r}")
        self.app = app
        self.slots = slots or Slots()
        self._key = key
        self._prefix = prefix.rstrip("/")
        self._hold = hold

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        kind = scope["type"]
        if kind == "http" and asgi.local_path(scope).startswith(self._prefix + "/"):
            state, pool = self.slots._in_this_process()
            await hooks.serve(state, pool, self._prefix, scope, receive, send)
            return
        key = self._key(scope) if kind in ("http", "websocket") else None
        if key is None:
            await self.app(scope, receive, send)
        elif not isinstance(key, (str, bytes)):
            raise TypeError(f"key must return str, bytes or None, found {key!r:.60}")
        elif kind == "websocket":
            log.warning("refused a WebSocket at %r, as it has a key", scope["path"])
            await receive()
            await send({"type": "websocket.close", "code": 1008})
        else:
            encoded = key.encode() if isinstance(key, str) else key
            await self._route(encoded, scope, receive, send)

    async def _route(
        self, key: bytes, scope: Scope, receive: Receive, send: Send
    ) -> None:
        state, pool = self.slots._in_this_process()
        outcome = None if key in state.lines else _decide(state, key, scope)
        with contextlib.ExitStack() as cleanup:
            if outcome is None or isinstance(outcome, str):
                ticket, body = Ticket(state.lines, key), ReadAhead(receive)
                cleanup.callback(ticket.leave)
                cleanup.callback(body.close)
                receive = body.receive
                outcome = await self._wait(state, key, scope, ticket, body.left)
            if isinstance(outcome, Admission):
                await _Handler(state, outcome, receive, send).run(self.app, scope)
            elif isinstance(outcome, Node):
                await forward(pool, outcome, state.routes, scope, receive, send)
            else:
                await asgi.refuse(send, outcome)

    async def _wait(
        self,
        state: State,
        key: bytes,
        scope: Scope,
        ticket: Ticket,
        left: asyncio.Future[None],
    ) -> Admission | Node | str:
        """Holds a request. A string is the reason to refuse it."""
        deadline = time.monotonic() + self._hold
        reason = "earlier requests for the key are held"
        while not left.done():
            if ticket.first.done():
                outcome = _decide(state, key, scope)
                if not isinstance(outcome, str):
                    ticket.begin()
                    return outcome
                reason, ticket.line.blocked = outcome, True
            remaining = deadline - time.monotonic()
            if remaining <= 0:
                return f"{reason} (waited {self._hold:g} s)"
            turn = [] if ticket.first.done() else [ticket.first]
            await state.changed(remaining, left, *turn)
        return "the caller has left"


def _decide(state: State, key: bytes, scope: Scope) -> Admission | Node | str:
    """Admits a request, names its owner, or says why it must wait."""
    if state.identity is None:
        return "no sidecar has attached to this service"
    if admission := state.admit(slot := state.identity.slot(key)):
        return admission
    if slot in state.served and state.leased():
        return f"slot {slot} is being exported"
    if _sender_version(scope) > state.routes.version:
        return "the request's epoch is newer than this node's routes"
    if owner := state.other_owner(slot):
        return owner
    if state.leased():
        return f"slot {slot} is being handed over, or has no owner yet"
    return "this node's lease has expired"


def _sender_version(scope: Scope) -> tuple[int, int]:
    generation = asgi.number_header(scope, b"annulus-generation", 0)
    return generation, asgi.number_header(scope, b"annulus-epoch", 0)


class _Handler:
    """Runs an admitted request, and checks ownership again before each write."""

    def __init__(
        self, state: State, admission: Admission, receive: Receive, send: Send
    ) -> None:
        self._state = state
        self._admission = admission
        self._server_receive = receive
        self._server_send = send
        # The application sees a client that has gone, and its response is discarded.
        self._disconnected = False
        self._interrupted = False
        self._started = False
        self._cut_short = False

    async def run(self, app: App, scope: Scope) -> None:
        try:
            await to_completion(self._run(app, scope))
        finally:
            self._disconnected = True
        if self._cut_short:
            # The server then closes the connection, so the client sees the truncation.
            raise ConnectionAbortedError(self._lost())

    def _lost(self) -> str:
        slot = self._admission.ownership.slot
        return f"ownership of slot {slot} ended while the request was running"

    async def _run(self, app: App, scope: Scope) -> None:
        _admission.set(self._admission)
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
        if self._disconnected:
            return {"type": "http.disconnect"}
        return await self._server_receive()

    async def _send(self, message: Message) -> None:
        if not self._disconnected:
            if not self._admission.revoked and self._state.leased():
                self._started = True
                await self._server_send(message)
                return
            self._disconnected, self._cut_short = True, self._started
            if not self._started:
                await asgi.respond(self._server_send, 502, self._lost())
        if message.get("more_body"):
            self._interrupted = True
            raise ConnectionAbortedError("the response was discarded")
