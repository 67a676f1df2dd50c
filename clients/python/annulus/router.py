"""Sends a request to a key's nodes over the caller's own protocol, with retries."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import NamedTuple, TypeVar

from .client import Client
from .deadline import Deadline
from .route import Key, key_bytes
from .snapshot import Member
from .table import Table

T = TypeVar("T")

_AVOID_FAILED_SECONDS = 5.0
_REFRESH_WAIT_SECONDS = 1.0


class Stamp(NamedTuple):
    """Sent with a request, so that the node can check how it was routed."""

    ring: str
    generation: int
    epoch: int
    # 1 if routed by the snapshot, 2 if by another node's hint.
    hops: int

    def metadata(self, key: Key) -> list[tuple[str, str | bytes]]:
        """The gRPC metadata that a service behind ``annulus_agent::grpc`` checks."""
        fields = [
            (f"annulus-{name}", str(value)) for name, value in self._asdict().items()
        ]
        return [*fields, ("annulus-key-bin", key_bytes(key))]


class Target(NamedTuple):
    """Where one attempt goes."""

    node: Member
    service: str | None
    slot: int
    stamp: Stamp
    # Seconds. The attempt must enforce this limit: the router cannot interrupt it.
    timeout: float


class EpochMismatch(Exception):
    """The node, at ``epoch``, rejected the stamp. It may name the ``owner``'s node ID."""

    def __init__(self, epoch: int, owner: str | None = None) -> None:
        super().__init__(epoch, owner)
        self.epoch, self.owner = epoch, owner

    def __str__(self) -> str:
        """Names the node's epoch."""
        return f"the node rejected the request at its epoch {self.epoch}"


class Sealed(Exception):
    """The slot is being handed over, and the node did nothing."""


class Unavailable(Exception):
    """The request was not applied, so it is safe to send again."""


class OutcomeUnknown(Exception):
    """The request may have been applied."""


class Router:
    """Routes requests by a client's newest snapshot. Thread-safe."""

    def __init__(self, client: Client, *, max_attempts: int = 8) -> None:
        if max_attempts < 1:
            raise ValueError(f"max_attempts is {max_attempts}, expected at least 1")
        self._client, self._max_attempts = client, max_attempts
        self._avoid_until: dict[str, float] = {}

    def call(
        self,
        key: Key,
        attempt: Callable[[Target], T],
        *,
        timeout: float = 5.0,
        any_replica: bool = False,
        idempotent: bool = False,
    ) -> T:
        """Calls ``attempt`` with the owner, or with ``any_replica``, until it returns.

        It retries after ``EpochMismatch``, ``Sealed``, ``Unavailable`` and
        ``ConnectionRefusedError``. After ``OutcomeUnknown``, ``TimeoutError`` or another
        ``ConnectionError``, it retries only if ``idempotent``. Other exceptions propagate.

        When it gives up, it raises ``OutcomeUnknown`` if any attempt may have been
        applied, and otherwise ``Unavailable``. The cause is the last attempt's error.
        """
        deadline = Deadline(timeout, 0.01, 0.5)
        self._client.wait_for(1, timeout)
        table = self._client.table()
        tried: set[str] = set()
        hinted: list[Member] = []
        attempts, awaited, unknown = 0, 0, False
        while True:
            found = table.lookup(key)
            eligible = found.nodes if any_replica else found.nodes[:1]
            untried = [node for node in eligible if node.node_id not in tried]
            node, *others = hinted or sorted(untried or eligible, key=self._rank)
            stamp = Stamp(
                table.snapshot.ring, found.generation, found.epoch, 2 if hinted else 1
            )
            # A hung node must leave time for the other replicas.
            share = deadline.left() / (1 + len(others) if idempotent else 1)
            service = table.services.get(node.node_id)
            error: Exception
            try:
                result = attempt(
                    Target(node, service, found.slot, stamp, max(share, 0.001))
                )
            except (EpochMismatch, Sealed) as rejected:
                error = rejected
            except (
                Unavailable,
                OutcomeUnknown,
                ConnectionError,
                TimeoutError,
            ) as failed:
                error = failed
                unknown |= not isinstance(error, (Unavailable, ConnectionRefusedError))
                self._avoid_until[node.node_id] = (
                    time.monotonic() + _AVOID_FAILED_SECONDS
                )
            else:
                self._avoid_until.pop(node.node_id, None)
                return result
            attempts += 1
            if attempts >= self._max_attempts or (unknown and not idempotent):
                break

            tried.add(node.node_id)
            hinted = []
            if isinstance(error, EpochMismatch) and error.epoch > found.epoch:
                if error.epoch > awaited:
                    awaited = error.epoch
                    wait = min(_REFRESH_WAIT_SECONDS, deadline.left() / 2)
                    self._client.refresh(table.place._replace(epoch=awaited - 1), wait)
                if stamp.hops == 1 and error.owner not in tried:
                    hinted = _members_named(table, error.owner)
            if not hinted and not others:
                tried.clear()
                self._client.refresh(table.place, deadline.next_pause())
            if not deadline.left():
                break
            if (newest := self._client.table()) is not table:
                table, tried, hinted = newest, set(), []
        raise (OutcomeUnknown if unknown else Unavailable)(
            f"attempt {attempts}, to {node.node_id} for slot {found.slot} at epoch "
            f"{found.epoch}, failed: {str(error) or type(error).__name__}"
        ) from error

    def _rank(self, node: Member) -> tuple[bool, bool]:
        return self._avoid_until.get(node.node_id, 0) > time.monotonic(), not node.up


def _members_named(table: Table, node_id: str | None) -> list[Member]:
    return [node for node in table.snapshot.members if node.node_id == node_id]
