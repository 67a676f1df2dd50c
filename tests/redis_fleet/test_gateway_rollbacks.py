"""Servers fail around a rollback, and the entries of the other servers survive."""

import pytest
from harness.fleet import RING
from harness.gateway_case import GatewayCase, frozen
from harness.gateway_move import BALLAST, Move, bootstrap, current_step
from harness.processes import wait_until


class RollbackTest(GatewayCase):
    def setUp(self) -> None:
        bootstrap(self.start_fleet(slot_bits=14))
        self.fleet.run(f"ring liveness {RING} --down-after 5s")
        self.fleet.run(f"ring auto-remove {RING} --off")
        self.client = self.connect(self.gateway())
        self.move = Move(self.fleet, "drain")
        self.move.wait_for_soak()
        self.fleet.wait_for_adoption()
        self.source = self.move.node

    def is_down(self, node: str) -> bool:
        members = self.fleet.client.table().snapshot.members
        return any(one.node_id == node and not one.up for one in members)

    def assert_intact(self, keys: list[str]) -> None:
        values = self.client.call("MGET", *keys)
        lost = [key for key, it in zip(keys, values, strict=True) if it != BALLAST[key]]
        self.assertEqual(len(lost), 0, lost[:5])

    def test_failed_owner_takes_no_other_slots_back_to_an_emptied_source(self) -> None:
        healthy = [key for key in BALLAST if self.owner(key) == "n2"]
        with frozen(self.fleet.agents[self.source]):
            wait_until("the source to be down", lambda: self.is_down(self.source))
            self.fleet.redis_process("n3").kill()
        wait_until("slots to return", lambda: self.source in map(self.owner, BALLAST))
        self.assert_intact(healthy)
        self.assertEqual(self.client.call("SET", self.key_on(self.source), "v"), "OK")

    @pytest.mark.long
    def test_an_abort_asks_about_a_loss_that_no_agent_has_reported_yet(self) -> None:
        with frozen(self.fleet.agents[self.source]):
            self.fleet.restart_redis(self.source)
            with self.assertRaisesRegex(RuntimeError, "--accept"):
                self.move.abort()
        self.assert_intact(list(BALLAST))

    def test_source_that_stalls_through_a_rollback_keeps_its_entries(self) -> None:
        with frozen(self.fleet.agents[self.source]):
            self.fleet.run(f"change abort {RING} {self.move.id} --accept")
            wait_until("the rollback", lambda: not current_step(self.fleet))
            self.assertFalse(self.is_down(self.source))
            wait_until("the source to be down", lambda: self.is_down(self.source))
            # Otherwise it would read the views in between from its socket.
            self.fleet.agents[self.source].kill()
            self.fleet.agents[self.source].wait()
        self.fleet.start_agent(self.source)
        self.fleet.wait_for_adoption()
        self.assert_intact(list(BALLAST))
