"""A TCP proxy that imitates a network partition. Needs Linux's /proc."""

import os
import socket
import threading
from contextlib import suppress
from functools import cache
from pathlib import Path

from fleet import HOST, free_port


def _has_connection(pid: int, local: int, remote: int) -> bool:
    """Whether a child process holds the connection between these ports."""
    rows = (row.split() for row in Path("/proc/net/tcp").read_text().splitlines())
    ends = [f":{local:04X}", f":{remote:04X}"]
    names = {f"socket:[{row[9]}]" for row in rows if [row[1][-5:], row[2][-5:]] == ends}
    with suppress(FileNotFoundError):
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with suppress(FileNotFoundError):
                if os.readlink(descriptor) in names:
                    return True
    return False


class Link:
    """A cut link delays bytes until it heals, as TCP's retransmissions would."""

    def __init__(self, target: int) -> None:
        self.port = free_port()
        self._target = target
        self._healed = threading.Event()
        self._healed.set()
        self._only: int | None = None
        self._listener: socket.socket | None = None

    def listen(self) -> None:
        self._listener = socket.create_server((HOST, self.port), backlog=256)
        threading.Thread(
            target=self._accept, args=[self._listener], daemon=True
        ).start()

    def cut(self, only: int | None = None) -> None:
        """Cuts off every caller, or only the process with this ID.

        All processes learn the same address for a peer, so they share its link.
        """
        self._only = only
        self._healed.clear()

    def heal(self) -> None:
        self._healed.set()

    def close(self) -> None:
        """Refuses connections until the next `listen`, as a dead target would."""
        self.heal()
        if self._listener:
            self._listener.shutdown(socket.SHUT_RDWR)
            self._listener.close()
            self._listener = None

    def _accept(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                caller, (_, port) = listener.accept()
                threading.Thread(
                    target=self._serve, args=[caller, port], daemon=True
                ).start()

    def _serve(self, caller: socket.socket, port: int) -> None:
        @cache
        def affected(pid: int | None) -> bool:
            return pid is None or _has_connection(pid, port, self.port)

        def wait_if_cut() -> None:
            if not self._healed.is_set() and affected(self._only):
                self._healed.wait()

        def pump(source: socket.socket, sink: socket.socket) -> None:
            with suppress(OSError):
                sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while data := source.recv(1 << 16):
                    wait_if_cut()
                    sink.sendall(data)
            wait_if_cut()
            with suppress(OSError):
                sink.shutdown(socket.SHUT_WR)

        with caller, suppress(OSError):
            wait_if_cut()
            with socket.create_connection((HOST, self._target)) as target:
                replies = threading.Thread(
                    target=pump, args=[target, caller], daemon=True
                )
                replies.start()
                pump(caller, target)
                replies.join()
