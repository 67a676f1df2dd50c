"""Two hosts, as network namespaces that reach only each other."""

import ctypes
import os
import socket
import struct
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

OWN, OTHER = "10.99.0.1", "10.99.0.2"
CLONE_NEWNET = 0x40000000
SSL_REQUEST, GSS_REQUEST = 80877103, 80877104
ASK_FOR_PASSWORD = b"R" + struct.pack("!II", 8, 3)
REJECTION = b"SFATAL\0VFATAL\0C28P01\0Mwrong password\0\0"
_libc = ctypes.CDLL(None, use_errno=True)


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), "cannot change the network namespace")


def _ip(*lines: str) -> None:
    script = "\n".join(lines)
    subprocess.run(["ip", "-batch", "-"], input=script, text=True, check=True)


@contextmanager
def _new_network() -> Iterator[str]:
    """Moves this thread, and so the processes that it starts. Yields the previous network's path."""
    with open("/proc/thread-self/ns/net") as previous:
        _check(_libc.unshare(CLONE_NEWNET))
        try:
            yield f"/proc/{os.getpid()}/fd/{previous.fileno()}"
        finally:
            _check(_libc.setns(previous.fileno(), CLONE_NEWNET))


class PasswordPrompt:
    """A server without TLS that asks for a plaintext password, keeps it and rejects it."""

    def __init__(self, host: str) -> None:
        self._listener = socket.create_server((host, 0))
        self.address = f"{host}:{self._listener.getsockname()[1]}"
        self.passwords: list[str] = []
        threading.Thread(target=self._serve, daemon=True).start()

    def close(self) -> None:
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._ask, args=[client], daemon=True).start()

    def _ask(self, client: socket.socket) -> None:
        with suppress(OSError, struct.error), client, client.makefile("rb") as stream:

            def message() -> bytes:
                return stream.read(struct.unpack("!I", stream.read(4))[0] - 4)

            while struct.unpack_from("!I", message())[0] in (SSL_REQUEST, GSS_REQUEST):
                client.sendall(b"N")
            client.sendall(ASK_FOR_PASSWORD)
            if stream.read(1) == b"p":
                self.passwords.append(message().rstrip(b"\0").decode())
                client.sendall(b"E" + struct.pack("!I", len(REJECTION) + 4) + REJECTION)


@contextmanager
def two_hosts() -> Iterator[tuple[PasswordPrompt, PasswordPrompt]]:
    """Runs the block on the host `OWN`. Yields a server there, and one on `OTHER`."""
    with _new_network(), ExitStack() as servers:
        with _new_network() as own_network:
            _ip(
                f"link add other type veth peer name own netns {own_network}",
                f"address add {OTHER}/24 dev other",
                "link set other up",
            )
            other = PasswordPrompt(OTHER)
            servers.callback(other.close)
        _ip("link set lo up", f"address add {OWN}/24 dev own", "link set own up")
        own = PasswordPrompt(OWN)
        servers.callback(own.close)
        yield own, other
