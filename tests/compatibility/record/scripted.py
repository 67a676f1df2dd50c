"""Adds the entries that the selected episodes lack: cache rings, administration, limits."""

import base64
import struct
from typing import Any

from .model import Model
from .raft import CLUSTER_ID, LEVEL

Json = dict[str, Any]

START_MS = 1_700_000_000_000
HASHES = ["siphash-2-4", "murmur3-x64-128", "md5-64", "fnv1a-mix-64", "crc32-mix"]
NODE = {"node": "n1", "incarnation": 1}
START: list[Json] = [
    {"Init": {"cluster_id": CLUSTER_ID}},
    {"RaiseLevel": {"level": LEVEL}},
]


def surround(model: Model, episodes: list[Json]) -> list[Json]:
    """Returns the complete log: scripted entries around `episodes`, with timestamps."""
    before = [
        _create("early"),
        START[0],
        _create("too-early", hash_tags=True),
        {"RaiseLevel": {"level": 2}},
        _create("too-early", kind="cache", exclusive=True),
        {"RaiseLevel": {"level": 3}},
        _command("too-early", "SetSelfService", allowed=True),
        {"RaiseLevel": {"level": 4}},
        _create("too-early", external=True),
        {"RaiseLevel": {"level": 5}},
        _command("too-early", "External", SetMoveLimit={"moves": 8}),
        {"RaiseLevel": {"level": 6}},
        {"RaiseLevel": {"level": 7}},
        _refill_without_warm_up("too-early"),
        START[1],
    ]
    before += _cache_ring("cache-timed", {"time": {"time_ms": 60_000}})
    before += _bootstrap("weightless", bits=1, weight=0)
    before += _bootstrap("maintenance", bits=1)
    before.append(
        _command("maintenance", "Maintain", node="n1", for_ms=86_400_000, accept=True)
    )
    before += _external_maintenance("external-maintenance")
    before += _cache_maintenance("cache-maintenance") + _single_handover("handover")
    hit_ratio = {"hit_ratio": {"hit_ratio_permille": 900, "limit_ms": 60_000}}
    after = _cache_ring("cache-hit-ratio", hit_ratio) + _too_many_pins("pins")
    before += _administration() + _ring_settings("settings")
    before += _recovering("recovering") + _recovering("recovered")
    before += _recovering("recovered-cache", kind="cache") + _recreated("recreated")
    after += _ring_settings("deleted") + [_command("deleted", "Delete", force=True)]
    after += _large_batch("large-batch") + _rare_rejections()
    entries = _requests("a", before) + episodes + _requests("b", after)
    entries += _digested_requests()
    adoption = [
        {"Ring": {"ring": ring, "command": command}}
        for ring in ("recovered", "recovered-cache")
        for command in model.adoption(_timed(entries), ring)
    ]
    log = _timed(entries + _requests("c", adoption))
    # From feature level 3, a corrected clock lowers the recorded time.
    return [*log, {"wall_ms": START_MS, "command": {"Tick": {"elapsed_ms": 1}}}]


def _timed(entries: list[Json]) -> list[Json]:
    return [{"wall_ms": START_MS + 100 * n} | entry for n, entry in enumerate(entries)]


def _administration() -> list[Any]:
    """Audited commands, audit records, revocations and a retired server."""
    action = {"actor": "admin:ada", "name": "create_ring"}
    full = action | {"ring": "audited", "details": "rf 1", "reason": "a test"}
    full["request_id"] = f"{1:032x}"
    verdicts = [
        "Started",
        {"Applied": {"change": 1, "plan": 1}},
        {"Rejected": {"name": "UnknownRing", "message": "no such ring"}},
    ]
    revoke = {"actor": "admin:ada", "reason": "a lost key"}
    identities = ["admin:bob", "admin:eve", "admin:ada"]
    return [
        *[{"Audited": {"action": full, "command": _create("audited")}}] * 2,
        *({"Record": {"action": action, "verdict": one}} for one in verdicts),
        *({"RevokeIdentity": revoke | {"identity": one}} for one in identities),
        *[{"RestoreIdentity": {"identity": "admin:bob"}}] * 2,
        {"RetireServer": {"id": 9}},
        "Checkpoint",
    ]


def _digested_requests() -> list[Json]:
    """A request, its retry, another request with the same ID, and an audit record."""

    def request(number: int, digest: int, name: str, **fields: Any) -> Json:
        request_id = f"f{number:031x}"
        action = {"actor": "admin:ada", "name": "create_ring", "request_id": request_id}
        action["request_digest"] = f"{digest:032x}"
        return {
            "request_id": request_id,
            "command": {name: fields | {"action": action}},
        }

    return [
        *[request(1, 1, "Audited", command=_create("digested"))] * 2,
        request(1, 2, "Audited", command=_create("digested-again")),
        request(2, 3, "Record", verdict="Started"),
    ]


def _ring_settings(ring: str) -> list[Json]:
    spare = {"node": "n2", "birth": "2", "endpoint": "n2:1", "zone": "z1"}
    return [
        *_bootstrap(ring, 1, kind="cache", hash_tags=True),
        _command(ring, "SetService", service="n1:2", **NODE),
        _command(ring, "SetLiveness", suspect_ms=4_000, down_ms=20_000),
        _command(ring, "SetSelfService", allowed=True),
        _command(ring, "AutoRemove", after_ms=5_000),
        _command(ring, "SetTimes", soak_ms=1_000, grace_ms=2_000),
        _command(ring, "Register", weight=100, **spare),
        _command(ring, "Forget", node="n2"),
        _command(ring, "Forget", node="n1"),
        _command(ring, "Delete", force=False),
    ]


def _recreated(ring: str) -> list[Json]:
    config = _create(ring, external=True)["Ring"]["command"]["Create"]["config"]
    return [_command(ring, "External", Recreate={"config": config})]


def _external_maintenance(ring: str) -> list[Json]:
    """Outlasts the log's ticks, so that both log snapshots hold the maintenance."""
    nodes = ["n1", "n2", "n3"]
    rows = b"".join(struct.pack("<IB3H", slot, 3, 0, 1, 2) for slot in range(2))
    founders = [NODE | {"node": node} for node in nodes]
    declarations = (
        {"node": node, "address": f"{node}:1", "zone": node, "weight": 100}
        for node in nodes
    )
    return [
        _create(ring, external=True, replication={"rf": 3, "w": 2, "r": 2}),
        *(_command(ring, "External", Declare=fields) for fields in declarations),
        _command(ring, "Found", founders=founders, accept=True, target=_base64(rows)),
        _command(ring, "Maintain", node="n1", for_ms=86_400_000, accept=False),
    ]


def _two_replicas(ring: str, w: int, **settings: Any) -> list[Json]:
    """Creates a ring in which `n1` owns both slots and `n2` follows, at epoch 2."""
    nodes = ["n1", "n2"]
    rows = b"".join(struct.pack("<IB2H", slot, 2, 0, 1) for slot in range(2))
    founders = [NODE | {"node": node} for node in nodes]
    registrations = (
        {"node": node, "birth": node[1:], "endpoint": f"{node}:1", "zone": node}
        for node in nodes
    )
    return [
        _create(ring, replication={"rf": 2, "w": w, "r": 1}, **settings),
        *(_command(ring, "Register", weight=100, **fields) for fields in registrations),
        _command(ring, "Found", founders=founders, accept=True, target=_base64(rows)),
    ]


def _single_handover(ring: str) -> list[Json]:
    """The leader proposes only `HandOvers`, but the single form is still accepted."""
    positions = [{"reign": 2, "seq": 0}]
    begin = {"owner": "n1", "successor": "n2", "slots": [0]}
    commit: Json = {"wave": 1, "sealed": positions, "confirmed": positions}
    commit |= {"owner_incarnation": 1, "successor_incarnation": 1}
    return [
        *_two_replicas(ring, w=2),
        _command(ring, "HandOver", Begin=begin),
        _command(ring, "HandOver", Commit=commit),
    ]


def _cache_maintenance(ring: str) -> list[Json]:
    """From feature level 8, this maintenance records that no loss of keys is accepted."""
    return [
        *_two_replicas(ring, w=1, kind="cache"),
        _refill_without_warm_up(ring),
        _command(ring, "SetKeepOnRestart", keeps=True, **NODE),
        _command(ring, "Maintain", node="n1", for_ms=86_400_000, accept=False),
    ]


def _refill_without_warm_up(ring: str) -> Json:
    return {"Ring": {"ring": ring, "command": {"Refill": "EnableWithoutWarmUp"}}}


def _rare_rejections() -> list[Json]:
    """Uses the rings that earlier entries have left."""
    part = {"offset": 1, "text": "{}", "digest": None}
    return [
        _command("settings", "Adopt", **part),
        _command("recovering", "Adopt", **part),
        _command("deleted", "BeginRecovery", reason="a late node", generation=0),
        _command("settings", "Forget", node="n9"),
        _command("settings", "SetTimes", soak_ms=2**63, grace_ms=None),
        _command("large-batch", "Rebuild", node="n1", stopped=None),
    ]


def _recovering(ring: str, **settings: Any) -> list[Json]:
    return [
        *_bootstrap(ring, 1, **settings),
        _command(ring, "SetService", service="n1:2", **NODE),
        _command(ring, "BeginRecovery", reason="a node is ahead", generation=3),
        _command(ring, "Pause", reason="rejected during a recovery"),
    ]


def _requests(prefix: str, commands: list[Any]) -> list[Json]:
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
    node = {"node": "n1", "birth": "1", "endpoint": "n1:1", "zone": "z1"}
    return [
        _create(ring, slot_bits=bits, **settings),
        _command(ring, "Register", weight=weight, **node),
        _command(ring, "Found", founders=[NODE], accept=True, target=_base64(rows)),
    ]


def _base64(rows: bytes) -> str:
    return base64.b64encode(rows).decode().rstrip("=")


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


def _large_batch(ring: str) -> list[Json]:
    """From feature level 4, this batch is rejected for its successor, not its size."""
    begin = {"owner": "n1", "successor": "n1", "slots": list(range(2**7))}
    return [
        *_bootstrap(ring, 7, kind="cache", exclusive=True, safety_window_ms=5_000),
        {"Ring": {"ring": ring, "command": {"HandOvers": [{"Begin": begin}]}}},
    ]


def _too_many_pins(ring: str) -> list[Json]:
    """The bootstrap entry is also large enough to be stored in several parts."""
    pin = {"node": "n1", "slots": [[0, 2**14 - 1]], "kind": "member"}
    return [
        *_bootstrap(ring, 14, kind="cache"),
        _command(ring, "Change", change={"Pin": pin}),
    ]
