"""Maps the nodes of a ring to their Redis servers."""

from collections.abc import Mapping
from typing import Any

import redis

from .deadline import Deadline
from .redis_fence import Target
from .redis_io import Io
from .redis_server import Server
from .snapshot import Member
from .table import Table


class View:
    """One snapshot, with the addresses that the application overrides."""

    def __init__(self, table: Table, addresses: Mapping[str, str]) -> None:
        self.table = table
        self.addresses = {**table.services, **addresses}
        self._targets: dict[int, Target] = {}

    def target(self, node: Member) -> Target:
        """Where a node of this snapshot is, and which fence it must have."""
        if (target := self._targets.get(node.handle)) is None:
            snapshot, name = self.table.snapshot, node.node_id
            holder = f"{snapshot.ring}/{name} {snapshot.cluster_id} {node.incarnation}"
            target = Target(
                name, self.addresses.get(name), holder.encode(), not node.up
            )
            self._targets[node.handle] = target
        return target


class Ring:
    """A client's snapshots and the connections to their servers."""

    def __init__(
        self,
        io: Io,
        timeout: float,
        addresses: Mapping[str, str],
        options: Mapping[str, Any],
        report_load: bool,
        miss_on_failure: bool,
    ) -> None:
        self.io, self._timeout = io, timeout
        self.miss_on_failure = miss_on_failure
        self._addresses, self._options = addresses, options
        self._report_load = report_load
        self._servers: dict[str, Server] = {}
        self._view: View | None = None

    async def close(self) -> None:
        """Closes all connections."""
        while self._servers:
            await self._servers.popitem()[1].pool.close()

    async def start(self) -> Deadline:
        """Starts an operation's deadline, and waits for the first snapshot."""
        deadline = Deadline(self._timeout, 0.005, 0.1)
        await self.io.wait_for(1, self._timeout)
        return deadline

    def timed_out(self, reason: object) -> Exception:
        """The error of an operation that reached its deadline."""
        return redis.TimeoutError(f"gave up after {self._timeout} s: {reason}")

    async def view(self) -> View:
        """The latest snapshot. Disconnects from servers that have left the ring."""
        table, view = self.io.table(), self._view
        if view is None or view.table is not table:
            self._view = view = View(table, self._addresses)
            for address in self._servers.copy().keys() - view.addresses.values():
                if server := self._servers.pop(address, None):
                    await server.pool.retire()
        return view

    def server(self, target: Target) -> Server:
        """The connections to a node's server."""
        if (address := target.address) is None:
            raise redis.ConnectionError(
                f"{target.node_id} has no service address; finalize the cluster's upgrade, "
                "or pass addresses to RedisCache"
            )
        return self._servers.get(address) or self._servers.setdefault(
            address, Server(self.io, address, self._options, self._report_load)
        )
