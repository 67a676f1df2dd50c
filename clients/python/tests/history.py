"""A model of a ring, and the snapshots and deltas that a server would publish for it."""

from collections.abc import Sequence
from functools import lru_cache
from random import Random
from typing import Any, NamedTuple

from annulus import Client, delta, messages
from annulus.messages import SLOTS_PER_SECTION
from annulus.packing import NONE, pack
from annulus.snapshot import checksum

Handles = tuple[int, ...]


class Entry(NamedTuple):
    """The fields of a member that tests change."""

    node_id: str
    handle: int
    state: int = 4
    availability: int = messages.UP
    service: str = ""


class Move(NamedTuple):
    """A transition. Its header claims ``miscount`` more slots than its target has."""

    target: dict[int, Handles]
    step: int = messages.WRITING
    rf: int | None = None
    miscount: int = 0


class Ring(NamedTuple):
    """The members, each slot's replicas and the running transition."""

    members: Sequence[Entry]
    sets: Sequence[Handles]
    rf: int = 3
    move: Move | None = None


class Published(NamedTuple):
    """A ring at one epoch."""

    ring: Ring
    epoch: int
    message: dict[str, Any]


class Follower(Client):
    """A client without a watch, which is handed each snapshot and delta."""

    _needs_source = False

    def __init__(self, first: dict[str, Any]) -> None:
        super().__init__([], "orders")
        self.take_full(first)

    def take_full(self, message: dict[str, Any]) -> None:
        """Applies a snapshot; raises ``Refused``."""
        self._offer(message, "test", None)

    def assemble(self, raw: bytes) -> dict[str, Any]:
        """The unverified snapshot that a delta leads to; raises ``Refused``."""
        held = self.table()
        change = messages.DELTA.decode(raw)
        return delta.apply(held.place, held.message, held.snapshot, change)

    def take_delta(self, raw: bytes) -> None:
        """Applies a delta; raises ``Refused``."""
        self.take_full(self.assemble(raw))


def random_set(random: Random, members: Sequence[Entry], size: int) -> Handles:
    """The handles of ``size`` members, or of all if there are fewer."""
    chosen = random.sample(members, min(size, len(members)))
    return tuple(member.handle for member in chosen)


def random_ring(random: Random, member_count: int, slot_bits: int) -> Ring:
    """Three random replicas for each slot, so most sets of a large cluster are distinct."""
    members = [Entry(f"n{handle}", handle) for handle in range(member_count)]
    return Ring(
        members, [random_set(random, members, 3) for _ in range(1 << slot_bits)]
    )


@lru_cache(maxsize=512)
def _packed(sets: tuple[Handles, ...], rf: int) -> dict[str, Any]:
    padding = (NONE,) * rf
    bits, handles = pack([handle for row in sets for handle in (row + padding)[:rf]])
    return {"bits": bits, "handles": handles}


def _member_section(member: Entry) -> bytes:
    fields = {"zone": "z", "weight": 100, "endpoint": "h:1", **member._asdict()}
    return messages.MEMBER_SECTION.encode(fields)


def publish(ring: Ring, previous: Published | None = None) -> Published:
    """The snapshot of the epoch after ``previous``."""
    members, sets, rf, move = ring
    epoch = previous.epoch + 1 if previous else 1
    header: dict[str, Any] = {"format": 1, "cluster_id": bytes(16), "ring": "orders"}
    header.update(generation=1, epoch=epoch, hash="xxh3-64", rf=rf, w=1, r=1)
    header.update(layout=messages.LAYOUT_SLOTS, slot_bits=len(sets).bit_length() - 1)
    header["member_count"] = len(members)
    header["previous_checksum"] = (
        previous.message["checksum"] if previous else bytes(32)
    )
    sections = [_member_section(member) for member in sorted(members)]
    for first in range(0, len(sets), SLOTS_PER_SECTION):
        chunk = tuple(sets[first : first + SLOTS_PER_SECTION])
        fields = {"first": first, "count": len(chunk), **_packed(chunk, rf)}
        sections.append(messages.SLOT_SECTION.encode(fields))
    if move is not None:
        header["transition"] = {
            "id": 1,
            "step": move.step,
            "changed_slots": len(move.target) + move.miscount,
            "replication": move.rf and {"rf": move.rf, "w": 1, "r": 1},
        }
        moving = sorted(move.target)
        for first in range(0, len(moving), SLOTS_PER_SECTION):
            slots = moving[first : first + SLOTS_PER_SECTION]
            chunk = tuple(move.target[slot] for slot in slots)
            fields = {"slots": slots, **_packed(chunk, move.rf or rf)}
            sections.append(messages.TARGET_SECTION.encode(fields))
    sections.insert(0, messages.SNAPSHOT_HEADER.encode(header))
    message = {"format": 1, "sections": sections, "checksum": checksum(1, sections)}
    return Published(ring, epoch, message)


def _pairs(sets: dict[int, Handles], rf: int) -> dict[str, Any]:
    slots = sorted(sets)
    gaps = [slot - (slots[at - 1] if at else 0) for at, slot in enumerate(slots)]
    return {"gaps": gaps, **_packed(tuple(sets[slot] for slot in slots), rf)}


def delta_of(before: Published, after: Published) -> bytes:
    """The delta between two rings with the same slot count and rf."""
    old, (members, sets, rf, move) = before.ring, after.ring
    settling = old.move.target if old.move and not move and not old.move.rf else {}
    changed = {
        slot: handles
        for slot, handles in enumerate(sets)
        if handles != settling.get(slot, old.sets[slot])
    }
    base = {"epoch": before.epoch, "checksum": before.message["checksum"]}
    fresh = sorted(set(members) - set(old.members))
    node_ids = {member.node_id for member in members}
    fields = {
        "base": {"generation": 1, **base},
        "checksum": after.message["checksum"],
        "format": 1,
        "header": after.message["sections"][0],
        "members": [_member_section(member) for member in fresh],
        "removed": sorted({member.node_id for member in old.members} - node_ids),
        "settled": bool(settling),
        "slots": _pairs(changed, rf) if changed else None,
    }
    if move and not (old.move and old.move.target is move.target):
        fields["target"] = _pairs(move.target, move.rf or rf)
    return messages.DELTA.encode(fields)
