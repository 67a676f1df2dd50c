"""A cache over a ring of Redis servers. See docs/internals/redis.md for the protocol."""

from __future__ import annotations

import inspect
import math
import ssl
from collections.abc import Iterable, Mapping
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from .client import Client
from .deadline import check_seconds
from .redis_read import read
from .redis_ring import Ring
from .redis_write import Batch
from .route import Key, key_bytes
from .snapshot import endpoint_is_good

if TYPE_CHECKING:
    from typing import Self

_MANAGED_OPTIONS = {
    "host",
    "port",
    "unix_socket_path",
    "connection_pool",
    "retry",
    "retry_on_error",
    "retry_on_timeout",
}


def _supports_partial_chains() -> bool:
    """Python 3.9 lacks the flag, and older versions of redis-py lack the option."""
    return (
        hasattr(ssl, "VERIFY_X509_PARTIAL_CHAIN")
        and "ssl_include_verify_flags" in inspect.signature(redis.Redis).parameters
    )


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
        check_seconds("timeout", timeout)
        addresses = dict(addresses or {})
        for node_id, address in addresses.items():
            if not endpoint_is_good(address):
                raise ValueError(f"the address of {node_id} is not host:port")
        if managed := sorted(_MANAGED_OPTIONS & options.keys()):
            raise ValueError(f"RedisCache manages {', '.join(managed)} itself")
        options.setdefault("socket_timeout", min(1.0, timeout))
        options.setdefault("socket_connect_timeout", options["socket_timeout"])
        if options.get("ssl") and _supports_partial_chains():
            # Trusts an intermediate in the CA file, as the agents do.
            flags = [ssl.VerifyFlags["VERIFY_X509_PARTIAL_CHAIN"]]
            options.setdefault("ssl_include_verify_flags", flags)
        self._encoder: Any = redis.ConnectionPool(
            # redis-py 5 also has the names charset and errors.
            encoding=options.get("charset") or options.get("encoding", "utf-8"),
            encoding_errors=options.get("errors")
            or options.get("encoding_errors", "strict"),
            decode_responses=options.get("decode_responses", False),
        ).get_encoder()
        # Only values are decoded, on return, since touch must copy them exactly.
        options["decode_responses"] = False
        # A write that redis-py replays could land after a later one.
        options["retry"] = Retry(NoBackoff(), 0)
        self._ring = Ring(client, timeout, addresses, options)

    def __enter__(self) -> Self:
        """Returns the cache, which is closed on exit."""
        return self

    def __exit__(self, *_: object) -> None:
        """Calls ``close``."""
        self.close()

    def close(self) -> None:
        """Closes the Redis connections, but not the client."""
        self._ring.close()

    def get(self, key: Key) -> Any:
        """The value, or None on a miss; raises ``redis.ConnectionError`` if no replica answers."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Key]) -> list[Any]:
        """Like ``get`` for each key, in order, with one request per server and 500 keys."""
        names = _cache_keys("get_many", keys)
        values = read(self._ring, names)
        return [self._encoder.decode(values.get(name)) for name in names]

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
        values = {}
        for pair in entries.items() if isinstance(entries, Mapping) else entries:
            if isinstance(pair, (str, bytes, int)):
                raise TypeError("set_many takes a mapping or (key, value) pairs")
            key, value = pair
            values[_cache_key(key)] = bytes(self._encoder.encode(value))
        self._write(b"set", values, ttl)

    def add(
        self, key: Key, value: str | bytes | float, ttl: float | timedelta | None = None
    ) -> bool:
        """Stores a value only if the key is absent, and returns whether it did.

        This is no lock: after an eviction, failover or move, a second caller can succeed.
        """
        encoded = bytes(self._encoder.encode(value))
        return self._write(b"add", {_cache_key(key): encoded}, ttl)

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
        if isinstance(ttl, timedelta):
            ttl = ttl.total_seconds()
        ttl_ms = 0 if ttl is None else math.ceil(check_seconds("ttl", ttl) * 1000)
        return Batch(self._ring, op, values, ttl_ms).run()


def _cache_key(key: Key) -> bytes:
    name = key_bytes(key)
    if name.startswith(b"annulus:"):
        raise ValueError(f"key {name!r}: the prefix 'annulus:' is reserved")
    return name


def _cache_keys(method: str, keys: Iterable[Key]) -> list[bytes]:
    if isinstance(keys, (str, bytes)):
        raise TypeError(f"{method} takes a list of keys, not one key")
    return [_cache_key(key) for key in keys]
