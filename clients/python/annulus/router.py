"""Sends a request to a key's nodes over the caller's own protocol, with retries."""

import asyncio
import concurrent.futures
import inspect
import time
import warnings
from collections.abc import Awaitable, Callable, Iterator
from typing import NamedTuple, NoReturn, cast

from .async_client import AsyncClient, as_async, require_sync
from .client import Client
from .deadline import Deadline
from .packing import NONE
from .route import Key, key_bytes
from .snapshot import EpochRef, Member, endpoint_is_good, name_is_good
from .table import Table

_AVOID_FAILED_SECONDS = 5.0
_REFRESH_WAIT_SECONDS = 1.0
# What a retry needs to be answered. One that times out would turn a refusal into an unknown outcome.
_ANSWER_SECONDS = 0.1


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
    # Seconds. ``AsyncRouter`` enforces this limit. With ``Router``, the attempt must.
    timeout: float


class EpochMismatch(Exception):
    """The node, at ``epoch``, rejected the stamp. It may name the ``owner``'s node ID.

    Omit the epoch if the node knows only that the slot has moved.
    """

    def __init__(self, epoch: int = 0, owner: str | None = None) -> None:
        super().__init__(epoch, owner)
        self.epoch, self.owner = epoch, owner

    def __str__(self) -> str:
        """Names the node's epoch."""
        if not self.epoch:
            return "the node does not serve the slot"
        return f"the node rejected the request at its epoch {self.epoch}"


class Moved(EpochMismatch):
    """The store did nothing, because the slot moved to ``node`` at ``address`` (host:port).

    ``epoch`` is the move's epoch, or 0 if the store does not know it. A router follows this
    for one hop, even to a node that the snapshot lacks, and does not wait for a newer
    snapshot first. If it cannot use the destination, for example because it is malformed,
    this is the same as ``EpochMismatch(epoch)``.

    The address of such a node comes from a store and not from a verified snapshot, so the
    attempt must check that it has reached ``target.node.node_id`` of this ring.
    """

    def __init__(self, epoch: int, node: str | None, address: str | None) -> None:
        super().__init__(epoch)
        # Pickle and copy call the constructor with these.
        self.args = (epoch, node, address)
        self.node, self.address = node, address

    def __str__(self) -> str:
        """Names the destination."""
        return f"the slot has moved to {self.node!r} at {self.address!r}"


class Sealed(Exception):
    """The slot is being handed over, and the node did nothing."""


class Unavailable(Exception):
    """The request was not applied, so it is safe to send again."""


class OutcomeUnknown(Exception):
    """The request may have been applied."""


_RETRYABLE = (
    EpochMismatch,
    Sealed,
    Unavailable,
    OutcomeUnknown,
    ConnectionError,
    TimeoutError,
)


class Router:
    """Routes requests by a client's newest snapshot. Thread-safe."""

    def __init__(self, client: Client, *, max_attempts: int = 8) -> None:
        self._client = require_sync(client, "Router")
        self._policy = _Policy(max_attempts)

    def call[T](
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
        ``ConnectionError``, it retries only if ``idempotent``. A gRPC error with the trailer
        ``annulus-refused`` counts as the refusal that it names. Other exceptions propagate.
        After ``Moved``, it tries the slot's destination, unless a newer snapshot has arrived.
        Earlier attempts that ended in ``Unavailable`` or a refused connection do not count
        toward ``max_attempts``.

        When it gives up, it raises ``OutcomeUnknown`` if any attempt may have been
        applied, and otherwise ``Unavailable``. The cause is the last attempt's error.

        If ``attempt`` returns a coroutine or an asyncio future, so does this method, and
        awaiting it applies the same rules. Unlike ``AsyncRouter``, it never cancels an attempt.
        """
        client = self._client
        call = _Call(self._policy, key, timeout, any_replica, idempotent)
        if inspect.iscoroutinefunction(attempt):
            return cast(T, _run(call, AsyncClient(client), attempt))
        client.wait_for(1, timeout)
        while True:
            target = call.next_target(client.table())
            try:
                result = attempt(target)
            except Exception as error:
                if not (failure := _retryable(error)):
                    raise
                waits = call.failed(failure)
            else:
                break
            for place, seconds in waits:
                client.refresh(place, seconds)
        if inspect.iscoroutine(result) or asyncio.isfuture(result):
            again = cast("Callable[[Target], Awaitable[object]]", attempt)
            rest = _run(call, AsyncClient(client), again, result)
            if asyncio.isfuture(result):
                return cast(T, result.get_loop().create_task(rest))
            return cast(T, rest)
        if (
            inspect.isawaitable(result)
            or isinstance(result, concurrent.futures.Future)
            or inspect.isasyncgenfunction(attempt)
            or inspect.isgeneratorfunction(attempt)
        ):
            warnings.warn(
                f"the attempt returned a {type(result).__name__}, whose later errors the router "
                "cannot retry; await or read it inside the attempt",
                RuntimeWarning,
                stacklevel=2,
            )
        call.succeeded()
        return result


class AsyncRouter:
    """``Router`` for asyncio."""

    def __init__(self, client: AsyncClient | Client, *, max_attempts: int = 8) -> None:
        self._client = as_async(client)
        self._policy = _Policy(max_attempts)

    async def call[T](
        self,
        key: Key,
        attempt: Callable[[Target], Awaitable[T]],
        *,
        timeout: float = 5.0,
        any_replica: bool = False,
        idempotent: bool = False,
    ) -> T:
        """Awaits ``attempt`` by the rules of ``Router.call``.

        An attempt that outlasts ``target.timeout`` is cancelled, and counts as a
        ``TimeoutError``. Cancelling the call cancels the attempt, and starts no other.
        """
        call = _Call(self._policy, key, timeout, any_replica, idempotent)

        async def limited(target: Target) -> T:
            work = _awaitable(attempt(target))
            async with asyncio.timeout(target.timeout):
                return await work

        return await _run(call, self._client, limited)


class _Policy:
    """What the calls of one router share."""

    def __init__(self, max_attempts: int) -> None:
        if max_attempts < 1:
            raise ValueError(f"max_attempts is {max_attempts}, expected at least 1")
        self.max_attempts = max_attempts
        self.avoid_until: dict[str, float] = {}

    def rank(self, node: Member) -> tuple[bool, bool]:
        return self.avoid_until.get(node.node_id, 0) > time.monotonic(), not node.up


class _Call:
    """The retry rules of one request. It does no I/O and never waits."""

    _target: Target
    _error: Exception

    def __init__(
        self,
        policy: _Policy,
        key: Key,
        timeout: float,
        any_replica: bool,
        idempotent: bool,
    ) -> None:
        self._policy, self._key = policy, key
        self._any_replica, self._idempotent = any_replica, idempotent
        self._timeout = timeout
        self.restart()
        self._table: Table | None = None
        self._tried: set[str] = set()
        self._hinted: list[Member] = []
        self._attempts, self._awaited = 0, 0
        # These attempts do not count, so that a request outlasts its node's restart.
        self._unserved = 0
        self._others: list[Member] = []
        self._unknown = False

    def restart(self) -> None:
        """Starts the deadline. A coroutine may be awaited long after it was created."""
        self.deadline = Deadline(self._timeout, 0.01, 0.5)

    def next_target(self, table: Table) -> Target:
        """Chooses the node of the next attempt."""
        if table is not self._table:
            self._table, self._tried, self._hinted = table, set(), []
        found = table.lookup(self._key)
        eligible = found.nodes if self._any_replica else found.nodes[:1]
        untried = [node for node in eligible if node.node_id not in self._tried]
        node, *others = self._hinted or sorted(
            untried or eligible, key=self._policy.rank
        )
        self._others = others
        hops = 2 if self._hinted else 1
        stamp = Stamp(table.snapshot.ring, found.generation, found.epoch, hops)
        # A hung node must leave time for the other replicas.
        share = self.deadline.left() / (1 + len(others) if self._idempotent else 1)
        service = table.services.get(node.node_id)
        self._target = Target(node, service, found.slot, stamp, max(share, 0.001))
        return self._target

    def succeeded(self) -> None:
        self._policy.avoid_until.pop(self._target.node.node_id, None)

    def failed(self, error: Exception) -> Iterator[tuple[EpochRef, float]]:
        """Yields the refreshes to wait for before the next attempt, or raises to give up."""
        table, node_id = self._table, self._target.node.node_id
        assert table is not None
        self._error = error
        is_unserved = isinstance(error, (Unavailable, ConnectionRefusedError))
        if not isinstance(error, (EpochMismatch, Sealed)):
            self._unknown |= not is_unserved
            self._policy.avoid_until[node_id] = time.monotonic() + _AVOID_FAILED_SECONDS
        self._attempts += 1
        if self._attempts - self._unserved >= self._policy.max_attempts or (
            self._unknown and not self._idempotent
        ):
            self._give_up()
        self._unserved += is_unserved

        self._tried.add(node_id)
        self._hinted = []
        if destination := _destination(table, self._target, error):
            others = (node for node in self._others if node != destination)
            self._hinted = [destination, *others]
            # Waiting would delay every request of a client that cannot reach the servers.
            yield table.place, 0
        elif isinstance(error, EpochMismatch) and error.epoch > table.place.epoch:
            if error.epoch > self._awaited:
                self._awaited = error.epoch
                wait = min(_REFRESH_WAIT_SECONDS, self.deadline.left() / 2)
                yield table.place._replace(epoch=error.epoch - 1), wait
            if self._target.stamp.hops == 1 and error.owner not in self._tried:
                self._hinted = _members_named(table, error.owner)
        if not self._hinted and not self._others:
            self._tried.clear()
            yield table.place, min(self.deadline.next_pause(), self._retry_time())
        if not self._retry_time():
            self._give_up()

    def _retry_time(self) -> float:
        """The seconds in which a retry may still start."""
        return max(0.0, self.deadline.left() - min(_ANSWER_SECONDS, self._timeout / 10))

    def _give_up(self) -> NoReturn:
        target, error = self._target, self._error
        raise (OutcomeUnknown if self._unknown else Unavailable)(
            f"attempt {self._attempts}, to {target.node.node_id} for slot {target.slot} at "
            f"epoch {target.stamp.epoch}, failed: {str(error) or type(error).__name__}"
        ) from error


async def _run[T](
    call: _Call,
    client: AsyncClient,
    attempt: Callable[[Target], Awaitable[T]],
    started: Awaitable[T] | None = None,
) -> T:
    """Drives a call on the event loop. ``started`` is an attempt that ``Router`` has made."""
    call.restart()
    if started is None:
        await client.wait_for(1, call.deadline.left())
    while True:
        if started is None:
            target = call.next_target(client.table())
        try:
            result = await (attempt(target) if started is None else started)
        except Exception as error:
            if not (failure := _retryable(error)):
                raise
            waits = call.failed(failure)
        else:
            call.succeeded()
            return result
        started = None
        for place, seconds in waits:
            await client.refresh(place, seconds)


def _retryable(error: Exception) -> Exception | None:
    """``error`` if the router knows it, or else the node's refusal that a gRPC error carries."""
    if isinstance(error, _RETRYABLE):
        return error
    read = getattr(error, "trailing_metadata", None)
    trailers = dict(iter(read() or ())) if callable(read) else {}
    reason = trailers.get("annulus-refused")
    refusal: Exception
    if reason is None:
        return None
    if reason in ("stale", "not-owner"):
        epoch = trailers.get("annulus-epoch", "")
        owner = trailers.get("annulus-owner")
        refusal = EpochMismatch(int(epoch) if epoch.isdecimal() else 0, owner)
    elif reason == "sealed":
        refusal = Sealed("the slot is sealed for a handover")
    else:
        refusal = Unavailable(f"the node refused the request as {reason}")
    refusal.__cause__ = error
    return refusal


def _awaitable[T](result: Awaitable[T]) -> Awaitable[T]:
    if not inspect.isawaitable(result):
        raise TypeError(
            f"the attempt returned {type(result).__name__}, which cannot be awaited; "
            "define it with async def, or use Router"
        )
    return result


def _destination(table: Table, refused: Target, error: Exception) -> Member | None:
    """Where to forward a request that ``refused`` failed with ``error``, if anywhere."""
    if not isinstance(error, Moved) or refused.stamp.hops > 1:
        return None
    node, address = error.node, error.address
    # A snapshot that already includes the move knows better: the destination may have left since.
    if 0 < error.epoch <= refused.stamp.epoch or node == refused.node.node_id:
        return None
    if listed := _members_named(table, node):
        return listed[0]
    if not (isinstance(node, str) and name_is_good(node)):
        return None
    if not (isinstance(address, str) and endpoint_is_good(address)):
        return None
    return Member(
        node_id=node,
        incarnation=0,
        handle=NONE,
        zone="",
        weight=0,
        endpoint=address,
        state="active",
        up=True,
    )


def _members_named(table: Table, node_id: str | None) -> list[Member]:
    return [node for node in table.snapshot.members if node.node_id == node_id]
