"""Adds the entries that the selected episodes lack: cache rings, hashes and limits."""

import base64
import struct
from typing import Any

from raft import CLUSTER_ID

Json = dict[str, Any]

START_MS = 1_700_000_000_000
HASHES = ["siphash-2-4", "murmur3-x64-128", "md5-64", "fnv1a-mix-64", "crc32-mix"]
NODE = {"node": "n1", "incarnation": 1}


def surround(episodes: list[Json]) -> list[Json]:
    """Returns the complete log: scripted entries around `episodes`, with timestamps."""
    before = [_create("early"), {"Init": {"cluster_id": CLUSTER_ID}}]
    before += _cache_ring("cache-timed", {"time": {"time_ms": 60_000}})
    before += _bootstrap("weightless", bits=1, weight=0)
    before += _bootstrap("maintenance", bits=1)
    before.append(
        _command("maintenance", "Maintain", node="n1", for_ms=86_400_000, accept=True)
    )
    hit_ratio = {"hit_ratio": {"hit_ratio_permille": 900, "limit_ms": 60_000}}
    after = _cache_ring("cache-hit-ratio", hit_ratio) + _too_many_pins("pins")
    entries = _requests("a", before) + episodes + _requests("b", after)
    return [entry | {"wall_ms": START_MS + 100 * n} for n, entry in enumerate(entries)]


def _requests(prefix: str, commands: list[Json]) -> list[Json]:
    return [
        {"request_id": f"{prefix}{number:031x}", "command": command}
        for number, command in enumerate(commands)
    ]


def _command(ring: str, name: str, **fields: Any) -> Json:
    return {"Ring": {"ring": ring, "command": {name: fields}}}


def _create(ring: str, **settings: Any) -> Json:
    config = {
        "slot_bits": 1,
        "hash": "xxh3-64",
        "seed": 2**64 - 1,
        "replication": {"rf": 1, "w": 1, "r": 1},
        "soak_ms": 0,
        "grace_ms": 0,
    }
    return _command(ring, "Create", config=config | settings, accept=True)


def _bootstrap(ring: str, bits: int, weight: int = 100, **settings: Any) -> list[Json]:
    """Creates a ring and assigns every slot to one node, which publishes epoch 2."""
    rows = b"".join(struct.pack("<IBH", slot, 1, 0) for slot in range(2**bits))
    target = base64.b64encode(rows).decode().rstrip("=")
    node = {"node": "n1", "birth": "1", "endpoint": "n1:1", "zone": "z1"}
    return [
        _create(ring, slot_bits=bits, **settings),
        _command(ring, "Register", weight=weight, **node),
        _command(ring, "Found", founders=[NODE], accept=True, target=target),
    ]


def _cache_ring(ring: str, warm_up: Json) -> list[Json]:
    """Converts a cache ring to every hash and leaves one conversion unfinished."""
    commands = _bootstrap(
        ring, 2, kind="cache", warm_up=warm_up, serve_when_isolated=False
    )
    for number, name in enumerate(HASHES):
        epoch = 3 + 2 * number
        evidence = NODE | {"session": 0, "acked_epoch": epoch, "hit_permille": 950}
        commands += [
            _command(ring, "Convert", hash=name),
            _command(ring, "FinishConversion", begun=epoch, evidence=[evidence]),
        ]
    return commands + [
        _command(ring, "Convert", layout="tokens"),
        _command(ring, "Convert", layout="slots", double=True),
    ]


def _too_many_pins(ring: str) -> list[Json]:
    """The bootstrap entry is also large enough to be stored in several parts."""
    pin = {"node": "n1", "slots": [[0, 2**14 - 1]], "kind": "member"}
    return [
        *_bootstrap(ring, 14, kind="cache"),
        _command(ring, "Change", change={"Pin": pin}),
    ]
