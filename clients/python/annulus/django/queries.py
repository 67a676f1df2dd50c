"""Work that involves more than one tenant's rows."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

from django.db import DEFAULT_DB_ALIAS, connections, transaction
from psycopg import IsolationLevel

from ..deadline import Deadline
from ..psycopg import ShardingError
from ..psycopg.entries import OwnSlots, Sweep, characteristics
from .config import config
from .router import writer
from .scope import ShardScope, TenantScope, check_switch, current, scoped

T = TypeVar("T")


@contextmanager
def _visit(scope: ShardScope) -> Iterator[None]:
    check_switch(scope)
    # The scope ends first, so that on_commit callbacks cannot enter further slots.
    with ExitStack() as stack, scoped(scope):
        stack.enter_context(transaction.atomic())
        yield


def _sweep(work: Callable[[], T], scope: ShardScope) -> list[T]:
    results: list[T] = []
    while not (results and scope.entry.is_done):
        with _visit(scope):
            results.append(work())
    return results


def each_shard(
    work: Callable[[], T],
    *,
    filtered: bool = False,
    isolation_level: IsolationLevel | None = None,
    read_only: bool = False,
) -> list[T]:
    """Calls ``work`` in atomic blocks that together enter each slot exactly once.

    ``work`` must evaluate its querysets. Without enforcement, the ORM filters by the entered
    slots, and raw SQL raises ``ShardingError`` unless ``filtered`` declares that it does too.
    """
    sweep, mode = Sweep(filtered=True), characteristics(isolation_level, read_only)
    if config().has_ring and not filtered:
        for survey in sweep.surveys():
            with _visit(ShardScope(survey)):
                pass
    return _sweep(work, ShardScope(sweep, mode, filtered))


def next_id(model: Any) -> int:
    """Reserves a serial primary key on the writer, for a tenant that does not exist yet."""
    connection, meta = connections[writer()], model._meta
    while meta.pk.is_relation:
        meta = meta.pk.related_model._meta
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT nextval(pg_get_serial_sequence(%s, %s))",
            [connection.ops.quote_name(meta.db_table), meta.pk.column],
        )
        (value,) = cursor.fetchone()
    if value is None:
        raise ShardingError(f"the primary key of {meta.label} has no sequence")
    return int(value)


def wait_for_shared(*rows: Any, timeout: float = 10.0) -> None:
    """Waits until the current tenant's shard has these committed rows of shared tables.

    Raises ``TimeoutError`` after ``timeout`` seconds. Call it in the atomic block that
    refers to the rows, so that the tenant cannot move in between.
    """
    if not isinstance(current.get(), TenantScope):
        raise ShardingError("wait_for_shared needs a tenant, whose shard it asks")
    deadline = Deadline(timeout, 0.005, 0.2)
    for row in rows:
        here = row._meta.base_manager.using(DEFAULT_DB_ALIAS).filter(pk=row.pk)
        while not here.exists():
            if not deadline.left():
                raise TimeoutError(
                    f"{row._meta.label} {row.pk} has not reached the shard of {current.get()} "
                    f"after {timeout} s; check that shard's subscription"
                )
            time.sleep(deadline.next_pause())


def delete_shared(row: Any) -> None:
    """Deletes a shared table's row on every shard, with what Django cascades it to.

    The writer is last, so the call can be repeated after a failure.
    """
    meta, pk = row._meta, row.pk
    if config().tables.kind(meta.db_table) != "reference":
        raise ShardingError(f"the tables file does not list {meta.db_table} as shared")

    def delete() -> None:
        meta.base_manager.using(DEFAULT_DB_ALIAS).filter(pk=pk).delete()

    last = ShardScope(OwnSlots(), filtered=True, writes_shared=True, is_writer=True)
    check_switch(last)
    if config().has_ring:
        if (writer_node := _node(writer())) is None:
            raise ShardingError(
                "cannot tell the writer from the other shards, because it has not been "
                "activated as a node of the ring; run the mover, and try again"
            )

        def delete_on_subscriber() -> None:
            if _node(DEFAULT_DB_ALIAS) != writer_node:
                delete()

        others = ShardScope(Sweep(filtered=True), filtered=True, writes_shared=True)
        _sweep(delete_on_subscriber, others)
    with _visit(last):
        delete()


def _node(alias: str) -> object:
    """Compares names, because the settings and the ring can spell one address differently."""
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT node FROM annulus.member")
        return cursor.fetchone()
