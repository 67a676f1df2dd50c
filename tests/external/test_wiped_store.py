"""A mover that runs a program reports a store that has lost its records."""

from harness.external_ring import RING, RingCase
from harness.processes import wait_until


class WipedStoreTest(RingCase):
    def test_a_wiped_store_makes_its_ring_critical(self) -> None:
        self.start_ring()
        self.sql("db2", "DELETE FROM slots")
        self.sql("db2", "DELETE FROM identity")

        def diverged() -> list[str]:
            conditions = self.annulus(f"ring show {RING}")["conditions"]
            return [it["node"] for it in conditions if it["code"] == "store_diverged"]

        wait_until("the audit", diverged)
        self.assertEqual(diverged(), ["db2"])
        report = self.execute(self.command(f"check {RING}"), code=1)
        self.assertIn("wiped or replaced", report)
