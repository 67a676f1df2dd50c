"""A wrong map, a wrong address or a damaged copy loses no row."""

from harness.external_ring import RING, RingCase
from harness.processes import wait_until
from rpc import post

ROWS_PER_SLOT = 1500


class MistakeTest(RingCase):
    def setUp(self) -> None:
        """Two stores that are in use before Annulus: db1 has slots 0 to 7, and db2 the rest."""
        super().setUp()
        self.start_servers()
        self.annulus(f"ring create {RING} --external --slot-bits 4")
        self.end_grace()
        for name, first in [("db1", 0), ("db2", 8)]:
            self.declare(name, self.start_store(name))
            self.fill(name, first)
        self.before = self.rows("db1", "db2")
        self.start_mover()

    def fill(self, name: str, first: int) -> None:
        self.sql(
            name,
            f"WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {8 * ROWS_PER_SLOT})"
            f" INSERT INTO items SELECT {first} + i % 8, i, '{name}', i FROM n",
        )

    def rows(self, *names: str) -> list[set[object]]:
        return [set(self.sql(name, "SELECT * FROM items")) for name in names]

    def bootstrap(self, lines: str) -> None:
        (self.directory / "map.csv").write_text(lines)
        self.annulus(f"ring bootstrap {RING} --map map.csv")

    def wait_for_error(self, text: str) -> None:
        wait_until(text, lambda: any(text in str(it["error"]) for it in self.moves()))

    def test_a_wrong_map_moves_and_erases_nothing(self) -> None:
        self.bootstrap("0-6,db1\n7-15,db2\n")
        self.wait_for_error("has rows of slot 7")
        self.annulus(f"node drain {RING} db2 --detach")
        wait_until(
            "a blocked move",
            lambda: any(move["state"] == "unactivated" for move in self.moves()),
        )
        self.assertEqual(self.rows("db1", "db2"), self.before)

    def test_a_wrong_address_erases_nothing_and_can_be_corrected(self) -> None:
        self.bootstrap("0-7,db1\n8-15,db2\n")
        alias = f"localhost:{self.stores['db1'].port}"
        self.declare("db4", alias)
        self.join()
        self.wait_for_error("/db1, expected")

        foreign = self.start_store("foreign")
        self.fill("foreign", 4)
        before = self.rows("foreign")
        self.annulus(f"node address {RING} db4 {foreign} --from {alias} --stopped typo")
        self.wait_for_error("has rows, but belongs to no ring")
        self.assertEqual(self.rows("db1", "db2"), self.before)

        right = self.start_store("db4")
        self.annulus(f"node address {RING} db4 {right} --from {foreign} --stopped typo")
        self.assert_joins()
        self.assertEqual(self.rows("foreign"), before)

    def test_a_damaged_copy_is_replaced(self) -> None:
        self.bootstrap("0-7,db1\n8-15,db2\n")
        self.declare("db4", self.start_store("db4"))
        fence = self.trap("fence")
        self.join()
        [slot] = fence.task()["slots"]
        self.sql("db4", f"UPDATE items SET value = 'damaged' WHERE slot = {slot}")
        fence.resume()
        self.assertEqual(fence.exit_code(), 65)
        self.assert_joins()

    def test_a_ring_that_is_created_again_with_another_seed_cannot_be_recovered(
        self,
    ) -> None:
        self.bootstrap("0-7,db1\n8-15,db2\n")
        self.settle()
        self.annulus(f"ring delete {RING} --yes --force")
        settings = "--slot-bits 4 --hash-tags=false --seed 7"
        self.annulus(f"ring create {RING} --external --recover {settings}")
        with self.assertRaisesRegex(AssertionError, "seed=0.*but the ring has.*seed=7"):
            self.recover()

    def assert_joins(self) -> None:
        self.settle()
        wait_until("the deletions", lambda: not self.moves())
        joined = post(self.stores["db4"].address, "count", {})["rows"]
        self.assertGreaterEqual(joined, 5 * ROWS_PER_SLOT)
        after = self.rows("db1", "db2", "db4")
        self.assertEqual(set.union(*after), set.union(*self.before))
