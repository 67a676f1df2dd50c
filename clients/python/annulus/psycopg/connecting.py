"""Connects to a shard, and tells an outage from an error that will last.

libpq reports no SQLSTATE for a failed connection. So an error counts as lasting if it
repeats while the server accepts connections, and the same login has never succeeded.
A pooler whose server is down accepts connections too, and then rejects the login.
"""

import asyncio
import socket
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

import psycopg
from psycopg.conninfo import make_conninfo

from ..router import Unavailable
from .entries import ShardingError
from .passwords import exposure, is_own_host, other_host

# The default for connect_timeout. A changed address is noticed after at most this time.
CONNECT_SECONDS = 3


class Address(NamedTuple):
    """A server or pooler."""

    host: str
    port: int

    @classmethod
    def parse(cls, address: str) -> Address:
        host, _, port = address.rpartition(":")
        if not (host and port.isdecimal()):
            raise ValueError(f"the address {address!r} is not host:port")
        return cls(host.strip("[]"), int(port))

    def accepts_connections(self) -> bool:
        """Asks as ``pg_isready`` does, with no credentials."""
        try:
            # The ping holds the interpreter's lock, so it must not wait for a dead host.
            with socket.create_connection(self, CONNECT_SECONDS) as probe:
                found = probe.getpeername()[0]
        except OSError:
            return False
        nobody = dict.fromkeys(("user", "dbname", "password"), "annulus_ping")
        plain = dict.fromkeys(("sslmode", "gssencmode"), "disable")
        target = make_conninfo(
            "", hostaddr=found, port=self.port, connect_timeout=2, **nobody, **plain
        )
        return psycopg.pq.PGconn.ping(target.encode()) == psycopg.pq.Ping.OK


def require_own_host(arguments: Mapping[str, Any], opt_in: str) -> None:
    """Refuses libpq's arguments unless they name this host. The error names ``opt_in``."""
    try:
        host = other_host(arguments)
    except OSError as error:
        raise psycopg.OperationalError(f"cannot resolve the host: {error}") from error
    if host:
        raise ShardingError(exposure(host, opt_in))


class Login:
    """Connects to one address with one set of credentials. Thread-safe.

    With ``opt_in``, it refuses other hosts, and the error names that setting.
    """

    def __init__(self, address: Address, opt_in: str | None = None) -> None:
        self._address, self._opt_in, self._has_connected = address, opt_in, False

    def _check_host(self) -> None:
        host, port = self._address
        try:
            if not self._opt_in or is_own_host(host, port):
                return
        except OSError as error:
            raise Unavailable(error) from error
        raise ShardingError(exposure(f"{host}:{port}", self._opt_in))

    def _raise_if_outage(self, error: psycopg.OperationalError) -> None:
        timed_out = isinstance(error, psycopg.errors.ConnectionTimeout)
        if self._has_connected or timed_out or not self._address.accepts_connections():
            raise Unavailable(error) from error

    def _connected[T](self, db: T) -> T:
        self._has_connected = True
        return db

    def connect[T](self, dial: Callable[[], T]) -> T:
        """Raises ``Unavailable`` in an outage, and otherwise the error of ``dial``."""
        self._check_host()
        try:
            return self._connected(dial())
        except psycopg.OperationalError as error:
            self._raise_if_outage(error)
        try:
            return self._connected(dial())
        except psycopg.OperationalError as error:
            self._raise_if_outage(error)
            raise

    async def connect_async[T](self, dial: Callable[[], Awaitable[T]]) -> T:
        """``connect`` for asyncio."""
        if self._opt_in:
            await asyncio.to_thread(self._check_host)
        try:
            return self._connected(await dial())
        except psycopg.OperationalError as error:
            await asyncio.to_thread(self._raise_if_outage, error)
        try:
            return self._connected(await dial())
        except psycopg.OperationalError as error:
            await asyncio.to_thread(self._raise_if_outage, error)
            raise
