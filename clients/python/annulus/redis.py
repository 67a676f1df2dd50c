"""A cache over a ring of Redis servers. See docs/internals/redis.md for the protocol."""

import math
import ssl
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import Any, Self

import redis
import redis.asyncio
import redis.asyncio.retry
from redis.backoff import NoBackoff
from redis.retry import Retry

from .async_client import AsyncClient, as_async, require_sync
from .client import Client
from .deadline import check_seconds
from .redis_asyncio import AsyncIo, run_batch
from .redis_io import BlockingIo, Io, complete
from .redis_password import protect_password
from .redis_read import read
from .redis_ring import Ring
from .redis_write import Batch
from .route import Key, key_bytes
from .snapshot import endpoint_is_good

_MANAGED_OPTIONS = {
    "host",
    "port",
    "unix_socket_path",
    "connection_pool",
    "retry",
    "retry_on_error",
    "retry_on_timeout",
}


class _Cache:
    """The options, input checks and encoding of both caches."""

    def __init__(
        self,
        io: Io,
        driver: type,
        timeout: float,
        addresses: Mapping[str, str] | None,
        report_load: bool,
        miss_on_failure: bool,
        insecure_secrets: bool,
        options: dict[str, Any],
    ) -> None:
        check_seconds("timeout", timeout)
        for name, value in [
            ("report_load", report_load),
            ("miss_on_failure", miss_on_failure),
            ("insecure_secrets", insecure_secrets),
        ]:
            if not isinstance(value, bool):
                raise TypeError(f"{name} is True or False, not {value!r}")
        addresses = dict(addresses or {})
        for node_id, address in addresses.items():
            if not endpoint_is_good(address):
                raise ValueError(f"the address of {node_id} is not host:port")
        if managed := sorted(_MANAGED_OPTIONS & options.keys()):
            raise ValueError(
                f"{type(self).__name__} manages {', '.join(managed)} itself"
            )
        options.setdefault("socket_timeout", min(1.0, timeout))
        options.setdefault("socket_connect_timeout", options["socket_timeout"])
        if options.get("ssl"):
            # Trusts an intermediate in the CA file, as the agents do.
            flags = [ssl.VERIFY_X509_PARTIAL_CHAIN]
            options.setdefault("ssl_include_verify_flags", flags)
        if not insecure_secrets:
            protect_password(options, is_async=driver is not redis.Redis)
        self._encoder: Any = redis.ConnectionPool(
            encoding=options.get("encoding", "utf-8"),
            encoding_errors=options.get("encoding_errors", "strict"),
            decode_responses=options.get("decode_responses", False),
        ).get_encoder()
        # Only values are decoded, on return, since touch must copy them exactly.
        options["decode_responses"] = False
        # A write that redis-py replays could land after a later one.
        retry = Retry if driver is redis.Redis else redis.asyncio.retry.Retry
        options["retry"] = retry(NoBackoff(), 0)
        self._ring = Ring(io, timeout, addresses, options, report_load, miss_on_failure)

    async def _read(self, keys: Iterable[Key]) -> list[Any]:
        names = _cache_keys("get_many", keys)
        values = await read(self._ring, names)
        return [self._encoder.decode(values.get(name)) for name in names]

    def _encode(
        self,
        entries: Mapping[Any, str | bytes | float]
        | Iterable[tuple[Key, str | bytes | float]],
    ) -> dict[bytes, bytes]:
        values = {}
        for pair in entries.items() if isinstance(entries, Mapping) else entries:
            if isinstance(pair, (str, bytes, int)):
                raise TypeError("set_many takes a mapping or (key, value) pairs")
            key, value = pair
            values[_cache_key(key)] = bytes(self._encoder.encode(value))
        return values

    async def _batch(
        self, op: bytes, values: Mapping[bytes, bytes], ttl: float | timedelta | None
    ) -> Batch:
        if isinstance(ttl, timedelta):
            ttl = ttl.total_seconds()
        ttl_ms = 0 if ttl is None else math.ceil(check_seconds("ttl", ttl) * 1000)
        return Batch(self._ring, await self._ring.start(), op, values, ttl_ms)


class RedisCache(_Cache):
    """Reads and writes through the fence of ``annulus redis serve``. Thread-safe.

    ``addresses`` overrides service addresses by node ID. ``options`` go to ``redis.Redis``,
    for example ``password``, ``ssl`` or ``socket_timeout`` (default 1 s). ``report_load``
    tells the agents which slots are in use, for hot-slot warnings and the balancer.

    A password goes to another host only over TLS that verifies the server. Otherwise calls raise
    ``redis.AuthenticationError``, unless ``insecure_secrets`` is set.

    The keys of a server that cannot be reached miss once its node is marked down, or at once
    with ``miss_on_failure``. Their writes then raise ``redis.ConnectionError`` without waiting.

    An operation sends nothing more after ``timeout`` seconds and raises
    ``redis.TimeoutError``. A write that raises may have been applied, or may still be.
    """

    def __init__(
        self,
        client: Client,
        *,
        timeout: float = 5.0,
        addresses: Mapping[str, str] | None = None,
        report_load: bool = True,
        miss_on_failure: bool = False,
        insecure_secrets: bool = False,
        **options: Any,
    ) -> None:
        io = BlockingIo(require_sync(client, "RedisCache"))
        super().__init__(
            io,
            redis.Redis,
            timeout,
            addresses,
            report_load,
            miss_on_failure,
            insecure_secrets,
            options,
        )

    def __enter__(self) -> Self:
        """Returns the cache, which is closed on exit."""
        return self

    def __exit__(self, *_: object) -> None:
        """Calls ``close``."""
        self.close()

    def close(self) -> None:
        """Closes the Redis connections, but not the client."""
        complete(self._ring.close())

    def get(self, key: Key) -> Any:
        """The value, or None on a miss; raises ``redis.ConnectionError`` if no replica that is up answers."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Key]) -> list[Any]:
        """Like ``get`` for each key, in order, with one request per server and 500 keys."""
        return complete(self._read(keys))

    def set(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> None:
        """Stores a value, which expires after ``ttl`` (seconds or a timedelta) if given."""
        self.set_many([(key, value)], ttl)

    def set_many(
        self,
        entries: Mapping[Any, str | bytes | float]
        | Iterable[tuple[Key, str | bytes | float]],
        ttl: float | timedelta | None = None,
    ) -> None:
        """Like ``set`` for a mapping or pairs; the last value of a repeated key wins.

        Not atomic: if one server fails, the other servers' keys are still written before
        the call raises. Invalid input raises before anything is sent.
        """
        self._write(b"set", self._encode(entries), ttl)

    def add(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> bool:
        """Stores a value only if the key is absent, and returns whether it did.

        This is no lock: after an eviction, failover or move, a second caller can succeed.
        """
        return self._write(b"add", self._encode([(key, value)]), ttl)

    def touch(self, key: Key, ttl: float | timedelta | None = None) -> bool:
        """Replaces a key's expiry, or removes it without ``ttl``; False if the key is absent."""
        return self._write(b"touch", {_cache_key(key): b""}, ttl)

    def delete(self, key: Key) -> None:
        """Removes a key, and keeps a running move from restoring it."""
        self.delete_many([key])

    def delete_many(self, keys: Iterable[Key]) -> None:
        """Like ``delete`` for each key. Fails as ``set_many`` does."""
        self._write(b"del", dict.fromkeys(_cache_keys("delete_many", keys), b""), None)

    def _write(
        self, op: bytes, values: Mapping[bytes, bytes], ttl: float | timedelta | None
    ) -> bool:
        return complete(complete(self._batch(op, values, ttl)).run())


class AsyncRedisCache(_Cache):
    """``RedisCache`` for one event loop. ``options`` go to ``redis.asyncio.Redis``.

    A cancelled write starts no further key or retry, and takes up to 0.1 s to bring the keys
    that it has started to their replicas. Like a write that raises, it may have been applied.
    """

    def __init__(
        self,
        client: AsyncClient | Client,
        *,
        timeout: float = 5.0,
        addresses: Mapping[str, str] | None = None,
        report_load: bool = True,
        miss_on_failure: bool = False,
        insecure_secrets: bool = False,
        **options: Any,
    ) -> None:
        io = AsyncIo(as_async(client))
        super().__init__(
            io,
            redis.asyncio.Redis,
            timeout,
            addresses,
            report_load,
            miss_on_failure,
            insecure_secrets,
            options,
        )

    async def __aenter__(self) -> Self:
        """Returns the cache, which is closed on exit."""
        return self

    async def __aexit__(self, *_: object) -> None:
        """Calls ``close``."""
        await self.close()

    async def close(self) -> None:
        """Closes the Redis connections as they become idle, but not the client."""
        await self._ring.close()

    async def get(self, key: Key) -> Any:
        """See ``RedisCache.get``."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Key]) -> list[Any]:
        """See ``RedisCache.get_many``."""
        return await self._read(keys)

    async def set(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> None:
        """See ``RedisCache.set``."""
        await self.set_many([(key, value)], ttl)

    async def set_many(
        self,
        entries: Mapping[Any, str | bytes | float]
        | Iterable[tuple[Key, str | bytes | float]],
        ttl: float | timedelta | None = None,
    ) -> None:
        """See ``RedisCache.set_many``."""
        await self._write(b"set", self._encode(entries), ttl)

    async def add(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> bool:
        """See ``RedisCache.add``."""
        return await self._write(b"add", self._encode([(key, value)]), ttl)

    async def touch(self, key: Key, ttl: float | timedelta | None = None) -> bool:
        """See ``RedisCache.touch``."""
        return await self._write(b"touch", {_cache_key(key): b""}, ttl)

    async def delete(self, key: Key) -> None:
        """See ``RedisCache.delete``."""
        await self.delete_many([key])

    async def delete_many(self, keys: Iterable[Key]) -> None:
        """See ``RedisCache.delete_many``."""
        await self._write(
            b"del", dict.fromkeys(_cache_keys("delete_many", keys), b""), None
        )

    async def _write(
        self, op: bytes, values: Mapping[bytes, bytes], ttl: float | timedelta | None
    ) -> bool:
        return await run_batch(await self._batch(op, values, ttl))


def _cache_key(key: Key) -> bytes:
    name = key_bytes(key)
    if name.startswith(b"annulus:"):
        raise ValueError(f"key {name!r}: the prefix 'annulus:' is reserved")
    return name


def _cache_keys(method: str, keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, (str, bytes)):
        raise TypeError(f"{method} takes a list of keys, not one key")
    return [_cache_key(key) for key in keys]
