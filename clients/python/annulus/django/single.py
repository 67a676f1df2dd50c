"""Enters slots without a ring, where the configured host serves everything.

The slots are entered around each statement, so that none stays entered in the transaction
that a ``TestCase`` keeps open.
"""

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from typing import Any

import psycopg
from psycopg.pq import TransactionStatus

from ..psycopg.opening import HAS_GUARD
from .scope import ShardScope, TenantScope


def _row(db: psycopg.Connection[Any], statement: str) -> list[str]:
    result = db.execute(statement).pgresult
    assert result is not None
    return [(result.get_value(0, at) or b"").decode() for at in range(result.nfields)]


def has_guard(db: psycopg.Connection[Any]) -> bool:
    return _row(db, HAS_GUARD) == ["t"]


def is_enforced(db: psycopg.Connection[Any]) -> bool:
    return _row(db, "SELECT annulus.is_enforced()") == ["t"]


def set_mode(db: psycopg.Connection[Any], scope: TenantScope | ShardScope) -> None:
    """Applies the scope's options to a transaction that has run no query yet."""
    if scope.mode:
        db.execute(f"SET TRANSACTION {scope.mode}")


@contextmanager
def entered(
    db: psycopg.Connection[Any], scope: TenantScope | ShardScope
) -> Iterator[None]:
    """Starts a transaction if the connection is in autocommit mode."""
    is_own = db.autocommit and db.info.transaction_status == TransactionStatus.IDLE
    with db.transaction() if is_own else nullcontext():
        if is_own:
            set_mode(db, scope)
        if not has_guard(db):
            yield
            return
        entry = scope.entry
        try:
            entry.accept(_row(db, f"SELECT {entry.columns(db, None)}"), None)
            yield
        finally:
            # After an error, the rollback does this.
            if not is_own and db.info.transaction_status == TransactionStatus.INTRANS:
                db.execute("SELECT set_config('annulus.entered', '', true)")
