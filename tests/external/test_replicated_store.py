"""A store with three replicas and its own elections loses no write and serves no stale read."""

import signal
import subprocess

import pytest
from harness.external_ring import RING, Trap
from harness.processes import TIMEOUT, wait_until
from replicated.case import SLOT_BITS, ReplicatedCase, poll
from replicated.wire import Refused, call

ZONES = {"db1": "z1", "db2": "z2", "db3": "z3", "db4": "z1"}
TASKS = ["copy", "catch_up", "fence", "unfence", "activate", "cancel", "delete"]


class ReplicatedStoreTest(ReplicatedCase):
    def setUp(self) -> None:
        """db1 to db3 serve under load, and db4 is declared."""
        super().setUp()
        self.start_servers()
        self.annulus(f"ring create {RING} --external --rf 3 --slot-bits {SLOT_BITS}")
        for name, zone in ZONES.items():
            self.declare(name, self.start_store(name), zone)
        self.annulus(f"ring bootstrap {RING} db1 db2 db3")
        self.start_mover()
        self.start_reporter()
        self.settle()
        self.start_load()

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
