"""A TCP proxy that makes a node unreachable, while the node can still call its peers."""

import socket
from contextlib import suppress
from threading import Lock, Thread
from typing import Self


class Proxy:
    """A context manager that forwards one loopback port to another."""

    def __init__(self, port: int, target_port: int) -> None:
        self.is_blocked = False
        # If set, the proxy blocks itself instead of passing these bytes to the node.
        self.blocks_at: bytes | None = None
        self._target = ("127.0.0.1", target_port)
        self._listener = socket.create_server(("127.0.0.1", port))
        self._connections: list[socket.socket] = []
        self._lock = Lock()

    def __enter__(self) -> Self:
        Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.block()
        _close(self._listener)

    def block(self) -> None:
        """Closes every connection, and each new one until `unblock`."""
        with self._lock:
            self.is_blocked = True
            while self._connections:
                _close(self._connections.pop())

    def unblock(self) -> None:
        self.is_blocked = False

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._connect(self._listener.accept()[0])

    def _connect(self, caller: socket.socket) -> None:
        node = socket.socket()
        with self._lock:
            if self.is_blocked or node.connect_ex(self._target):
                caller.close()
                node.close()
                return
            self._connections += [caller, node]
        for arguments in (caller, node, True), (node, caller, False):
            Thread(target=self._forward, args=arguments, daemon=True).start()

    def _forward(
        self, source: socket.socket, sink: socket.socket, is_to_node: bool
    ) -> None:
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if is_to_node and self.blocks_at and self.blocks_at in data:
                    self.block()
                    return
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)


def _close(connection: socket.socket) -> None:
    # Closing alone would not wake a thread that waits on the socket.
    with suppress(OSError):
        connection.shutdown(socket.SHUT_RDWR)
    connection.close()
