"""What the Redis helper needs from its runtime, and the blocking implementation.

The fence protocol is written once, as coroutines. With ``BlockingIo`` they never suspend,
so ``complete`` runs them without an event loop. ``redis_asyncio`` is the other runtime.
"""

import contextlib
import inspect
import os
import queue
import threading
from collections.abc import Callable, Coroutine, Mapping
from typing import Any, Protocol

import redis

from .client import Client
from .deadline import Deadline
from .snapshot import EpochRef
from .table import Table

type Job[T] = Callable[[], Coroutine[Any, Any, T]]


class Pool(Protocol):
    """The redis-py connections to one server."""

    limit: int

    async def acquire(self, timeout: float) -> Any:
        """A live connection, or None if all are in use for ``timeout`` seconds."""

    async def release(self, connection: Any) -> None:
        """Returns a connection to the pool."""

    async def read(self, connection: Any, deadline: Deadline | None) -> Any:
        """The next reply. A write's deadline extends the socket's timeout."""

    async def disconnect(self, connection: Any) -> None:
        """Closes a connection without waiting for the server."""

    async def close_idle(self) -> None:
        """Closes the connections that are not in use."""

    async def retire(self) -> None:
        """Closes the pool, and lets the requests in flight finish."""

    async def close(self) -> None:
        """Closes the pool."""


class Jobs[T](Protocol):
    """Concurrent jobs, which must not raise, and their results."""

    async def start(self, job: Job[T], *, inline: bool) -> None:
        """Starts a job. An ``inline`` job finishes before this returns."""

    async def next_result(self, timeout: float | None) -> T | None:
        """A finished job's result, or None after ``timeout`` seconds."""

    async def cancel(self) -> None:
        """Stops the unfinished jobs, if the runtime can."""


class Io(Protocol):
    """A client's snapshots, connections and concurrency."""

    def table(self) -> Table:
        """See ``Client.table``."""

    async def wait_for(self, epoch: int, timeout: float) -> bool:
        """See ``Client.wait_for``."""

    async def refresh(self, newer_than: EpochRef, timeout: float) -> bool:
        """See ``Client.refresh``."""

    def pool(self, host: str, port: int, options: Mapping[str, Any]) -> Pool:
        """A new pool, which connects on first use."""

    def jobs(self) -> Jobs[Any]:
        """A new, empty set of jobs."""


def complete[T](work: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration as finished:
        result: T = finished.value
        return result
    work.close()
    raise RuntimeError("a blocking Redis call tried to wait on an event loop")


async def resolve(result: Any) -> Any:
    """The result of a method that both of redis-py's connection classes have."""
    return await result if inspect.iscoroutine(result) else result


class BlockingIo(Io):
    """Blocks the calling thread. Thread-safe."""

    def __init__(self, client: Client) -> None:
        self._client = client

    def table(self) -> Table:
        return self._client.table()

    async def wait_for(self, epoch: int, timeout: float) -> bool:
        return self._client.wait_for(epoch, timeout)

    async def refresh(self, newer_than: EpochRef, timeout: float) -> bool:
        return self._client.refresh(newer_than, timeout)

    def pool(self, host: str, port: int, options: Mapping[str, Any]) -> Pool:
        return _BlockingPool(host, port, options)

    def jobs(self) -> Jobs[Any]:
        return _Threads()


class _BlockingPool(Pool):
    def __init__(self, host: str, port: int, options: Mapping[str, Any]) -> None:
        self._redis: Any = redis.Redis(host, port, **options)
        self._pool: Any = self._redis.connection_pool
        self._socket_timeout: float = options["socket_timeout"] or 0.0
        self.limit = self._pool.max_connections
        # By process ID, because a child has none of its parent's other threads.
        self._free: dict[int, threading.Semaphore] = {}

    def _semaphore(self) -> threading.Semaphore:
        return self._free.get(os.getpid()) or self._free.setdefault(
            os.getpid(), threading.Semaphore(self.limit)
        )

    async def acquire(self, timeout: float) -> Any:
        free = self._semaphore()
        if not free.acquire(timeout=timeout):
            return None
        try:
            # The pool connects, or replaces a connection that the server has closed.
            return self._pool.get_connection()
        except BaseException:
            free.release()
            raise

    async def release(self, connection: Any) -> None:
        try:
            self._pool.release(connection)
        finally:
            self._semaphore().release()

    async def read(self, connection: Any, deadline: Deadline | None) -> Any:
        if deadline is not None:
            connection.can_read(max(0.0, deadline.left() - self._socket_timeout))
        return connection.read_response()

    async def disconnect(self, connection: Any) -> None:
        connection.disconnect()

    async def close_idle(self) -> None:
        self._pool.disconnect(inuse_connections=False)

    async def retire(self) -> None:
        await self.close_idle()

    async def close(self) -> None:
        self._redis.close()


class _Threads[T]:
    def __init__(self) -> None:
        self._results: queue.Queue[T] = queue.Queue()

    async def start(self, job: Job[T], *, inline: bool) -> None:
        if not inline:
            thread = threading.Thread(
                target=lambda: self._results.put(complete(job())), daemon=True
            )
            # A process that is exiting cannot start threads.
            with contextlib.suppress(RuntimeError):
                thread.start()
                return
        self._results.put(await job())

    async def next_result(self, timeout: float | None) -> T | None:
        try:
            return self._results.get(timeout=timeout)
        except queue.Empty:
            return None

    async def cancel(self) -> None:
        """A thread cannot be interrupted; it ends with its pipeline."""
