"""A ring for an application's tests, with no cluster."""

import hashlib
import struct
import threading
from array import array
from collections.abc import Iterable, Mapping
from typing import Any

from . import messages
from .client import Client
from .packing import NONE, pack
from .route import Key
from .snapshot import FORMAT, checksum, endpoint_is_good, name_is_good

_ACTIVE, _DOWN = 4, 2


class FakeRing(Client):
    """A ``Client`` whose snapshots the test publishes. Wrap it in ``AsyncClient`` for asyncio.

    ``members`` lists node IDs, or maps them to service addresses. The ring starts at epoch 1.
    Each change takes effect at once and returns its epoch. Placement is the same in every
    run and moves few keys, but differs from a real cluster's. Thread-safe.
    """

    _needs_source = False

    def __init__(
        self,
        members: Iterable[str] | Mapping[str, str],
        *,
        ring: str = "test",
        rf: int = 1,
        slot_bits: int = 8,
    ) -> None:
        if isinstance(members, (str, bytes)):
            raise TypeError("members is a list of node IDs, not one string")
        for name, value, most in (
            ("rf", rf, messages.MAX_RF),
            ("slot_bits", slot_bits, messages.MAX_SLOT_BITS),
        ):
            if not isinstance(value, int) or not 1 <= value <= most:
                raise ValueError(f"{name} is {value!r}, expected 1 to {most}")
        super().__init__([], ring)
        self._rf, self._slot_bits = rf, slot_bits
        self._editing = threading.Lock()
        self._members: dict[str, dict[str, Any]] = {}
        self._joined = 0
        self._assigned: dict[int, tuple[str, ...]] = {}
        for node_id in members:
            self._add(
                node_id, members[node_id] if isinstance(members, Mapping) else None
            )
        self._publish()

    def join(self, node_id: str, service: str | None = None) -> int:
        """Adds a member, which takes its share of the slots."""
        with self._editing:
            self._add(node_id, service)
            return self._publish()

    def remove(self, node_id: str) -> int:
        """Removes a member. Without members, lookups raise ``NoOwner``."""
        with self._editing:
            self._member(node_id)
            del self._members[node_id]
            self._assigned = {
                slot: tuple(node for node in nodes if node != node_id)
                for slot, nodes in self._assigned.items()
            }
            return self._publish()

    def mark_down(self, node_id: str) -> int:
        """Marks a member down. As in a real ring, it keeps its slots."""
        return self._mark(node_id, _DOWN)

    def mark_up(self, node_id: str) -> int:
        """Marks a member up again."""
        return self._mark(node_id, messages.UP)

    def assign(self, key: Key, owner: str, *replicas: str) -> int:
        """Keeps the slot of ``key`` on these members. Others fill its list up to ``rf``."""
        nodes = (owner, *replicas)
        with self._editing:
            for node_id in nodes:
                self._member(node_id)
            if len(nodes) > self._rf or len(set(nodes)) < len(nodes):
                raise ValueError(
                    f"cannot assign a key to {', '.join(nodes)}: "
                    f"expected distinct members, at most {self._rf} (rf)"
                )
            self._assigned[self.lookup(key).slot] = nodes
            return self._publish()

    def advance(self) -> int:
        """Publishes an epoch that changes nothing else."""
        with self._editing:
            return self._publish()

    def _mark(self, node_id: str, availability: int) -> int:
        with self._editing:
            self._member(node_id)["availability"] = availability
            return self._publish()

    def _member(self, node_id: str) -> dict[str, Any]:
        if node_id not in self._members:
            known = ", ".join(sorted(self._members)) or "none"
            raise ValueError(f"{node_id!r} is not a member; the members are: {known}")
        return self._members[node_id]

    def _add(self, node_id: str, service: str | None) -> None:
        if not name_is_good(node_id):
            raise ValueError(
                f"{node_id!r} is not a node ID; expected up to 63 letters, digits, "
                "'.', '_' or '-', starting with a letter or digit"
            )
        if node_id in self._members:
            raise ValueError(f"{node_id} is already a member")
        if service is not None and not endpoint_is_good(service):
            raise ValueError(f"the address of {node_id} is {service!r}, not host:port")
        self._members[node_id] = {
            "node_id": node_id,
            "incarnation": 1,
            "handle": self._joined,
            "zone": "test",
            "weight": 100,
            "endpoint": service or f"{node_id}.invalid:1",
            "state": _ACTIVE,
            "availability": messages.UP,
            "service": service or "",
        }
        self._joined += 1

    def _place(self) -> array[int]:
        """Each slot's ``rf`` handles, by rendezvous hashing."""
        count, names, rf = 1 << self._slot_bits, sorted(self._members), self._rf
        scores = [
            struct.unpack(
                f"<{count}I", hashlib.shake_128(name.encode()).digest(4 * count)
            )
            for name in names
        ]
        flat = array("H", [NONE]) * (count * rf)
        for slot, row in enumerate(zip(*scores)):
            best = sorted(range(len(names)), key=row.__getitem__)[:rf]
            nodes = [*self._assigned.get(slot, ()), *(names[at] for at in best)]
            for at, name in enumerate(list(dict.fromkeys(nodes))[:rf]):
                flat[slot * rf + at] = self._members[name]["handle"]
        return flat

    def _publish(self) -> int:
        held, rf = self._table, self._rf
        epoch = held.place.epoch + 1 if held else 1
        header = {
            "format": FORMAT,
            "cluster_id": bytes(16),
            "ring": self._ring,
            "generation": 1,
            "epoch": epoch,
            "previous_checksum": held.place.checksum if held else bytes(32),
            "hash": "xxh3-64",
            "rf": rf,
            "w": rf // 2 + 1,
            "r": rf // 2 + 1,
            "layout": messages.LAYOUT_SLOTS,
            "slot_bits": self._slot_bits,
            "member_count": len(self._members),
        }
        sections = [messages.SNAPSHOT_HEADER.encode(header)]
        for name in sorted(self._members):
            sections.append(messages.MEMBER_SECTION.encode(self._members[name]))
        flat = self._place()
        for first in range(0, 1 << self._slot_bits, messages.SLOTS_PER_SECTION):
            lists = flat[first * rf : (first + messages.SLOTS_PER_SECTION) * rf]
            bits, handles = pack(lists)
            slots = {"first": first, "count": len(lists) // rf}
            sections.append(
                messages.SLOT_SECTION.encode(
                    {**slots, "bits": bits, "handles": handles}
                )
            )
        digest = checksum(FORMAT, sections)
        message = {"format": FORMAT, "sections": sections, "checksum": digest}
        self._offer(message, "test", None)
        return epoch
