"""The current server and mover finish a maintenance that 0.5.0 began on three replicas."""

import pytest
from compatibility import released_ring
from harness.external_ring import RING
from replicated.case import SLOTS, ReplicatedCase, poll
from replicated.wire import call


class ReleasedMaintenanceTest(ReplicatedCase):
    @pytest.mark.long
    def test_the_member_hands_over_its_slots_and_regains_its_share(self) -> None:
        expected = released_ring.unpack(self, "format-6/maintenance")
        member = expected["maintained"]
        released_ring.move_databases(self, expected)
        for name, port in released_ring.ports(expected).items():
            self.start_store(name, port)
        released_ring.start_server(self)
        self.start_mover()
        self.start_reporter()
        self.ring = self.client()

        # The restart has caused elections, which the member may have won.
        def is_handed_over() -> bool:
            sets = [self.true_replicas(slot) for slot in SLOTS]
            return all(it and it[0] != member for it in sets) and not self.moves()

        poll(f"{member} to hand over its slots", is_handed_over)
        self.wait_for_true_map()
        for slot, values in enumerate(expected["values"]):
            address = self.stores[self.primary(slot)].address
            self.assertEqual(call(address, "inspect", slot=slot)["rows"], values)

        self.start_load()
        self.annulus(f"node maintain {RING} {member} --end")
        share = len(SLOTS) // len(self.stores)
        poll(f"{member}'s share", lambda: len(self.owned_slots(member)) >= share)
        self.finish("db1 db2 db3")
