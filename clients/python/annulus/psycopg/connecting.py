"""Connects to a shard, and tells an outage from an error that will last.

libpq reports no SQLSTATE for a failed connection. So an error counts as lasting if it
repeats while the server accepts connections.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeVar

import psycopg
from psycopg.conninfo import make_conninfo

from ..router import Unavailable

T = TypeVar("T")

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


def _raise_if_outage(address: Address, error: psycopg.OperationalError) -> None:
    timed_out = isinstance(error, psycopg.errors.ConnectionTimeout)
    if timed_out or not address.accepts_connections():
        raise Unavailable(error) from error


def connect(address: Address, dial: Callable[[], T]) -> T:
    """Raises ``Unavailable`` in an outage, and otherwise the error of ``dial``."""
    try:
        return dial()
    except psycopg.OperationalError as error:
        _raise_if_outage(address, error)
    try:
        return dial()
    except psycopg.OperationalError as error:
        _raise_if_outage(address, error)
        raise


async def connect_async(address: Address, dial: Callable[[], Awaitable[T]]) -> T:
    """``connect`` for asyncio."""
    try:
        return await dial()
    except psycopg.OperationalError as error:
        await asyncio.to_thread(_raise_if_outage, address, error)
    try:
        return await dial()
    except psycopg.OperationalError as error:
        await asyncio.to_thread(_raise_if_outage, address, error)
        raise
