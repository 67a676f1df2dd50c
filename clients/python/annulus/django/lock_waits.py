"""Limits lock waits while a thread has transactions on both of its connections.

For a tenant on the writer, one can wait for a row that the other has locked. PostgreSQL sees
no deadlock there, and the wait would keep the tenant's slot from ever moving.
"""

import math
from collections.abc import Callable
from contextlib import nullcontext
from typing import Any

import psycopg
from django.db import DEFAULT_DB_ALIAS, connections
from psycopg.pq import TransactionStatus

from .config import SHARED_ALIAS, config


def limit_lock_waits(db: psycopg.Connection[Any]) -> None:
    """Lasts until the transaction ends, and keeps the application's own limit."""
    if db.info.transaction_status != TransactionStatus.INERROR:
        milliseconds = max(1, math.ceil(min(config().timeout * 1000, 2**31 - 1)))
        db.execute(
            f"""SELECT set_config('lock_timeout', '{milliseconds}', true)
            WHERE current_setting('lock_timeout') = '0' """,
            prepare=False,
        )


def limit_on_shard(db: psycopg.Connection[Any]) -> None:
    """Precedes each statement of a shard's transaction."""
    if connections[SHARED_ALIAS].in_atomic_block:
        limit_lock_waits(db)


def limit_on_writer(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    """An execute wrapper for the alias ``shared``."""
    # A plain read waits for no row, so it is spared the round trips.
    is_read = isinstance(sql, str) and sql.startswith("SELECT ") and " FOR " not in sql
    if is_read or not connections[DEFAULT_DB_ALIAS].in_atomic_block:
        return execute(sql, params, many, context)
    wrapper = context["connection"]
    db = wrapper.connection
    is_own = db.autocommit and db.info.transaction_status == TransactionStatus.IDLE
    with wrapper.wrap_database_errors, db.transaction() if is_own else nullcontext():
        limit_lock_waits(db)
        return execute(sql, params, many, context)
