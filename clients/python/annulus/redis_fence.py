"""The commands and read rules of the fence protocol. See docs/internals/redis.md."""

import hashlib
import re
from collections.abc import Sequence
from importlib.resources import files
from typing import Any, NamedTuple

from .route import Route

SCRIPT = files("annulus").joinpath("fence.lua").read_bytes()
FENCE = "annulus:fence"
OK, STALE, UNREADY = 0, 1, 2
UNFENCED = (UNREADY, 0)
MAX_KEYS = 500

_SHA = hashlib.sha1(SCRIPT, usedforsecurity=False).hexdigest()
_HEAD = re.compile(rb"(\S+) (\S+) (\S+ \S+ \S+) (\d+) (\d+) ([01]) ([01])")
_SLOT = re.compile(rb"(\d+) ([01])")

Command = tuple[object, ...]


class Retryable(Exception):
    """A failure that a later attempt may not meet."""


class Stale(Retryable):
    """The request needs a newer snapshot."""


class Unready(Retryable):
    """The server has no trustworthy copy of the slot."""


class Unfenced(Unready):
    """The server is a replica, or has no valid fence of the node."""


class Discarded(Unfenced):
    """A write got a version, but the server's identity is in doubt."""


class Unreachable(Retryable):
    """The server did not answer."""


class Disconnected(Unreachable):
    """The connection to the server failed or timed out."""


class Queued(Unreachable):
    """No connection to the server became free."""


class Identity(NamedTuple):
    """A server's ``run_id`` and ``master_replid``."""

    run: bytes
    replid: bytes


class Target(NamedTuple):
    """A node as one snapshot describes it."""

    node_id: str
    address: str | None
    # RING/NODE CLUSTER INCARNATION, which the fence must name.
    holder: bytes
    down: bool

    def __str__(self) -> str:
        """The node and its address, for messages."""
        return f"{self.node_id} ({self.address})"


class Entry(NamedTuple):
    """A key and its route."""

    key: bytes
    route: Route


class Request(NamedTuple):
    """One call of the script. All entries are routed by the same snapshot."""

    op: bytes
    entries: Sequence[Entry]
    args: Sequence[object] = ()
    # Whether the request or its reply has a key's deadline.
    needs_clock: bool = False
    # The owner's deadline of the key, by the clock of this process.
    expires_at: int | None = None


def script_call(
    identity: Identity, target: Target, request: Request, clock_offset: int = 0
) -> Command:
    """The ``EVALSHA`` command for a request."""
    op, entries, args, _, expires_at = request
    if expires_at is not None:
        args = [*args, expires_at + clock_offset]
    keys = [FENCE, "annulus:copy", *(entry.key for entry in entries)]
    slots = (entry.route.slot for entry in entries)
    route = entries[0].route
    header = b" ".join((op, *identity, target.holder)), route.generation, route.epoch
    return ("EVALSHA", _SHA, len(keys), *keys, *header, *slots, *args)


def transaction(entries: Sequence[Entry]) -> list[Command]:
    """The commands that read the fence and the values together."""
    return [
        ("MULTI",),
        # This deletion changes nothing, but fails wherever writes do.
        ("HDEL", FENCE, ""),
        ("HMGET", FENCE, "head", *(entry.route.slot for entry in entries)),
        ("MGET", *(entry.key for entry in entries)),
        ("EXEC",),
    ]


def check_read(
    identity: Identity, target: Target, route: Route, reply: Any
) -> Sequence[Any] | None:
    """Turns the reply to ``EXEC`` into the script's reply; None if only the script can tell."""
    if not isinstance(reply, list) or any(isinstance(r, Exception) for r in reply):
        return None
    _, (head, *slots), values = reply
    if not (fields := _HEAD.fullmatch(head or b"")):
        return None
    run, replid, holder, *numbers = fields.groups()
    generation, epoch, down, converting = map(int, numbers)
    if (run, replid) != identity or holder != target.holder:
        return UNFENCED
    if route.generation < generation:
        return STALE, epoch
    if route.generation > generation or converting:
        return UNREADY, epoch
    # Writers skip a replica that is down, and its agent may not know that yet.
    suspect = route.epoch > epoch and (down or target.down)
    for slot in slots:
        if slot is None:
            return STALE if route.epoch < epoch else UNREADY, epoch
        if not (state := _SLOT.fullmatch(slot)):
            return None
        if route.epoch < int(state[1]):
            return STALE, epoch
        if suspect and state[2] == b"1":
            return UNREADY, epoch
    return OK, epoch, *values
