"""The database backend.

``connection`` is the configured host's, except during a tenant's atomic block, when it is
the shard's.
"""

# mypy: allow-subclassing-any, allow-untyped-decorators

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

import psycopg
from django.db import transaction
from django.db.backends.postgresql import base as postgresql
from django.db.backends.postgresql import operations
from django.db.backends.utils import debug_transaction
from django.utils.asyncio import async_unsafe
from django.utils.functional import cached_property
from psycopg.pq import TransactionStatus

from ..psycopg import ShardingError
from ..psycopg.entries import UNFILTERED
from ..psycopg.opening import check_can_commit
from . import single
from .config import config
from .creation import DatabaseCreation
from .cursor import RoutedCursor
from .lock_waits import limit_on_shard
from .scope import ShardScope, TenantScope, current, every_slot, refuse_switch, scoped
from .shards import Shards, ShardTransaction


class DatabaseOperations(operations.DatabaseOperations):
    compiler_module = "annulus.django.compiler"

    def sequence_reset_sql(self, style: Any, model_list: Any) -> list[str]:
        """``loaddata`` runs these in a transaction, and they read every tenant's rows."""
        statements: list[str] = super().sequence_reset_sql(style, model_list)
        if not (statements and config().is_testing):
            return statements
        slots = ",".join(map(str, range(config().tables.slot_count)))
        enter = "SELECT set_config('annulus.entered', '{}', true);"
        return [enter.format(f",{slots},"), *statements, enter.format("")]


class DatabaseWrapper(postgresql.DatabaseWrapper):
    creation_class = DatabaseCreation
    ops_class = DatabaseOperations

    connection: Any
    in_atomic_block: bool
    run_commit_hooks_on_set_autocommit_on: bool

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        # The first lookup may have used one of the router's marked aliases.
        self.alias: str = str(self.alias)
        self._shards = Shards(self)
        self._open: ShardTransaction | None = None
        self._host_connection = None
        self._is_compiled = self._is_control = False

    def _routed_scope(self) -> TenantScope | ShardScope | None:
        return current.get() if config().has_ring else None

    def _cursor(self, name: str | None = None) -> Any:
        if self._routed_scope() is None:
            return super()._cursor(name)
        # A tenant's queries must work while the configured host is down, so this does not
        # connect. Connecting is also how Django forgets a transaction that `close` ended.
        if self.connection is None and not self.in_atomic_block:
            self.closed_in_transaction = self.needs_rollback = False
        with self.wrap_database_errors:
            return self._prepare_cursor(self.create_cursor(name))

    def create_cursor(self, name: str | None = None) -> Any:
        if self._is_control:
            return super().create_cursor(name)
        return RoutedCursor(self, name)

    @contextmanager
    def statement(self) -> Iterator[psycopg.Connection[Any]]:
        """The connection for one statement, with the current scope's slots entered."""
        _refuse_event_loop()
        scope = None if config().is_migrating else current.get()
        is_raw = isinstance(scope, ShardScope) and not (
            scope.filtered or self._is_compiled
        )
        if is_raw and self.must_filter():
            raise ShardingError(UNFILTERED)
        if self._open is not None:
            if scope != self._open.scope:
                raise refuse_switch(self._open.scope, scope)
            if self._open.db.info.transaction_status == TransactionStatus.IDLE:
                check_can_commit(self._open.db)
            limit_on_shard(self._open.db)
            yield self._open.db
        elif scope is None or not config().has_ring:
            self.close_if_health_check_failed()
            self.ensure_connection()
            with self._entered_on_host():
                yield self.connection
        elif not self.get_autocommit():
            raise refuse_switch(None, scope)
        else:
            own = self._shards.begin(scope, is_atomic=False)
            try:
                limit_on_shard(own.db)
                yield own.db
                own.commit()
            finally:
                own.end()

    def _entered_on_host(self) -> AbstractContextManager[None]:
        scope = current.get()
        if scope is None or config().has_ring or config().is_migrating:
            return nullcontext()
        return single.entered(self.connection, scope)

    def keeps_cursors(self) -> bool:
        """Whether a server-side cursor can fetch after its statement."""
        return current.get() is None or config().has_ring or config().is_migrating

    def must_filter(self) -> bool:
        """Whether queries in the current scope can see the rows of other slots."""
        scope = current.get()
        if not isinstance(scope, ShardScope) or config().is_migrating:
            return False
        if config().has_ring:
            return not scope.entry.is_enforced
        # Tests are enforced, but must show what production would refuse.
        self.ensure_connection()
        return single.has_guard(self.connection) and (
            config().tables.allows_unenforced or not single.is_enforced(self.connection)
        )

    @contextmanager
    def compiled(self) -> Iterator[None]:
        """Marks the block's statements as the ORM's."""
        outer, self._is_compiled = self._is_compiled, True
        try:
            yield
        finally:
            self._is_compiled = outer

    @contextmanager
    def constraint_checks_disabled(self) -> Iterator[None]:
        """Django loads fixtures in this block."""
        with every_slot(), super().constraint_checks_disabled():
            yield

    @cached_property
    def pg_version(self) -> Any:
        if self._routed_scope() is None:
            return super().pg_version
        with transaction.atomic(self.alias, savepoint=False):
            return self.connection.info.server_version

    def get_autocommit(self) -> Any:
        if self.connection is None and self._routed_scope() is not None:
            return True
        return super().get_autocommit()

    def set_autocommit(
        self,
        autocommit: bool,
        force_begin_transaction_with_broken_autocommit: bool = False,
    ) -> None:
        """Only an outermost atomic block passes the second argument."""
        is_atomic = force_begin_transaction_with_broken_autocommit and not autocommit
        scope = self._routed_scope()
        if is_atomic and scope is not None:
            _refuse_event_loop()
            self.validate_thread_sharing()
            self._open = self._shards.begin(scope, is_atomic=True)
            self._host_connection, self.connection = self.connection, self._open.db
            self.autocommit = self.closed_in_transaction = False
        elif autocommit and self._open is not None:
            self.validate_no_atomic_block()
            self._leave_shard()
            if self.run_commit_hooks_on_set_autocommit_on:
                self.run_commit_hooks_on_set_autocommit_on = False
                self.run_and_clear_commit_hooks()
        elif not (autocommit and self.connection is None and scope is not None):
            super().set_autocommit(autocommit, is_atomic)
            if is_atomic and (scope := current.get()) is not None:
                with self.wrap_database_errors:
                    single.set_mode(self.connection, scope)

    def _leave_shard(self) -> None:
        assert self._open is not None
        self._open.end()
        self.connection, self._host_connection = self._host_connection, None
        self._open, self.autocommit = None, True

    def _commit(self) -> None:
        with debug_transaction(self, "COMMIT"), self.wrap_database_errors:
            if self._open is not None:
                self._open.commit()
            elif (db := self.connection) is not None:
                if db.info.transaction_status != TransactionStatus.IDLE:
                    check_can_commit(db)
                # Deferred triggers can read the tenant's rows.
                with self._entered_on_host():
                    db.commit()

    def _rollback(self) -> None:
        if self._open is None:
            super()._rollback()
        else:
            with debug_transaction(self, "ROLLBACK"):
                self._open.end()

    @contextmanager
    def _control(self) -> Iterator[None]:
        """Savepoints belong to the transaction, whatever the scope."""
        self._is_control = True
        try:
            yield
        finally:
            self._is_control = False

    def _savepoint(self, sid: str) -> None:
        with self._control():
            super()._savepoint(sid)

    def _savepoint_rollback(self, sid: str) -> None:
        with self._control():
            super()._savepoint_rollback(sid)

    def _savepoint_commit(self, sid: str) -> None:
        with self._control():
            super()._savepoint_commit(sid)

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        config().check_password_route(conn_params)
        return super().get_new_connection(conn_params)

    def connect(self) -> None:
        # Receivers of connection_created mean this connection, and not a tenant's.
        with scoped(None):
            super().connect()

    def close(self) -> None:
        self.validate_thread_sharing()
        interrupted = self._open
        self._shards.close()
        if interrupted is None:
            super().close()
            return
        self._leave_shard()
        in_atomic_block, self.in_atomic_block = self.in_atomic_block, False
        try:
            super().close()
        finally:
            self.in_atomic_block = in_atomic_block
            if in_atomic_block:
                self.connection, self.autocommit = interrupted.db, False
                self.closed_in_transaction = self.needs_rollback = True

    def close_if_health_check_failed(self) -> None:
        # A shard's connection has just been used to open the transaction.
        if self._open is None:
            super().close_if_health_check_failed()

    def close_if_unusable_or_obsolete(self) -> None:
        self._shards.close_obsolete()
        super().close_if_unusable_or_obsolete()


@async_unsafe
def _refuse_event_loop() -> None:
    """Raises ``SynchronousOnlyOperation`` on an event loop's thread."""
