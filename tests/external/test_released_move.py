"""The current server and mover finish a join that a release began on the SQLite example."""

import sys

import pytest
from caller import Shards
from compatibility import released_ring
from harness.external_ring import EXAMPLE, RingCase
from harness.processes import TIMEOUT
from rpc import post

# A new copy erases the slot first, whereas a catch-up only inserts and updates.
COUNT_ERASED = """
CREATE TRIGGER count_erased AFTER DELETE ON items
BEGIN INSERT INTO erased VALUES (OLD.slot); END
"""


class ReleasedMoveTest(RingCase):
    def test_the_join_continues_from_the_recorded_copies_and_keeps_every_key(
        self,
    ) -> None:
        self.finish_join("format-5/sqlite-move")

    @pytest.mark.long
    def test_a_join_of_level_6_continues_in_the_same_way(self) -> None:
        self.finish_join("format-6/sqlite-move")

    @pytest.mark.long
    def test_a_join_of_level_6_continues_after_the_upgrade_is_finalized(self) -> None:
        self.finish_join("format-6/sqlite-move", finalizes=True)

    @pytest.mark.long
    def test_a_join_of_level_7_continues_after_the_upgrade_is_finalized(self) -> None:
        self.finish_join("format-7/sqlite-move", finalizes=True)

    @pytest.mark.long
    def test_a_join_of_level_8_continues_after_the_upgrade_is_finalized(self) -> None:
        self.finish_join("format-8/sqlite-move", finalizes=True)

    def finish_join(self, fixture: str, finalizes: bool = False) -> None:
        expected = released_ring.unpack(self, fixture)
        released_ring.move_databases(self, expected)
        for name, port in released_ring.ports(expected).items():
            store = [sys.executable, f"{EXAMPLE}/store.py", f"{name}.db", str(port)]
            self.processes.spawn(name, port, store)
            # Waits for the store to open its file.
            post(expected["addresses"][name], "count", {}, TIMEOUT)
        self.sql("db2", "CREATE TABLE erased (slot INTEGER)")
        self.sql("db2", COUNT_ERASED)

        released_ring.start_server(self)
        if finalizes:
            self.annulus("cluster upgrade finalize")
        self.start_mover()
        owners = released_ring.finish_join(self, expected)

        shards = Shards(self.client())
        found = {key: shards.get(key) for key in expected["keys"]}
        self.assertEqual(found, expected["keys"])
        self.assertEqual(self.sql("db2", "SELECT DISTINCT slot FROM erased"), [])
        for name in expected["addresses"]:
            self.assertEqual({owners[at] for at in self.stored_slots(name)}, {name})
