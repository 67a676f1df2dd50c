"""With two replicas, a server that has lost its entries is refilled from its peers."""

import os
import re
import time

import pytest
from harness.fleet import REDIS, RING
from harness.gateway_case import GatewayCase, frozen
from harness.processes import wait_until

KEYS = [f"counter:{index}" for index in range(200)]


class RefillCase(GatewayCase):
    def setUp(self) -> None:
        self.nodes = self.start_fleet(slot_bits=4, rf=2).add(REDIS, 2)

    def bootstrap(self, flags: str = "") -> None:
        self.fleet.run(f"ring bootstrap {RING} {' '.join(self.nodes)} {flags}")
        self.fleet.wait_for_adoption()
        self.client = self.connect(self.gateway("--request-timeout 60s"))
        self.count = 0
        self.increment()

    def increment(self) -> None:
        """Increments half of the counters. Only a copy can bring back the others."""
        keys = KEYS[::2] if self.count else KEYS
        self.count += 1
        self.assertEqual({self.client.call("INCR", key) for key in keys}, {self.count})

    def assert_nothing_lost(self) -> None:
        expected = [str(self.count), "1"] * (len(KEYS) // 2)
        self.assertEqual(self.client.call("MGET", *KEYS), expected)

    def may_restart(self, node: str) -> bool:
        try:
            self.fleet.run(f"node ok-to-restart {RING} {node}")
        except RuntimeError as error:
            self.assertIn("cannot be stopped now", str(error))
            return False
        return True

    def wait_for_refill(self) -> None:
        wait_until("the refill", lambda: self.may_restart(""))

    def has_no_refill_left(self) -> bool:
        servers = self.fleet.servers.values()
        marks = [str(server.hget("annulus:fence", "gaps")) for server in servers]
        if any(re.search(r'"(Wanted|Offered)":\[\d', text) for text in marks):
            return False
        return not self.fleet.run(f"ring show {RING}").get("transition")

    def conditions(self) -> set[str]:
        ring = self.fleet.run(f"ring show {RING}")
        return {condition["code"] for condition in ring["conditions"]}


class RefillTest(RefillCase):
    def setUp(self) -> None:
        super().setUp()
        self.bootstrap()

    def test_restarts_and_a_lost_fence_lose_nothing(self) -> None:
        fleet = self.fleet
        fleet.servers["n1"].save()
        self.increment()
        fleet.run(f"ring pause {RING} --reason test")
        fleet.restart_redis("n1")
        self.assertFalse(self.may_restart("n2"))
        wait_until("the report", lambda: "replica_refilling" in self.conditions())
        self.assert_nothing_lost()
        self.increment()
        fleet.run(f"ring resume {RING}")
        self.wait_for_refill()

        fleet.agents["n2"].terminate()
        fleet.agents["n2"].wait()
        fleet.restart_redis("n2")
        fleet.start_agent("n2")
        self.wait_for_refill()

        fleet.servers["n1"].delete("annulus:fence")
        self.wait_for_refill()
        self.assert_nothing_lost()
        self.assertNotIn("replica_cold", self.conditions())

    @pytest.mark.long
    def test_an_emptied_owner_refuses_writes_for_as_long_as_an_outage_lasts(
        self,
    ) -> None:
        fleet, key = self.fleet, KEYS[0]
        client = self.connect(self.gateway("--request-timeout 1s"))
        with frozen(fleet.voters[1]):
            fleet.restart_redis(self.owner(key))
            # Longer than an election and the ring's down time together.
            end = time.monotonic() + 18
            while time.monotonic() < end:
                self.assert_error(client.call("INCR", key), "UNAVAILABLE |UNKNOWN ")
            self.assertEqual(client.call("GET", key), "1")
        self.increment()
        self.wait_for_refill()
        self.assert_nothing_lost()

    def test_an_unnoticed_restart_allows_no_other_and_a_loss_is_reported(self) -> None:
        with frozen(self.fleet.agents["n1"]):
            self.fleet.restart_redis("n1")
            self.assertFalse(self.may_restart("n2"))
            self.fleet.restart_redis("n2")
        wait_until("the report", lambda: "replica_cold" in self.conditions())
        self.wait_for_refill()
        self.assertEqual(self.client.call("EXISTS", *KEYS), 0)


class GapTest(RefillCase):
    """A replica that serves, but lacks some of its peer's keys."""

    def restart_in_turn(self) -> None:
        for node in self.nodes:
            self.wait_for_refill()
            self.fleet.restart_redis(node)
        self.wait_for_refill()

    def wait_for_copies(self, keys: list[str]) -> None:
        servers = self.fleet.servers.values()
        wait_until(
            "the copies", lambda: all(one.exists(*keys) == len(keys) for one in servers)
        )

    def test_keys_from_before_the_bootstrap_are_copied(self) -> None:
        keys = [f"old:{index}" for index in range(100)]
        for server in self.fleet.servers.values():
            server.mset(dict.fromkeys(keys, "v"))
        self.bootstrap("--accept")
        self.wait_for_copies(keys)
        self.restart_in_turn()
        self.assertEqual(self.client.call("EXISTS", *keys), len(keys))

    def test_an_emptied_server_is_refilled_without_a_warm_up(self) -> None:
        fleet = self.fleet
        fleet.run(f"ring set {RING} --warm-up off")
        self.bootstrap()
        fleet.restart_redis("n1")
        self.wait_for_copies(KEYS)
        self.restart_in_turn()
        self.assert_nothing_lost()

    def test_a_large_write_is_copied_before_a_restart(self) -> None:
        self.bootstrap()
        epoch = self.fleet.run(f"ring show {RING}")["epoch"]
        self.wait_for_refill()
        self.client.call("SET", "large", os.urandom(1 << 20).hex())
        self.wait_for_copies(["large"])

        def is_dropped() -> bool:
            self.client.call("EXPIRE", "large", 3_600)
            return not all(one.exists("large") for one in self.fleet.servers.values())

        wait_until("the replica to give the key up", is_dropped)
        self.assertIn("replica_dropped_keys", self.conditions())
        self.assertEqual(self.fleet.run(f"ring show {RING}")["epoch"], epoch)
        self.restart_in_turn()
        self.assertEqual(self.client.call("STRLEN", "large"), 2 << 20)
        self.assertNotIn("replica_dropped_keys", self.conditions())

    @pytest.mark.long
    def test_waiting_for_maintenance_ends_if_its_refill_leaves_a_key_out(self) -> None:
        self.bootstrap()
        self.wait_for_refill()
        holder = self.fleet.client.lookup(b"large").owner.node_id
        (peer,) = set(self.nodes) - {holder}
        self.fleet.servers[peer].config_set("proto-max-bulk-len", "1mb")
        self.client.call("SET", "large", os.urandom(1 << 20).hex())
        with self.assertRaisesRegex(RuntimeError, "--accept"):
            self.fleet.run(f"node maintain {RING} {holder} --for 30m --wait")
        self.assertEqual(self.client.call("STRLEN", "large"), 2 << 20)

    def test_a_key_that_no_refill_can_copy_blocks_its_servers_restart(self) -> None:
        self.bootstrap()
        holder = self.fleet.client.lookup(b"large").owner.node_id
        (peer,) = set(self.nodes) - {holder}
        self.fleet.servers[peer].config_set("proto-max-bulk-len", "1mb")
        reply = self.client.call("SET", "large", os.urandom(1 << 20).hex())
        self.assertEqual(reply, "OK")
        self.assertFalse(self.may_restart(holder))
        wait_until("the refill", lambda: "replica_cold" in self.conditions())
        self.assertFalse(self.may_restart(holder))
        self.assertIn("replica_incomplete", self.conditions())
        wait_until("the peer's turn", lambda: self.may_restart(peer))
        self.fleet.restart_redis(peer)
        self.wait_for_refill()
        self.wait_for_copies(["large"])

    def test_a_killed_agent_remembers_a_key_that_it_could_not_send(self) -> None:
        self.bootstrap()
        fleet = self.fleet
        holder = fleet.client.lookup(b"huge").owner.node_id
        fleet.servers[holder].config_set("rdbcompression", "no")
        self.client.call("SETRANGE", "huge", str(65 << 20), "x")
        self.assertFalse(self.may_restart(holder))
        wait_until("the refill", lambda: "replica_cold" in self.conditions())
        # The dropped write and the restart check may each cause a refill, whose start clears the mark.
        wait_until("the last refill", self.has_no_refill_left)
        fleet.agents[holder].kill()
        fleet.agents[holder].wait()
        marks = fleet.servers[holder].hget("annulus:fence", "gaps")
        self.assertRegex(str(marks), r'"Unsent":\[\d')
