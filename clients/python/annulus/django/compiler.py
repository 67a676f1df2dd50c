"""Makes the ORM filter by the entered slots, where row security does not."""

# mypy: allow-subclassing-any
from __future__ import annotations

from typing import Any

from django.db.backends.postgresql import compiler as stock
from django.db.models.sql.datastructures import BaseTable, Join
from django.db.models.sql.where import AND, ExtraWhere

from .config import config


class _Filtering(stock.SQLCompiler):
    def _condition(self, table: str, alias: str) -> str | None:
        column = config().tables.tenant_column(table)
        if column is None or not self.connection.must_filter():
            return None
        alias, column = self.quote_name_unless_alias(alias), self._quote(column)
        return f"annulus.is_entered(annulus.slot({alias}.{column}))"

    def _quote(self, name: str) -> str:
        return str(self.connection.ops.quote_name(name))

    def compile(self, node: Any) -> tuple[str, Any]:
        sql, params = super().compile(node)
        if isinstance(node, (BaseTable, Join)) and (
            condition := self._condition(node.table_name, node.table_alias)
        ):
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

    def execute_sql(self, *arguments: Any, **options: Any) -> Any:
        with self.connection.compiled():
            return super().execute_sql(*arguments, **options)


class SQLCompiler(_Filtering):
    pass


class SQLAggregateCompiler(_Filtering, stock.SQLAggregateCompiler):
    pass


class SQLInsertCompiler(_Filtering, stock.SQLInsertCompiler):
    pass


class SQLUpdateCompiler(_Filtering, stock.SQLUpdateCompiler):
    def pre_sql_setup(self) -> None:
        super().pre_sql_setup()
        self._filter_target(self.query)


class SQLDeleteCompiler(_Filtering, stock.SQLDeleteCompiler):
    def _as_sql(self, query: Any) -> Any:
        self._filter_target(query)
        return super()._as_sql(query)
