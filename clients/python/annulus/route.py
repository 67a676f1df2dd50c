"""A key's read set, write set and service addresses."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import TYPE_CHECKING, NamedTuple

from . import messages
from .packing import NONE
from .refused import Refused
from .snapshot import Member, Snapshot, endpoint_is_good

if TYPE_CHECKING:
    from .table import Lookup

Key = str | bytes | bytearray | memoryview


class Route(NamedTuple):
    """The nodes that serve a key, at one epoch."""

    # The nodes that may answer reads, owner first; never empty.
    read_set: tuple[Member, ...]
    # The nodes that must receive writes: the old replicas, then the incoming ones.
    write_set: tuple[Member, ...]
    # The read set has fewer members than the replication factor.
    under_replicated: bool
    generation: int
    epoch: int
    slot: int
    # Service addresses by node ID. Members without one are absent.
    services: Mapping[str, str]

    @property
    def owner(self) -> Member:
        """The node that orders writes."""
        return self.read_set[0]

    @property
    def service(self) -> str | None:
        """The owner's service address, as host:port."""
        return self.services.get(self.owner.node_id)


def key_bytes(key: Key) -> bytes:
    """The key as bytes; a string is encoded as UTF-8."""
    if isinstance(key, str):
        return key.encode()
    if isinstance(key, (bytes, bytearray, memoryview)):
        return bytes(key)
    raise TypeError(f"a key is str or bytes, not {type(key).__name__}")


def decode_services(
    members: Sequence[bytes], known: Mapping[bytes, tuple[str, str]] | None = None
) -> Mapping[str, str]:
    """The service addresses in verified member sections; raises ``Refused``.

    ``known`` has the node ID and service, or "", of sections that were checked before.
    """
    services = {}
    for at, section in enumerate(members, 1):
        if known and section in known:
            node_id, service = known[section]
        else:
            member = messages.MEMBER_SECTION.decode(section)
            node_id, service = member["node_id"], member["service"]
            if service and not endpoint_is_good(service):
                raise Refused("malformed", f"section {at}: service is not host:port")
        if service:
            services[node_id] = service
    return MappingProxyType(services)


def locate(
    snapshot: Snapshot,
    members: Mapping[int, Member],
    services: Mapping[str, str],
    found: Lookup,
) -> Route:
    """Extends a lookup with the snapshot's transition. ``members`` is keyed by handle."""
    slot, writers = found.slot, found.nodes
    rf, transition = snapshot.replication.rf, snapshot.transition
    if transition is not None and transition.step >= messages.WRITING:
        at = bisect_left(transition.slots, slot)
        if slot in transition.slots[at : at + 1]:
            new_rf = (transition.replication or snapshot.replication).rf
            old = snapshot.flat[slot * rf : (slot + 1) * rf]
            new = transition.flat[at * new_rf : (at + 1) * new_rf]
            writers = tuple(members[h] for h in dict.fromkeys(old + new) if h != NONE)
            if transition.step == messages.SWITCHED:
                rf = new_rf
    short = len(found.nodes) < rf
    return Route(
        found.nodes, writers, short, found.generation, found.epoch, slot, services
    )
