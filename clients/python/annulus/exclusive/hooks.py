"""Serves the hook protocol of docs/services/hooks.md."""

import json
import math
import time

from . import asgi, transfer
from .connections import Pool
from .flight import Ownership
from .forward import Peers
from .messages import (
    Fields,
    HookError,
    Identity,
    Node,
    Routes,
    decimal,
    integer,
    optional_text,
    text,
)
from .state import State, now_ms
from .stop import Stop

MAX_BODY = 8 << 20
MAX_SLOTS = 1024
MAX_REASON = 200

_ON_SLOTS = ("prepare", "release", "catch_up", "gained", "lost")
_NAMES = ("attach", "lease", "routes", "export", *_ON_SLOTS)


async def serve(
    state: State,
    peers: Peers,
    prefix: str,
    scope: asgi.Scope,
    receive: asgi.Receive,
    send: asgi.Send,
) -> None:
    name = asgi.local_path(scope)[len(prefix) + 1 :]
    try:
        sent = state.secrets.check(scope)
        if name not in _NAMES:
            raise HookError(404, f"unknown hook {name!r:.60}")
        if scope["method"] != "POST":
            await asgi.respond(send, 405, "hooks use POST", [(b"allow", b"POST")])
            return
        body = Fields.parse(await _read_body(receive))
        result: dict[str, object] = {}
        if name == "export":
            await transfer.serve_export(state, body, send)
            return
        if name == "lease":
            result = _lease(state, body)
        elif name == "routes":
            last, peers.added_root = state.routes, asgi.added_root(scope)
            state.update_routes(Routes.parse(body))
            peers.see_routes(last, state.routes)
        elif name == "attach":
            result = await _attach(state, body)
        else:
            # A mounted application's peers need the whole path.
            path = asgi.sent_path(scope, asgi.added_root(scope)).rpartition(b"/")[0]
            hooks = transfer.Hooks(path, sent)
            result = await _on_slots(state, peers.pool, hooks, name, body)
    except HookError as error:
        reason = str(error).encode(errors="replace")[:MAX_REASON]
        await asgi.respond(send, error.status, reason.decode(errors="ignore"))
        return
    await asgi.respond(send, 200, json.dumps(result), content_type=b"application/json")


async def _read_body(receive: asgi.Receive) -> bytes:
    body = bytearray()
    while True:
        message = await receive()
        if message["type"] != "http.request":
            raise HookError(400, "the body is incomplete")
        body += message.get("body", b"")
        if len(body) > MAX_BODY:
            raise HookError(400, f"the body is larger than {MAX_BODY >> 20} MiB")
        if not message.get("more_body"):
            return bytes(body)


def _lease(state: State, body: Fields) -> dict[str, object]:
    now = now_ms()
    if body.get("instance", optional_text) == state.instance:
        # This instance cannot have asked at a time that is still to come.
        asked = integer("asked_ms", body.raw.get("asked_ms"), now + 1)
        state.extend_lease(asked + body.get("lease_ms", integer))
    state.last_lease_call = time.monotonic()
    drain = body.raw.get("drain")
    if isinstance(drain, dict) and drain.get("instance") == state.instance:
        state.drain_error = str(drain.get("error") or "")
    return {
        "stopping": state.stop is not None,
        "stateless": state.stateless,
        "guarded": state.secrets.are_required,
        "local_only": state.secrets.are_required and state.secrets.are_local_only,
        "instance": state.instance,
        "session": state.session,
        "now_ms": now,
        "load": state.tally.take(),
        **state.problem(),
    }


async def _attach(state: State, body: Fields) -> dict[str, object]:
    identity = Identity.parse(body)
    slots = body.slots(identity.slot_bits, 1 << identity.slot_bits)
    session = await state.attach(identity, body.per_slot("terms", decimal, slots))
    return {"instance": state.instance, "session": session}


async def _on_slots(
    state: State, pool: Pool, hooks: transfer.Hooks, name: str, body: Fields
) -> dict[str, object]:
    session = body.get("session", text)
    slot_bits = state.check_session(session).slot_bits
    slots = body.slots(slot_bits, MAX_SLOTS)
    if name == "release":
        return await _release(state, session, slots, body)
    if name == "gained":
        generation = body.get("generation", decimal)
        terms = body.per_slot("terms", decimal, slots)
        gained = [Ownership(slot, generation, term) for slot, term in terms.items()]
        reassigned = set(body.indexes("reassigned", 1 << slot_bits))
        await state.gain(session, gained, reassigned)
    elif name == "lost":
        await state.lose(session, slots)
    else:
        source = body.get("source", Node.parse)
        cursor = body.get("cursor", optional_text) if name == "catch_up" else None
        await transfer.copy_slots(state, pool, hooks, session, source, slots, cursor)
    return {}


async def _release(
    state: State, session: str, slots: list[int], body: Fields
) -> dict[str, object]:
    has_limit = body.raw.get("wait_ms") is not None
    wait = body.get("wait_ms", integer) / 1000 if has_limit else math.inf
    stop = None
    if body.raw.get("stopping_ms") is not None:
        stop = Stop(time.monotonic() - body.get("stopping_ms", integer) / 1000)
    if not (busy := await state.release(session, slots, wait, stop)):
        return {"cursor": state.instance}
    graces = (one.grace for slot in busy for one in state.admissions(slot))
    if (grace := next((one for one in graces if one is not None), None)) is None:
        return {"busy": busy}
    return {"busy": busy, "grace_ms": math.ceil(grace * 1000)}
