"""The adapter for threads."""

import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any, NamedTuple, NoReturn, Self

import psycopg
from psycopg import IsolationLevel
from psycopg.abc import Params

from ..async_client import require_sync
from ..client import Client
from ..snapshot import Member
from .entries import Entry, Sweep, TenantEntry, characteristics
from .exchange import run
from .opening import OPEN_STATES, Attempt, check_can_commit
from .pools import Pool, Pools
from .routing import Routing
from .tenants import Tenant, canonical

# Seconds between two checks of the node's address, while a caller waits for a connection.
PERMIT_WAIT_SECONDS = 1.0


class Result(NamedTuple):
    """What one statement returned."""

    rows: list[Any]
    rowcount: int


def check_sizes(pool_size: int, modulus: int | None) -> None:
    for name, value in (("pool_size", pool_size), ("modulus", modulus)):
        if value is not None and value < 1:
            raise ValueError(f"{name} is {value}, expected at least 1")


def refuse_to_end() -> NoReturn:
    raise psycopg.ProgrammingError(
        "a shard's transaction ends with its block; raise an exception to roll it back"
    )


class _Connection(psycopg.Connection[Any]):
    def commit(self) -> None:
        refuse_to_end()

    def rollback(self) -> None:
        refuse_to_end()


class Shards:
    """Pooled connections to a ring's shards. Thread-safe, and usable after a fork.

    ``conninfo``, further keywords of ``psycopg.connect`` and the PG variables give
    everything but the host and port. With ``None`` as the ring, they name the only database.

    ``timeout`` limits the opening of a transaction, in seconds. ``pool_size`` limits the
    connections to each shard. ``address`` returns the host:port to use for a node, such as
    its pooler's. ``modulus`` is that of ``slot_function = "modulo"``. ``text_tenants``
    allows strings that look like UUIDs in upper case or without hyphens. ``insecure_secrets``
    lets a password go to a shard on another host although no ``sslmode`` is set.
    """

    def __init__(
        self,
        ring: Client | None,
        conninfo: str = "",
        *,
        timeout: float = 30.0,
        pool_size: int = 10,
        address: Callable[[Member], str] | None = None,
        modulus: int | None = None,
        text_tenants: bool = False,
        insecure_secrets: bool = False,
        **arguments: Any,
    ) -> None:
        check_sizes(pool_size, modulus)
        self._modulus, self._text_tenants = modulus, text_tenants
        self._routing = Routing(ring and require_sync(ring, "Shards"), address, timeout)
        self._pools: Pools[_Connection, threading.Semaphore] = Pools(
            self._routing,
            conninfo,
            arguments,
            lambda: threading.Semaphore(pool_size),
            insecure_secrets,
        )

    def __enter__(self) -> Self:
        """Returns the shards, which are closed on exit."""
        return self

    def __exit__(self, *_: object) -> None:
        """Calls ``close``."""
        self.close()

    def close(self) -> None:
        """Closes the connections, each after its transaction. The ring stays open."""
        self._pools.close()

    def transaction(
        self,
        tenant: Tenant,
        *,
        isolation_level: IsolationLevel | None = None,
        read_only: bool = False,
    ) -> AbstractContextManager[psycopg.Connection[Any]]:
        """A transaction on the tenant's shard, which commits unless the block raises.

        Only the opening is retried. If it times out, this raises ``annulus.Unavailable``,
        and the block has not run.
        """
        text = canonical(tenant, self._modulus, self._text_tenants)
        mode = characteristics(isolation_level, read_only)
        return self._transaction(TenantEntry(text, self._modulus), mode)

    def execute(
        self, tenant: Tenant, query: Any, params: Params | None = None
    ) -> Result:
        """Runs one statement in a transaction of its own."""
        with self.transaction(tenant) as db:
            cursor = db.execute(query, params)
            rows = [] if cursor.description is None else cursor.fetchall()
            return Result(rows, cursor.rowcount)

    def each_shard[T](
        self,
        work: Callable[[psycopg.Connection[Any]], T],
        *,
        filtered: bool = False,
        isolation_level: IsolationLevel | None = None,
        read_only: bool = False,
    ) -> list[T]:
        """Calls ``work`` in transactions that together enter each slot exactly once.

        Each commits before the next begins, and a move can cause a second one on a shard.
        Without enforcement this raises ``ShardingError`` before the first call, unless
        ``filtered`` declares that the SQL filters with ``annulus.is_entered``.
        """
        sweep, results = Sweep(filtered), list[T]()
        mode = characteristics(isolation_level, read_only)
        if self._routing.ring and not filtered:
            for survey in sweep.surveys():
                with self._transaction(survey, ""):
                    pass
        while not (results and sweep.is_done):
            with self._transaction(sweep, mode) as db:
                results.append(work(db))
        return results

    @contextmanager
    def _transaction(self, entry: Entry, mode: str) -> Iterator[_Connection]:
        pool, db = self._routing.open(entry, lambda it: self._open(it, entry, mode))
        try:
            yield db
            check_can_commit(db)
            psycopg.Connection.commit(db)
        except Exception:
            if db.pgconn.transaction_status in OPEN_STATES:
                with suppress(psycopg.Error):
                    psycopg.Connection.rollback(db)
            raise
        finally:
            pool.put(db)
            pool.permits.release()

    def _open(
        self, attempt: Attempt, entry: Entry, mode: str
    ) -> tuple[Pool[_Connection, threading.Semaphore], _Connection]:
        pool = self._pools.get(attempt.node)

        def dial() -> _Connection:
            return _Connection.connect(**pool.arguments)

        while not pool.permits.acquire(
            timeout=min(PERMIT_WAIT_SECONDS, attempt.left())
        ):
            attempt.check("a free connection in the pool")
        db = None
        try:
            db = pool.take()
            if db is None or not run(attempt.begin(db, entry, mode, is_reused=True)):
                db = pool.login.connect(dial) if pool.login else dial()
                run(attempt.begin(db, entry, mode, is_reused=False))
            return pool, db
        except BaseException:
            if db is not None:
                pool.put(db)
            pool.permits.release()
            raise
