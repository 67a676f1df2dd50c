"""Shards that lose their guard or go back in time."""

import os
import re
import shutil
import signal

import pytest
from harness.external_ring import RING
from harness.pg_case import MOVED, TABLES, PostgresCase, Shard, rows
from harness.pg_server import NEWEST, OLDEST, Postgres
from harness.processes import wait_until

SCHEMA = "CREATE TABLE items (tenant_id int PRIMARY KEY, version int DEFAULT 0)"
GIVE_UP_WRITES = "UPDATE annulus.slots SET contested = false"


class AuditTest(PostgresCase):
    slot_bits = 1

    def setUp(self) -> None:
        super().setUp()
        self.db1, self.db2 = (
            self.add_shard(SCHEMA, Postgres(self.processes, at))
            for at in (OLDEST, NEWEST)
        )
        self.db1.sql(
            f"INSERT INTO items VALUES ({self.tenant_in(0)}), ({self.tenant_in(1)})"
        )
        self.write_tables(["items"])
        self.install()
        self.start_ring()

    def join(self) -> int:
        """Returns the slot that db2 gets, whose row then has version 1."""
        self.change("join", self.db2)
        self.settle()
        [(slot,)] = self.db2.sql(
            "SELECT slot FROM annulus.slots WHERE state = 'serving'"
        )
        self.db2.sql("UPDATE items SET version = 1")
        return int(slot)

    def version(self, shard: Shard, slot: int) -> int:
        with shard.entered(slot) as db:
            return int(rows(db, "SELECT version FROM items")[0][0])

    def recover(self) -> None:
        for shard in self.shards.values():
            shard.sql(GIVE_UP_WRITES)
        addresses = {name: shard.address for name, shard in self.shards.items()}
        self.recover_with(self.command(f"postgres mover --tables {TABLES}"), addresses)
        self.finish_deletions()
        self.assertNotIn("store_diverged", self.health())

    def test_a_restored_source_is_closed_and_keeps_its_rows_until_a_recovery(
        self,
    ) -> None:
        backup = self.db1.server.backup()
        slot = self.join()
        self.db1.server.restore(backup)
        self.expect("CRITICAL store_diverged.*db1: 1 slot.*another member owns")
        with self.refused(MOVED):
            self.version(self.db1, slot)
        self.assertEqual(self.version(self.db1, 1 - slot), 0)
        self.annulus(f"ring set {RING} --grace 0s")
        self.expect("move_failing.*db1 may have writes")
        self.expect(f"store_diverged.*`{GIVE_UP_WRITES}`")
        self.annulus(f"ring recover {RING} --begin")
        self.recover()
        self.assertEqual(self.version(self.db2, slot), 1)
        self.assertEqual(len(self.db1.sql("TABLE items")), 1)

    def test_a_reinstalled_shard_is_closed_and_recovers_with_its_rows(self) -> None:
        slot = self.join()
        self.db2.sql("DELETE FROM annulus.member")
        self.postgres("uninstall", self.db2)
        self.expect("CRITICAL store_diverged.*db2 has no records")
        self.postgres("install", self.db2)
        self.postgres("enforce", self.db2)
        self.expect(
            "CRITICAL store_diverged.*db2: it has lost its name.*another member"
        )
        with self.refused(MOVED):
            self.version(self.db2, 1 - slot)
        if_current, _ = self.refused_recovery()
        self.db2.sql(if_current)
        self.recover()
        self.assertEqual(self.version(self.db2, slot), 1)

    def refused_recovery(self) -> list[str]:
        """Returns the statements that the survey offers."""
        self.annulus(f"ring recover {RING} --begin")
        with self.assertRaisesRegex(AssertionError, "lost its records") as caught:
            self.recover()
        return re.findall("`(UPDATE .*?)`", str(caught.exception))

    @pytest.mark.long
    def test_unrecorded_rows_that_are_declared_old_yield_to_another_copy(self) -> None:
        slot = self.join()
        self.db2.sql("DELETE FROM annulus.member")
        self.postgres("uninstall", self.db2)
        self.postgres("install", self.db2)
        _, if_old = self.refused_recovery()
        self.db2.sql(if_old)
        with self.assertRaisesRegex(AssertionError, "lost"):
            self.recover()
        preview = self.command(f"ring recover {RING} --surveys surveys.json")
        self.assertRegex(self.execute(preview), f"slots {slot} .* outdated copy on db1")

    def join_and_rewind_the_servers(self) -> int:
        """Leaves the mover stopped, and returns the slot that has moved."""
        server, data = self.servers["1"], self.directory / "server-1"
        server.kill()
        old = shutil.copytree(data, self.directory / "old")
        self.serve(server, "1")
        slot = self.join()
        self.mover.kill()
        server.kill()
        shutil.rmtree(data)
        old.rename(data)
        self.serve(server, "1")
        return slot

    @pytest.mark.long
    def test_servers_on_old_disks_are_reported_while_no_task_runs(self) -> None:
        slot = self.join_and_rewind_the_servers()
        self.start_mover()
        self.expect("CRITICAL store_diverged.*not in the servers' history")
        self.assertEqual(self.version(self.db2, slot), 1)
        self.annulus(f"ring recover {RING} --begin")
        self.recover()
        self.assertEqual(self.version(self.db2, slot), 1)

    @pytest.mark.long
    def test_an_outdated_map_does_not_close_the_newest_owner(self) -> None:
        backup = self.db1.server.backup()
        slot = self.join_and_rewind_the_servers()
        self.change("join", self.db2)
        wait_until("a move", self.moves)
        self.annulus(f"ring pause {RING} --reason test")
        # Even the map's owner agrees with the map, and no token gives its age away.
        self.db1.server.restore(backup)
        self.db2.sql("UPDATE annulus.slots SET token_counter = 0")
        self.start_mover()
        self.expect("CRITICAL store_diverged.*db1.*predates their last move")
        self.expect("CRITICAL store_diverged.*db2")
        self.assertEqual(self.version(self.db2, slot), 1)

    @pytest.mark.long
    def test_a_slot_that_a_task_claims_during_the_audit_stays_open(self) -> None:
        backup = self.db1.server.backup()
        slot = self.join()
        self.mover.kill()
        self.db1.server.restore(backup)
        waiting = "SELECT pid FROM pg_locks WHERE NOT granted"
        with self.db1.connect() as db, db.transaction():
            db.execute("UPDATE annulus.slots SET token_counter = 1000")
            self.start_mover()
            wait_until("the attempt to close", lambda: self.db1.sql(waiting))
        sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name ^@ 'annulus'"
        wait_until("the audit's end", lambda: not self.db1.sql(sessions))
        self.assertEqual(self.version(self.db1, slot), 0)

    @pytest.mark.long
    def test_an_owner_from_before_a_round_trip_does_not_cost_the_newer_copy(
        self,
    ) -> None:
        backup = self.db1.server.backup()
        self.join()
        self.change("drain", self.db2)
        self.settle()
        self.db1.server.restore(backup)
        self.expect("CRITICAL store_diverged.*db1.*predates their last move")
        self.annulus(f"ring set {RING} --grace 0s")
        self.expect("move_failing.*db2 may have writes")
        self.assertEqual(self.db2.sql("SELECT version FROM items"), [(1,)])

    def test_a_damaged_guard_is_reported_until_it_is_repaired(self) -> None:
        self.join()
        self.finish_deletions()
        self.db1.sql("DROP POLICY annulus_enter ON items")
        self.db2.sql("ALTER TABLE items DISABLE TRIGGER annulus_insert")
        self.expect("WARNING store_unverified.*db1.*does not enforce")
        self.expect("WARNING store_unverified.*db2.*disabled")
        [(tenant,)] = self.db1.sql("SELECT tenant_id FROM items")
        self.db2.sql(f"INSERT INTO items VALUES ({tenant})")
        self.install()
        self.expect("WARNING store_unverified.*db2.*has rows of slot")
        self.db2.tamper(f"DELETE FROM items WHERE tenant_id = {tenant}")
        wait_until("a clean audit", lambda: "store_" not in self.health())

    def test_a_source_that_missed_the_activation_is_repaired(self) -> None:
        slot = self.join()
        # The records of a source that was restarting, and so never heard of the activation.
        self.db1.sql(f"""UPDATE annulus.slots SET state = 'fenced', tracking = true WHERE slot = {slot};
            INSERT INTO annulus.changes (slot, relation, key) VALUES ({slot}, 'items', '{{0}}')""")
        wait_until("the repair", lambda: not self.db1.sql("TABLE annulus.changes"))
        self.assertEqual(self.db1.sql("SELECT annulus.enter_all()"), [([1 - slot],)])

    def promote(self, shard: Shard, standby: Postgres) -> None:
        standby.promote()
        self.annulus(
            f"node address {RING} {shard.name} {standby.address} --from {shard.address} --stopped killed"
        )
        shard.server = standby

    def test_no_slot_switches_while_a_standby_lags(self) -> None:
        standby = self.db2.server.start_standby()
        with standby.connect() as db:
            [(receiver,)] = rows(db, "SELECT pid FROM pg_stat_wal_receiver")
        os.kill(receiver, signal.SIGSTOP)
        try:
            self.change("join", self.db2)
            self.expect("move_failing.*a standby of db2")
            self.db1.sql("UPDATE items SET version = 2")
            self.db2.server.kill()
        finally:
            os.kill(receiver, signal.SIGCONT)
        self.promote(self.db2, standby)
        self.settle()
        self.assertEqual(self.db2.sql("SELECT version FROM items"), [(2,)])

    def test_a_promoted_standby_that_missed_a_move_is_reported(self) -> None:
        standby = self.db2.server.start_standby()
        standby.stop()
        self.join()
        self.db2.server.kill()
        standby.start()
        self.promote(self.db2, standby)
        self.expect("CRITICAL store_diverged.*db2.*does not serve them")
        self.annulus(f"ring set {RING} --grace 0s")
        self.expect("move_failing.*absent on db2")
        self.assertEqual(len(self.db1.sql("TABLE items")), 2)
