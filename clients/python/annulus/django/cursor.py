"""A cursor that chooses its connection at each statement."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Self

import psycopg
from django.db.backends.postgresql import base as postgresql


class RoutedCursor:
    """Stands in for psycopg's cursor, and has the results of its last statement."""

    def __init__(self, wrapper: Any, name: str | None) -> None:
        self._wrapper, self._name = wrapper, name
        self._cursor: Any = None
        self._is_closed = False

    def _bind(self, db: psycopg.Connection[Any], name: str | None) -> Any:
        if self._is_closed:
            raise psycopg.InterfaceError("the cursor is closed")
        if self._cursor is None or self._cursor.connection is not db:
            self._release()
            wrapper = self._wrapper
            held, wrapper.connection = wrapper.connection, db
            try:
                self._cursor = postgresql.DatabaseWrapper.create_cursor(wrapper, name)
            finally:
                wrapper.connection = held
        return self._cursor

    def _release(self) -> None:
        if self._cursor is not None:
            self._cursor.close()

    @contextmanager
    def _statement(self) -> Iterator[Any]:
        with self._wrapper.statement() as db:
            name = self._name if self._wrapper.keeps_cursors() else None
            yield self._bind(db, name)

    def _run(self, method: str, *arguments: Any, **options: Any) -> Any:
        with self._statement() as cursor:
            result = getattr(cursor, method)(*arguments, **options)
        return self if result is cursor else result

    def execute(self, *arguments: Any, **options: Any) -> Any:
        return self._run("execute", *arguments, **options)

    def executemany(self, *arguments: Any, **options: Any) -> Any:
        return self._run("executemany", *arguments, **options)

    def callproc(self, *arguments: Any, **options: Any) -> Any:
        return self._run("callproc", *arguments, **options)

    @contextmanager
    def copy(self, *arguments: Any, **options: Any) -> Iterator[Any]:
        with self._statement() as cursor, cursor.copy(*arguments, **options) as copy:
            yield copy

    def stream(self, *arguments: Any, **options: Any) -> Iterator[Any]:
        with self._statement() as cursor:
            yield from cursor.stream(*arguments, **options)

    def close(self) -> None:
        self._is_closed = True
        self._release()

    @property
    def closed(self) -> bool:
        return self._is_closed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Iterator[Any]:
        rows: Iterator[Any] = iter(self._bound())
        return rows

    def __getattr__(self, name: str) -> Any:
        return getattr(self._bound(), name)

    def _bound(self) -> Any:
        if self._cursor is None:
            self._wrapper.ensure_connection()
            return self._bind(self._wrapper.connection, self._name)
        return self._cursor
