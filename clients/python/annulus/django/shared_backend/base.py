"""A connection to the writer that enters no slot, and so refuses sharded tables."""

# mypy: allow-subclassing-any

from contextlib import AbstractContextManager, nullcontext
from typing import Any

from django.db.backends.postgresql import base as postgresql
from django.db.backends.postgresql import operations

from ..config import config
from ..lock_waits import limit_on_writer


class DatabaseOperations(operations.DatabaseOperations):
    compiler_module = "annulus.django.compiler"


class DatabaseWrapper(postgresql.DatabaseWrapper):
    ops_class = DatabaseOperations

    def __init__(self, *arguments: Any, **options: Any) -> None:
        super().__init__(*arguments, **options)
        self.execute_wrappers.append(limit_on_writer)

    def get_new_connection(self, conn_params: dict[str, Any]) -> Any:
        config().check_password_route(conn_params)
        return super().get_new_connection(conn_params)

    def must_filter(self) -> bool:
        """The compiler refuses every table that it would filter."""
        return False

    def compiled(self) -> AbstractContextManager[None]:
        """Raw SQL has no restriction here, so the ORM's statements need no mark."""
        return nullcontext()
