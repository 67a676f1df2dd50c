"""A cache over a ring of Redis servers. See docs/internals/redis.md for the protocol."""

from __future__ import annotations

import contextlib
import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .client import Client
from .deadline import Deadline, check_seconds
from .messages import COPYING
from .redis_server import PoolFull, Server, Unanswered
from .route import Key, Route, key_bytes
from .snapshot import Member, endpoint_is_good
from .table import Table

if TYPE_CHECKING:
    from typing import Self

T = TypeVar("T")

_STALE = 1
_MAX_BATCH = 500
_MANAGED_OPTIONS = {
    "host",
    "port",
    "unix_socket_path",
    "connection_pool",
    "retry",
    "retry_on_error",
    "retry_on_timeout",
}


class _Retryable(Exception):
    """A failure that a later attempt may not meet."""


class _Stale(_Retryable):
    """The request needs a newer snapshot."""


class _Unready(_Retryable):
    """The server has no trustworthy copy of the slot."""


class _Unreachable(_Retryable):
    """The server did not answer."""


class _Queued(_Unreachable):
    """No connection to the server became free."""


class _Entry(NamedTuple):
    key: bytes
    route: Route


class RedisCache:
    """Reads and writes through the fence of ``annulus redis serve``. Thread-safe.

    ``addresses`` overrides service addresses by node ID. ``options`` go to ``redis.Redis``,
    for example ``password``, ``ssl`` or ``socket_timeout`` (default 1 s).

    An operation sends nothing more after ``timeout`` seconds and raises
    ``redis.TimeoutError``. A write that raises may have been applied, or may still be.
    """

    def __init__(
        self,
        client: Client,
        *,
        timeout: float = 5.0,
        addresses: Mapping[str, str] | None = None,
        **options: Any,
    ) -> None:
        self._client, self._timeout = client, check_seconds("timeout", timeout)
        self._addresses = dict(addresses or {})
        for node_id, address in self._addresses.items():
            if not endpoint_is_good(address):
                raise ValueError(f"the address of {node_id} is not host:port")
        if managed := sorted(_MANAGED_OPTIONS & options.keys()):
            raise ValueError(f"RedisCache manages {', '.join(managed)} itself")
        options.setdefault("socket_timeout", min(1.0, timeout))
        options.setdefault("socket_connect_timeout", options["socket_timeout"])
        # A write that redis-py replays could land after a later one.
        self._options = {**options, "retry": Retry(NoBackoff(), 0)}
        self._servers: dict[str, Server] = {}
        self._pruned_for: Table | None = None

    def __enter__(self) -> Self:
        """Returns the cache, which is closed on exit."""
        return self

    def __exit__(self, *_: object) -> None:
        """Calls ``close``."""
        self.close()

    def close(self) -> None:
        """Closes the Redis connections, but not the client."""
        while self._servers:
            self._servers.popitem()[1].close()

    def get(self, key: Key) -> Any:
        """The value, or None on a miss; raises ``redis.ConnectionError`` if no replica answers."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Key]) -> list[Any]:
        """Like ``get`` for each key, in order, with one request per server and 500 keys."""
        if isinstance(keys, (str, bytes)):
            raise TypeError("get_many takes a list of keys, not one key")
        names = [_cache_key(key) for key in keys]
        values = self._retry(lambda table, deadline: self._read(table, deadline, names))
        return [values.get(name) for name in names]

    def set(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> None:
        """Stores a value, which expires after ``ttl`` (seconds or a timedelta) if given."""
        if isinstance(ttl, timedelta):
            ttl = ttl.total_seconds()
        ttl_ms = 0 if ttl is None else math.ceil(check_seconds("ttl", ttl) * 1000)
        self._write("set", _cache_key(key), value, ttl_ms)

    def delete(self, key: Key) -> None:
        """Removes a key, and keeps a running move from restoring it."""
        self._write("del", _cache_key(key))

    def _retry(self, attempt: Callable[[Table, Deadline], T]) -> T:
        deadline = Deadline(self._timeout, 0.005, 0.1)
        self._client.wait_for(1, self._timeout)
        while True:
            table = self._client.table()
            self._prune(table)
            try:
                return attempt(table, deadline)
            except _Retryable as error:
                self._client.refresh(table.place, deadline.next_pause())
                if not deadline.left():
                    raise redis.TimeoutError(
                        f"gave up after {self._timeout} s: {error}"
                    ) from error.__cause__

    def _write(self, op: str, key: bytes, *args: object) -> None:
        def attempt(table: Table, deadline: Deadline) -> None:
            route = table.route(key)
            batch = [_Entry(key, route)]
            others = [
                node for node in route.write_set if node.up and node != route.owner
            ]
            order = "first" if others else "only"
            (version,) = self._run(deadline, route.owner, op, batch, order, *args)
            for node in others:
                _check(deadline, node)
                self._run(deadline, node, op, batch, version, *args)

        self._retry(attempt)

    def _read(
        self, table: Table, deadline: Deadline, keys: list[bytes]
    ) -> dict[bytes, Any]:
        entries = [_Entry(key, table.route(key)) for key in dict.fromkeys(keys)]
        candidates = {entry.key: _readers(entry.route) for entry in entries}
        values: dict[bytes, Any] = {}
        unready: set[bytes] = set()
        dead: dict[Member, _Unreachable] = {}
        while pending := [
            e for e in entries if e.key not in values and candidates[e.key]
        ]:
            for node, batch in _batches((candidates[e.key].pop(0), e) for e in pending):
                if node in dead:
                    continue
                _check(deadline, node)
                names = [entry.key for entry in batch]
                try:
                    values.update(
                        zip(
                            names,
                            self._run(deadline, node, "get", batch, int(not node.up)),
                        )
                    )
                except _Unready:
                    unready.update(names)
                except _Unreachable as error:
                    dead[node] = error
        if unanswered := candidates.keys() - values.keys():
            if self._client.refresh(table.place, 0):
                raise _Stale("the ring changed during the read")
            for failure in dead.values():
                if isinstance(failure, _Queued):
                    raise failure
            if unanswered - unready:
                raise redis.ConnectionError("; ".join(map(str, dead.values())))
        transition = table.snapshot.transition
        if transition is not None and transition.step == COPYING:
            self._probe(deadline, [e for e in entries if values.get(e.key) is not None])
        return values

    def _probe(self, deadline: Deadline, hits: list[_Entry]) -> None:
        """Lets incoming servers measure the hit ratio they would have."""
        incoming = (
            (node, entry)
            for entry in hits
            for node in entry.route.write_set
            if node.up and node not in entry.route.read_set
        )
        for node, batch in _batches(incoming):
            with contextlib.suppress(_Retryable, redis.RedisError):
                _check(deadline, node)
                self._run(deadline, node, "probe", batch)

    def _run(
        self,
        deadline: Deadline,
        node: Member,
        op: str,
        batch: Sequence[_Entry],
        *args: object,
    ) -> list[Any]:
        """Runs the fence script once and returns its results."""
        route = batch[0].route
        address = self._addresses.get(node.node_id) or route.services.get(node.node_id)
        if address is None:
            raise redis.ConnectionError(
                f"{node.node_id} has no service address; finalize the cluster's upgrade, "
                "or pass addresses to RedisCache"
            )
        server, name = self._server(address), f"{node.node_id} ({address})"
        keys = ["annulus:fence", "annulus:copy", *(entry.key for entry in batch)]
        slots = (entry.route.slot for entry in batch)
        is_write = op in ("set", "del")
        op = f"{op} {self._client.table().snapshot.ring}/{node.node_id}"
        words = [len(keys), *keys, op, route.generation, route.epoch, *slots, *args]
        try:
            status, epoch, *results = server.run(words, deadline, is_write)
        except PoolFull as error:
            raise _Queued(f"{name}: {error}") from error
        except Unanswered as error:
            raise redis.TimeoutError(
                f"{name} did not reply, and the write may still be applied: {error}"
            ) from error.__cause__
        except redis.AuthenticationError:
            raise
        except redis.BusyLoadingError as error:
            raise _Unready(f"{name}: {error}") from error
        except (redis.ConnectionError, redis.TimeoutError) as error:
            raise _Unreachable(f"{name}: {error}") from error
        except redis.ResponseError as error:
            if str(error).startswith("BUSY "):
                raise _Unreachable(f"{name}: {error}") from error
            raise
        if status == _STALE:
            raise _Stale(f"{name} is at epoch {epoch} and rejected epoch {route.epoch}")
        if status and not epoch:
            server.reconnect()
            raise _Unready(f"{name} has no fence of that node; check its agent and DNS")
        if status:
            raise _Unready(
                f"{name} is not ready for epoch {route.epoch}; check its agent"
            )
        return list(results)

    def _server(self, address: str) -> Server:
        return self._servers.get(address) or self._servers.setdefault(
            address, Server(address, self._options)
        )

    def _prune(self, table: Table) -> None:
        """Disconnects from servers that have left the ring."""
        if table is self._pruned_for:
            return
        self._pruned_for = table
        current = {*table.services.values(), *self._addresses.values()}
        for address in self._servers.copy().keys() - current:
            if server := self._servers.pop(address, None):
                server.close_idle()


def _check(deadline: Deadline, node: Member) -> None:
    if not deadline.left():
        raise _Retryable(f"no time left to ask {node.node_id}")


def _cache_key(key: Key) -> bytes:
    name = key_bytes(key)
    if name.startswith(b"annulus:"):
        raise ValueError(f"key {name!r}: the prefix 'annulus:' is reserved")
    return name


def _readers(route: Route) -> list[Member]:
    """Writers skip a replica that is down, unless it is the owner, so readers must too."""
    up = [node for node in route.read_set if node.up]
    return up if route.owner.up else [*up, route.owner]


def _batches(
    pairs: Iterable[tuple[Member, _Entry]],
) -> Iterator[tuple[Member, list[_Entry]]]:
    groups = defaultdict(list)
    for node, entry in pairs:
        groups[node].append(entry)
    for node, entries in groups.items():
        for at in range(0, len(entries), _MAX_BATCH):
            yield node, entries[at : at + _MAX_BATCH]
