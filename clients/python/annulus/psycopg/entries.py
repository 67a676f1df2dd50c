"""What a transaction enters: one tenant's slot, or a shard's part of all slots."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from typing import Any

import psycopg
from psycopg import IsolationLevel, sql

from ..client import Client
from ..router import EpochMismatch


class ShardingError(RuntimeError):
    """A mistake in the configuration or in the use of an adapter. A retry cannot help."""


def characteristics(isolation_level: IsolationLevel | None, read_only: bool) -> str:
    """The words that follow ``BEGIN`` or ``SET TRANSACTION``."""
    words = "READ ONLY" if read_only else ""
    if isolation_level is None:
        return words
    level = IsolationLevel(isolation_level).name.replace("_", " ")
    return f"ISOLATION LEVEL {level} {words}"


class Entry(ABC):
    """The statement that follows ``BEGIN``. ``slot`` is the one routed by, if there is a ring."""

    @abstractmethod
    def key(self, ring: Client) -> str:
        """The key to route by."""

    @abstractmethod
    def columns(self, db: psycopg.BaseConnection[Any], slot: int | None) -> str:
        """The select list."""

    @abstractmethod
    def accept(self, row: list[str], slot: int | None) -> None:
        """Raises unless the row shows that the application's code may run."""


class TenantEntry(Entry):
    """Enters the slot of a tenant, given in canonical form."""

    def __init__(self, tenant: str, modulus: int | None) -> None:
        self._tenant, self._modulus = tenant, modulus

    def key(self, ring: Client) -> str:
        if self._modulus is None:
            return self._tenant
        if self._modulus > (count := len(ring.table().lists)):
            raise ShardingError(
                f"the modulus is {self._modulus}, but the ring has only {count} slots"
            )
        return ring.slot_key(int(self._tenant) % self._modulus)

    def columns(self, db: psycopg.BaseConnection[Any], slot: int | None) -> str:
        found = f"annulus.slot({sql.Literal(self._tenant).as_string(db)}::text)"
        if slot is None:
            return f"annulus.enter({found})"
        # Entering another slot could fail as if it had moved, which would be retried.
        return f"{found}, CASE {found} WHEN {slot} THEN annulus.enter({slot}) END"

    def accept(self, row: list[str], slot: int | None) -> None:
        if slot is not None and int(row[0]) != slot:
            raise ShardingError(
                f"tenant {self._tenant!r} is in slot {row[0]} in the database, but in slot "
                f"{slot} in the ring; the ring needs --hash md5-64 and the slot_bits of "
                "the tables file, and the adapter needs its modulus if it has one"
            )


def _array(slots: set[int]) -> str:
    return f"'{{{','.join(map(str, sorted(slots)))}}}'::integer[]"


class Sweep(Entry):
    """Enters, in each transaction, those of a shard's slots that no earlier one entered."""

    def __init__(self, filtered: bool) -> None:
        self._filtered = filtered
        self._ring: Client | None = None
        self._count = 0
        self._remaining: set[int] = set()
        # Whether every shard so far hides the rows of other slots.
        self.is_enforced = True

    @property
    def is_done(self) -> bool:
        """After the first transaction, whether every slot has been entered."""
        return not self._remaining

    def surveys(self) -> Iterator[Sweep]:
        """With a ring, the entries of empty transactions that check every shard first.

        A refusal by a later shard would leave the work half done.
        """
        survey = _Survey(self._filtered)
        yield survey
        while not survey.is_done:
            yield survey
        self.is_enforced = survey.is_enforced

    def key(self, ring: Client) -> str:
        if self._ring is None:
            self._ring, self._count = ring, len(ring.table().lists)
            self._remaining = set(range(self._count))
        return ring.slot_key(min(self._remaining))

    def _with_same_owner(self, slot: int) -> set[int]:
        """The remaining slots that the ring gives to this slot's node."""
        assert self._ring is not None
        lists = self._ring.table().lists
        return {it for it in self._remaining if lists[it][:1] == lists[slot][:1]}

    def _enter(self, slot: int) -> str:
        # Until its first activation, a shard with data would enter other shards' slots too.
        return f"""annulus.enter_any(CASE WHEN EXISTS (SELECT FROM annulus.standalone)
            THEN {_array(self._with_same_owner(slot))} ELSE {_array(self._remaining)} END)"""

    def columns(self, db: psycopg.BaseConnection[Any], slot: int | None) -> str:
        if slot is None:
            entered = "annulus.enter_all()"
        else:
            entered = f"CASE annulus.slot_count() WHEN {self._count} THEN {self._enter(slot)} END"
        return f"annulus.slot_count(), annulus.is_enforced(), array_to_string({entered}, ' ')"

    def accept(self, row: list[str], slot: int | None) -> None:
        count, entered = int(row[0]), set(map(int, row[2].split()))
        if slot is None and len(entered) != count:
            raise ShardingError(
                f"the database serves {len(entered)} of {count} slots, so a query on "
                "all tenants needs the ring"
            )
        if slot is not None and count != self._count:
            raise ShardingError(
                f"the database has {count} slots, but the ring has {self._count}; "
                "use the ring that was created for this tables file"
            )
        self.is_enforced &= row[1] == "t"
        if not (self.is_enforced or self._filtered):
            raise ShardingError(UNFILTERED)
        if not entered:
            raise EpochMismatch
        self._remaining -= entered


class _Survey(Sweep):
    """Makes a sweep's checks on each shard, but enters no slot."""

    def _enter(self, slot: int) -> str:
        return _array(self._with_same_owner(slot))


class OwnSlots(Sweep):
    """Enters all the slots of one shard, however few. The caller filters by them."""

    def __init__(self) -> None:
        super().__init__(filtered=True)

    def columns(self, db: psycopg.BaseConnection[Any], slot: int | None) -> str:
        return super().columns(db, None)

    def accept(self, row: list[str], slot: int | None) -> None:
        if slot is None:
            super().accept(row, slot)
        self.is_enforced = row[1] == "t"


UNFILTERED = (
    "enforcement is off or this role bypasses it, so a query on all tenants would also "
    "see rows that have moved away; filter each sharded table with "
    "annulus.is_entered(annulus.slot(TENANT_COLUMN)), and pass filtered=True"
)
