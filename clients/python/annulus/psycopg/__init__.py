"""Runs psycopg transactions on their tenant's PostgreSQL shard. Needs the ``psycopg`` extra."""

from .async_shards import AsyncShards
from .entries import ShardingError
from .shards import Result, Shards
from .tenants import Tenant

__all__ = ["AsyncShards", "Result", "ShardingError", "Shards", "Tenant"]
