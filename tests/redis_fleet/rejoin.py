"""An agent with --join returns after an automatic removal, but not after a drain.

It takes 11 minutes, because that removal waits for at least 10.
"""

import signal
import time
import unittest

from fleet import RING, running_fleet, wait_until


class RejoinTest(unittest.TestCase):
    def test_only_the_removed_agent_returns_and_without_its_old_entries(self) -> None:
        with running_fleet(slot_bits=8) as fleet:
            nodes = fleet.add("redis-server", 3, "--join")
            fleet.bootstrap(nodes, {f"key:{index}": "old" for index in range(500)})
            fleet.run(f"ring set {RING} --soak 0s")
            fleet.run(f"ring auto-remove {RING} --after 10m")
            fleet.change("drain", ["n2"])
            fleet.agents["n3"].send_signal(signal.SIGSTOP)
            time.sleep(600)
            wait_until("the removal", lambda: fleet.owners() == {"n1"})
            stale = fleet.servers["n3"].keys("key:*")
            self.assertTrue(stale)
            fleet.agents["n3"].send_signal(signal.SIGCONT)
            wait_until("n3 to return", lambda: "n3" in fleet.owners())
            fleet.wait_for_adoption()
            self.assertEqual(fleet.servers["n3"].exists(*stale), 0)
            self.assertEqual(fleet.owners(), {"n1", "n3"})
