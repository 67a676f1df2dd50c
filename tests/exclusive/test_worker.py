"""The worker example processes each row once, through a join, a drain, a freeze and a kill."""

import asyncio
import json
import re
import signal
import sys
import threading
import unittest

import pytest
from harness.exclusive_ring import RING, Ring
from harness.paths import ROOT
from harness.processes import Processes, wait_until
from postgres import FENCE, SCHEMA, query, start_postgres

EXAMPLE = ROOT / "clients/python/examples/worker.py"
SLOT_BITS = 4
INSERT = (
    "INSERT INTO jobs (slot, input)"
    f" SELECT slot, 'job' FROM generate_series(0, {(1 << SLOT_BITS) - 1}) slot"
)


def count(table: str) -> int:
    return int(asyncio.run(query(f"SELECT count(*) FROM {table}"))[0][0])


class WorkerTest(unittest.TestCase):
    @pytest.mark.long
    def test_each_row_is_processed_once(self) -> None:
        processes, source = (
            self.enterContext(Processes("work")),
            EXAMPLE.read_text(),
        )
        self.assertIn(FENCE, source)
        start_postgres(processes, SCHEMA + "".join(re.findall("CREATE .*;", source)))
        flags = f"--slot-bits {SLOT_BITS} --safety-window 5s --soak 0s"
        ring = Ring(processes, 1, flags)
        self.addCleanup(ring.log_state)
        command, flags = f"{sys.executable} {EXAMPLE}", "--join --drain-on-exit"
        frozen, killed = (ring.add(name, command, flags=flags) for name in ["n1", "n2"])
        ring.bootstrap("n1", "n2")
        is_over = threading.Event()

        def produce() -> None:
            while not is_over.wait(0.2):
                asyncio.run(query(INSERT))

        def keeps_up() -> None:
            last = asyncio.run(query(f"{INSERT} RETURNING id"))[-1][0]
            wait_until(
                "every slot's jobs", lambda: not count(f"jobs WHERE id <= {last}")
            )

        producer = threading.Thread(target=produce)
        producer.start()
        self.addCleanup(producer.join)
        self.addCleanup(is_over.set)
        keeps_up()
        joiner = ring.add("n3", command, flags=flags)
        wait_until("the join", joiner.is_ready)
        keeps_up()

        # `check` reports a task that keeps failing, and the rows wait for it.
        asyncio.run(query("ALTER TABLE results RENAME TO missing"))
        wait_until("the finding", lambda: "run of slot" in json.dumps(ring.findings()))
        asyncio.run(query("ALTER TABLE missing RENAME TO results"))

        ring.run(f"ring liveness {RING} --down-after 2s")
        ring.run(f"ring auto-remove {RING} --after 1s --accept")
        frozen.service.process.send_signal(signal.SIGSTOP)
        wait_until("the removal", lambda: "n1" not in ring.owners())
        ring.run(f"ring auto-remove {RING} --off")
        keeps_up()
        frozen.service.process.send_signal(signal.SIGCONT)
        wait_until("n1 to return", lambda: "n1" in ring.owners() and frozen.is_ready())

        killed.service.kill()
        killed.service.restart()
        keeps_up()
        joiner.service.process.terminate()
        self.assertEqual(joiner.service.process.wait(30), 0)
        self.assertNotIn("n3", ring.owners())

        is_over.set()
        producer.join()
        keeps_up()
        rows = asyncio.run(query("SELECT job FROM results ORDER BY job"))
        total = asyncio.run(query("SELECT last_value FROM jobs_id_seq"))[0][0]
        self.assertEqual([row[0] for row in rows], list(range(1, total + 1)))
        self.assertNotIn("state_lost", json.dumps(ring.findings()))
        print(f"{total} rows")
