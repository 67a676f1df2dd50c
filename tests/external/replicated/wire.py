"""The store's protocol: a TCP connection carries one line of JSON each way."""

import json
import socket
from typing import Any

Json = dict[str, Any]
REQUEST_TIMEOUT = 10.0


class Refused(Exception):
    """An error reply. Only after the code `no_quorum` may a write still take effect."""

    def __init__(self, code: str, message: str = "", **details: Any) -> None:
        super().__init__(f"{code}: {message}")
        self.code, self.message, self.details = code, message, details


def call(
    address: str, operation: str, timeout: float = REQUEST_TIMEOUT, /, **arguments: Any
) -> Json:
    """Raises `Refused`, or `OSError` if no reply arrives."""
    host, port = address.split(":")
    with socket.socket() as connection:
        connection.settimeout(timeout)
        connection.connect((host, int(port)))
        connection.sendall(encode({"operation": operation, **arguments}))
        with connection.makefile("rb") as stream:
            line = stream.readline()
    if not line.endswith(b"\n"):
        raise ConnectionError(f"{address} closed the connection without a reply")
    reply: Json = json.loads(line)
    if "code" in reply:
        raise Refused(**reply)
    return reply


def encode(message: Json) -> bytes:
    return json.dumps(message).encode() + b"\n"
