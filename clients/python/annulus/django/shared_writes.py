"""Refuses to commit a shard's transaction that has written to a shared table.

PostgreSQL's statistics count the rows that a session writes, also by raw SQL or in a
trigger. The counts can include earlier transactions, so they are read at both ends.
"""

from typing import Any
from weakref import WeakKeyDictionary

import psycopg
from psycopg import sql

from ..client import Client
from ..psycopg.entries import Entry
from .config import config

_OIDS = """SELECT coalesce(relid, root)::oid
    FROM unnest(%s::text[]) name, to_regclass(name) root LEFT JOIN pg_partition_tree(root) ON true
    WHERE root IS NOT NULL"""
_COUNT = """(SELECT coalesce(sum(pg_stat_get_xact_tuples_inserted(part)
    + pg_stat_get_xact_tuples_updated(part) + pg_stat_get_xact_tuples_deleted(part)), 0)
    FROM unnest('{{{}}}'::oid[]) part)"""
_MESSAGE = (
    "a shared table was written in a transaction for sharded tables; add annulus.django.Router "
    "to DATABASE_ROUTERS, and use the alias annulus.django.writer() in raw SQL"
)

# Each connection's expression for the count.
_counts: WeakKeyDictionary[object, str] = WeakKeyDictionary()


def find_shared_tables(db: psycopg.Connection[Any]) -> None:
    """Prepares a new connection, because a lookup by name would slow every transaction."""
    names = [sql.Identifier(*name).as_string(db) for name in config().tables.shared]
    oids = ",".join(str(oid) for (oid,) in db.execute(_OIDS, [names]))
    _counts[db] = _COUNT.format(oids)


class SharedWrites(Entry):
    """Reads the first count in the same statement as another entry."""

    def __init__(self, entry: Entry) -> None:
        self._entry, self._count, self._at_start = entry, "", 0

    def key(self, ring: Client) -> str:
        return self._entry.key(ring)

    def columns(self, db: psycopg.BaseConnection[Any], slot: int | None) -> str:
        self._count = _counts[db]
        return f"{self._entry.columns(db, slot)}, {self._count}"

    def accept(self, row: list[str], slot: int | None) -> None:
        self._entry.accept(row[:-1], slot)
        self._at_start = int(row[-1])

    def refusal(self) -> str:
        """A statement that fails if the count has grown."""
        return f"""DO $$BEGIN
            IF pg_current_xact_id_if_assigned() IS NULL THEN RETURN; END IF;
            IF {self._count} > {self._at_start} THEN
                RAISE insufficient_privilege USING MESSAGE = '{_MESSAGE}';
            END IF;
        END$$"""
