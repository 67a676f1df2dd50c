"""The slots that the current thread or task works on."""

from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from dataclasses import dataclass

from django.db import DEFAULT_DB_ALIAS, connections
from psycopg import IsolationLevel

from ..psycopg import ShardingError, Tenant
from ..psycopg.entries import Entry, Sweep, TenantEntry, characteristics
from ..psycopg.tenants import canonical
from .config import config


@dataclass(frozen=True)
class TenantScope:
    """One tenant, in canonical form."""

    tenant: str
    # The transactions' characteristics, as SQL.
    mode: str = ""

    @property
    def entry(self) -> Entry:
        return TenantEntry(self.tenant, config().tables.modulus)

    def __str__(self) -> str:
        return f"tenant {self.tenant!r}"


@dataclass(frozen=True)
class ShardScope:
    """One transaction on many of a shard's slots."""

    entry: Sweep
    mode: str = ""
    # Whether raw SQL filters by the entered slots.
    filtered: bool = False
    # Whether shared and local tables are written on this shard.
    writes_shared: bool = False
    # Whether the shard is the configured host, whatever the ring says.
    is_writer: bool = False

    def __str__(self) -> str:
        return "a whole shard"


current: ContextVar[TenantScope | ShardScope | None] = ContextVar(
    "annulus_scope", default=None
)


@contextmanager
def scoped(scope: TenantScope | ShardScope | None) -> Iterator[None]:
    """Sets the scope, with no checks."""
    outer, token = current.get(), current.set(scope)
    try:
        yield
    finally:
        try:
            current.reset(token)
        except ValueError:
            # A generator has resumed in another context, which may have this scope too.
            if scope is not None and current.get() is scope:
                current.set(outer)


def tenant_scope(value: Tenant | None, mode: str = "") -> TenantScope | None:
    """Raises ``TypeError`` or ``ValueError`` for a malformed tenant."""
    if value is None:
        return None
    modulus, text_tenants = config().tables.modulus, config().text_tenants
    return TenantScope(canonical(value, modulus, text_tenants), mode)


def refuse_switch(opened_for: object, wanted: object) -> ShardingError:
    """The error for a change of scope within a transaction."""
    return ShardingError(
        f"cannot work on {wanted or 'no tenant'} in a transaction that was opened for "
        f"{opened_for or 'no tenant'}; put the atomic block inside the tenant's block"
    )


def check_switch(wanted: TenantScope | ShardScope | None) -> None:
    """Raises if the application has a transaction open for another scope."""
    if wanted == current.get() or config().is_migrating:
        return
    # The connection is looked up only if it exists, as this also runs on event loops.
    for connection in connections.all(initialized_only=True):
        if connection.alias == DEFAULT_DB_ALIAS and not all(
            block._from_testcase for block in connection.atomic_blocks
        ):
            raise refuse_switch(current.get(), wanted)


@contextmanager
def tenant(
    value: Tenant | None,
    *,
    isolation_level: IsolationLevel | None = None,
    read_only: bool = False,
) -> Iterator[None]:
    """Routes the block's queries to the tenant's shard, or with None to the configured host.

    It opens no transaction. The options apply to each transaction in the block. Tasks and
    ``sync_to_async`` inherit the tenant, and new threads do not.
    """
    scope = tenant_scope(value, characteristics(isolation_level, read_only))
    check_switch(scope)
    with scoped(scope):
        yield


def every_slot() -> AbstractContextManager[None]:
    """For Django's own work on all rows of a database without a ring, such as fixtures."""
    if current.get() is not None or config().has_ring:
        return nullcontext()
    return scoped(ShardScope(Sweep(filtered=True), filtered=True, writes_shared=True))
