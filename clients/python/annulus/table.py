"""A snapshot laid out for lookup: immutable, so one reference is enough to swap it."""

from typing import Any, Dict, NamedTuple, Optional, Tuple

from . import hashes
from .placement import Placement, Token, decode_placement, next_token
from .route import Key, Route, decode_services, key_bytes, locate
from .snapshot import EpochRef, Expect, Member, Snapshot, open_snapshot, read_lists

_M64 = (1 << 64) - 1
# Skips the Python-level constructor of a NamedTuple.
_new = tuple.__new__


class NoOwner(LookupError):
    """The ring has no node for this key: it is not founded yet."""


class Lookup(NamedTuple):
    """Where a key lives, at one epoch."""

    # Of the read set, owner first; never empty.
    nodes: Tuple[Member, ...]
    epoch: int
    generation: int
    hash: int
    slot: int
    slot_bits: int

    @property
    def owner(self) -> Member:
        return self.nodes[0]

    @property
    def range(self) -> Tuple[int, int]:
        """(start, end]: the piece of the circle that the key is in."""
        shift = 64 - self.slot_bits
        return (self.slot << shift) - 1 & _M64, (self.slot + 1 << shift) - 1

    @property
    def to_try(self) -> Tuple[Member, ...]:
        """The same nodes, those marked down last."""
        return tuple(sorted(self.nodes, key=lambda member: not member.up))


class Table:
    """A verified snapshot, its bytes and its read lists. O(slots x rf) to make."""

    def __init__(self, message: Dict[str, Any], snapshot: Snapshot):
        self.message = message
        self.snapshot = snapshot
        self.place = EpochRef(snapshot.generation, snapshot.epoch, message["checksum"])
        # Service addresses by node ID. Members without one are absent.
        self.services = decode_services(message["sections"][1 : 1 + len(snapshot.members)])
        self._hash, self._seed = hashes.key_first(snapshot.hash), snapshot.seed
        self._generation, self._epoch = snapshot.generation, snapshot.epoch
        self._slot_bits = snapshot.slot_bits
        self._shift = 64 - snapshot.slot_bits
        by_handle = self._by_handle = {member.handle: member for member in snapshot.members}
        made: Dict[Tuple[int, ...], Tuple[Member, ...]] = {}
        lists = []
        for handles in read_lists(snapshot):
            if handles not in made:
                made[handles] = tuple(by_handle[handle] for handle in handles)
            lists.append(made[handles])
        self.lists = tuple(lists)
        self._placement: Optional[Placement] = None

    def __reduce__(self) -> Tuple[Any, ...]:
        return Table, (self.message, self.snapshot)

    @classmethod
    def open(cls, message: Dict[str, Any], expect: Expect) -> "Table":
        """Checks a decoded ``SnapshotBytes`` and compiles it; raises ``Refused``."""
        return cls(message, open_snapshot(message, expect))

    @property
    def placement(self) -> Placement:
        """This epoch's strategy and tokens, decoded on first use; raises ``Refused``."""
        if self._placement is None:
            header, *rest = self.message["sections"]
            self._placement = decode_placement(header, rest[: len(self.snapshot.members)])
        return self._placement

    def token_of(self, key: Key) -> Optional[Token]:
        """The token at which the walk for ``key`` starts; None if the ring has no tokens.

        Raises as ``lookup`` and ``placement`` do. O(members x log tokens).
        """
        return next_token(self.placement, self.lookup(key).range[1])

    def lookup(self, key: Key) -> Lookup:
        """Where ``key`` lives; raises ``NoOwner``. A string is hashed as UTF-8."""
        # The hot path: the common cases make no further Python call.
        if type(key) is str:
            key = key.encode()
        elif type(key) is not bytes:
            key = key_bytes(key)
        hashed = self._hash(key, self._seed)
        slot = hashed >> self._shift
        nodes = self.lists[slot]
        if not nodes:
            return self.lookup_hash(hashed)
        return _new(Lookup, (nodes, self._epoch, self._generation, hashed, slot, self._slot_bits))

    def owner(self, key: Key) -> Member:
        """A faster ``lookup(key).owner``."""
        if type(key) is str:
            key = key.encode()
        elif type(key) is not bytes:
            key = key_bytes(key)
        nodes = self.lists[self._hash(key, self._seed) >> self._shift]
        return nodes[0] if nodes else self.lookup(key).owner

    def route(self, key: Key) -> Route:
        """The read and write sets of ``key``; raises ``NoOwner``. O(log moving slots)."""
        return locate(self.snapshot, self._by_handle, self.services, self.lookup(key))

    def lookup_hash(self, hashed: int) -> Lookup:
        """Where keys of this hash live; raises ``NoOwner``."""
        slot = hashed >> self._shift
        nodes, (generation, epoch, _) = self.lists[slot], self.place
        if not nodes:
            raise NoOwner("epoch %d: no node owns slot %d" % (epoch, slot))
        return Lookup(nodes, epoch, generation, hashed, slot, self.snapshot.slot_bits)
