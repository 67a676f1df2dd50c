"""Counters in four languages share a default ring, and no change fails or loses a request."""

import random
import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing

import pytest
from annulus import Client
from harness.exclusive_ring import RING, Ring
from harness.processes import TIMEOUT, Processes, wait_until
from history import acknowledged
from traffic import Traffic

SLOT_BITS = 14
# Few enough keys that each is incremented many times.
KEY_SPACING = 16
ROUTER_LAG = 1.0


class LaggingRouter:
    """Routes by a table whose successor it has known for at least `ROUTER_LAG` seconds."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._lock = threading.Lock()
        self._tables = [(0.0, client.table())]

    def route(self, slot: int) -> tuple[int, dict[str, str]]:
        with self._lock:
            now, newest = time.monotonic(), self._client.table()
            if newest is not self._tables[-1][1]:
                self._tables.append((now, newest))
            while len(self._tables) > 2 and self._tables[2][0] < now - ROUTER_LAG:
                del self._tables[0]
            table = self._tables[0][1]
        address = table.services[table.lists[slot][0].node_id]
        return int(address.rpartition(":")[2]), {
            "Annulus-Generation": str(table.place.generation),
            "Annulus-Epoch": str(table.place.epoch),
        }


@pytest.mark.heavy
class LifecycleTest(unittest.TestCase):
    def test_every_increment_counts_once_through_changes_and_a_leader_kill(
        self,
    ) -> None:
        self.start()
        for step in [
            self.join,
            self.abort_during_the_batches,
            self.abort_during_the_soak,
            self.kill_the_leader_during_the_batches,
            self.drain,
        ]:
            began = time.monotonic()
            step()
            print(f"{step.__name__}: {time.monotonic() - began:.1f} s")
            self.traffic.check_no_failures()
            self.traffic.check()
            items = [i for i in acknowledged(self.traffic.history()) if i.start > began]
            proxied = [item for item in items if item.sent_to == self.haproxy]
            routed = [item for item in items if item.sent_to != self.haproxy]
            self.assertTrue(proxied, "no request went through HAProxy")
            forwarded = [item for item in routed if item.port != item.sent_to]
            self.assertTrue(forwarded, "no request of the lagging router was forwarded")

        self.traffic.stop(wait=True)
        self.traffic.read_all(self.haproxy)
        self.traffic.check_no_failures()
        self.traffic.check()
        self.ring.check()

    def start(self) -> None:
        processes = self.enterContext(Processes("lifecycle"))
        ring = self.ring = Ring(processes, 3, "--soak 1s")
        self.addCleanup(ring.log_state)
        for name, counter in [("n1", "go"), ("n2", "python"), ("n3", "node")]:
            ring.add(name, counter)
        # A low weight keeps each change to about 20 batches.
        ring.add("n4", "go", weight=25)
        ring.add("n5", "rust", weight=25)
        ring.bootstrap("n1", "n2", "n3")
        self.haproxy = ring.start_haproxy()
        client = self.enterContext(ring.client())
        self.assertTrue(client.wait_for(int(ring.show()["epoch"]), TIMEOUT))
        self.assertEqual(client.table().snapshot.slot_bits, SLOT_BITS)
        router = LaggingRouter(client)
        self.traffic = self.enterContext(closing(Traffic(SLOT_BITS, ring.directory)))

        def through_haproxy() -> None:
            delay = {"X-Sleep-Ms": str(random.choice([0, 0, 20]))}
            self.traffic.send(self.haproxy, self.choose_slot(), delay)

        def through_the_router() -> None:
            slot = self.choose_slot()
            port, stamp = router.route(slot)
            self.traffic.send(port, slot, stamp)

        for step in [through_haproxy, through_the_router] * 6:
            self.traffic.repeat(step, pause=0.04)

    def choose_slot(self) -> int:
        """Prefers the slots of recent hooks, which are about to move or have just moved."""
        hooks = random.choice(list(self.ring.nodes.values())).hooks.hooks
        recent = hooks[random.choice([-1, -3, -100]) :]
        slots = random.choice(recent).slots if recent else []
        keyed = [slot for slot in slots if slot % KEY_SPACING == 0]
        return random.choice(keyed or range(0, 1 << SLOT_BITS, KEY_SPACING))

    def join(self) -> None:
        self.ring.finish(self.ring.begin("join", "n4"))
        self.assertIn("n4", self.ring.owners())

    def abort_during_the_batches(self) -> None:
        before, slots = self.ring.owners(), self.ring.slots_of("n4")
        gate = self.ring.nodes["n4"].hooks.hold("release", slots, skip=6)
        change = self.ring.begin("drain", "n4")
        gate.wait()
        self.assertIn(self.ring.status("n4")["owned_ranges"], range(1, len(slots)))
        with ThreadPoolExecutor() as pool:
            abort = pool.submit(self.ring.run, f"change abort {RING} {change} --detach")
            # The command may wait for the rollback, and the rollback for the held hook.
            wait([abort], timeout=1)
            gate.open()
            abort.result()
        self.ring.finish(change, [1])
        self.assertTrue(self.ring.owners() == before, "the abort left slots moved")

    def abort_during_the_soak(self) -> None:
        before = self.ring.owners()
        self.ring.run(f"ring set {RING} --soak 10m")
        change = self.ring.begin("drain", "n4")
        self.ring.wait_for_soak()
        self.assertNotIn("n4", self.ring.owners())
        self.ring.run(f"change abort {RING} {change} --detach")
        self.ring.finish(change, [1])
        self.ring.run(f"ring set {RING} --soak 1s")
        self.assertTrue(self.ring.owners() == before, "the abort left slots moved")

    def kill_the_leader_during_the_batches(self) -> None:
        leader = self.ring.servers[self.ring.run("cluster status")["leader_id"]]
        gate = self.ring.nodes["n5"].hooks.hold("catch_up", range(1 << SLOT_BITS), 6)
        change = self.ring.begin("join", "n5")
        gate.wait()
        leader.kill()
        gate.open()
        self.ring.finish(change)
        self.assertIn("n5", self.ring.owners())
        leader.restart()

    def drain(self) -> None:
        self.ring.finish(self.ring.begin("drain", "n4"))
        self.assertEqual(set(self.ring.owners()), {"n1", "n2", "n3", "n5"})
        wait_until("n4 to leave", lambda: not self.ring.status("n4").get("member"))
