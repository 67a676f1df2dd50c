"""The adapter for asyncio."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from typing import Any, Self

import psycopg
from psycopg import IsolationLevel
from psycopg.abc import Params

from ..async_client import AsyncClient, as_async
from ..client import Client
from ..snapshot import Member
from .entries import Entry, Sweep, TenantEntry, characteristics
from .exchange import run_async
from .opening import OPEN_STATES, Attempt, check_can_commit
from .pools import Pool, Pools
from .routing import Routing
from .shards import PERMIT_WAIT_SECONDS, Result, check_sizes, refuse_to_end
from .tenants import Tenant, canonical


class _Connection(psycopg.AsyncConnection[Any]):
    async def commit(self) -> None:
        refuse_to_end()

    async def rollback(self) -> None:
        refuse_to_end()


class AsyncShards:
    """``Shards`` for one event loop. Cancelling a transaction closes its connection."""

    def __init__(
        self,
        ring: AsyncClient | Client | None,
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
        self._routing = Routing(as_async(ring).sync if ring else None, address, timeout)
        self._pools: Pools[_Connection, asyncio.Semaphore] = Pools(
            self._routing,
            conninfo,
            arguments,
            lambda: asyncio.Semaphore(pool_size),
            insecure_secrets,
        )

    async def __aenter__(self) -> Self:
        """Returns the shards, which are closed on exit."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Calls ``close``."""
        await self.close()

    async def close(self) -> None:
        """See ``Shards.close``."""
        self._pools.close()

    def transaction(
        self,
        tenant: Tenant,
        *,
        isolation_level: IsolationLevel | None = None,
        read_only: bool = False,
    ) -> AbstractAsyncContextManager[psycopg.AsyncConnection[Any]]:
        """See ``Shards.transaction``."""
        text = canonical(tenant, self._modulus, self._text_tenants)
        mode = characteristics(isolation_level, read_only)
        return self._transaction(TenantEntry(text, self._modulus), mode)

    async def execute(
        self, tenant: Tenant, query: Any, params: Params | None = None
    ) -> Result:
        """See ``Shards.execute``."""
        async with self.transaction(tenant) as db:
            cursor = await db.execute(query, params)
            rows = [] if cursor.description is None else await cursor.fetchall()
            return Result(rows, cursor.rowcount)

    async def each_shard[T](
        self,
        work: Callable[[psycopg.AsyncConnection[Any]], Awaitable[T]],
        *,
        filtered: bool = False,
        isolation_level: IsolationLevel | None = None,
        read_only: bool = False,
    ) -> list[T]:
        """See ``Shards.each_shard``."""
        sweep, results = Sweep(filtered), list[T]()
        mode = characteristics(isolation_level, read_only)
        if self._routing.ring and not filtered:
            for survey in sweep.surveys():
                async with self._transaction(survey, ""):
                    pass
        while not (results and sweep.is_done):
            async with self._transaction(sweep, mode) as db:
                results.append(await work(db))
        return results

    @asynccontextmanager
    async def _transaction(self, entry: Entry, mode: str) -> AsyncIterator[_Connection]:
        pool, db = await self._routing.open_async(
            entry, lambda it: self._open(it, entry, mode)
        )
        try:
            yield db
            check_can_commit(db)
            await psycopg.AsyncConnection.commit(db)
        except Exception:
            if db.pgconn.transaction_status in OPEN_STATES:
                with suppress(psycopg.Error):
                    await psycopg.AsyncConnection.rollback(db)
            raise
        finally:
            pool.put(db)
            pool.permits.release()

    async def _open(
        self, attempt: Attempt, entry: Entry, mode: str
    ) -> tuple[Pool[_Connection, asyncio.Semaphore], _Connection]:
        pool = self._pools.get(attempt.node)

        async def dial() -> _Connection:
            return await _Connection.connect(**pool.arguments)

        while True:
            with suppress(TimeoutError):
                seconds = min(PERMIT_WAIT_SECONDS, attempt.left())
                async with asyncio.timeout(seconds):
                    await pool.permits.acquire()
                break
            attempt.check("a free connection in the pool")
        db = None
        try:
            db = pool.take()
            if db is None or not await run_async(
                attempt.begin(db, entry, mode, is_reused=True)
            ):
                db = await (pool.login.connect_async(dial) if pool.login else dial())
                await run_async(attempt.begin(db, entry, mode, is_reused=False))
            return pool, db
        except BaseException:
            if db is not None:
                pool.put(db)
            pool.permits.release()
            raise
