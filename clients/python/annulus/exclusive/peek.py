"""Lets a key function read the body, which the handler or the owner must still get."""

import json
from collections import deque
from contextvars import ContextVar
from typing import Any

from .asgi import Message, Receive
from .messages import HookError

MAX_BYTES = 1 << 20

current: ContextVar[Peek] = ContextVar("annulus.exclusive.peek")


async def peek_json() -> Any:
    """Parses the request's JSON body in an ``async def`` key function.

    The handler still gets the body. One that is not JSON is refused with 400, and one
    above 1 MiB with 413.
    """
    if (peek := current.get(None)) is None:
        raise LookupError("peek_json() works only in an async key function")
    try:
        return json.loads(await peek.body())
    except (ValueError, RecursionError) as error:
        reason = f"the key is in the body, which is not JSON: {error}"
        raise HookError(400, reason) from None


class Peek:
    def __init__(self, receive: Receive) -> None:
        self._receive = receive
        self._messages: deque[Message] = deque()

    async def body(self) -> bytes:
        messages, size = self._messages, 0
        while not messages or messages[-1].get("more_body"):
            messages.append(await self._receive())
            if (size := size + len(messages[-1].get("body", b""))) > MAX_BYTES:
                raise HookError(413, f"the body has more than {MAX_BYTES} bytes")
        return b"".join(message.get("body", b"") for message in messages)

    async def receive(self) -> Message:
        return self._messages.popleft() if self._messages else await self._receive()
