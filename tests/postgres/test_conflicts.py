"""Moves that meet other rows, transactions, migrations and tasks."""

from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager

from harness.pg_case import SEALED, PostgresCase
from harness.pg_server import Postgres
from harness.processes import wait_until

COPY_AGAIN = 65
GATE = '[[local]]\nname = "gate"'
# While `gate` has a row, a write waits in the check constraint, which even a mover runs.
SCHEMA = """CREATE TABLE gate ();
    GRANT SELECT ON gate TO PUBLIC;
    CREATE FUNCTION pass_gate() RETURNS bool LANGUAGE plpgsql AS 'BEGIN
        WHILE EXISTS (TABLE public.gate) LOOP PERFORM pg_sleep(0.01); END LOOP;
        RETURN true; END';
    CREATE TABLE items (tenant_id int NOT NULL, id int PRIMARY KEY, code int UNIQUE,
        CHECK (pass_gate()))"""
ITEMS = "SELECT id, code FROM items ORDER BY id"


class Conflicts(PostgresCase):
    """Row N starts in slot N on the source, and slot 0 moves."""

    def setUp(self) -> None:
        super().setUp()
        values = ", ".join(f"({self.tenant_in(n)}, {n}, {n})" for n in range(4))
        seed = f"INSERT INTO items VALUES {values}"
        self.source, self.target = self.start_pair(SCHEMA, ["items"], seed, GATE)

    def step(self, name: str, code: int = 0) -> str:
        return self.task(name, self.source, self.target, [0], code)

    def steps(self, names: str) -> None:
        for name in names.split():
            self.step(name)

    def test_a_move_waits_until_the_file_lists_each_constraint_without_the_tenant(
        self,
    ) -> None:
        listed = 'unique_per_shard = ["public.items_pkey"]'
        self.write_tables(["items"], f"{listed}\n{GATE}", confirms_uniques=False)
        refusal = self.step("copy", code=1)
        self.assertIn("items_code_key on public.items (code)", refusal)
        self.assertNotIn("items_pkey", refusal)
        self.write_tables(["items"], GATE)
        self.step("copy")

    @contextmanager
    def stalled(self, name: str, code: int = 0) -> Iterator[Future[str]]:
        """Holds a task at its first write to the target."""
        waiting = """SELECT pid FROM pg_stat_activity
            WHERE wait_event = 'PgSleep' AND datname = current_database()"""
        self.target.sql("INSERT INTO gate DEFAULT VALUES")
        with ThreadPoolExecutor() as pool:
            result = pool.submit(self.step, name, code)
            try:
                wait_until("the task's write", lambda: self.target.sql(waiting))
                yield result
            finally:
                self.target.sql("DELETE FROM gate")
            result.result()

    def test_another_tenants_key_stops_the_move_and_is_not_overwritten(self) -> None:
        self.move(self.source, self.target, [1])
        self.target.sql(f"INSERT INTO items VALUES ({self.tenant_in(1)}, 8, 9)")
        self.step("copy")
        self.source.sql("UPDATE items SET id = 8 WHERE id = 0")
        self.assertIn("items_pkey", self.step("catch_up", COPY_AGAIN))
        self.source.sql("UPDATE items SET id = 0, code = 9 WHERE id = 8")
        self.assertIn("items_code_key", self.step("copy", 1))
        self.source.sql("UPDATE items SET code = 0 WHERE id = 0")
        self.steps("copy catch_up fence activate")
        self.assertEqual(self.target.sql(ITEMS), [(0, 0), (1, 1), (8, 9)])

    def test_an_error_never_quotes_a_value(self) -> None:
        self.move(self.source, self.target, [1])
        self.source.sql("UPDATE items SET code = 7654321 WHERE id = 0")
        self.target.sql("UPDATE items SET code = 7654321")
        for body, sqlstate in [
            ("RETURN true", "23505"),
            ("RETURN false", "23514"),
            ("RETURN 'x7654321'::bool", "22P02"),
            ("RAISE check_violation USING MESSAGE = '7654321'", "23514"),
        ]:
            self.target.sql(f"""CREATE OR REPLACE FUNCTION pass_gate() RETURNS bool
                LANGUAGE plpgsql AS $$ BEGIN {body}; END $$""")
            error = self.step("copy", 1)
            self.assertIn(sqlstate, error)
            self.assertNotIn("7654321", error)

    def test_a_source_that_lost_its_fence_keeps_its_later_writes(self) -> None:
        self.steps("copy catch_up fence")
        self.source.sql("UPDATE annulus.slots SET state = 'serving'")
        self.source.sql("UPDATE items SET code = 7 WHERE id = 0")
        self.step("activate")
        self.assertIn("db1 may have writes to slot 0", self.step("delete", 1))
        self.assertIn((0, 7), self.source.sql(ITEMS))

    def test_a_session_that_turns_triggers_off_is_tracked_and_fenced(self) -> None:
        load = "SET session_replication_role = replica; UPDATE items SET code = 7 WHERE id = 0"
        self.steps("copy catch_up")
        self.source.sql(load)
        self.steps("fence activate")
        self.assertEqual(self.target.sql(ITEMS), [(0, 7)])
        with self.assertRaisesRegex(Exception, "not served here"):
            self.source.sql(load)

    def test_rows_follow_a_change_of_tenant(self) -> None:
        self.steps("copy catch_up")
        for row, slot in [(0, 2), (2, 0)]:
            change = "UPDATE items SET tenant_id = %s WHERE id = %s"
            self.source.sql(change, self.tenant_in(slot), row)
        self.steps("fence activate delete")
        self.assertEqual(self.target.sql(ITEMS), [(2, 2)])
        self.assertEqual(self.source.sql(ITEMS), [(0, 0), (1, 1), (3, 3)])

    def test_rows_that_no_move_brought_are_never_erased(self) -> None:
        self.target.tamper(f"INSERT INTO items VALUES ({self.tenant_in(0)}, 8, 8)")
        self.assertIn("has rows of slot 0", self.step("copy", 1))
        self.step("cancel")
        self.task("delete", self.target, self.source, [0])
        self.assertEqual(self.target.sql(ITEMS), [(8, 8)])
        self.assertEqual(self.target.sql("TABLE annulus.member"), [])

    def test_a_change_that_commits_during_a_replay_is_not_forgotten(self) -> None:
        self.step("copy")
        with self.source.connect() as late:
            late.execute("BEGIN; UPDATE items SET code = 7 WHERE id = 0")
            self.source.sql(f"INSERT INTO items VALUES ({self.tenant_in(0)}, 8, 8)")
            with self.stalled("catch_up"):
                late.execute("COMMIT")
        self.steps("fence activate")
        self.assertEqual(self.target.sql(ITEMS), [(0, 7), (8, 8)])

    def test_verification_finds_swapped_and_missing_values(self) -> None:
        self.source.sql(f"INSERT INTO items VALUES ({self.tenant_in(0)}, 8, 8)")
        erase = "UPDATE items SET code = NULL"
        for damage in [erase, f"{erase}; UPDATE items SET code = 8 - id"]:
            self.step("copy")
            self.target.tamper(damage)
            self.assertIn("public.items differs", self.step("catch_up", COPY_AGAIN))

    def test_a_fence_notices_migrations_that_bypassed_the_log(self) -> None:
        for migration in [
            "ALTER TABLE items ALTER code TYPE int USING code + 10",
            """ALTER TABLE items DISABLE TRIGGER annulus_update; UPDATE items SET code = -code;
                ALTER TABLE items ENABLE ALWAYS TRIGGER annulus_update""",
        ]:
            self.steps("copy catch_up")
            self.source.sql(migration)
            self.assertIn("public.items differs", self.step("fence", COPY_AGAIN))

    def test_a_migration_interrupts_a_copy_until_both_members_have_it(self) -> None:
        migration = "SET lock_timeout = '30s'; ALTER TABLE items ADD note int DEFAULT 5"
        with self.stalled("copy", 1) as copy:
            self.source.sql(migration)
        self.assertIn("gave way to a migration of public.items", copy.result())
        self.assertIn("note", self.step("copy", 1))
        self.target.sql(migration)
        self.steps("copy catch_up fence activate")
        self.assertEqual(self.target.sql("SELECT note FROM items"), [(5,)])

    def test_a_fence_that_fails_during_the_pause_lifts_itself(self) -> None:
        self.steps("copy catch_up")
        self.target.sql("ALTER TABLE annulus.slots ADD CHECK (completed_by IS NULL)")
        self.assertIn("completed_by", self.step("fence", 1))
        with self.source.entered(0) as db:
            self.assertEqual(db.execute(ITEMS).fetchone(), (0, 0))

    def test_a_task_ends_only_older_tasks_on_its_own_slots(self) -> None:
        with self.stalled("copy"):
            self.task("cancel", self.source, self.target, [1])
            old = {"generation": 0, "counter": 99}
            self.task("cancel", self.source, self.target, [0], 1, token=old)
        # Otherwise the next copy would have nothing left to write.
        self.step("cancel")
        with self.stalled("copy", 1):
            self.step("cancel")
            self.task("delete", self.target, self.source, [0])
        self.assertEqual(self.target.sql(ITEMS), [])

    def test_an_open_transaction_is_named_and_delays_only_its_fence(self) -> None:
        self.steps("copy catch_up")
        with self.source.entered(0) as db:
            db.execute("SET application_name = report; SELECT 'secret'")
            error = self.step("fence", 1)
            name = f"pid {db.info.backend_pid}, user app, application report, open for"
            self.assertIn(name, error)
            self.assertNotIn("secret", error)
            self.move(self.source, self.target, [1])
            self.steps("unfence cancel")

    def test_a_target_that_lost_the_last_changes_does_not_serve(self) -> None:
        self.steps("copy catch_up fence unfence")
        [(backup,)] = self.target.sql("SELECT max(completed_by) FROM annulus.slots")
        self.steps("catch_up fence")
        self.target.sql("UPDATE annulus.slots SET completed_by = %s", backup)
        self.assertIn("lost the move's last changes", self.step("activate", 1))
        with self.refused(SEALED):
            self.target.sql("SELECT annulus.enter(0)")

    def test_a_ring_that_routes_differently_is_refused(self) -> None:
        wrong = {
            "rf": 3,
            "slot_bits": 3,
            "hash": "xxh3-64",
            "seed": 1,
            "hash_tags": True,
        }
        for field, value in wrong.items():
            error = self.task(
                "copy", self.source, self.target, [0], 1, **{field: value}
            )
            self.assertIn(f"has {field.replace('_', ' ')} ", error)


class PreparedTransactions(PostgresCase):
    def test_a_prepared_transaction_is_named_and_its_write_moves(self) -> None:
        server = Postgres(self.processes, settings={"max_prepared_transactions": "1"})
        source, target = self.add_shard(SCHEMA, server), self.add_shard(SCHEMA)
        self.write_tables(["items"], GATE)
        self.install()
        self.bootstrap(source)
        source.sql(f"""BEGIN; INSERT INTO items VALUES ({self.tenant_in(0)}, 8, 8);
            PREPARE TRANSACTION 'order-8'""")
        self.assertIn(
            "prepared as 'order-8'", self.task("copy", source, target, [0], 1)
        )
        source.sql("COMMIT PREPARED 'order-8'")
        self.move(source, target, [0])
        self.assertEqual(target.sql(ITEMS), [(8, 8)])
