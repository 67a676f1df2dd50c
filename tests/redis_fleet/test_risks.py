"""A command's first refusal names every risk of its changes."""

import os
import unittest

from harness.fleet import REDIS, RING, running_fleet
from harness.processes import wait_until

BOTH = "--accept=foreign-keys,dropped-keys"


class RiskTest(unittest.TestCase):
    def test_several_joins_with_foreign_keys_and_too_little_memory(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            entries = {f"key:{n}": os.urandom(10_000).hex() for n in range(600)}
            fleet.bootstrap(fleet.add(REDIS, 1), entries)
            for node in fleet.add(REDIS, 2):
                fleet.servers[node].set("stray", "value")
                fleet.servers[node].config_set("maxmemory", "3mb")
            members = ", ".join(
                f'{{ node = "{node}", zone = "z1" }}' for node in fleet.servers
            )
            file = fleet.directory / "ring.toml"
            file.write_text(f'ring = "{RING}"\nmembers = [{members}]\n')
            apply = f"apply -f {file}"
            wait_until(
                "both risks in the dry run",
                lambda: fleet.run(f"{apply} --dry-run")["needs"] == [BOTH],
            )

            for line in apply, f"node join {RING} n2 n3":
                for flag in "", "--accept", "--accept=foreign-keys":
                    with self.assertRaisesRegex(RuntimeError, BOTH) as refusal:
                        fleet.run(f"{line} {flag}")
                    _, hint = str(refusal.exception).split(":", 1)
                    self.assertNotRegex(hint, "--accept[^`\n]* --accept")
            self.assertEqual(fleet.run(f"ring show {RING}")["changes"], [])
            self.assertTrue(fleet.run(f"{apply} --detach {BOTH}")["change_ids"])
