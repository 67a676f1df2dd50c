"""Runs the release binary's daemons and commands in one working directory."""

import json
import os
import signal
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

# Recorded addresses stay in the fixtures. These ports are below the range that the
# test harness allocates, so a restarted fixture cannot reach another test's process.
SERVER_PORT = 11400
NODE_PORT = 11410
PROXY_PORT = 11415
REDIS_PORT = 11420
SERVICE_PORT = 11425
RELAY_PORT = 11430
GATEWAY_PORT = 11431
# Tests restart the nodes of `outage` on their recorded ports, so those are its own.
OUTAGE_NODE_PORT = 11440
# The same goes for the stores of external rings.
SQLITE_PORT = 11450
POSTGRES_PORT = 11460
REPLICATED_PORT = 11470
SHARD_PORT = 11480


def address(port: int) -> str:
    return f"127.0.0.1:{port}"


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Polls for up to two minutes. A failed command counts as an unmet condition."""
    deadline = time.monotonic() + 120
    failure = None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (RuntimeError, OSError) as error:
            failure = error
        time.sleep(0.05)
    raise TimeoutError(f"timed out waiting for {what}") from failure


def _is_listening(port: int) -> bool:
    with socket.create_connection(("127.0.0.1", port), timeout=1):
        return True


class Release:
    """A context manager that sends SIGKILL to all of its daemons on exit."""

    def __init__(
        self, binary: Path, directory: Path, node_port: int = NODE_PORT
    ) -> None:
        directory.mkdir(parents=True)
        self.binary = str(binary)
        self.directory = directory
        self._node_port = node_port
        self._environment = os.environ | {"ANNULUS_ENDPOINTS": address(SERVER_PORT)}
        self._children: dict[str, subprocess.Popen[bytes]] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for child in self._children.values():
            child.kill()
        for child in self._children.values():
            child.wait()

    def spawn(self, name: str, port: int, command: list[str]) -> None:
        """Starts a daemon and waits for it to listen. Fails if the port is in use."""
        socket.create_server(("127.0.0.1", port)).close()
        self.launch(name, command)
        wait_until(f"{name} to listen", lambda: _is_listening(port))

    def launch(self, name: str, command: list[str]) -> subprocess.Popen[bytes]:
        with (self.directory / f"{name}.log").open("ab") as log:
            self._children[name] = subprocess.Popen(
                command,
                cwd=self.directory,
                env=self._environment,
                stdin=subprocess.PIPE,
                stdout=log,
                stderr=log,
            )
        return self._children[name]

    def start(self, name: str, port: int, line: str) -> None:
        line += f" --listen {address(port)} --until-stdin-closes"
        self.spawn(name, port, [self.binary, *line.split()])

    def stop(self, name: str) -> None:
        """Closes a daemon's standard input and waits for its clean shutdown."""
        self._children[name].communicate(timeout=30)

    def interrupt(self, name: str) -> None:
        """Sends SIGINT to a daemon and waits for its clean shutdown."""
        self._children[name].send_signal(signal.SIGINT)
        self.stop(name)

    def kill(self, name: str) -> None:
        child = self._children.pop(name)
        child.kill()
        child.wait()

    def start_server(self, flags: str = "") -> None:
        self.start("s1", SERVER_PORT, f"serve --id 1 --data-dir s1 {flags}")

    def bootstrap(self) -> None:
        """Starts a control plane with one voter."""
        self.start_server()
        self.run(f"cluster init 1={address(SERVER_PORT)}")

    def launch_node(self, store: str, ring: str, number: int, flags: str = "") -> None:
        """Starts node `nNUMBER` in one of three zones."""
        program = "agent" if store == "sidecar" else f"{store} serve"
        name, zone = f"n{number}", f"z{(number - 1) % 3 + 1}"
        line = f"{program} --ring {ring} --node {name} --zone {zone}"
        self.start(name, self._node_port + number, f"{line} --data-dir {name} {flags}")

    def start_node(self, store: str, ring: str, number: int, flags: str = "") -> None:
        """Launches a node and waits for it to connect."""
        self.launch_node(store, ring, number, flags)
        name = f"n{number}"
        wait_until(
            f"{name} to connect",
            lambda: any(
                node["node"] == name and node["linked"]
                for node in self.show(ring)["nodes"]
            ),
        )

    def run(self, line: str, stdin: bytes = b"", code: int = 0) -> Any:
        """Runs a command, checks its exit code and returns its JSON output."""
        result = subprocess.run(
            [self.binary, *line.split(), "-o", "json"],
            cwd=self.directory,
            env=self._environment,
            input=stdin,
            capture_output=True,
            check=False,
            timeout=180,
        )
        if result.returncode != code:
            raise RuntimeError(f"annulus {line}: {result.stderr.decode()}")
        return json.loads(result.stdout or "null")

    def show(self, ring: str) -> Any:
        return self.run(f"ring show {ring}")

    def nodes(self, ring: str) -> dict[str, Any]:
        """Returns the settings that each node must be restarted with."""
        return {
            node["node"]: {"zone": node["zone"], "weight": node["weight"]}
            for node in self.show(ring)["nodes"]
        }

    def checksums(self, ring: str) -> dict[str, str]:
        """Returns the checksum of every retained epoch."""
        epochs = self.run(f"ring epochs {ring}")["epochs"]
        return {row["epoch"]: row["checksum"] for row in epochs}

    def lookup(self, ring: str, keys: list[bytes]) -> Any:
        lines = "".join(f"{key.hex()}\n" for key in keys)
        return self.run(f"lookup {ring} --stdin --lines --hex", lines.encode())

    def wait_for_adoption(self, ring: str) -> None:
        def adopted() -> bool:
            status = self.show(ring)
            members = (node for node in status["nodes"] if node["member"])
            return all(node["adopted_epoch"] == status["epoch"] for node in members)

        wait_until(f"the members of {ring} to adopt its epoch", adopted)
