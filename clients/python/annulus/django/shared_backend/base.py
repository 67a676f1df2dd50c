"""A connection to the writer that enters no slot, and so refuses sharded tables."""

# mypy: allow-subclassing-any
from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext

from django.db.backends.postgresql import base as postgresql
from django.db.backends.postgresql import operations


class DatabaseOperations(operations.DatabaseOperations):
    compiler_module = "annulus.django.compiler"


class DatabaseWrapper(postgresql.DatabaseWrapper):
    ops_class = DatabaseOperations

    def must_filter(self) -> bool:
        """The compiler refuses every table that it would filter."""
        return False

    def compiled(self) -> AbstractContextManager[None]:
        """Raw SQL has no restriction here, so the ORM's statements need no mark."""
        return nullcontext()
