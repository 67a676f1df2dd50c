"""With its state in PostgreSQL and the guide's SQL, a service loses no write."""

import asyncio
import json
import random
import signal
import socket
import subprocess
import sys
import unittest
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import partial

from harness.counters import slot_keys
from harness.exclusive_ring import RING, Node, Ring
from harness.paths import ROOT
from harness.processes import HOST, TIMEOUT, Processes, wait_until
from history import Outcome, acknowledged
from postgres import SCHEMA, query, start_postgres
from traffic import Traffic

SLOT_BITS = 6
COUNTER = f"{sys.executable} {ROOT}/tests/exclusive/database_counter.py"
FLAGS = "--join --drain-on-exit"
STALL = {"X-Sleep-Ms": "4000"}


def is_closed(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) != 0


class DatabaseTest(unittest.TestCase):
    def test_no_acknowledged_write_is_lost(self) -> None:
        self.processes = self.enterContext(Processes("database"))
        table = "CREATE TABLE counters (key text PRIMARY KEY, count bigint NOT NULL);"
        start_postgres(self.processes, table + SCHEMA)
        flags = f"--slot-bits {SLOT_BITS} --safety-window 5s --soak 0s"
        ring = self.ring = Ring(self.processes, 1, flags)
        self.addCleanup(ring.log_state)
        abrupt = f"env COUNTER_NO_HANDOVER=1 {COUNTER}"
        first, second, self.third = (
            ring.add(name, counter, flags=FLAGS)
            for name, counter in [("n1", abrupt), ("n2", COUNTER), ("n3", COUNTER)]
        )
        ring.bootstrap(*ring.nodes)
        self.traffic = self.enterContext(closing(Traffic(SLOT_BITS, ring.directory)))
        # The odd slots are for stalled writes, which a later increment would conceal.
        busy = range(0, 1 << SLOT_BITS, 2)

        def increment(node: Node) -> None:
            self.traffic.send(node.service.port, random.choice(busy))

        for node in [*ring.nodes.values()] * 2:
            self.traffic.repeat(partial(increment, node), pause=0.1)

        self.restart_beside_a_stalled_process(first)
        self.freeze_until_removed(second)
        first.service.kill()
        first.service.restart()
        self.wait_for_service()
        second.service.process.terminate()
        self.assertEqual(second.service.process.wait(TIMEOUT), 0)
        self.assertNotIn("n2", ring.owners())
        self.wait_for_service()

        self.traffic.stop(wait=True)
        self.traffic.read_all(self.third.service.port)
        self.traffic.check()
        rows = dict(asyncio.run(query("SELECT key, count FROM counters")))
        for item in acknowledged(self.traffic.history()):
            self.assertGreaterEqual(rows.get(item.key, 0), item.count, item)
        self.assertNotIn("state_lost", json.dumps(ring.findings()))

    def write(self, slot: int) -> bool:
        sent = self.traffic.send(self.third.service.port, slot)
        return sent.outcome is Outcome.ACKNOWLEDGED

    def wait_for_service(self) -> None:
        for slot in range(0, 1 << SLOT_BITS, 2):
            wait_until(f"slot {slot}", partial(self.write, slot))

    def stall(self, node: Node) -> int:
        """Returns a slot whose write has read the cache, and waits before the database."""
        slot = next(slot for slot in self.ring.slots_of(node.name) if slot % 2)
        wait_until("the first write", partial(self.write, slot))
        pool = ThreadPoolExecutor()
        self.addCleanup(pool.shutdown, wait=False)
        self.stalled = pool.submit(self.traffic.send, node.service.port, slot, STALL)
        wait_until(
            "the write to stall", partial(self.has_logged, node, "stalled", slot)
        )
        return slot

    def overtake(self, node: Node, frozen: subprocess.Popen[bytes], slot: int) -> None:
        """Writes through the next owner, and then lets the stalled write go on."""
        for _ in range(3):
            wait_until("the next owner", partial(self.write, slot))
        frozen.send_signal(signal.SIGCONT)
        self.assertIsNot(self.stalled.result().outcome, Outcome.ACKNOWLEDGED)
        self.assertTrue(self.has_logged(node, "fenced", slot))

    def has_logged(self, node: Node, event: str, slot: int) -> bool:
        log = self.ring.directory / f"{node.name}-service.log"
        return f"{event} {slot_keys(SLOT_BITS)[slot]}\n" in log.read_text()

    def restart_beside_a_stalled_process(self, node: Node) -> None:
        slot, old = self.stall(node), node.service.process
        old.terminate()
        wait_until("the port to be free", partial(is_closed, node.service.port))
        old.send_signal(signal.SIGSTOP)
        node.service.restart()
        self.overtake(node, old, slot)

    def freeze_until_removed(self, node: Node) -> None:
        self.ring.run(f"ring liveness {RING} --down-after 2s")
        self.ring.run(f"ring auto-remove {RING} --after 1s --accept")
        slot = self.stall(node)
        node.service.process.send_signal(signal.SIGSTOP)
        wait_until("the removal", lambda: node.name not in self.ring.owners())
        self.ring.run(f"ring auto-remove {RING} --off")
        self.overtake(node, node.service.process, slot)
        wait_until("the node to return", lambda: node.name in self.ring.owners())
        wait_until("the node to be ready", node.is_ready)
