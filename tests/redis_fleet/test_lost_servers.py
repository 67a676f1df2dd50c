"""Servers that die, or restart during a warm-up, cost misses and nothing else."""

import json
import unittest
from contextlib import closing

from annulus.redis import RedisCache
from callers import NodeCaller, PythonCaller, Request
from harness.fleet import RING, Fleet, running_fleet
from harness.processes import TIMEOUT, wait_until

REDIS = "redis-server"
KEYS = [f"user:{index}" for index in range(10_000)]


def owner(fleet: Fleet, key: str) -> str:
    return fleet.client.lookup(key.encode()).owner.node_id


def read_all(fleet: Fleet) -> list[bytes | None]:
    with closing(
        RedisCache(fleet.client, timeout=TIMEOUT, socket_timeout=TIMEOUT)
    ) as cache:
        return cache.get_many(KEYS)


class FaultTest(unittest.TestCase):
    def test_a_clean_stop_of_an_agent_delays_the_removal_of_its_server(self) -> None:
        with running_fleet(slot_bits=6) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 3), dict.fromkeys(KEYS, "kept"))
            fleet.run(f"ring auto-remove {RING} --after 1s --accept")
            fleet.agents["n1"].terminate()
            self.assertEqual(fleet.agents["n1"].wait(TIMEOUT), 0)
            self.assertIn("auto_remove_delayed", fleet.check())
            wait_until(
                "n1 to be marked down",
                lambda: not all(it[0].up for it in fleet.client.table().lists),
            )
            fleet.start_agent("n1")
            wait_until(
                "the maintenance to end",
                lambda: "auto_remove_delayed" not in fleet.check(),
            )
            self.assertEqual(read_all(fleet), [b"kept"] * len(KEYS))

    def test_a_dead_server_is_removed_and_returns_warm_without_its_old_entries(
        self,
    ) -> None:
        with running_fleet() as fleet:
            nodes = fleet.add(REDIS, 5, "--join")
            fleet.bootstrap(nodes, dict.fromkeys(KEYS, "old"))
            fleet.change("drain", ["n5"])
            lost = [key for key in KEYS if owner(fleet, key) == "n2"]
            self.assertAlmostEqual(len(lost) / len(KEYS), 0.25, delta=0.03)
            left = [None if owner(fleet, key) == "n2" else "old" for key in KEYS]
            fleet.servers["n2"].save()
            with (
                closing(PythonCaller(fleet.client)) as python,
                closing(NodeCaller(fleet.endpoint)) as node,
            ):
                callers = (python, node)
                fleet.agents["n2"].kill()
                fleet.redis_process("n2").kill()
                wait_until(
                    "n2 to be marked down",
                    lambda: not fleet.client.lookup(lost[0].encode()).owner.up,
                )
                write = Request("try_set", lost[:1], ["new"])
                for caller in callers:
                    # This waits until the caller has heard that the node is down.
                    self.assertFalse(caller.call(write).applied)
                    self.assertEqual(
                        caller.call(Request("get_many", KEYS)).values, left
                    )

                fleet.run(f"ring auto-remove {RING} --after 5s --accept")
                wait_until(
                    "writes to work",
                    lambda: all(c.call(write).applied for c in callers),
                )
                node.call(Request("set_many", KEYS, ["new"] * len(KEYS)))
                python.call(Request("delete_many", lost[::2]))
                deleted = set(lost[::2])
                expected = [None if key in deleted else "new" for key in KEYS]

                fleet.restart_redis("n2")
                self.assertEqual(fleet.servers["n2"].get(lost[0]), b"old")
                fleet.start_agent("n2")
                wait_until("n2 to return", lambda: "n2" in fleet.owners())
                for caller in callers:
                    found = caller.call(Request("get_many", KEYS)).values
                    self.assertEqual(found, expected)
            # An operator's drain stands, although that agent has --join too.
            self.assertEqual(fleet.owners(), set(nodes[:4]))

    def test_a_restart_of_the_incoming_server_repeats_the_warm_up(self) -> None:
        with running_fleet(slot_bits=8) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 2), dict.fromkeys(KEYS, "v"))
            fleet.add(REDIS, 1, "--throttle 50000")
            change = fleet.run(f"node join {RING} n3 --detach")["change_id"]
            wait_until("the copy", lambda: fleet.servers["n3"].dbsize() > 200)
            fleet.run(f"ring pause {RING} --reason restart")
            self.assertNotIn("n3", fleet.owners())
            fleet.restart_redis("n3")
            wait_until(
                "the report", lambda: "purged" in json.dumps(fleet.run("status"))
            )
            fleet.run(f"ring resume {RING}")
            done = fleet.run(f"change wait {RING} {change}")
            self.assertNotIn("colder", json.dumps(done))
            fleet.wait_for_adoption()
            self.assertEqual(read_all(fleet), [b"v"] * len(KEYS))

    def test_a_change_that_ends_cold_says_so_in_its_output_and_the_audit_trail(
        self,
    ) -> None:
        with running_fleet(slot_bits=8) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 1), dict.fromkeys(KEYS, "v"))
            fleet.add(REDIS, 1)
            incoming = fleet.servers["n2"]
            incoming.config_set("maxmemory", incoming.info()["used_memory"] + 500_000)
            notes = fleet.run(f"node join {RING} n2 --accept")["notes"]
            fleet.wait_for_adoption()
            misses = read_all(fleet).count(None)
            report = f"the cache is colder than planned: entries skipped: {misses}"
            report += f" ({misses} on a full server)"
            self.assertIn(report, notes)
            self.assertIn(report, json.dumps(fleet.run("audit")))
