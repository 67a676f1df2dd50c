"""Pooled HTTP/1.1 connections to other services. Nothing here retries a request."""

import asyncio
import socket
import ssl
from urllib.parse import urlsplit

import h11

CONNECT_TIMEOUT = 2.0
# Servers close idle connections after 5 s, and a request that met the close is lost.
IDLE_TIMEOUT = 1.0
READ_SIZE = 64 * 1024
# TCP probes end a stream from a host that has vanished.
_PROBES = {"TCP_KEEPIDLE": 2, "TCP_KEEPINTVL": 2, "TCP_KEEPCNT": 3}

TRANSPORT_ERRORS = (OSError, h11.ProtocolError)


class Connection:
    def __init__(
        self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.address = address
        self._reader = reader
        self._writer = writer
        self._http = h11.Connection(h11.CLIENT, max_incomplete_event_size=1 << 20)
        self._leftover: bytes | None = None
        self.trailers: list[tuple[bytes, bytes]] = []

    async def send(self, *events: h11.Event) -> None:
        await self.write(b"".join(self._http.send(event) or b"" for event in events))

    async def write(self, data: bytes) -> None:
        if self._writer.is_closing():
            # uvloop would raise RuntimeError.
            raise ConnectionError("the connection is closed")
        self._writer.write(data)
        await self._writer.drain()

    async def response(self) -> h11.Response | h11.InformationalResponse:
        """The final response, or the one that switches protocols."""
        while True:
            event = await self._next_event()
            if isinstance(event, h11.Response) or (
                isinstance(event, h11.InformationalResponse)
                and event.status_code == 101
            ):
                return event

    async def read(self) -> bytes:
        """The next part of the response body, or no bytes at its end."""
        event = await self._next_event()
        if isinstance(event, h11.EndOfMessage):
            self.trailers = list(event.headers)
        return bytes(event.data) if isinstance(event, h11.Data) else b""

    async def read_upgraded(self) -> bytes:
        """The next bytes after a switch of protocols, or none at their end."""
        if self._leftover is None:
            self._leftover = self._http.trailing_data[0]
            if self._leftover:
                return self._leftover
        return await self._reader.read(READ_SIZE)

    async def _next_event(self) -> object:
        while (event := self._http.next_event()) is h11.NEED_DATA:
            self._http.receive_data(await self._reader.read(READ_SIZE))
        if event is h11.PAUSED or isinstance(event, h11.ConnectionClosed):
            raise ConnectionError("the connection closed before the response")
        return event

    def is_local(self) -> bool:
        """Whether the peer is on this host or pod."""
        own, peer = map(self._writer.get_extra_info, ("sockname", "peername"))
        if not (own and peer):
            raise ConnectionError("the connection is closed")
        # The kernel reaches an address of its own from that same address.
        return bool(peer[0] == own[0] or peer[0].startswith(("127.", "::ffff:127.")))

    def is_open(self) -> bool:
        return not (self._reader.at_eof() or self._writer.is_closing())

    def reset(self) -> bool:
        """Prepares for another request, if the last exchange ended cleanly."""
        http = self._http
        if http.our_state is http.their_state is h11.DONE and not http.trailing_data[0]:
            http.start_next_cycle()
            return True
        return False

    def close(self) -> None:
        self._writer.transport.abort()


class Pool:
    def __init__(self, tls: ssl.SSLContext | None = None) -> None:
        self._tls = tls
        self._idle: dict[str, dict[Connection, asyncio.TimerHandle]] = {}

    async def acquire(self, address: str) -> Connection:
        """Raises one of ``TRANSPORT_ERRORS`` if ``address`` accepts no connection."""
        while address in self._idle:
            connection = next(reversed(self._idle[address]))
            # The timer is late if the process was frozen.
            fresh = self._remove(connection) > asyncio.get_running_loop().time()
            if fresh and connection.is_open():
                return connection
            connection.close()
        try:
            url = urlsplit("//" + address)
            if not url.hostname or not url.port:
                raise ValueError(address)
            opening = asyncio.open_connection(url.hostname, url.port, ssl=self._tls)
            streams = await asyncio.wait_for(opening, CONNECT_TIMEOUT)
        except ssl.SSLError:
            # A refused certificate is also a ValueError.
            raise
        except ValueError:
            raise OSError(f"the address {address!r} is not HOST:PORT") from None
        if (raw := streams[1].get_extra_info("socket")) is not None:
            raw.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
            for name, value in _PROBES.items():
                if hasattr(socket, name):
                    raw.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
        return Connection(address, *streams)

    def release(self, connection: Connection) -> None:
        if not connection.reset():
            connection.close()
            return
        loop = asyncio.get_running_loop()
        timer = loop.call_later(IDLE_TIMEOUT, self._expire, connection)
        self._idle.setdefault(connection.address, {})[connection] = timer

    def _expire(self, connection: Connection) -> None:
        self._remove(connection)
        connection.close()

    def _remove(self, connection: Connection) -> float:
        """Returns the loop time at which the idle connection expires."""
        idle = self._idle[connection.address]
        timer = idle.pop(connection)
        if not idle:
            del self._idle[connection.address]
        expiry = timer.when()
        timer.cancel()
        return expiry
