"""Servers that hold keys before their ring is bootstrapped."""

import tempfile
import unittest
from pathlib import Path

import pytest
from harness.fleet import REDIS, RING, Fleet, running_fleet
from harness.processes import wait_until

KEYS = [f"key:{index}" for index in range(200)]
UNSERVED = "on n1; a member(?s:.*)--accept"


class ExistingKeysTest(unittest.TestCase):
    def test_every_bootstrap_of_several_such_servers_needs_consent(self) -> None:
        with running_fleet(slot_bits=4) as fleet, tempfile.TemporaryDirectory() as home:
            fleet.add(REDIS, 2)
            for server in fleet.servers.values():
                server.mset(dict.fromkeys(KEYS, "v"))
            wait_until(
                "the counts",
                lambda: str(fleet.run(f"ring show {RING}")).count("'keys': '200'") == 2,
            )
            file = Path(home, "ring.toml")
            members = "members = [{ node = 'n1' }, { node = 'n2' }]"
            file.write_text(f"ring = '{RING}'\n{members}\n")
            create = (
                f"ring create {RING} --kind cache --slot-bits 4 --rf 1 --warm-up 10m"
            )
            fleet.run(f"node join {RING} n1 n2")
            for line in (
                f"ring bootstrap {RING} n1 n2",
                f"ring bootstrap {RING}",
                f"{create} --bootstrap-with n1,n2 --if-needed",
                f"apply -f {file}",
            ):
                with self.assertRaisesRegex(RuntimeError, "not write(?s:.*)--accept"):
                    fleet.run(line)
            self.assertEqual(
                [one.dbsize() for one in fleet.servers.values()], [200] * 2
            )
            fleet.run(f"apply -f {file} --accept")
            self.assertTrue(fleet.run(f"ring show {RING}")["founded"])
            fleet.wait_for_adoption()
            self.forget_consent(fleet)
            with self.assertRaisesRegex(RuntimeError, UNSERVED):
                fleet.run(f"node drain {RING} n2")
            self.assertEqual(fleet.servers["n1"].exists(*KEYS), len(KEYS))
            fleet.run(f"node drain {RING} n2 --accept")

    @pytest.mark.long
    def test_the_removal_of_a_dead_node_needs_consent_too(self) -> None:
        with running_fleet(slot_bits=4) as fleet:
            fleet.add(REDIS, 2)
            fleet.servers["n1"].mset(dict.fromkeys(KEYS, "v"))
            fleet.run(f"ring bootstrap {RING} n1 n2 --accept")
            fleet.wait_for_adoption()
            self.forget_consent(fleet)
            fleet.agents["n2"].kill()
            wait_until(
                "n2 to be marked down",
                lambda: (
                    not all(node.up for node in fleet.client.table().snapshot.members)
                ),
            )
            with self.assertRaisesRegex(RuntimeError, UNSERVED):
                fleet.run(f"node remove {RING} n2 --dead")
            self.assertEqual(fleet.servers["n1"].exists(*KEYS), len(KEYS))
            fleet.run(f"node remove {RING} n2 --dead --accept")

    def forget_consent(self, fleet: Fleet) -> None:
        """An agent of 0.6.0 leaves no record of a consent."""
        fleet.agents["n1"].kill()
        fleet.agents["n1"].wait()
        (record,) = (fleet.directory / "annulus-n1").rglob("no-unserved-keys")
        record.unlink()
        fleet.start_agent("n1")
        wait_until(
            "the count",
            lambda: "n1 holds" in str(fleet.run(f"plan make {RING} drain n2")),
        )
