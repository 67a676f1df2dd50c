from array import array
from collections.abc import Sequence
from typing import Any, NamedTuple

FORMAT: int
MAX_WEIGHT: int

class EpochRef(NamedTuple):
    generation: int
    epoch: int
    checksum: bytes

class Replication(NamedTuple):
    rf: int
    w: int
    r: int

class Member(NamedTuple):
    node_id: str
    incarnation: int
    handle: int
    zone: str
    weight: int
    endpoint: str
    state: str
    up: bool

class Transition(NamedTuple):
    id: int
    step: int
    slots: Sequence[int]
    flat: array[int]
    replication: Replication | None
    @property
    def step_name(self) -> str: ...

class Snapshot(NamedTuple):
    cluster_id: str
    ring: str
    generation: int
    epoch: int
    previous_checksum: bytes
    created_at_ms: int
    placement_version: int
    hash: str
    seed: int
    replication: Replication
    slot_bits: int
    members: tuple[Member, ...]
    flat: array[int]
    transition: Transition | None

class Expect(NamedTuple):
    cluster_id: str | None
    ring: str
    held: EpochRef | None

def checksum(format: int, sections: Sequence[bytes]) -> bytes: ...
def open_snapshot(message: dict[str, Any], expect: Expect) -> Snapshot: ...
def verify(message: dict[str, Any], expect: Expect) -> dict[str, Any]: ...
def name_is_good(name: str) -> bool: ...
def endpoint_is_good(endpoint: str) -> bool: ...
def read_lists(snapshot: Snapshot) -> tuple[tuple[int, ...], ...]: ...
