"""Refuses a query that is on the wrong connection for one of its tables.

It also makes the ORM filter by the entered slots, where row security does not.
"""

# mypy: allow-subclassing-any

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any

from django.apps import apps
from django.db.backends.postgresql import compiler as stock
from django.db.models.sql.datastructures import BaseTable, Join
from django.db.models.sql.where import AND, ExtraWhere

from ..psycopg import ShardingError
from .config import SHARED_ALIAS, config
from .router import ON_SHARD, ON_WRITER, is_split
from .scope import TenantScope, current

# Whether the ORM's current statement is for the writer. A subquery's compiler has no alias.
_is_for_writer: ContextVar[bool] = ContextVar("annulus_is_for_writer", default=False)
# Whether it has been routed to a tenant's shard.
_is_for_tenant: ContextVar[bool] = ContextVar("annulus_is_for_tenant", default=False)
_MANY_TO_MANY = "create the row with its own model's manager, and then add it"


def _refuse_on_writer(table: str) -> None:
    if _is_for_writer.get() and config().tables.kind(table) == "table":
        raise ShardingError(
            f"a query for the shared tables' writer cannot use the sharded table {table}; "
            "read the keys in a query of their own, delete a shared row with delete_shared, "
            f"or, for a many-to-many relation, {_MANY_TO_MANY}"
        )


def _is_only_on_writer(table: str) -> bool:
    """Whether the router keeps the table's rows on the writer, and nothing replicates them."""
    if kind := config().tables.kind(table):
        return kind == "local"
    # Any other unlisted name is a view or a common table expression.
    return any(
        model._meta.db_table == table and model._meta.concrete_model._meta.managed
        for model in apps.get_models(include_auto_created=True)
    )


def _refuse_on_shard(table: str) -> None:
    if _is_for_tenant.get() and _is_only_on_writer(table):
        kind = config().tables.kind(table) or "unlisted"
        raise ShardingError(
            f"a query for a tenant's shard cannot use the {kind} table {table}, whose rows "
            "are on the writer; use it in a query of its own, or list it as a sharded or "
            "shared table"
        )


class _Compiler(stock.SQLCompiler):
    is_write = False

    def _is_routed_to_tenant(self) -> bool:
        if not (isinstance(current.get(), TenantScope) and is_split()):
            return False
        # With `using("default")` on a local model, the application asks for the shard's own rows.
        meta = self.query.get_meta()
        is_local = meta is not None and _is_only_on_writer(meta.db_table)
        return self.using is ON_SHARD or not is_local

    def _check_target(self) -> None:
        table = self.query.get_meta().db_table
        _refuse_on_writer(table)
        # A cascade would miss the writer's rows. An insert depends on none.
        if not isinstance(self, stock.SQLInsertCompiler):
            _refuse_on_shard(table)
        is_shared = config().tables.kind(table) == "reference"
        if is_shared and self.using is ON_SHARD and is_split():
            raise ShardingError(
                f"a query for a sharded model cannot write to the shared table {table}; "
                f"use the alias writer(), or, for a many-to-many relation, {_MANY_TO_MANY}"
            )

    def _condition(self, table: str, alias: str) -> str | None:
        column = config().tables.tenant_column(table)
        if column is None or not self.connection.must_filter():
            return None
        alias, column = self.quote_name(alias), self.quote_name(column)
        return f"annulus.is_entered(annulus.slot({alias}.{column}))"

    def compile(self, node: Any) -> tuple[str, Any]:
        sql, params = super().compile(node)
        if not isinstance(node, (BaseTable, Join)):
            return sql, params
        _refuse_on_writer(node.table_name)
        _refuse_on_shard(node.table_name)
        if condition := self._condition(node.table_name, node.table_alias):
            if isinstance(node, Join):
                return f"{sql} AND {condition}", params
            # A subquery in the table's place would break GROUP BY on its primary key.
            return f"{sql} JOIN (SELECT) annulus_entered ON {condition}", params
        return sql, params

    def _filter_target(self, query: Any) -> None:
        """Must run after Django has moved joins into a subquery, which this would correlate."""
        table = query.get_meta().db_table
        if condition := self._condition(table, table):
            query.where.add(ExtraWhere([condition], []), AND)

    @contextmanager
    def _checked(self) -> Iterator[None]:
        is_for_writer = self.using is ON_WRITER or self.using == SHARED_ALIAS
        is_for_tenant = not is_for_writer and self._is_routed_to_tenant()
        writer_token = _is_for_writer.set(is_for_writer)
        tenant_token = _is_for_tenant.set(is_for_tenant)
        try:
            if self.is_write:
                self._check_target()
            with self.connection.compiled():
                yield
        finally:
            _is_for_tenant.reset(tenant_token)
            _is_for_writer.reset(writer_token)

    def execute_sql(self, *arguments: Any, **options: Any) -> Any:
        with self._checked():
            return super().execute_sql(*arguments, **options)


class SQLCompiler(_Compiler):
    pass


class SQLAggregateCompiler(_Compiler, stock.SQLAggregateCompiler):
    pass


class SQLInsertCompiler(_Compiler, stock.SQLInsertCompiler):
    is_write = True


class SQLUpdateCompiler(_Compiler, stock.SQLUpdateCompiler):
    is_write = True

    def pre_sql_setup(self) -> None:
        super().pre_sql_setup()
        self._filter_target(self.query)

    def execute_returning_sql(self, returning_fields: Any) -> Any:
        """``save`` bypasses ``execute_sql`` when it reads back an expression's value."""
        with self._checked():
            return super().execute_returning_sql(returning_fields)


class SQLDeleteCompiler(_Compiler, stock.SQLDeleteCompiler):
    is_write = True

    def _as_sql(self, query: Any) -> Any:
        self._filter_target(query)
        return super()._as_sql(query)
