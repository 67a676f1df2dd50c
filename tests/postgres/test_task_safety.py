"""Tasks that run late, are interrupted or contradict the shards' records lose no row."""

import os
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Any

from harness.pg_case import MOVED, PostgresCase, Shard, rows
from harness.pg_server import MOVER, NEWEST, Postgres
from harness.processes import wait_until
from pg_trap import Trap, patch

COPY_AGAIN = 65
# `pass` waits while a `Trap` holds its point.
SCHEMA = """CREATE TABLE items (tenant_id int PRIMARY KEY, version int DEFAULT 0);
    CREATE FUNCTION pass(point text) RETURNS bool LANGUAGE sql SET lock_timeout = 0
        AS 'SELECT pg_advisory_xact_lock_shared(hashtext(point)); SELECT true'"""
ITEMS = "TABLE items ORDER BY tenant_id"


class SlotMoveCase(PostgresCase):
    """Tenants 0 and 1 start on the source, in the slots of the same number. Slot 0 moves."""

    def start(self, target: int | Postgres = NEWEST) -> None:
        self.source = self.add_shard(f"{SCHEMA}; INSERT INTO items VALUES (0), (1)")
        self.target = self.add_shard(SCHEMA, target)
        self.write_tables(["items"], 'slot_function = "modulo"')
        self.install()
        self.bootstrap(self.source)

    def step(self, name: str, code: int = 0, **fields: Any) -> str:
        return self.task(name, self.source, self.target, [0], code, **fields)

    def steps(self, names: str) -> None:
        for name in names.split():
            self.step(name)


class TaskSafetyTest(SlotMoveCase):
    def setUp(self) -> None:
        super().setUp()
        self.start()

    def add_trigger(self, shard: Shard, event: str, table: str, action: str) -> None:
        """Adds a trigger that fires even for the mover."""
        shard.sql(f"""CREATE FUNCTION act() RETURNS trigger LANGUAGE plpgsql
                AS $$ BEGIN {action}; RETURN NULL; END $$;
            CREATE TRIGGER act AFTER {event} ON {table} FOR EACH ROW EXECUTE FUNCTION act();
            ALTER TABLE {table} ENABLE ALWAYS TRIGGER act""")

    @contextmanager
    def held(self, name: str, shard: Shard, code: int = 0) -> Iterator[None]:
        """Holds a task where the shard calls `pass('here')`."""
        trap = Trap(shard, "here")
        with ThreadPoolExecutor() as pool:
            result = pool.submit(self.step, name, code)
            try:
                trap.wait()
                yield
            finally:
                trap.close()
            result.result()

    def test_a_late_task_is_refused(self) -> None:
        self.steps("copy catch_up")
        self.step("unfence", token={"generation": 2, "counter": 1})
        self.assertIn("db1 has token 2.1", self.step("fence", 1))
        self.source.sql("SELECT annulus.enter(0)")

    def test_a_task_that_is_superseded_midway_changes_nothing_more(self) -> None:
        self.step("copy")
        self.source.sql("UPDATE items SET version = 1")
        # A check constraint runs for the mover too, and both shards must have it.
        for shard in self.shards.values():
            shard.sql("ALTER TABLE items ADD CHECK (pass('here'))")
        with self.held("catch_up", self.target, 1):
            self.source.sql("UPDATE annulus.slots SET token_generation = 2")
        self.assertEqual(self.source.sql("SELECT key FROM annulus.changes"), [(["0"],)])

    def test_a_task_for_another_cluster_is_refused(self) -> None:
        error = self.step("copy", 1, cluster="f" * 32)
        self.assertIn("check the member's address", error)
        self.assertEqual(self.target.sql(ITEMS), [])

    def test_a_task_that_contradicts_the_records_is_refused(self) -> None:
        self.assertIn("is absent on db2", self.step("activate", 1))
        self.source.sql("UPDATE annulus.slots SET state = 'retained' WHERE slot = 0")
        for name in ["unfence", "cancel", "copy"]:
            self.assertIn("is retained on db1", self.step(name, 1))

    def test_a_fenced_copy_is_kept_until_the_owner_serves(self) -> None:
        self.steps("copy catch_up fence")
        # Otherwise the target's lack of an activation would stop the deletion too.
        self.target.sql("""UPDATE annulus.slots
            SET activation_generation = 1, activation_counter = 1""")
        self.assertIn("is staged on db2", self.step("delete", 1))
        self.assertEqual(self.source.sql(ITEMS), [(0, 0), (1, 0)])

    def test_a_restored_source_does_not_replace_a_newer_copy(self) -> None:
        self.move(self.source, self.target, [0])
        self.target.sql("UPDATE items SET version = 1")
        self.move(self.target, self.source, [0])
        self.source.sql("""UPDATE items SET version = 0;
            UPDATE annulus.slots SET activation_counter = 1""")
        self.assertIn("db2 may have writes to slot 0", self.step("copy", 1))
        self.assertEqual(self.target.sql(ITEMS), [(0, 1)])

    def test_a_fence_needs_a_source_that_tracks_changes(self) -> None:
        self.steps("copy catch_up cancel")
        self.source.sql("UPDATE items SET version = 1")
        self.assertIn("is not tracking", self.step("fence", COPY_AGAIN))

    def test_a_write_just_before_the_pause_reaches_the_target(self) -> None:
        self.steps("copy catch_up")
        hold = "BEGIN PERFORM public.pass('here');"
        patch(self.source, "annulus.lock_slots", "BEGIN", hold)
        with self.held("fence", self.source):
            self.source.sql("UPDATE items SET version = 1")
        self.step("activate")
        self.assertEqual(self.target.sql(ITEMS), [(0, 1)])

    def test_the_source_forgets_a_change_only_after_the_target_commits(self) -> None:
        self.step("copy")
        self.source.sql("UPDATE items SET version = 1")
        hold = "PERFORM public.pass('here')"
        self.add_trigger(self.source, "DELETE", "annulus.changes", hold)
        with self.held("catch_up", self.source):
            self.assertEqual(self.target.sql(ITEMS), [(0, 1)])

    def test_a_partly_erased_copy_is_marked_incomplete(self) -> None:
        self.move(self.source, self.target, [0])
        self.add_trigger(self.source, "DELETE", "items", "RAISE disk_full")
        self.assertIn("53100", self.step("delete", 1))
        state = "SELECT state FROM annulus.slots WHERE slot = 0"
        self.assertEqual(self.source.sql(state), [("staged",)])

    def test_a_first_activation_closes_other_slots_but_strands_no_rows(self) -> None:
        error = self.task("activate", None, self.source, [1], 1, origin="bootstrap")
        self.assertIn("has rows of slot 0", error)
        self.source.sql("SELECT annulus.enter(0)")
        self.task("activate", None, self.source, [1], origin="recovery")
        with self.refused(MOVED):
            self.source.sql("SELECT annulus.enter(0)")

    def test_a_recovery_keeps_a_second_owners_writes_until_they_are_given_up(
        self,
    ) -> None:
        for _ in range(2):
            self.generation += 1
            self.task("activate", None, self.source, [1], origin="recovery")
            self.task("activate", None, self.target, [0], origin="recovery")
            self.assertIn("may have writes to slot 0", self.step("delete", 1))
        self.source.sql("UPDATE annulus.slots SET contested = false")
        self.step("delete")
        self.assertEqual(self.source.sql(ITEMS), [(1, 0)])

    def test_a_survey_does_not_report_a_reinstalled_owner_as_empty(self) -> None:
        self.move(self.source, self.target, [0])
        self.target.sql("DELETE FROM annulus.member")
        for command in ["uninstall", "install"]:
            self.postgres(command, self.target)
        error = self.task("survey", None, self.target, [], 1, origin="recovery")
        self.assertIn("has lost its records of 1 slot", error)

    def test_a_task_commits_synchronously_whatever_the_default(self) -> None:
        self.target.sql(f"""
            ALTER TABLE annulus.slots ADD CONSTRAINT durable
                CHECK (current_setting('synchronous_commit') = 'on');
            ALTER ROLE {MOVER} IN DATABASE {self.database} SET synchronous_commit = off""")
        self.move(self.source, self.target, [0])

    def test_a_move_needs_an_intact_guard(self) -> None:
        self.source.sql("ALTER TABLE items DISABLE TRIGGER annulus_update")
        self.assertIn("disabled or outdated annulus trigger", self.step("copy", 1))
        self.postgres("install", self.source)
        self.source.sql("DROP POLICY annulus_enter ON items")
        self.assertIn("does not enforce", self.step("copy", 1))


class LaggingStandbyTest(SlotMoveCase):
    @contextmanager
    def frozen(self, standby: Postgres) -> Iterator[None]:
        with standby.connect() as db:
            [(receiver,)] = rows(db, "SELECT pid FROM pg_stat_wal_receiver")
        os.kill(receiver, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(receiver, signal.SIGCONT)

    def test_a_fence_and_a_deletion_wait_for_the_targets_standby(self) -> None:
        self.start(Postgres(self.processes, NEWEST))
        standby = self.target.server.start_standby()
        self.steps("copy")
        with self.frozen(standby):
            self.step("catch_up")
            self.assertIn("a standby of db2", self.step("fence", 1))
            self.assertIn("a standby of db2", self.step("copy", 1))
        lag = "SELECT 1 FROM pg_stat_replication WHERE flush_lsn < pg_current_wal_flush_lsn()"
        wait_until("the standby", lambda: not self.target.sql(lag))
        self.step("fence")
        with self.frozen(standby):
            self.step("activate")
            self.assertIn("a standby of db2", self.step("delete", 1))
        self.assertEqual(self.source.sql(ITEMS), [(0, 0), (1, 0)])

    def test_a_copy_and_a_deletion_wait_for_the_sources_standby(self) -> None:
        self.source = self.add_shard(
            f"{SCHEMA}; INSERT INTO items VALUES (0), (1)", Postgres(self.processes)
        )
        self.target = self.add_shard(SCHEMA, NEWEST)
        self.write_tables(["items"], 'slot_function = "modulo"')
        self.install()
        self.bootstrap(self.source)
        standby = self.source.server.start_standby()
        with self.frozen(standby):
            self.assertIn("a standby of db1", self.step("copy", 1))
        self.move(self.source, self.target, [0])
        with self.frozen(standby):
            self.assertIn("a standby of db1", self.step("delete", 1))
        self.assertEqual(self.source.sql(ITEMS), [(0, 0), (1, 0)])
        self.step("delete")
        self.assertEqual(self.source.sql(ITEMS), [(1, 0)])
