"""Registers ``hstore`` and ``citext`` for ``django.contrib.postgres`` on a shard.

Django looks up their OIDs on the configured host. Each shard has its own, and must be
reachable while that host is down.
"""

from typing import Any

from django.apps import apps
from django.contrib.postgres.signals import register_type_handlers
from django.db.backends.signals import connection_created
from psycopg.types import TypeInfo
from psycopg.types.hstore import register_hstore

_TYPES = """SELECT typname, oid, typarray FROM pg_type
    WHERE typname IN ('hstore', 'citext')"""


def replace_receiver() -> None:
    """Takes the place of Django's receiver of ``connection_created``. Idempotent."""
    if apps.is_installed("django.contrib.postgres"):
        connection_created.connect(_register)
        connection_created.disconnect(register_type_handlers)


def _register(connection: Any, **options: Any) -> None:
    if not getattr(connection, "is_shard", False):
        register_type_handlers(connection, **options)
        return
    db = connection.connection
    for name, oid, array_oid in db.execute(_TYPES).fetchall():
        if name == "hstore":
            register_hstore(TypeInfo(name, oid, array_oid), db)
        else:
            # As in Django, only the array needs a loader.
            TypeInfo(name, 0, array_oid).register(db)
