"""The public API, and the path of an application's request."""

import asyncio
import contextlib
import functools
import inspect
import math
import os
import signal
import ssl
import time
from collections.abc import Awaitable, Callable

from . import asgi, handler, hooks, peek
from .asgi import App, Receive, Scope, Send
from .connections import Pool
from .flight import Admission, Ownership
from .forward import MAX_HOPS, Forwarding, Peers, forward
from .hold import ReadAhead, Ticket
from .messages import HookError, Node
from .server import serve_call
from .state import Callbacks, State
from .stop import STOP_TIMEOUT, Stop, is_long_lived
from .tally import MAX_COST
from .tasks import is_async
from .worker import Work, log

# A sidecar that has not called for this many seconds has stopped.
_SIDECAR_SILENCE = 2.0
_SHUTDOWN_POLL = 0.05


def ownership() -> Ownership:
    """The slot and fencing token of the current request.

    Works in async and sync handlers, dependencies and background tasks. Raises
    ``LookupError`` anywhere else, including in a request without a key.
    """
    return _admitted("ownership").ownership


def leaving() -> asyncio.Event:
    """Is set when the request's slot begins to move, or this node loses it or its lease.

    A handler that may run for long should then finish, or close its WebSocket with code
    1012. Works where ``ownership`` does. A thread may only call its ``is_set``.
    """
    return _admitted("leaving").leaving


def _admitted(caller: str) -> Admission:
    if admission := handler.current.get(None):
        return admission
    raise LookupError(
        f"{caller}() needs a request that ExclusiveMiddleware admitted: check that "
        "the middleware is installed and that its key function returned a key"
    )


def set_cost(cost: int) -> None:
    """Sets the load that the balancer counts for the current request, 1 by default.

    Use one unit on all nodes, such as microseconds of CPU time. The last call counts.
    Works where ``ownership`` does, and does nothing elsewhere.
    """
    if not isinstance(cost, int):
        raise TypeError(f"cost must be an integer, found {cost!r:.60}")
    if not 0 <= cost <= MAX_COST:
        raise ValueError(f"cost must be from 0 to {MAX_COST}, found {cost}")
    if admission := handler.current.get(None):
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
    are then held while it runs. A slot that stays busy is copied only in its handover.

    ``gained``, ``run`` and ``lost`` get a slot's ``Ownership``. They never overlap for
    one slot, and a handover waits for them. The slot's requests wait until ``gained``
    has succeeded. ``run`` must be an ``async def``. It is cancelled when the slot begins
    to move or the lease is lost, and starts again if the move is aborted. After an
    exception, either is called again in 1 s. ``lost`` follows each successful
    ``gained``: before the export in a handover, and at once if the lease is lost.

    ``tls`` is for forwarding and transfers. A peer's certificate must name the host of
    its address. Without ``tls``, a transfer from another host needs
    ``ANNULUS_INSECURE_SECRETS=1``.
    """

    def __init__(
        self,
        *,
        export: Callable[[int], bytes | Awaitable[bytes]] | None = None,
        import_: Callable[[int, bytes], object] | None = None,
        drop: Callable[[int], object] | None = None,
        gained: Callable[[Ownership], object] | None = None,
        run: Callable[[Ownership], Awaitable[object]] | None = None,
        lost: Callable[[Ownership], object] | None = None,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._callbacks, work = (
            Callbacks(export, import_, drop),
            Work(gained, run, lost),
        )
        for name, callback in (vars(self._callbacks) | vars(work)).items():
            if callback is not None and not callable(callback):
                raise TypeError(f"{name} must be a function, found {callback!r}")
        if run is not None and not is_async(run):
            raise TypeError("run must be an async def, so that it can be cancelled")
        if not isinstance(tls, (ssl.SSLContext, type(None))):
            raise TypeError(f"tls must be an ssl.SSLContext, found {tls!r}")
        self._work, self._tls = work if gained or run or lost else None, tls
        self._reset()

    def _reset(self) -> None:
        self._state = State(self._callbacks, self._work, self._tls is not None)
        self._peers = Peers(Pool(self._tls))

    def served(self) -> dict[int, Ownership]:
        """The slots that are served now: none while the lease is expired.

        Any thread may call this. The result does not delay a handover, so work outside
        a request must pass the fencing token to the store that it writes to.
        """
        state = self._state
        served = state.served.copy()
        return served if state.pid == os.getpid() and state.leased() else {}

    async def shutdown(self, timeout: float = STOP_TIMEOUT) -> None:
        """Asks the sidecar to drain this node, and waits for that and the ring's soak.

        Await it on SIGTERM, on the server's event loop, while the server still accepts
        connections. A lifespan handler runs too late for that. Raises ``ShutdownError``
        if slots are left after ``timeout`` seconds, or if the sidecar cannot drain.

        After 60% of ``timeout``, slots move without waiting for the requests that
        ignore ``leaving``.
        """
        if not timeout >= 0:
            raise ValueError(f"timeout must be 0 or more seconds, found {timeout!r}")
        state, peers = self._in_this_process()
        try:
            await self._hand_over(state, timeout)
        finally:
            peers.stop()

    async def serve(
        self, port: int, host: str = "127.0.0.1", *, prefix: str = "/annulus"
    ) -> None:
        """Serves the hooks of a worker that has no web server.

        On SIGTERM or SIGINT, it calls ``shutdown`` and returns.
        """

        async def not_found(scope: Scope, receive: Receive, send: Send) -> None:
            await asgi.respond(send, 404, "this service has only hooks")

        app = ExclusiveMiddleware(
            not_found, key=lambda _: None, slots=self, prefix=prefix
        )
        loop, stopped = asyncio.get_running_loop(), asyncio.Event()
        accept = functools.partial(serve_call, app)
        with contextlib.closing(await asyncio.start_server(accept, host, port)):
            # A second signal ends the process.
            with contextlib.ExitStack() as handlers:
                for number in signal.SIGTERM, signal.SIGINT:
                    loop.add_signal_handler(number, stopped.set)
                    handlers.callback(loop.remove_signal_handler, number)
                await stopped.wait()
            await self.shutdown()

    async def _hand_over(self, state: State, timeout: float) -> None:
        stop = state.stop = Stop(time.monotonic(), timeout)
        state.notify()
        deadline = time.monotonic() + timeout
        while state.drain_error != "":
            now = time.monotonic()
            is_over = state.drain_error is not None or now >= deadline
            is_silent = now - state.last_lease_call >= _SIDECAR_SILENCE
            if is_over or is_silent:
                if not (left := state.slots_left()):
                    return
                if is_over:
                    reason = state.drain_error or f"{timeout:g} s have passed"
                    reason += ", and the sidecar has stopped calling" * is_silent
                    raise ShutdownError(
                        f"{left} slot(s) were not handed over: {reason}"
                    )
            if stop.is_late(now):
                state.abandon_requests()
            await asyncio.sleep(_SHUTDOWN_POLL)

    def _in_this_process(self) -> tuple[State, Peers]:
        # A forked child is a new instance, without the parent's lease or connections.
        if self._state.pid != os.getpid():
            self._reset()
        return self._state, self._peers


class ExclusiveMiddleware:
    """Runs each request on the one process that owns its key's slot.

    ``key`` maps an ASGI scope to the request's key (a string is encoded as UTF-8), or
    to None if the request bypasses the middleware. An async one may use ``peek_json``.
    ``prefix`` is the sidecar's ``--hooks`` path. ``hold`` is how many seconds a request
    may wait for an owner, and ``forward_timeout`` for that owner's response to start.

    A request is in flight, and delays its slot's handover, until ``app`` returns. That
    includes streamed responses and Starlette's background tasks, but not tasks that the
    handler starts itself. Handlers are never cancelled.

    With ``grace``, WebSockets are routed by key, and a request or WebSocket is closed
    that many seconds after ``leaving`` was set, or at once if the slot or the lease is
    lost. Its handler then sees a client that has gone. Without ``grace``, a WebSocket
    with a key is refused with 403.

    The hooks require the secret in ``ANNULUS_HOOK_SECRET``, and refuse every call if
    that is not set.

    Needs asyncio, and one process with one event loop for each service address.
    """

    def __init__(
        self,
        app: App,
        *,
        key: Callable[[Scope], str | bytes | None | Awaitable[str | bytes | None]],
        slots: Slots | None = None,
        prefix: str = "/annulus",
        hold: float = 10.0,
        grace: float | None = None,
        forward_timeout: float | None = None,
    ) -> None:
        if not callable(key):
            raise TypeError(f"key must be a function of the ASGI scope, found {key!r}")
        if not prefix.startswith("/") or not prefix.strip("/"):
            raise ValueError(f"prefix must be a path like '/annulus', found {prefix!r}")
        times = {"hold": hold, "grace": grace, "forward_timeout": forward_timeout}
        for name, seconds in times.items():
            if isinstance(seconds, (bool, str)):
                raise TypeError(
                    f"{name} must be a number of seconds, found {seconds!r}"
                )
            if seconds is not None and not 0 <= seconds < math.inf:
                raise ValueError(f"{name} must be 0 or more seconds, found {seconds!r}")
        if grace is not None:
            # Only this needs wsproto, which programs of earlier releases may lack.
            from .tunnel import tunnel

            self._tunnel = tunnel
        self.app = app
        self.slots = slots or Slots()
        self._key = key
        self._prefix = prefix.rstrip("/")
        self._hold = hold
        self._grace = grace
        self._forward_timeout = forward_timeout or None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        kind = scope["type"]
        if kind == "http" and asgi.local_path(scope).startswith(self._prefix + "/"):
            state, peers = self.slots._in_this_process()
            await hooks.serve(state, peers, self._prefix, scope, receive, send)
            return
        key = self._key(scope) if kind in ("http", "websocket") else None
        if inspect.isawaitable(key):
            body = peek.Peek(receive)
            receive, token = body.receive, peek.current.set(body)
            try:
                key = await key
            except HookError as error:
                await asgi.respond(
                    asgi.http_send(scope, send), error.status, str(error)
                )
                return
            finally:
                peek.current.reset(token)
        if key is None:
            await self.app(scope, receive, send)
        elif not isinstance(key, (str, bytes)):
            raise TypeError(f"key must return str, bytes or None, found {key!r:.60}")
        elif kind == "websocket" and self._grace is None:
            log.warning(
                "refused a WebSocket at %r: set the middleware's grace to route it",
                scope["path"],
            )
            await receive()
            await send({"type": "websocket.close", "code": 1008})
        else:
            encoded = key.encode() if isinstance(key, str) else key
            await self._route(encoded, scope, receive, send)

    async def _route(
        self, key: bytes, scope: Scope, receive: Receive, send: Send
    ) -> None:
        state, peers = self.slots._in_this_process()
        is_held = key in state.lines
        outcome = None if is_held else _decide(state, key, scope, self._grace)
        with contextlib.ExitStack() as cleanup:
            if outcome is None or isinstance(outcome, str):
                ticket, body = Ticket(state.lines, key), ReadAhead(receive)
                cleanup.callback(ticket.leave)
                cleanup.callback(body.close)
                receive = body.receive
                outcome = await self._wait(state, key, scope, ticket, body.left)
            if isinstance(outcome, Admission):
                await handler.Handler(state, outcome, scope, receive, send).run(
                    self.app
                )
            elif isinstance(outcome, str):
                await asgi.refuse(asgi.http_send(scope, send), outcome)
            else:
                is_http = scope["type"] == "http"
                limits = self._forward_timeout, self._grace if is_http else 0
                to = Forwarding(peers, outcome, state.routes, *limits)
                if (hops := asgi.number_header(scope, b"annulus-hops", 1)) < MAX_HOPS:
                    await (forward if is_http else self._tunnel)(
                        to, scope, receive, send
                    )
                    return
                reason = f"the request has not reached its owner after {hops} hops"
                await asgi.refuse(asgi.http_send(scope, send), reason, [to.epoch])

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
                outcome = _decide(state, key, scope, self._grace)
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


def _decide(
    state: State, key: bytes, scope: Scope, grace: float | None
) -> Admission | Node | str:
    """Admits a request, names its owner, or says why it must wait."""
    if state.identity is None:
        return "no sidecar has attached to this service"
    if admission := state.admit(slot := state.identity.slot(key), grace):
        if grace is not None and not is_long_lived(scope):
            admission.began = time.monotonic()
        return admission
    if slot in state.served and state.leased():
        return f"slot {slot} is being exported, or its gained has not succeeded"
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
