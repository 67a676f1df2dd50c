"""The processes of a ring on the replicated store, and checks of its map and disks."""

import json
import os
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress

from harness.exclusive_ring import Daemon
from harness.external_ring import PROGRAMS, RING, ControlCase
from harness.paths import BINARY
from harness.processes import HOST, wait_until

from replicated.load import Load
from replicated.wire import Refused, call

SLOT_BITS = 3
SLOTS = range(1 << SLOT_BITS)


def python(module: str, *arguments: object) -> list[str]:
    return [sys.executable, "-S", "-m", f"replicated.{module}", *map(str, arguments)]


def poll(what: str, condition: Callable[[], object]) -> None:
    """`wait_until` at a lower rate, for conditions that cost CPU."""

    def holds() -> bool:
        if condition():
            return True
        time.sleep(0.25)
        return False

    wait_until(what, holds)


class ReplicatedCase(ControlCase):
    def setUp(self) -> None:
        super().setUp()
        os.environ["PYTHONPATH"] += f":{PROGRAMS}"
        self.stores: dict[str, Daemon] = {}

    def start_store(self, name: str, port: int | None = None) -> str:
        """Starts a member on the file `NAME.db`, and returns its address."""
        store = self.stores[name] = Daemon(self.processes, name, False)
        if port:
            store.port, store.address = port, f"{HOST}:{port}"
        store.start(python("store", f"{name}.db", store.port, len(SLOTS)))
        return store.address

    def start_mover(self) -> None:
        mover = Daemon(self.processes, "annulus-mover", False)
        line = f"mover --ring {RING} --metrics {HOST}:{mover.port} --until-stdin-closes"
        program, *arguments = python("trapped")
        mover.start(
            [
                *self.command(line),
                "--report-output",
                "--exec",
                program,
                "--",
                *arguments,
            ]
        )

    def start_reporter(self) -> None:
        command = python("reporter", BINARY, self.endpoints, RING)
        with (self.directory / "reporter.log").open("ab") as log:
            reporter = self.enterContext(subprocess.Popen(command, stderr=log))
        self.addCleanup(reporter.kill)

    def start_load(self) -> None:
        self.ring = self.client()
        addresses = [store.address for store in self.stores.values()]
        self.load = self.enterContext(closing(Load(self.ring, addresses)))

    def is_settled(self) -> bool:
        time.sleep(0.25)  # Each call runs several commands.
        return super().is_settled()

    def true_replicas(self, slot: int) -> list[str]:
        """The store's own replica set, primary first. Empty during an election."""
        for name, store in self.stores.items():
            with suppress(Refused, OSError):
                replicas = call(store.address, "inspect", 2, slot=slot)["replicas"]
                return [name, *sorted(set(replicas) - {name})]
        return []

    def primary(self, slot: int) -> str:
        found: list[str] = []

        def is_elected() -> bool:
            found[:] = self.true_replicas(slot)
            return bool(found)

        poll(f"a primary of slot {slot}", is_elected)
        return found[0]

    def mapped_replicas(self, slot: int) -> list[str]:
        owner, *followers = (node.node_id for node in self.ring.table().lists[slot])
        return [owner, *sorted(followers)]

    def owned_slots(self, name: str) -> list[int]:
        return [slot for slot in SLOTS if self.mapped_replicas(slot)[0] == name]

    def slots_on_disk(self, name: str) -> set[int]:
        with closing(sqlite3.connect(self.directory / f"{name}.db")) as db:
            records = db.execute("SELECT * FROM records WHERE name LIKE 'slot %'")
            return {
                int(key.removeprefix("slot "))
                for key, record in records
                if json.loads(record)["state"]["rows"]
            }

    def wait_for_true_map(self) -> None:
        def is_true() -> bool:
            return all(
                self.mapped_replicas(it) == self.true_replicas(it) for it in SLOTS
            )

        poll("the map to name the store's primaries and replicas", is_true)

    def wait_for_availability(self, name: str, is_up: bool) -> None:
        def is_recorded() -> bool:
            members = self.ring.table().snapshot.members
            return all(it.up == is_up for it in members if it.node_id == name)

        wait_until(f"{name} to be marked {'up' if is_up else 'down'}", is_recorded)

    def restart_after_failover(self, name: str) -> None:
        """Every slot must serve through the map while the member is still dead."""
        self.wait_for_availability(name, False)
        self.load.verify()
        self.stores[name].restart()
        self.load.read_from(self.stores[name].address)
        self.wait_for_availability(name, True)

    def finish(self, members: str) -> None:
        """Runs all deletions. Each member must then have exactly its own slots' rows."""
        self.settle()
        self.end_grace()
        poll("the deletions", lambda: not self.moves())
        self.table(self.ring)
        self.wait_for_true_map()
        self.load.close()
        self.load.verify()
        sets = [self.mapped_replicas(slot) for slot in SLOTS]
        self.assertEqual({name for it in sets for name in it}, set(members.split()))
        expected = {
            name: {it for it in SLOTS if name in sets[it]} for name in self.stores
        }
        poll(
            f"the disks to hold {expected}",
            lambda: (
                {name: self.slots_on_disk(name) for name in self.stores} == expected
            ),
        )
