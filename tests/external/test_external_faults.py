"""At default settings and under load, no acknowledged write is lost and no read is stale."""

import signal
import threading
from collections.abc import Callable
from contextlib import closing

import pytest
from annulus import Unavailable
from caller import Shards
from harness.external_ring import RING, RingCase, Trap, slots_of
from harness.processes import wait_until
from shard_load import Load

TASKS = ["copy", "catch_up", "fence", "unfence", "activate", "cancel", "delete"]
VICTIMS = ["leader", "mover", "source", "target"]
# The other combinations are long.
GATE_KILLS = [("source", "fence"), ("target", "cancel")]


class FaultTest(RingCase):
    def setUp(self) -> None:
        super().setUp()
        self.start_ring(servers=3)
        self.ring = self.client()
        addresses = [store.address for store in self.stores.values()]
        self.load = self.enterContext(closing(Load(self.ring, addresses)))

    def finish(self, slots_of_db4: int) -> None:
        """Runs all deletions. Each store must then have exactly its own slots' rows."""
        self.settle()
        self.end_grace()
        wait_until("the deletions", lambda: not self.moves())
        self.load.close()
        self.load.verify(self.load.slots)
        table = self.table(self.ring)
        self.assertEqual(len(slots_of(table, "db4")), slots_of_db4)
        for name in self.stores:
            self.assertEqual(self.stored_slots(name), slots_of(table, name), name)

    def hold(self, task: str, moment: str = "after") -> Trap:
        """Starts a join, and leads one of its moves into the task."""
        trap = self.trap(task, moment)
        fence = self.trap("fence") if task in ("unfence", "cancel") else None
        change = self.join()
        if fence:
            fence.task()
            if task == "cancel":
                self.annulus(f"change abort {RING} {change} --detach")
            fence.fail()
        if task == "delete":
            self.end_grace()
        self.load.misroute(trap.task()["slots"])
        return trap

    def kill(self, victim: str, name: str) -> None:
        # A fence has work left after its decisive request. Most other tasks have none.
        trap = self.hold(name, "after" if name in ("copy", "fence") else "before")
        task = trap.task()
        if victim == "leader":
            daemon = self.servers[self.annulus("cluster status")["leader_id"]]
        elif victim == "mover":
            daemon = self.mover
        else:
            daemon = self.stores[(task[victim] or {"node": "db4"})["node"]]
        daemon.kill()
        if victim == "mover":
            trap.fail()
        else:
            trap.resume()
            trap.exit_code()
        self.load.misroute(task["slots"])
        daemon.restart()
        self.load.misroute(task["slots"])
        self.finish(0 if name == "cancel" else 64)

    def freeze(self, name: str) -> None:
        trap = self.hold(name, "before")
        self.mover.process.send_signal(signal.SIGSTOP)
        self.start_mover()
        self.settle()
        if name != "cancel":
            # The slots return, so that the states alone would let a late fence through.
            self.annulus(f"node drain {RING} db4 --detach")
            self.settle()
        trap.resume()
        self.assertEqual(trap.exit_code(), 1)
        self.mover.process.send_signal(signal.SIGCONT)
        self.load.misroute(trap.task()["slots"])
        self.finish(0)

    def hold_second_fence(self) -> tuple[str, Trap]:
        activation = self.trap("activate")
        change = self.join()
        activation.task()
        fence = self.trap("fence")
        activation.resume()
        fence.task()
        return change, fence

    def test_an_abort_midway_returns_slots_during_their_grace(self) -> None:
        before = self.table(self.ring).lists
        change, _ = self.hold_second_fence()
        switched = slots_of(self.table(self.ring), "db4")
        self.load.verify(switched)
        self.annulus(f"change abort {RING} {change} --detach")
        self.finish(0)
        after = self.table(self.ring).lists
        self.assertTrue(any(after[slot] == before[slot] for slot in switched))

    def test_slots_serve_without_servers_and_an_old_backup_recovers_the_map(
        self,
    ) -> None:
        self.annulus("backup save old.backup")
        _, fence = self.hold_second_fence()
        fenced, true_map = fence.task()["slots"], self.table(self.ring)
        for server in self.servers.values():
            server.kill()
        self.load.verify(set(self.load.slots) - set(fenced))
        with self.assertRaises(Unavailable):
            Shards(self.ring, 1).get(self.ring.slot_key(fenced[0]))

        server = self.servers["1"]
        restore = "backup restore old.backup --data-dir server-4 --id 4"
        self.annulus(f"{restore} --advertise {server.address}")
        self.serve(server, "4")
        self.recover()
        fence.resume()
        recovered = self.table(self.ring)
        self.assertGreater(recovered.place.generation, true_map.place.generation)
        for name in self.stores:
            self.assertEqual(slots_of(recovered, name), slots_of(true_map, name))
        self.finish(len(slots_of(true_map, "db4")))

    def test_the_examples_caller_rides_out_a_pause_of_two_seconds(self) -> None:
        fence = self.hold("fence")
        shards, tenant = Shards(self.ring), fence.task()["slots"][0]
        threading.Timer(2, fence.resume).start()
        shards.put("name", "Ada", tenant)
        self.assertEqual(shards.get("name", tenant), "Ada")
        self.assertIn(tenant, slots_of(self.ring.table(), "db4"))


def _add_case(name: str, is_gate: bool, run: Callable[..., None], *words: str) -> None:
    def test(self: FaultTest) -> None:
        run(self, *words)

    setattr(FaultTest, f"test_{name}", test if is_gate else pytest.mark.long(test))


for task in TASKS:
    for victim in VICTIMS:
        name = f"the_{victim}_is_killed_in_{task}"
        _add_case(name, (victim, task) in GATE_KILLS, FaultTest.kill, victim, task)
    name = f"a_mover_frozen_in_{task}_wakes_late"
    _add_case(name, task == "fence", FaultTest.freeze, task)
