"""Attaching a partition fires no trigger, so no move copies its rows afterward. None may erase them."""

import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from harness.pg_case import PostgresCase, Shard
from harness.pg_server import MOVER, NEWEST, OLDEST
from pg_trap import Trap

SCHEMA = """CREATE TABLE readings (tenant_id int, month int, parent int, PRIMARY KEY (tenant_id, month))
        PARTITION BY LIST (month);
    CREATE TABLE first PARTITION OF readings FOR VALUES IN (1);
    CREATE TABLE later PARTITION OF readings FOR VALUES IN (2, 3) PARTITION BY LIST (month);
    CREATE TABLE second PARTITION OF later FOR VALUES IN (2);"""
MODULO = 'slot_function = "modulo"'
SEED = "INSERT INTO readings VALUES (0, 1), (1, 1), (0, 2), (1, 2)"
LOAD = f"""CREATE TABLE third (LIKE readings); ALTER TABLE third OWNER TO {MOVER};
    INSERT INTO third VALUES (0, 3), (1, 3)"""
ATTACH_THIRD = "ALTER TABLE later ATTACH PARTITION third FOR VALUES IN (3)"
DETACH_LATER = "ALTER TABLE readings DETACH PARTITION later"
ATTACH_LATER = "ALTER TABLE readings ATTACH PARTITION later FOR VALUES IN (2, 3)"
# Tenant 4 is in slot 0 too.
REFILL = f"INSERT INTO second VALUES (4, 2); {ATTACH_LATER}"
RELOAD = f"{DETACH_LATER}; {REFILL}"
RELOADED = "SELECT tenant_id, month FROM readings WHERE tenant_id = 4"
UNCOPIED = "partition public.{} has rows of slot 0 that no move has copied"
# Leaves a shard as a mover of 0.5.0 would.
FORGET = "DELETE FROM annulus.changes WHERE slot < 0"
NO_RECORD = "table public.readings has old rows of slot .*no record"


def months(shard: Shard, table: str = "readings") -> list[int]:
    """Those of tenant 0."""
    query = f"SELECT month FROM {table} WHERE tenant_id = 0 ORDER BY 1"
    return [month for (month,) in shard.sql(query)]


class AttachedPartitions(PostgresCase):
    """Tenants 0 and 1 start on the source, in the slots of the same number. Slot 0 moves."""

    version = OLDEST

    def start(self, schema: str = SCHEMA) -> None:
        self.source = self.add_shard(schema + SEED, self.version)
        self.target = self.add_shard(schema, self.version)
        self.write_tables(["readings"], MODULO)
        self.install()
        self.bootstrap(self.source)

    def step(self, name: str, code: int = 0) -> str:
        return self.task(name, self.source, self.target, [0], code)

    def refuse_deletion(self, copy: Shard, owner: Shard) -> None:
        error = self.task("delete", copy, owner, [0], 1)
        self.assertIn(UNCOPIED.format("second"), error)
        self.assertEqual(copy.sql(RELOADED), [(4, 2)])

    @contextmanager
    def slow_reload(self, shard: Shard) -> Iterator[None]:
        """The attachment is older than whatever happens meanwhile, but commits afterward."""
        for member in self.source, self.target:
            member.sql(DETACH_LATER)
        self.write_tables(["readings"], f'{MODULO}\n[[local]]\nname = "later"')
        with shard.connect() as loader, loader.transaction():
            loader.execute(REFILL)
            yield
        self.write_tables(["readings"], MODULO)

    def restore_source(self) -> None:
        restored = self.add_shard("", self.version)
        restored.psql(self.source.dump())
        self.grant()
        restored.name = self.source.name
        self.source = restored

    def apply_remedy(self, message: str) -> None:
        [statement] = re.findall("`(UPDATE .*?)`", message)
        self.source.sql(statement, user=MOVER)

    def test_a_new_partition_keeps_the_rows_that_missed_their_move(self) -> None:
        self.start()
        with self.source.connect() as loader, loader.transaction():
            loader.execute(f"{LOAD}; {ATTACH_THIRD}")
            self.move(self.source, self.target, [0])
        error = self.postgres("install", self.source, code=3)
        self.assertIn(UNCOPIED.format("third"), error)
        self.step("delete", 1)
        self.assertEqual(months(self.source), [1, 2, 3])

        self.source.sql(f"""ALTER TABLE later DETACH PARTITION third;
            DELETE FROM third WHERE tenant_id = 0; {ATTACH_THIRD}""")
        self.postgres("install", self.source)
        self.step("delete")
        self.assertEqual(months(self.source), [])

    def test_a_partition_that_is_loaded_and_attached_again_keeps_its_rows(self) -> None:
        self.start()
        self.move(self.source, self.target, [0])
        self.source.sql(RELOAD)
        self.install()
        self.assertIn(UNCOPIED.format("second"), self.step("delete", 1))
        error = self.task("copy", self.target, self.source, [0], 1)
        self.assertIn(UNCOPIED.format("second"), error)
        self.assertEqual(self.source.sql(RELOADED), [(4, 2)])

    def test_the_printed_remedy_gives_up_only_the_named_partition(self) -> None:
        self.start()
        self.move(self.source, self.target, [0])
        self.source.sql(f"""{DETACH_LATER}; {ATTACH_LATER};
            ALTER TABLE readings DETACH PARTITION first;
            ALTER TABLE readings ATTACH PARTITION first FOR VALUES IN (1)""")
        for partition in "first", "second":
            error = self.step("delete", 1)
            self.assertIn(UNCOPIED.format(partition), error)
            self.apply_remedy(error)
        self.step("delete")
        self.assertEqual(months(self.source), [])
        self.assertEqual(self.source.sql("TABLE annulus.changes"), [])

    def test_a_reload_that_outlasts_the_move_keeps_its_rows(self) -> None:
        self.start()
        with self.slow_reload(self.source):
            self.move(self.source, self.target, [0])
        self.refuse_deletion(self.source, self.target)

    def test_a_reload_that_ends_after_the_fence_keeps_its_rows(self) -> None:
        self.start()
        with self.slow_reload(self.source):
            for name in "copy", "catch_up", "fence":
                self.step(name)
        self.step("activate")
        self.refuse_deletion(self.source, self.target)

    def test_a_canceled_copy_keeps_the_rows_of_a_reloaded_partition(self) -> None:
        self.start()
        with self.slow_reload(self.target):
            self.step("copy")
        self.step("cancel")
        self.refuse_deletion(self.target, self.source)

    def test_a_slot_that_left_in_a_recovery_keeps_reloaded_rows(self) -> None:
        self.start()
        with self.slow_reload(self.source):
            self.task("activate", None, self.source, [1, 2, 3], origin="recovery")
        self.task("activate", None, self.target, [0], origin="recovery")
        self.refuse_deletion(self.source, self.target)

    def test_a_copy_without_a_record_keeps_reloaded_rows_and_reports_the_rest(
        self,
    ) -> None:
        self.start()
        self.source.sql(f"{DETACH_LATER}; {ATTACH_LATER}")
        self.move(self.source, self.target, [0, 1])
        self.source.sql(FORGET)
        error = self.task("delete", self.source, self.target, [1], 1)
        self.assertRegex(error, NO_RECORD)
        self.assertEqual(len(self.source.sql("TABLE readings")), 4)
        self.apply_remedy(error)
        self.task("delete", self.source, self.target, [1])
        self.source.sql(f"{FORGET}; {RELOAD}")
        self.refuse_deletion(self.source, self.target)

    @pytest.mark.long
    def test_the_activation_of_an_older_fence_hides_no_reload(self) -> None:
        self.start()
        for name in "copy", "catch_up", "fence":
            self.step(name)
        self.source.sql(f"{FORGET}; {RELOAD}")
        self.step("activate")
        self.refuse_deletion(self.source, self.target)

    @pytest.mark.long
    def test_a_restored_shard_keeps_reloaded_rows(self) -> None:
        self.start()
        self.move(self.source, self.target, [0])
        self.restore_source()
        self.source.sql(RELOAD)
        self.refuse_deletion(self.source, self.target)

    def test_a_refusal_outlasts_a_restore(self) -> None:
        self.start()
        self.move(self.source, self.target, [0])
        self.source.sql(RELOAD)
        self.refuse_deletion(self.source, self.target)
        self.restore_source()
        self.apply_remedy(self.step("delete", 1))
        self.refuse_deletion(self.source, self.target)

    @pytest.mark.long
    def test_a_canceled_copy_is_erased_from_a_partition_that_it_gained(self) -> None:
        self.start()
        self.step("copy")
        for shard in self.source, self.target:
            shard.sql(f"{LOAD}; DELETE FROM third; {ATTACH_THIRD}")
        self.install()
        self.source.sql("INSERT INTO readings VALUES (0, 3)")
        self.step("catch_up")
        self.step("fence")
        self.assertEqual(months(self.target), [1, 2, 3])
        self.step("cancel")
        self.assertNotRegex(
            self.task("delete", self.target, self.source, [0]), NO_RECORD
        )
        self.assertEqual(months(self.target), [])

    def delete_beside(self, migration: str) -> str:
        """Runs the migration after the deletion has read the catalog, and returns the deletion's error."""
        self.source.sql("""CREATE FUNCTION hold() RETURNS trigger LANGUAGE plpgsql SET lock_timeout = 0
                AS $$ BEGIN PERFORM pg_advisory_xact_lock_shared(hashtext('here')); RETURN NULL; END $$;
            CREATE TRIGGER hold AFTER UPDATE OF state ON annulus.slots EXECUTE FUNCTION hold();
            ALTER TABLE annulus.slots ENABLE ALWAYS TRIGGER hold""")
        trap = Trap(self.source, "here")
        with ThreadPoolExecutor() as pool:
            deletion = pool.submit(self.step, "delete", 1)
            try:
                trap.wait()
                self.source.sql(migration)
            finally:
                trap.close()
            return deletion.result()

    def test_a_partition_that_is_loaded_during_the_deletion_keeps_its_rows(
        self,
    ) -> None:
        self.start()
        self.move(self.source, self.target, [0])
        self.assertIn("public.second was detached", self.delete_beside(RELOAD))
        self.assertIn(UNCOPIED.format("second"), self.step("delete", 1))
        self.assertEqual(self.source.sql(RELOADED), [(4, 2)])

    @pytest.mark.long
    def test_the_deletion_of_a_cycle_spares_a_partition_that_is_attached_meanwhile(
        self,
    ) -> None:
        cycle = "ALTER TABLE first ADD FOREIGN KEY (tenant_id, parent) REFERENCES first"
        self.start(f"{SCHEMA} {cycle};")
        self.move(self.source, self.target, [0])
        error = self.delete_beside(f"{LOAD}; {ATTACH_THIRD}")
        self.assertIn("has rows of slot 0", error)
        self.assertEqual(months(self.source), [3])

    @pytest.mark.long
    def test_a_target_keeps_the_rows_of_its_own_new_partition(self) -> None:
        self.start()
        self.step("copy")
        self.target.sql(f"{LOAD}; {ATTACH_THIRD}")
        error = self.postgres("install", self.target, code=3)
        self.assertIn(UNCOPIED.format("third"), error)
        self.step("cancel")
        self.task("delete", self.target, self.source, [0], 1)
        self.assertEqual(months(self.target, "third"), [3])

    @pytest.mark.long
    def test_rows_that_are_attached_before_the_fence_move(self) -> None:
        self.start()
        self.step("copy")
        self.step("catch_up")
        self.source.sql(f"{LOAD}; {ATTACH_THIRD}")
        self.target.sql(f"{LOAD}; DELETE FROM third; {ATTACH_THIRD}")
        self.install()
        self.assertIn("differs", self.step("fence", 65))
        self.move(self.source, self.target, [0])
        self.step("delete")
        self.assertEqual((months(self.source), months(self.target)), ([], [1, 2, 3]))

    @pytest.mark.long
    def test_a_deletion_needs_a_confirmation_after_a_restore_but_not_maintenance(
        self,
    ) -> None:
        self.start()
        self.move(self.source, self.target, [0, 1])
        self.source.sql(f"""ALTER TABLE second RENAME TO renamed;
            {LOAD}; DELETE FROM third; {ATTACH_THIRD}""")
        self.source.sql("VACUUM (FULL, FREEZE) readings, pg_inherits, pg_constraint")
        self.postgres("install", self.source)
        self.step("delete")
        self.restore_source()
        self.apply_remedy(self.task("delete", self.source, self.target, [1], 1))
        self.task("delete", self.source, self.target, [1])
        self.assertEqual(self.source.sql("TABLE readings"), [])

    @pytest.mark.long
    def test_the_audit_reports_the_rows_before_their_deletion_is_due(self) -> None:
        self.source = self.add_shard(SCHEMA, self.version)
        self.target = self.add_shard(SCHEMA, self.version)
        self.source.sql("INSERT INTO readings SELECT generate_series(1, 20), 2")
        self.write_tables(["readings"])
        self.install()
        self.start_ring()
        self.change("join", self.target)
        self.settle()
        self.source.sql(FORGET)
        self.expect(f"store_notice.*db1.*{NO_RECORD}")
        self.apply_remedy(self.health())
        self.source.sql(f"{DETACH_LATER}; {ATTACH_LATER}")
        self.expect("CRITICAL store_diverged.*db1.*partition public.second has rows")
        self.apply_remedy(self.health())
        self.finish_deletions()


@pytest.mark.long
class NewestAttachedPartitions(AttachedPartitions):
    version = NEWEST
