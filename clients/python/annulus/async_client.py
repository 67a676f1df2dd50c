"""The client for asyncio. The watch keeps its own thread, which also verifies snapshots."""

import asyncio
import contextlib
import os
import threading
from collections.abc import AsyncIterator, Sequence
from typing import Self, TypedDict, Unpack

from .client import Change, Client, NoSnapshot, Status, difference
from .deadline import check_seconds
from .route import Key, Route
from .snapshot import EpochRef, Member
from .table import Lookup, Table
from .tls import Tls


class _Options(TypedDict, total=False):
    file: str | os.PathLike[str] | None
    cluster_id: str | None
    name: str
    refuse_after: float | None
    silence: float
    connect_timeout: float
    backoff: tuple[float, float]
    tls: Tls | None


class AsyncClient:
    """A ``Client`` whose waits are coroutines. It works on any number of event loops.

    Use ``connect``, or wrap an existing client. Cancelling a wait has no other effect.
    """

    def __init__(self, client: Client) -> None:
        if not isinstance(client, Client):
            raise TypeError(
                f"AsyncClient wraps a Client, not {type(client).__name__}; "
                "to connect, use await AsyncClient.connect(endpoints, ring)"
            )
        self._client = client

    @classmethod
    async def connect(
        cls,
        endpoints: str | Sequence[str],
        ring: str,
        directory: str | os.PathLike[str] | None = None,
        *,
        timeout: float = 10.0,
        **options: Unpack[_Options],
    ) -> Self:
        """Starts a ``Client`` with these arguments, and waits for its first snapshot.

        Raises ``NoSnapshot`` after ``timeout`` seconds; with 0, it returns without waiting.
        If it fails or is cancelled, it closes the client.
        """
        if timeout != 0:
            check_seconds("timeout", timeout)
        # The constructor reads files and imports gRPC.
        starting = asyncio.get_running_loop().run_in_executor(
            None, lambda: Client(endpoints, ring, directory, **options)
        )
        try:
            client = cls(await asyncio.shield(starting))
            arrived = not timeout or await client.wait_for(1, timeout)
        except asyncio.CancelledError:
            starting.add_done_callback(_discard)
            raise
        if not arrived:
            error = client.status().last_error or "no server answered"
            await client.close()
            raise NoSnapshot(f"no snapshot of ring {ring} after {timeout} s: {error}")
        return client

    async def __aenter__(self) -> Self:
        """Returns the client, which is closed on exit."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Calls ``close``."""
        await self.close()

    @property
    def sync(self) -> Client:
        """The same watch, for synchronous code."""
        return self._client

    async def close(self) -> None:
        """Ends the watch and every ``changes``, even if cancelled. Lookups keep working."""
        loop = asyncio.get_running_loop()
        await asyncio.shield(loop.run_in_executor(None, self._client.close))

    def table(self) -> Table:
        """The snapshot, for many lookups at one epoch; raises ``NoSnapshot`` or ``Stale``."""
        return self._client.table()

    def lookup(self, key: Key) -> Lookup:
        """The replicas of ``key``. No I/O."""
        return self._client.lookup(key)

    def owner(self, key: Key) -> Member:
        """A faster ``lookup(key).owner``."""
        return self._client.owner(key)

    def route(self, key: Key) -> Route:
        """The read set, write set and service addresses of ``key``. No I/O."""
        return self._client.route(key)

    def slot_key(self, slot: int) -> str:
        """A key that hashes to ``slot``, found once and cached; raises ``ValueError``."""
        return self._client.slot_key(slot)

    def status(self) -> Status:
        """The state of the watch. No I/O."""
        return self._client.status()

    async def wait_for(self, epoch: int = 1, timeout: float | None = None) -> bool:
        """Waits for this epoch or a newer one; False after ``timeout`` seconds or ``close``."""
        client = self._client
        if client.wait_for(epoch, 0):
            return True
        await client._waiters.wait_for(
            lambda: client._closed.is_set() or client._has(epoch), timeout
        )
        return client._has(epoch)

    async def refresh(self, newer_than: EpochRef, timeout: float = 0.0) -> bool:
        """Asks for a later snapshot, and returns whether one arrived in ``timeout`` seconds."""
        client = self._client
        return client.refresh(newer_than, 0) or await client._waiters.wait_for(
            lambda: client._has_newer(newer_than), timeout
        )

    def changes(self) -> AsyncIterator[Change]:
        """The changes from this call until ``close``. A slow reader gets several as one.

        The iterator stays usable after a cancelled wait, and loses no change.
        """
        return _Changes(self._client)


class _Changes(AsyncIterator[Change]):
    """Not a generator, which a cancellation would end."""

    def __init__(self, client: Client) -> None:
        self._client, self._seen = client, client._table

    async def __anext__(self) -> Change:
        client, before = self._client, self._seen
        await client._waiters.wait_for(
            lambda: client._closed.is_set() or client._table is not before, None
        )
        after = client._table
        if after is None or after is before:
            raise StopAsyncIteration
        # The comparison visits every slot.
        change = await asyncio.to_thread(difference, before, after)
        self._seen = after
        return change


def _discard(starting: asyncio.Future[Client]) -> None:
    with contextlib.suppress(Exception, asyncio.CancelledError):
        threading.Thread(target=starting.result().close, daemon=True).start()


def as_async(client: Client | AsyncClient) -> AsyncClient:
    """The client, wrapped if it is synchronous."""
    return client if isinstance(client, AsyncClient) else AsyncClient(client)


def require_sync(client: Client, user: str) -> Client:
    """Rejects an ``AsyncClient``, whose waits synchronous code would skip."""
    if isinstance(client, AsyncClient):
        raise TypeError(
            f"{user} needs a Client, not an AsyncClient; use Async{user}, or pass client.sync"
        )
    return client
