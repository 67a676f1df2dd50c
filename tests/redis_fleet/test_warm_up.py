"""Running agents follow a change of their ring's warm-up."""

import tempfile
import unittest
from pathlib import Path

from harness.fleet import RING, running_fleet
from harness.processes import wait_until

REDIS = "redis-server"
KEYS = [f"user:{index}" for index in range(500)]


class WarmUpTest(unittest.TestCase):
    def test_a_file_that_adds_a_warm_up_and_a_member_moves_the_entries(self) -> None:
        with running_fleet(slot_bits=6) as fleet, tempfile.TemporaryDirectory() as home:
            fleet.run(f"ring set {RING} --warm-up off")
            fleet.add(REDIS, 2)
            fleet.bootstrap(["n1"], dict.fromkeys(KEYS, "value"))
            found = {
                it["code"]: it["severity"] for it in fleet.run("check")["findings"]
            }
            self.assertEqual(found["no_warm_up"], "notice")
            wait_until(
                "the count",
                lambda: "'keys': '500'" in str(fleet.run(f"ring show {RING}")),
            )
            with self.assertRaisesRegex(RuntimeError, "aborted: .*--warm-up"):
                fleet.run(f"node join {RING} n2")
            fleet.wait_for_agents(["n2"])

            file = Path(home, "ring.toml")
            members = "members = [{ node = 'n1' }, { node = 'n2' }]"
            file.write_text(f"ring = '{RING}'\nwarm_up = '10m'\n{members}\n")
            differences = fleet.run(f"apply -f {file}")["differences"]
            self.assertEqual([it["name"] for it in differences], ["warm_up", "n2"])
            self.assertNotIn("no_warm_up", str(fleet.run("check")))

            fleet.change("drain", ["n1"])
            self.assertEqual(fleet.servers["n2"].exists(*KEYS), len(KEYS))
