"""Runs the Redis helper on an event loop, over ``redis.asyncio`` connections."""

import asyncio
import contextlib
from collections import deque
from collections.abc import Mapping
from typing import Any

import redis
import redis.asyncio

from .async_client import AsyncClient
from .deadline import Deadline
from .redis_io import Io, Job, Jobs, Pool
from .redis_write import Batch
from .snapshot import EpochRef
from .table import Table

_CANCEL_GRACE_SECONDS = 0.1


class AsyncIo(Io):
    """Suspends the calling task."""

    def __init__(self, client: AsyncClient) -> None:
        self._client = client

    def table(self) -> Table:
        return self._client.table()

    async def wait_for(self, epoch: int, timeout: float) -> bool:
        return await self._client.wait_for(epoch, timeout)

    async def refresh(self, newer_than: EpochRef, timeout: float) -> bool:
        return await self._client.refresh(newer_than, timeout)

    def pool(self, host: str, port: int, options: Mapping[str, Any]) -> Pool:
        return _AsyncPool(host, port, options)

    def jobs(self) -> Jobs[Any]:
        return _Tasks()


async def run_batch(batch: Batch) -> bool:
    """Runs a write. If cancelled, it briefly lets started keys reach all their replicas.

    Stopping between the owner and a replica would leave the old value there, to be read
    after a failover. Finishing in the background could undo the caller's next write.
    """
    task = asyncio.create_task(batch.run())
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        batch.abandon()
        timer = task.get_loop().call_later(_CANCEL_GRACE_SECONDS, task.cancel)
        while not task.done():
            # AnyIO's cancel scopes cancel a task again at every wait.
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.wait([task])
        timer.cancel()
        if not task.cancelled():
            # Keeps asyncio from logging the write's error.
            task.exception()
        raise
    return task.result()


class _AsyncPool(Pool):
    """Keeps its own idle list.

    redis-py closes idle connections from new tasks, when a write may have taken them.
    """

    def __init__(self, host: str, port: int, options: Mapping[str, Any]) -> None:
        self._redis: Any = redis.asyncio.Redis(host=host, port=port, **options)
        self._factory: Any = self._redis.connection_pool
        self._socket_timeout: float | None = options["socket_timeout"]
        self.limit = self._factory.max_connections
        self._loop = asyncio.get_running_loop()
        self._free = asyncio.Semaphore(self.limit)
        self._idle: list[Any] = []
        self._closed = False

    async def acquire(self, timeout: float) -> Any:
        if asyncio.get_running_loop() is not self._loop:
            raise RuntimeError(
                "this AsyncRedisCache has connections on another event loop; "
                "create one cache for each loop"
            )
        try:
            async with asyncio.timeout(timeout if self._free.locked() else None):
                await self._free.acquire()
        except TimeoutError:
            return None
        connection = None
        try:
            connection = self._idle.pop() if self._idle else await self._create()
            await self._connect(connection)
        except BaseException:
            self._free.release()
            if connection is not None:
                await self.disconnect(connection)
            raise
        return connection

    async def _create(self) -> Any:
        connection = self._factory.make_connection()
        if tls := getattr(connection, "ssl_context", None):
            # redis-py would load the certificate files on the event loop.
            await asyncio.to_thread(tls.get)
        return connection

    async def _connect(self, connection: Any) -> None:
        """Connects, or replaces a connection that the server has closed."""
        if connection.is_connected:
            with contextlib.suppress(redis.ConnectionError):
                if not await connection.can_read():
                    return
            await self.disconnect(connection)
        await connection.connect()

    async def release(self, connection: Any) -> None:
        self._idle.append(connection)
        self._free.release()
        if self._closed:
            await self.close_idle()

    async def read(self, connection: Any, deadline: Deadline | None) -> Any:
        if deadline is None or not self._socket_timeout:
            return await connection.read_response()
        timeout = max(deadline.left(), self._socket_timeout)
        # None means a timeout, since no reply to a write is nil.
        if (reply := await connection.read_response(timeout=timeout)) is None:
            raise redis.TimeoutError("Timeout reading from socket")
        return reply

    async def disconnect(self, connection: Any) -> None:
        await connection.disconnect(nowait=True)

    async def close_idle(self) -> None:
        while self._idle:
            await self.disconnect(self._idle.pop())

    async def retire(self) -> None:
        self._closed = True
        await self.close_idle()

    async def close(self) -> None:
        await self.retire()


class _Tasks[T]:
    def __init__(self) -> None:
        self._running: set[asyncio.Task[T]] = set()
        self._results: deque[T] = deque()

    async def start(self, job: Job[T], *, inline: bool) -> None:
        if inline:
            self._results.append(await job())
        else:
            self._running.add(asyncio.create_task(job()))

    async def next_result(self, timeout: float | None) -> T | None:
        if not self._results:
            done, self._running = await asyncio.wait(
                self._running, timeout=timeout, return_when=asyncio.FIRST_COMPLETED
            )
            self._results.extend(task.result() for task in done)
        return self._results.popleft() if self._results else None

    async def cancel(self) -> None:
        for task in self._running:
            task.cancel()
        if self._running:
            await asyncio.wait(self._running)
