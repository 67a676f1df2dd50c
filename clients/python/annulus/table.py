"""A snapshot laid out for lookup: immutable, so one reference is enough to swap it."""

from typing import Any, Dict, NamedTuple, Optional, Tuple

from . import hashes, rows
from .packing import NONE
from .placement import Placement, Token, decode_placement, next_token
from .route import Key, Route, decode_services, key_bytes, locate
from .snapshot import EpochRef, Expect, Member, Snapshot, _open, _Opened, _read_table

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
        self._build(message, snapshot, None)

    def _build(self, message: Dict[str, Any], snapshot: Snapshot, previous: Optional["Table"]) -> None:
        self.message = message
        self.snapshot = snapshot
        self.place = EpochRef(snapshot.generation, snapshot.epoch, message["checksum"])
        if previous is not None and previous.snapshot.members is snapshot.members:
            self.services, self._by_handle = previous.services, previous._by_handle
        else:
            sections = message["sections"][1 : 1 + len(snapshot.members)]
            # Service addresses by node ID. Members without one are absent.
            self.services = decode_services(sections, previous and previous._services_by_section())
            self._by_handle = {member.handle: member for member in snapshot.members}
        self._hash, self._seed = hashes.key_first(snapshot.hash), snapshot.seed
        self._generation, self._epoch = snapshot.generation, snapshot.epoch
        self._slot_bits = snapshot.slot_bits
        self._shift = 64 - snapshot.slot_bits
        self._reads, self._read_rf = _read_table(snapshot)
        self.lists = self._resolve(previous)
        self._placement: Optional[Placement] = None
        self._opened: Optional[_Opened] = None

    def _services_by_section(self) -> Dict[bytes, Tuple[str, str]]:
        return {
            section: (member.node_id, self.services.get(member.node_id, ""))
            for section, member in zip(self.message["sections"][1:], self.snapshot.members)
        }

    def _resolve(self, previous: Optional["Table"]) -> Tuple[Tuple[Member, ...], ...]:
        """The read lists. A slot keeps the previous one if it has the same handles and members."""
        reads, rf, by_handle = self._reads, self._read_rf, self._by_handle
        if previous is not None and (previous._read_rf, len(previous._reads)) == (rf, len(reads)):
            outdated = set(rows.differing(previous._reads, reads, rf))
            if by_handle is not previous._by_handle:
                before = previous._by_handle
                altered = {h for h, member in by_handle.items() if before.get(h, member) is not member}
                outdated |= rows.naming(reads, rf, altered)
            if not outdated:
                return previous.lists
            lists = list(previous.lists)
        else:
            outdated = range(len(reads) // rf)
            lists = [()] * len(outdated)
        # Equal lists are one object. The index is not kept, because it would grow with each epoch.
        made: Dict[bytes, Tuple[Member, ...]] = {}
        for slot in outdated:
            handles = reads[slot * rf : slot * rf + rf]
            key = handles.tobytes()
            if key not in made:
                made[key] = tuple([by_handle[handle] for handle in handles if handle != NONE])
            lists[slot] = made[key]
        return tuple(lists)

    def __reduce__(self) -> Tuple[Any, ...]:
        return Table, (self.message, self.snapshot)

    @classmethod
    def open(cls, message: Dict[str, Any], expect: Expect) -> "Table":
        """Checks a decoded ``SnapshotBytes`` and compiles it; raises ``Refused``."""
        opened = _open(message, expect, None)
        table = cls(message, opened.snapshot)
        table._opened = opened
        return table

    def _next(self, message: Dict[str, Any], expect: Expect) -> "Table":
        """As ``open``, but what ``message`` shares with this table is not decoded or checked again."""
        opened = _open(message, expect, self._opened)
        table = object.__new__(Table)
        table._build(message, opened.snapshot, self)
        table._opened = opened
        return table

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
