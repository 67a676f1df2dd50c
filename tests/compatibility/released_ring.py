"""Opens the fixtures of external rings, for the tests that finish their moves."""

import json
import socket
import tarfile
from contextlib import suppress
from pathlib import Path
from typing import Any

from harness.exclusive_ring import Daemon
from harness.external_ring import RING, ControlCase
from harness.processes import HOST, wait_until

FIXTURES = Path(__file__).with_name("fixtures")


def unpack(case: ControlCase, name: str) -> Any:
    """Unpacks a fixture, reserves its stores' ports, and returns its expected values."""
    with tarfile.open(FIXTURES / f"{name}.tar.gz") as archive:
        archive.extractall(case.directory)
    (case.directory / "s1").rename(case.directory / "server-1")
    expected = json.loads((FIXTURES / f"{name}.json").read_text())

    # A new address would restart the moves, so tests take turns at the recorded ones.
    def reserve() -> bool:
        with suppress(OSError):
            lock = socket.create_server((HOST, min(ports(expected).values()) - 1))
            case.processes.enter_context(lock)
            return True
        return False

    wait_until("the recorded ports", reserve)
    return expected


def ports(expected: Any) -> dict[str, int]:
    return {name: int(at.split(":")[1]) for name, at in expected["addresses"].items()}


def move_databases(case: ControlCase, expected: Any) -> None:
    """Renames each store's SQLite files to `NAME.db`, where the harness expects them."""
    for name in expected["addresses"]:
        for file in (case.directory / name).iterdir():
            file.rename(case.directory / f"{name}{file.suffix}")


def start_server(case: ControlCase) -> None:
    server = case.servers["1"] = Daemon(case.processes, "annulus-1", False)
    case.serve(server, "1")
    case.endpoints = server.address


def finish_join(case: ControlCase, expected: Any) -> list[str]:
    """Waits for the join and for its deletions. Returns each slot's owner."""
    case.settle()
    case.end_grace()
    wait_until("the deletions", lambda: not case.moves())
    changes = case.annulus(f"ring show {RING}")["changes"]
    states = {change["id"]: change["state"] for change in changes}
    case.assertEqual(states[expected["join"]], "done")
    owners = [nodes[0].node_id for nodes in case.client().table().lists]
    case.assertEqual(owners.count("db2"), len(owners) // 2)
    return owners
