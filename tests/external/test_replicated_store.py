"""A store with three replicas and its own elections loses no write and serves no stale read."""

import json
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import closing, suppress

import pytest
from harness.exclusive_ring import Daemon
from harness.external_ring import PROGRAMS, RING, ControlCase, Trap
from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, wait_until
from replicated.load import Load
from replicated.wire import Refused, call

SLOT_BITS = 3
SLOTS = range(1 << SLOT_BITS)
ZONES = {"db1": "z1", "db2": "z2", "db3": "z3", "db4": "z1"}
TASKS = ["copy", "catch_up", "fence", "unfence", "activate", "cancel", "delete"]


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


class ReplicatedStoreTest(ControlCase):
    def setUp(self) -> None:
        """db1 to db3 serve under load, and db4 is declared."""
        super().setUp()
        os.environ["PYTHONPATH"] += f":{PROGRAMS}"
        self.start_servers()
        self.annulus(f"ring create {RING} --external --rf 3 --slot-bits {SLOT_BITS}")
        self.stores = {name: Daemon(self.processes, name, False) for name in ZONES}
        for name, store in self.stores.items():
            store.start(python("store", f"{name}.db", store.port, len(SLOTS)))
            self.declare(name, store.address, ZONES[name])
        self.annulus(f"ring bootstrap {RING} db1 db2 db3")
        self.start_mover()
        self.start_reporter()
        self.settle()
        self.ring = self.client()
        addresses = [store.address for store in self.stores.values()]
        self.load = self.enterContext(closing(Load(self.ring, addresses)))

    def start_mover(self) -> None:
        mover = Daemon(self.processes, "annulus-mover", False)
        line = f"mover --ring {RING} --metrics {HOST}:{mover.port} --until-stdin-closes"
        program, *arguments = python("trapped")
        mover.start([*self.command(line), "--exec", program, "--", *arguments])

    def start_reporter(self) -> None:
        command = python("reporter", BINARY, self.endpoints, RING)
        with (self.directory / "reporter.log").open("ab") as log:
            reporter = self.enterContext(subprocess.Popen(command, stderr=log))
        self.addCleanup(reporter.kill)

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
        expected = {name: {it for it in SLOTS if name in sets[it]} for name in ZONES}
        poll(
            f"the disks to hold {expected}",
            lambda: {name: self.slots_on_disk(name) for name in ZONES} == expected,
        )

    def join(self) -> str:
        return str(self.annulus(f"node join {RING} db4 --detach")["change_id"])

    def drain(self) -> None:
        self.annulus(f"node drain {RING} db1 --detach")

    def kill_primary_in_join(self, task: str, moment: str) -> None:
        """Kills a moving slot's primary just before or after the task's request to it."""
        trap = Trap(self.directory, task, moment)
        needs_fence = task in ("unfence", "cancel")
        fence = Trap(self.directory, "fence") if needs_fence else None
        change = self.join()
        if fence:
            fence.task()
            if task == "cancel":
                self.annulus(f"change abort {RING} {change} --detach")
            fence.fail()
        if task == "delete":
            self.end_grace()
        victim = self.primary(trap.task()["slot"])
        self.stores[victim].kill()
        trap.resume()
        self.restart_after_failover(victim)

    def has_uneven_owners(self) -> bool:
        command = self.command("check --strict -o json")
        result = subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=TIMEOUT
        )
        return "owners_uneven" in result.stdout

    def test_a_join_whose_primary_dies_in_the_fence_and_a_drain(self) -> None:
        self.kill_primary_in_join("fence", "after")
        self.settle()
        self.drain()
        self.finish("db2 db3 db4")

    @pytest.mark.long
    def test_a_join_and_a_drain(self) -> None:
        self.join()
        self.settle()
        self.load.verify()
        self.drain()
        self.finish("db2 db3 db4")

    @pytest.mark.long
    def test_a_rolling_restart_stops_no_primary(self) -> None:
        self.join()
        self.settle()
        for name in self.stores:
            self.restart_in_maintenance(name)
        self.finish("db1 db2 db3 db4")

    def restart_in_maintenance(self, name: str) -> None:
        store = self.stores[name]
        self.execute(self.command(f"node maintain {RING} {name} --for 10m --wait"))
        command = self.command(f"node ok-to-restart {RING} {name}")

        def can_stop() -> bool:
            result = subprocess.run(
                command, capture_output=True, check=False, timeout=TIMEOUT
            )
            primary_of = call(store.address, "status")["primary_of"]
            return result.returncode == 0 and not primary_of

        poll(f"{name} to be ready for its restart", can_stop)
        store.kill()
        self.load.verify()
        store.restart()
        self.execute(self.command(f"node maintain {RING} {name} --end"))
        self.wait_for_availability(name, True)
        poll(f"primaries to return to {name}", lambda: self.owned_slots(name))
        self.settle()

    @pytest.mark.long
    def test_one_command_evens_out_the_primaries_after_a_failover(self) -> None:
        self.stores["db1"].kill()
        self.restart_after_failover("db1")
        poll("the warning", self.has_uneven_owners)
        self.execute(self.command(f"ring even-owners {RING}"))
        self.finish("db1 db2 db3")
        self.assertFalse(self.has_uneven_owners())
        self.assertTrue(self.owned_slots("db1"))

    @pytest.mark.long
    def test_writes_survive_the_death_of_each_member_and_then_of_all(self) -> None:
        for name in ["db1", "db2", "db3"]:
            self.stores[name].kill()
            self.restart_after_failover(name)
        for store in self.stores.values():
            store.kill()
        for store in self.stores.values():
            store.restart()
        self.finish("db1 db2 db3")

    @pytest.mark.long
    def test_a_primary_without_a_majority_answers_no_read(self) -> None:
        primary = self.stores[self.primary(0)]
        others = [store for store in self.stores.values() if store is not primary]
        for store in others:
            store.kill()
        with self.assertRaises(Refused):
            call(primary.address, "get", slot=0, key="any")
        for store in others:
            store.restart()
        self.finish("db1 db2 db3")

    @pytest.mark.long
    def test_a_frozen_primary_serves_no_stale_read_when_it_wakes(self) -> None:
        name = self.primary(0)
        store = self.stores[name]
        store.process.send_signal(signal.SIGSTOP)
        wait_until("the failover", lambda: not self.owned_slots(name))
        self.load.verify()
        store.process.send_signal(signal.SIGCONT)
        self.load.read_from(store.address)
        self.finish("db1 db2 db3")


def _add_case(task: str, moment: str) -> None:
    def test(self: ReplicatedStoreTest) -> None:
        self.kill_primary_in_join(task, moment)
        self.finish("db1 db2 db3" if task == "cancel" else "db1 db2 db3 db4")

    name = f"test_the_primary_dies_{moment}_the_request_of_{task}"
    setattr(ReplicatedStoreTest, name, pytest.mark.long(test))


for task in TASKS:
    _add_case(task, "before")
    _add_case(task, "after")
