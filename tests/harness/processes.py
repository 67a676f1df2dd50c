"""Daemons on loopback: their ports, their directory, and waiting for them."""

import random
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import ClassVar

HOST = "127.0.0.1"
TIMEOUT = 120
PORT_BLOCK = 100
# For guides, which use fixed ports and leave their processes running.
NAMESPACES = "unshare --map-root-user --net --pid --kill-child"


def _reserved_ports() -> Iterator[int]:
    """Holds the first port of each block, so that no other test process uses the rest."""
    # Below the ephemeral range, so that an outgoing connection cannot take a chosen port.
    blocks = range(12_000, 32_000, PORT_BLOCK)
    with ExitStack() as held:
        for first in random.sample(blocks, len(blocks)):
            with suppress(OSError):
                held.enter_context(socket.create_server((HOST, first)))
                yield from range(first + 1, first + PORT_BLOCK)


_ports = _reserved_ports()


def free_port() -> int:
    for port in _ports:
        with suppress(OSError), socket.create_server((HOST, port)):
            return port
    raise RuntimeError("no free loopback port")


def wait_until(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.05)


class Processes(ExitStack):
    """Daemons in a temporary directory. Kills them on exit."""

    # The pytest plugin sets a list, and then deletes the directories of the tests that pass.
    kept: ClassVar[list[Processes] | None] = None

    def __init__(self, name: str = "annulus") -> None:
        super().__init__()
        self.directory = Path(tempfile.mkdtemp(prefix=f"{name}-"))
        self.redis: dict[int, subprocess.Popen[bytes]] = {}
        self.has_ended = False
        self.callback(self._end)
        if Processes.kept is not None:
            Processes.kept.append(self)

    def _end(self) -> None:
        self.has_ended = True
        if Processes.kept is None:
            shutil.rmtree(self.directory)

    def spawn(
        self, name: str, port: int, command: Sequence[str]
    ) -> subprocess.Popen[bytes]:
        """Starts a daemon and waits for it to listen."""
        path = self.directory / f"{name}.log"
        with path.open("ab") as log:
            child = subprocess.Popen(
                command,
                cwd=self.directory,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        self.enter_context(child)
        self.callback(child.kill)

        def listens() -> bool:
            if child.poll() is not None:
                raise RuntimeError(f"{name} exited: {path.read_text()}")
            with socket.socket() as probe:
                return probe.connect_ex((HOST, port)) == 0

        wait_until(f"{name} to listen", listens)
        return child

    def start_redis(self, program: str, port: int = 0) -> int:
        """Starts a server that saves only on request, and returns its port."""
        port = port or free_port()
        command = [program, "--bind", HOST, "--port", str(port), "--save", ""]
        command += ["--dbfilename", f"{port}.rdb"]
        self.redis[port] = self.spawn(f"redis-{port}", port, command)
        return port

    def logs(self) -> list[Path]:
        return sorted(self.directory.glob("*.log"))

    def log_tails(self) -> str:
        """The directory's path, and the end of each log in it."""
        lines = [f"the logs are in {self.directory}"]
        for log in self.logs():
            tail = log.read_text(errors="replace").splitlines()[-10:]
            lines += [f"---- {log.stem}", *(line[:400] for line in tail)]
        return "\n".join(lines)

    def print_logs(self) -> None:
        """For benchmarks. The pytest plugin shows the logs of a failed test."""
        print(self.log_tails(), file=sys.stderr)
