"""A request that waits: its place among those for its key, and its caller's leaving."""

import asyncio
from collections import deque
from dataclasses import dataclass, field

from .asgi import Message, Receive

# How many seconds a request that was held may keep the next one for its key waiting.
TURN = 0.01
MAX_READ_AHEAD = 4 << 20


@dataclass
class Line:
    """One key's waiting requests, in order of arrival.

    Otherwise a write whose caller has given up, behind a proxy that keeps its
    connection open, could run after that caller's next write.
    """

    tickets: deque[Ticket] = field(default_factory=deque)
    # Whether the first request waits for its slot.
    blocked: bool = False


class Ticket:
    def __init__(self, lines: dict[bytes, Line], key: bytes) -> None:
        self._lines, self._key = lines, key
        self._held = False
        self._left = False
        self.first: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.line = lines.setdefault(key, Line())
        if not self.line.tickets:
            self.first.set_result(None)
        self.line.tickets.append(self)

    def begin(self) -> None:
        """Lets the next request go: at once, or if this one was held, within TURN."""
        if self.line.blocked:
            self.line.blocked = False
            for ticket in self.line.tickets:
                ticket._held = True
        if self._held:
            asyncio.get_running_loop().call_later(TURN, self.leave)
        else:
            self.leave()

    def leave(self) -> None:
        if self._left:
            return
        self._left = True
        tickets = self.line.tickets
        tickets.remove(self)
        if not tickets:
            del self._lines[self._key]
        elif not tickets[0].first.done():
            tickets[0].first.set_result(None)


class ReadAhead:
    """Reads a held request, since only ``receive`` shows that its caller has left."""

    def __init__(self, receive: Receive) -> None:
        self.left: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._receive = receive
        self._messages: deque[Message] = deque()
        self._size = 0
        self._wanted = False
        # A receive is never cancelled while the request runs, which could lose data.
        self._reader = asyncio.create_task(self._read())

    async def _read(self) -> None:
        while not self._wanted and self._size <= MAX_READ_AHEAD:
            message = await self._receive()
            self._messages.append(message)
            if message["type"].endswith(".disconnect"):
                self.left.set_result(None)
                return
            self._size += len(message.get("body", b"")) + 1

    async def receive(self) -> Message:
        self._wanted = True
        if not self._messages:
            await asyncio.shield(self._reader)
        return self._messages.popleft() if self._messages else await self._receive()

    def close(self) -> None:
        self._reader.cancel()
