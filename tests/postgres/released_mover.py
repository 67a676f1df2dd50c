"""The guard of 0.7.0 is upgraded under traffic, while a mover of 0.7.0 is in the middle of a move.

`.ci/check postgres_upgrade` builds that release as ANNULUS_RELEASE_BIN, and runs this file.
"""

import os

from bank_case import BankCase
from harness.paths import BINARY

RELEASE = os.path.abspath(os.environ["ANNULUS_RELEASE_BIN"])


class ReleasedMoverTest(BankCase):
    binary = RELEASE

    def upgrade_during_a_copy(self) -> None:
        self.open_bank(slot_bits=2)
        copy = self.trap(self.db2, "account")
        self.join()
        self.reach(copy)
        [(slot,), *_] = self.db1.sql("SELECT slot FROM annulus.slots WHERE tracking")
        self.transfer(self.db1, self.tenants[slot])
        self.binary = BINARY
        self.assertIn("updating", self.postgres("install", self.db1, self.db2))
        self.transfer(self.db1, self.tenants[slot])
        self.copy = copy

    def test_the_released_mover_finishes_with_the_new_guard(self) -> None:
        self.upgrade_during_a_copy()
        self.copy.close()
        self.finish(2)
        self.assertNotIn("differs", self.processes.log_tails())
        self.change("drain", self.db2)
        self.finish(0)

    def test_the_current_mover_takes_over(self) -> None:
        self.upgrade_during_a_copy()
        self.mover.kill()
        self.copy.close()
        self.start_mover()
        self.finish(2)
