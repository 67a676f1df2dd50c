"""Work that involves more than one tenant's rows."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from typing import Any

from django.db import (
    DEFAULT_DB_ALIAS,
    IntegrityError,
    OperationalError,
    connections,
    transaction,
)
from psycopg import IsolationLevel, errors

from ..deadline import Deadline
from ..psycopg import ShardingError
from ..psycopg.entries import OwnSlots, Sweep, characteristics
from .config import config
from .held import Callback, HeldTransaction
from .lock_waits import limit_lock_waits
from .router import writer
from .scope import ShardScope, TenantScope, check_switch, current, scoped


@contextmanager
def _visit(scope: ShardScope) -> Iterator[None]:
    check_switch(scope)
    # The scope ends first, so that on_commit callbacks cannot enter further slots.
    with ExitStack() as stack, scoped(scope):
        stack.enter_context(transaction.atomic())
        yield


def _sweep[T](work: Callable[[], T], scope: ShardScope) -> list[T]:
    results: list[T] = []
    while not (results and scope.entry.is_done):
        with _visit(scope):
            results.append(work())
    return results


def each_shard[T](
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

    No shard commits until the deletion has passed its checks on all of them. The writer
    commits last, so the call can be repeated if a commit fails.
    """
    meta, pk = row._meta, row.pk
    if config().tables.kind(meta.db_table) != "reference":
        raise ShardingError(f"the tables file does not list {meta.db_table} as shared")

    def delete() -> None:
        meta.base_manager.using(DEFAULT_DB_ALIAS).filter(pk=pk).delete()

    check_switch(_writer_scope())
    if not config().has_ring:
        with _visit(_writer_scope()):
            delete()
        return
    callbacks: list[Callback] = []
    try:
        with _on_all_shards() as transactions:
            for held in transactions:
                with held.resumed():
                    _run_and_check(delete)
            for held in transactions:
                callbacks += held.commit()
    finally:
        for _, callback, is_robust in callbacks:
            transaction.on_commit(callback, robust=is_robust)


def _writer_scope() -> ShardScope:
    return ShardScope(OwnSlots(), filtered=True, writes_shared=True, is_writer=True)


@contextmanager
def _on_all_shards() -> Iterator[list[HeldTransaction]]:
    """One transaction per shard, the writer's last. Together they have entered every slot."""
    if (writer_node := _node(writer())) is None:
        raise ShardingError(
            "cannot tell the writer from the other shards, because it has not been "
            "activated as a node of the ring; run the mover, and try again"
        )
    deadline = Deadline(config().timeout, 0.005, 0.2)
    while True:
        with ExitStack() as stack:
            if transactions := _begin_on_all_shards(stack, writer_node):
                yield transactions
                return
        if not deadline.left():
            raise OperationalError(
                f"slots kept moving between the shards for {config().timeout} s, so nothing "
                "was deleted; try again when the moves have ended"
            )
        time.sleep(deadline.next_pause())


def _begin_on_all_shards(stack: ExitStack, writer_node: str) -> list[HeldTransaction]:
    """Returns none if a slot has moved to a visited shard, where a second transaction would wait for the first."""
    by_node: dict[str, HeldTransaction] = {}

    def begin(scope: ShardScope) -> bool:
        held = stack.enter_context(closing(HeldTransaction(scope)))
        held.begin()
        with held.resumed():
            # No slot moves to a shard that has no name yet.
            node = _node(DEFAULT_DB_ALIAS) or f" {len(by_node)}"
        return by_node.setdefault(node, held) is held

    scope = ShardScope(Sweep(filtered=True), filtered=True, writes_shared=True)
    while not (by_node and scope.entry.is_done):
        if not begin(scope):
            return []
    if writer_node not in by_node and not begin(_writer_scope()):
        return []
    # Concurrent calls lock their rows in the same order.
    order = sorted(by_node, key=lambda node: (node == writer_node, node))
    return [by_node[node] for node in order]


def _run_and_check(delete: Callable[[], None]) -> None:
    """Also runs the checks that would otherwise wait for the commit."""
    connection = connections[DEFAULT_DB_ALIAS]
    with connection.wrap_database_errors:
        # PostgreSQL cannot detect a deadlock that spans shards.
        limit_lock_waits(connection.connection)
    with connection.cursor() as cursor:
        # Django's cascade can also update shared rows.
        cursor.execute("SET LOCAL annulus.every_shard = on")
        cursor.execute("SELECT 1 FROM annulus.slots WHERE state = 'retained' LIMIT 1")
        retains_rows = cursor.fetchone() is not None
        try:
            delete()
            cursor.execute("SET CONSTRAINTS ALL IMMEDIATE")
        except IntegrityError as error:
            causes = (errors.ForeignKeyViolation, errors.RestrictViolation)
            if retains_rows and isinstance(error.__cause__, causes):
                remedy = (
                    "Nothing was deleted. This shard retains rows of tenants that have moved away. "
                    "If those point to the row, wait for their grace period to end, or run "
                    f"`annulus ring discard-retained {config().ring_name}`, and try again."
                )
                error.args = (f"{error}\n{remedy}",)
            raise


def _node(alias: str) -> str | None:
    """Compares names, because the settings and the ring can spell one address differently."""
    with connections[alias].cursor() as cursor:
        cursor.execute("SELECT node FROM annulus.member")
        row = cursor.fetchone()
    return None if row is None else str(row[0])
