"""Both ends of the ``export`` call, which copies slots between services."""

import asyncio
import hashlib
import json
from typing import NamedTuple

import h11

from . import asgi, secret
from .connections import TRANSPORT_ERRORS, Connection, Pool
from .messages import Fields, HookError, Node, optional_text, text
from .state import State

SLOTS_PER_CALL = 64
UNCHANGED = b"\xff\xff\xff\xff"
CHUNK_SIZE = 256 * 1024
READ_TIMEOUT = 60.0


class Hooks(NamedTuple):
    """How to call another service's hooks."""

    path: bytes
    secret: bytes


class ExportAborted(Exception):
    """An export failed after its response began. The server closes the connection."""


async def _digest(data: bytes) -> str:
    if len(data) > CHUNK_SIZE:
        return (await asyncio.to_thread(hashlib.sha256, data)).hexdigest()
    return hashlib.sha256(data).hexdigest()


async def serve_export(state: State, body: Fields, send: asgi.Send) -> None:
    ring, identity = body.get("ring", text), state.identity
    if identity is None or ring != identity.ring:
        raise HookError(409, f"this service is not attached to ring {ring!r:.60}")
    slots = body.slots(identity.slot_bits, SLOTS_PER_CALL)
    digests = body.per_slot("digests", optional_text, slots)
    cursor = body.get("cursor", optional_text)
    if cursor not in (None, state.instance):
        raise HookError(409, "the cursor is from another instance of this service")
    if cursor is not None:
        state.check_released(slots)

    # Small slots share a write, which also lets most failures report their reason.
    pending = bytearray()
    started = False

    async def flush(more: bool) -> None:
        nonlocal started
        if not started:
            started = True
            content_type = (b"content-type", b"application/octet-stream")
            await asgi.start_response(send, 200, [content_type])
        await asgi.send_body(send, bytes(pending), more)
        pending.clear()

    try:
        for slot in slots:
            data = await state.export(slot, is_final=cursor is not None)
            if cursor is not None:
                # The move may have been aborted during the export.
                state.check_released([slot])
            if len(data) >= 0xFFFFFFFF:
                raise HookError(500, f"the export of slot {slot} is 4 GiB or larger")
            if digests[slot] is not None and digests[slot] == await _digest(data):
                pending += UNCHANGED
                continue
            pending += len(data).to_bytes(4, "big")
            for start in range(0, len(data), CHUNK_SIZE):
                pending += data[start : start + CHUNK_SIZE]
                if len(pending) >= CHUNK_SIZE:
                    await flush(more=True)
    except HookError as error:
        if started:
            raise ExportAborted(str(error)) from error
        raise
    await flush(more=False)


async def copy_slots(
    state: State,
    pool: Pool,
    hooks: Hooks,
    session: str,
    source: Node,
    slots: list[int],
    cursor: str | None,
) -> None:
    """Makes the slots' state equal to that of ``source``."""
    state.check_not_served(slots)
    for start in range(0, len(slots), SLOTS_PER_CALL):
        ring = state.check_session(session).ring
        batch = slots[start : start + SLOTS_PER_CALL]
        digests = [state.digests.get(slot) for slot in batch]
        call = {"ring": ring, "slots": batch, "digests": digests, "cursor": cursor}
        try:
            connection = await pool.acquire(source.service)
            try:
                is_limited = hooks.secret and state.secrets.are_local_only
                if is_limited and not connection.is_local():
                    raise ConnectionError(secret.PLAINTEXT)
                await asyncio.wait_for(_request(connection, hooks, call), READ_TIMEOUT)
                await _import(state, session, connection, dict(zip(batch, digests)))
            finally:
                pool.release(connection)
        except TRANSPORT_ERRORS as error:
            found = str(error) or "timed out"
            raise HookError(502, f"cannot copy from {source.name}: {found}") from error
    state.check_session(session)


async def _request(connection: Connection, hooks: Hooks, call: object) -> None:
    body = json.dumps(call).encode()
    headers = [
        (b"host", connection.address.encode()),
        (b"content-type", b"application/json"),
        (b"content-length", b"%d" % len(body)),
    ]
    if hooks.secret:
        headers.append((secret.HEADER, hooks.secret))
    target = hooks.path + b"/export"
    await connection.send(
        h11.Request(method="POST", target=target, headers=headers),
        h11.Data(data=body),
        h11.EndOfMessage(),
    )
    status = (await connection.response()).status_code
    if status != 200:
        reason = (await connection.read())[:200].decode(errors="replace")
        raise ConnectionError(f"status {status}: {reason}")


async def _import(
    state: State, session: str, connection: Connection, digests: dict[int, str | None]
) -> None:
    buffer = bytearray()

    async def read(size: int, slot: int) -> bytes:
        while len(buffer) < size:
            chunk = await asyncio.wait_for(connection.read(), READ_TIMEOUT)
            if not chunk:
                raise ConnectionError(f"the export is truncated at slot {slot}")
            buffer.extend(chunk)
        with memoryview(buffer) as view:
            data = bytes(view[:size])
        del buffer[:size]
        return data

    for slot, digest in digests.items():
        length = await read(4, slot)
        if length != UNCHANGED:
            data = await read(int.from_bytes(length, "big"), slot)
            await state.replace(session, slot, data, await _digest(data))
        elif digest is None or digest != state.digests.get(slot):
            state.check_session(session)
            raise ConnectionError(f"the export omits slot {slot}, which has no copy")
    rest = await asyncio.wait_for(connection.read(), READ_TIMEOUT)
    if buffer or rest:
        raise ConnectionError("the export has bytes after its last slot")
