"""Runs a Django application's queries on their tenant's shard. Needs the ``django`` extra.

This package is also the database backend that ``databases`` configures.
"""

from ..psycopg import ShardingError
from .config import databases
from .middleware import TenantMiddleware
from .queries import delete_shared, each_shard, next_id, wait_for_shared
from .router import Router, writer
from .scope import tenant

__all__ = [
    "Router",
    "ShardingError",
    "TenantMiddleware",
    "databases",
    "delete_shared",
    "each_shard",
    "next_id",
    "tenant",
    "wait_for_shared",
    "writer",
]
