"""With a process killed, frozen or partitioned, two owners never acknowledge at once.

n2 joins n1 and n3. n1 is the source under test. Callers reach every service directly,
even a partitioned one, and so keep trying an owner that has been replaced.
"""

import itertools
import random
import signal
import time
import unittest
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

import pytest
from harness.exclusive_ring import RING, Daemon, Node, Ring
from harness.processes import Processes, wait_until
from history import acknowledged
from traffic import Traffic

FAULTS = ["kill", "freeze", "partition"]
VICTIMS = ["source_service", "target_service", "source_sidecar", "target_sidecar"]
STEPS = ["prepare", "release", "catch_up", "gained", "soak"]
ENDINGS = ["recover", "remove"]
# The other combinations are long.
GATE = [
    "kill_target_sidecar_at_gained_then_recover",
    "kill_source_service_at_release_then_recover",
    "partition_source_sidecar_at_catch_up_then_remove",
]

SLOT_BITS = 9
# Longer than a batch may take, and shorter than the down time.
OUTAGE = 3.0


class FaultTest(unittest.TestCase):
    def start(self, languages: int = 0) -> None:
        """`languages` rotates the languages among the nodes."""
        processes = self.enterContext(Processes("faults"))
        flags = f"--slot-bits {SLOT_BITS} --safety-window 5s --soak 10m"
        ring = self.ring = Ring(processes, 1, flags, linked=True)
        self.addCleanup(ring.log_state)
        counters = iter((["go", "node", "python"] * 2)[languages:])
        self.source = ring.add("n1", next(counters))
        self.target = ring.add("n2", next(counters), weight=200)
        self.bystander = ring.add("n3", next(counters))
        ring.bootstrap("n1", "n3")
        self.source_slots = ring.slots_of("n1")
        self.slots = self.source_slots[::11] + ring.slots_of("n3")[::32]
        self.traffic = self.enterContext(closing(Traffic(SLOT_BITS, ring.directory)))
        # With a thread for each pair, a blocked request delays no other slot or service.
        for node, slot in itertools.product(ring.nodes.values(), self.slots):
            self.traffic.repeat(partial(self.increment, node, slot), pause=1.5)
        self.wait_for_service()

    def increment(self, node: Node, slot: int) -> None:
        delay = {"X-Sleep-Ms": str(random.choice([0, 0, 100]))}
        self.traffic.send(node.service.port, slot, delay)

    def wait_for_service(self) -> None:
        now = time.monotonic()
        wait_until(
            "every slot to be served",
            lambda: self.traffic.served_since(now) >= set(self.slots),
        )

    def wait_for_removal(self, node: Node) -> None:
        wait_until(
            f"{node.name} to be removed",
            lambda: not self.ring.status(node.name).get("member"),
        )
        self.assertNotIn(node.name, self.ring.owners())
        # The other threads may wait for requests that were forwarded to a frozen service.
        for slot in self.slots:
            step = partial(self.increment, self.bystander, slot)
            self.traffic.repeat(step, pause=1.5)
        self.wait_for_service()

    def verify(self, lost: Node | None) -> None:
        """Only the slots that `lost` has held may have lost increments."""
        self.wait_for_service()
        self.traffic.stop(wait=False)
        self.traffic.read_all(self.bystander.service.port)
        self.traffic.check(lost.hooks.slots("catch_up", "gained") if lost else ())
        self.ring.check()

    def inject(self, fault: str, node: Node, daemon: Daemon) -> Callable[[], None]:
        """Returns the function that ends the fault."""
        if fault == "kill":
            daemon.kill()
            return daemon.restart
        if fault == "freeze":
            daemon.process.send_signal(signal.SIGSTOP)
            return partial(daemon.process.send_signal, signal.SIGCONT)
        # A partitioned service loses its sidecar. A partitioned sidecar keeps its service.
        nodes = self.ring.nodes.values()
        peers = [other.service for other in nodes]
        if daemon is node.sidecar:
            peers = [*self.ring.servers.values(), *(other.sidecar for other in nodes)]
        links = [peer.link for peer in peers if peer.link]
        for link in links:
            link.cut(None if link is daemon.link else daemon.process.pid)

        def heal() -> None:
            for link in links:
                link.heal()

        return heal

    def join_with_fault(
        self, fault: str, victim: str, step: str, ending: str, languages: int
    ) -> None:
        self.start(languages)
        ring = self.ring
        node = self.source if victim.startswith("source") else self.target
        daemon = node.service if victim.endswith("service") else node.sidecar
        if ending == "remove":
            ring.run(f"ring liveness {RING} --down-after 2s")

        # Past `prepare`, the first of the source's two batches switches undisturbed.
        hooks = (self.source if step == "release" else self.target).hooks
        gate = hooks.hold(step, self.source_slots, skip=int(step != "prepare"))
        change = ring.begin("join", self.target.name)
        if step == "soak":
            ring.wait_for_soak()
        else:
            gate.wait()
        end_fault = self.inject(fault, node, daemon)
        gate.open()

        if ending == "remove":
            wait_until("the node to be down", lambda: ring.status(node.name)["down"])
            ring.run(f"node remove {RING} {node.name} --dead --detach")
            self.wait_for_removal(node)
            # A removed sidecar may refuse to start.
            if fault != "kill" or daemon is node.service:
                end_fault()
        else:
            time.sleep(OUTAGE)
            end_fault()
        wait_until("the join to end", partial(self.end_soak, change))
        # A removal may abort or refuse the join.
        ring.finish(change, [0, 1, 3] if ending == "remove" else [0])
        killed = fault == "kill" and daemon is node.service
        self.verify(node if killed or ending == "remove" else None)

    def end_soak(self, change: str) -> bool:
        """Ends the soak if it has begun. Returns whether the change has ended, and
        the realignment that may follow a removal, which has a soak of its own."""
        self.ring.run(f"change settle {RING}", [0, 3])
        state = self.ring.run(f"change show {RING} {change}")["state"]
        ring = self.ring.show()
        is_moving = ring["transition"] or ring["transitions_left"] is not None
        return state not in ("queued", "running") and not is_moving

    def start_with_reassignment(self) -> None:
        self.start()
        self.ring.run(f"ring liveness {RING} --down-after 2s")
        self.ring.run(f"ring auto-remove {RING} --after 1s --accept")

    def test_frozen_service_cannot_acknowledge_after_reassignment(self) -> None:
        self.start_with_reassignment()
        service, slot = self.source.service, self.slots[0]
        pool = ThreadPoolExecutor()
        self.addCleanup(pool.shutdown, wait=False)
        slow = pool.submit(
            self.traffic.send, service.port, slot, {"X-Sleep-Ms": "5000"}
        )
        # Meanwhile, the slow request reaches its handler.
        for _ in range(2):
            self.traffic.send(service.port, slot, {"X-Sleep-Ms": "100"})
        wake = self.inject("freeze", self.source, service)
        self.wait_for_removal(self.source)
        self.assertFalse(slow.done())
        wake()
        self.assertRegex(slow.result().error, "^502 ", slow.result())
        self.verify(self.source)

    @pytest.mark.long
    def test_service_stops_before_reassignment_when_its_sidecar_dies(self) -> None:
        self.start_with_reassignment()
        self.source.sidecar.kill()
        self.wait_for_removal(self.source)
        self.verify(self.source)
        slots, port = set(self.source_slots), self.source.service.port
        items = [i for i in acknowledged(self.traffic.history()) if i.slot in slots]
        last = max(item.end for item in items if item.port == port)
        self.assertLess(last, min(item.end for item in items if item.port != port))
        self.assertIsNone(self.source.service.process.poll())


def _add_case(fault: str, victim: str, step: str, ending: str, languages: int) -> None:
    def test(self: FaultTest) -> None:
        self.join_with_fault(fault, victim, step, ending, languages)

    name = f"{fault}_{victim}_at_{step}_then_{ending}"
    setattr(FaultTest, f"test_{name}", test if name in GATE else pytest.mark.long(test))


for _index, _case in enumerate(itertools.product(FAULTS, VICTIMS, STEPS, ENDINGS)):
    _add_case(*_case, languages=_index % 3)
