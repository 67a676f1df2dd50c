"""An adapter's options for finding a shard, and the retries of a transaction's opening."""

import sys
from collections.abc import Awaitable, Callable

from ..async_client import AsyncClient
from ..client import Client
from ..deadline import check_seconds
from ..router import Router, Target
from ..snapshot import Member
from .connecting import Address
from .entries import Entry
from .opening import Attempt


class Routing:
    """Thread-safe. Without a ring, it makes one attempt."""

    def __init__(
        self,
        ring: Client | None,
        address: Callable[[Member], str] | None,
        timeout: float,
    ) -> None:
        self.ring, self._address = ring, address
        self._timeout = check_seconds("timeout", timeout)
        self._router = Router(ring, max_attempts=sys.maxsize) if ring else None

    def address(self, node: Member) -> Address:
        """Where to connect for this node."""
        return Address.parse(self._address(node) if self._address else node.endpoint)

    def nodes(self) -> set[tuple[str, str]]:
        """The name and the address of each member."""
        members = self.ring.table().snapshot.members if self.ring else ()
        return {(node.node_id, node.endpoint) for node in members}

    def open[T](self, entry: Entry, attempt: Callable[[Attempt], T]) -> T:
        """Repeats ``attempt`` until it returns; raises ``Unavailable`` after the timeout."""
        ring, timeout = self.ring, self._timeout
        if ring is None or self._router is None:
            return attempt(Attempt(None, None, timeout))
        ring.wait_for(1, timeout)
        ring.table()  # Raises NoSnapshot, where the router would wait once more.
        return self._router.call(
            entry.key(ring),
            lambda target: attempt(Attempt(ring, target, timeout)),
            timeout=timeout,
        )

    async def open_async[T](
        self, entry: Entry, attempt: Callable[[Attempt], Awaitable[T]]
    ) -> T:
        """``open`` for asyncio."""
        ring, timeout = self.ring, self._timeout
        if ring is None or self._router is None:
            return await attempt(Attempt(None, None, timeout))

        async def routed(target: Target) -> T:
            return await attempt(Attempt(ring, target, timeout))

        await AsyncClient(ring).wait_for(1, timeout)
        ring.table()
        # AsyncRouter would cancel a late attempt, and report an unknown outcome.
        return await self._router.call(entry.key(ring), routed, timeout=timeout)
