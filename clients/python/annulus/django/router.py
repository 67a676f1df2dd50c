"""Sends a tenant's work on shared and local tables to the configured host."""

from typing import Any

from django.db import DEFAULT_DB_ALIAS

from .config import SHARED_ALIAS, config
from .scope import ShardScope, current

_ALIASES = (DEFAULT_DB_ALIAS, SHARED_ALIAS)


class _Route(str):
    """The default alias, as an object by which the compiler knows why it was chosen."""

    __slots__ = ()

    def __reduce__(self) -> tuple[Any, ...]:
        """A cached model instance holds its alias."""
        return str, (str(self),)


# The router's choice for a sharded model.
ON_SHARD = _Route(DEFAULT_DB_ALIAS)
# Stands for SHARED_ALIAS without a ring, so that tests refuse the same queries.
ON_WRITER = _Route(DEFAULT_DB_ALIAS)


def is_split() -> bool:
    """Whether, with a ring, the current context reaches the writer by another connection."""
    scope = current.get()
    is_pinned = isinstance(scope, ShardScope) and scope.writes_shared
    return not (scope is None or is_pinned or config().is_migrating)


def writer() -> str:
    """The database alias that reaches the shared tables' writer from the current context."""
    if not is_split():
        return str(DEFAULT_DB_ALIAS)
    return SHARED_ALIAS if config().has_ring else ON_WRITER


class Router:
    """An entry of ``DATABASE_ROUTERS``. List it after routers for other databases."""

    def db_for_read(self, model: Any, **hints: Any) -> str | None:
        """Shared tables are read on the tenant's shard, where they can be joined."""
        # Each shard numbers its own permissions, but grants hold the writer's numbers.
        is_permission = model._meta.db_table == "auth_permission"
        here = ("table",) if is_permission else ("table", "reference")
        return _choose(model, hints, here)

    def db_for_write(self, model: Any, **hints: Any) -> str | None:
        """Only sharded tables are written on the tenant's shard."""
        return _choose(model, hints, ("table",))

    def allow_relation(self, first: Any, second: Any, **hints: Any) -> bool | None:
        """Both aliases are one logical database."""
        return (first._state.db in _ALIASES and second._state.db in _ALIASES) or None

    def allow_migrate(self, db: str, app_label: str, **hints: Any) -> bool | None:
        """Migrations use the default alias."""
        return False if db == SHARED_ALIAS else None


def _choose(model: Any, hints: dict[str, Any], on_shard: tuple[str, ...]) -> str | None:
    instance = hints.get("instance")
    if instance is not None and instance._state.db not in (None, *_ALIASES):
        return None
    kind = config().tables.kind(model._meta.db_table)
    # The tables file lists no views, which are unmanaged models.
    is_view = kind is None and not model._meta.managed
    return ON_SHARD if kind in on_shard or is_view else writer()
