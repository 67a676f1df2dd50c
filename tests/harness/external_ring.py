"""Servers, SQLite stores and movers of one external ring, as processes on loopback."""

import json
import sqlite3
import subprocess
import sys
import tempfile
import unittest
from contextlib import closing
from pathlib import Path
from typing import Any

from annulus import Client, Table
from rpc import post

from harness.exclusive_ring import Daemon
from harness.paths import BINARY, ROOT
from harness.processes import HOST, TIMEOUT, Processes, wait_until

RING = "shards"
EXAMPLE = ROOT / "clients/examples/sqlite"
PROGRAMS = ROOT / "tests/external"


class Trap:
    """Holds the next task of a kind, just before or after its decisive request."""

    def __init__(self, directory: Path, task: str, moment: str = "after") -> None:
        self._name = f"{moment}-{task}"
        self._path = Path(tempfile.mkdtemp(prefix="trap-", dir=directory))
        (self._path / self._name).touch()

    def task(self) -> Any:
        """Waits for the task."""
        wait_until(f"the trap {self._name}", (self._path / "task").exists)
        return json.loads((self._path / "task").read_text())

    def resume(self) -> None:
        (self._path / "resume").touch()

    def fail(self) -> None:
        (self._path / "fail").touch()

    def exit_code(self) -> int:
        wait_until("the program's exit", lambda: list(self._path.glob("exit-*")))
        return int(next(self._path.glob("exit-*")).name.removeprefix("exit-"))


class ControlCase(unittest.TestCase):
    """The control plane of an external ring, for any kind of store."""

    def setUp(self) -> None:
        self.processes = self.enterContext(Processes())
        self.directory = self.processes.directory
        self.servers: dict[str, Daemon] = {}

    def start_servers(self, count: int = 1) -> None:
        for number in map(str, range(1, count + 1)):
            self.servers[number] = Daemon(self.processes, f"annulus-{number}", False)
            self.serve(self.servers[number], number)
        self.endpoints = ",".join(server.address for server in self.servers.values())
        self.annulus("cluster init")

    def serve(self, server: Daemon, number: str) -> None:
        line = f"serve --id {number} --data-dir server-{number} --until-stdin-closes"
        server.start([BINARY, *line.split(), "--listen", server.address])

    def declare(self, name: str, address: str, zone: str = "z1") -> None:
        self.annulus(f"node add {RING} {name} --address {address} --zone {zone}")

    def command(self, line: str) -> list[str]:
        return [BINARY, *line.split(), "--endpoints", self.endpoints]

    def execute(self, command: list[str], code: int = 0) -> str:
        result = subprocess.run(
            command,
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=5 * TIMEOUT,  # The whole guide is one command.
        )
        output = f"{' '.join(command)}\n{result.stdout}{result.stderr}"
        self.assertEqual(result.returncode, code, output)
        return result.stdout or result.stderr

    def annulus(self, line: str) -> Any:
        return json.loads(self.execute(self.command(f"{line} -o json")))

    def client(self) -> Client:
        client = self.enterContext(Client(self.endpoints, RING))
        self.table(client)
        return client

    def table(self, client: Client) -> Table:
        """Waits until the client has the newest snapshot."""
        shown = self.annulus(f"ring show {RING}")
        newest = int(shown["generation"]), int(shown["epoch"])
        wait_until("the client", lambda: (client.status().place or ())[:2] >= newest)
        return client.table()

    def moves(self) -> list[Any]:
        return list(self.annulus(f"move list {RING}")["moves"])

    def is_settled(self) -> bool:
        """Whether nothing is left but deletions in their grace."""
        shown = self.annulus(f"ring show {RING}")
        return not (
            shown["transition"]
            or any(change["state"] == "queued" for change in shown["changes"])
            or any(move["state"] != "grace" for move in self.moves())
        )

    def settle(self) -> None:
        try:
            wait_until("the moves to end", self.is_settled)
        except TimeoutError:
            self.fail(self.execute(self.command(f"status {RING}")))

    def end_grace(self) -> None:
        self.annulus(f"ring set {RING} --grace 1s")

    def recover_with(self, mover: list[str], addresses: dict[str, str]) -> None:
        lines = [f"{name},{address},z1\n" for name, address in addresses.items()]
        (self.directory / "members.csv").write_text("".join(lines))
        surveys = self.execute([*mover, "--ring", RING, "--survey", "members.csv"])
        (self.directory / "surveys.json").write_text(surveys)
        self.annulus(f"ring recover {RING} --surveys surveys.json --adopt")
        self.annulus(f"ring resume {RING}")
        self.annulus(f"ring unhold {RING}")
        self.settle()


class RingCase(ControlCase):
    def setUp(self) -> None:
        super().setUp()
        self.stores: dict[str, Daemon] = {}

    def start_store(self, name: str, source: Path = EXAMPLE) -> str:
        store = self.stores[name] = Daemon(self.processes, name, False)
        store.start(
            [sys.executable, f"{source}/store.py", f"{name}.db", str(store.port)]
        )
        post(store.address, "count", {}, TIMEOUT)  # Waits for the tables.
        return store.address

    def start_mover(self) -> Daemon:
        mover = Daemon(self.processes, "annulus-mover", False)
        line = f"mover --ring {RING} --metrics {HOST}:{mover.port} --until-stdin-closes"
        program = ["--exec", sys.executable, "--", "-S", f"{PROGRAMS}/trapped_mover.py"]
        mover.start([*self.command(line), "--report-output", *program])
        return mover

    def start_ring(self, servers: int = 1) -> None:
        """At default settings, with db1 to db3 serving and db4 declared."""
        self.start_servers(servers)
        self.annulus(f"ring create {RING} --external")
        for name in ["db1", "db2", "db3", "db4"]:
            self.declare(name, self.start_store(name))
        self.annulus(f"ring bootstrap {RING} db1 db2 db3")
        self.mover = self.start_mover()
        self.settle()

    def trap(self, task: str, moment: str = "after") -> Trap:
        return Trap(self.directory, task, moment)

    def join(self) -> str:
        return str(self.annulus(f"node join {RING} db4 --detach")["change_id"])

    def sql(self, name: str, statement: str) -> list[Any]:
        with closing(sqlite3.connect(self.directory / f"{name}.db")) as db, db:
            return db.execute(statement).fetchall()

    def stored_slots(self, name: str) -> set[int]:
        return {slot for (slot,) in self.sql(name, "SELECT slot FROM items")}

    def recover(self) -> None:
        mover = [*self.command("mover"), "--exec", f"{EXAMPLE}/mover.py"]
        self.recover_with(mover, {name: at.address for name, at in self.stores.items()})


def slots_of(table: Table, name: str) -> set[int]:
    return {at for at, nodes in enumerate(table.lists) if nodes[0].node_id == name}
