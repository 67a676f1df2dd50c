"""`annulus postgres grants`, `install`, `enforce` and `uninstall`."""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import psycopg
from harness.external_ring import RING
from harness.pg_case import MOVED, NOT_ENTERED, PostgresCase, Shard, rows
from harness.pg_server import ADMIN, APP, MOVER, NEWEST, Postgres
from harness.processes import wait_until
from pg_trap import patch

NOTES = "CREATE TABLE notes (tenant_id int, id int, PRIMARY KEY (tenant_id, id));"
SEED = "INSERT INTO notes VALUES (1, 1), (1, 2);"
PARTS = """
CREATE TABLE parts (LIKE notes INCLUDING ALL) PARTITION BY LIST (id);
CREATE TABLE middle PARTITION OF parts FOR VALUES IN (1) PARTITION BY LIST (tenant_id);
CREATE TABLE leaf PARTITION OF middle DEFAULT;
"""


class InstallTest(PostgresCase):
    def start(self, more: str = "", *tables: str) -> Shard:
        shard = self.add_shard(NOTES + SEED + more)
        self.write_tables(["notes", *tables])
        self.grant()
        return shard

    def visible(self, shard: Shard) -> list[int]:
        with shard.entered(self.slot(1)) as db:
            return [row[0] for row in rows(db, "SELECT id FROM notes ORDER BY id")]

    def test_uninstall_restores_the_dump_and_a_dry_run_prints_the_same_work(
        self,
    ) -> None:
        odd = """CREATE TABLE "a'""$$ $grants$\\" (LIKE notes INCLUDING ALL);"""
        forced = "ALTER TABLE notes FORCE ROW LEVEL SECURITY;"
        shard = self.start(PARTS + odd + forced, "parts", "a'\"$$ $grants$\\")
        commands, dumps = ["install", "enforce", "uninstall"], [shard.dump()]
        for command in commands:
            self.postgres(command, shard)
            self.assertNotRegex(
                self.postgres(command, shard), "adding|indexing|removing"
            )
            dumps.append(shard.dump())
        self.assertEqual(dumps[-1], dumps[0])
        for at, command in enumerate(commands):
            script = self.postgres(f"{command} --dry-run", shard)
            self.assertEqual(shard.dump(), dumps[at])
            shard.psql(script, MOVER)
            self.assertEqual(shard.dump(), dumps[at + 1])

    def test_writes_continue_while_install_waits_for_a_transaction(self) -> None:
        shard = self.start()
        with ThreadPoolExecutor() as pool, shard.connect(APP) as db:
            db.execute("BEGIN; INSERT INTO notes VALUES (1, 3)")
            install = pool.submit(self.postgres, "install", shard)
            waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
            wait_until("the installer", lambda: rows(db, waiting))
            shard.sql("INSERT INTO notes VALUES (1, 4)", user=APP)
            self.assertIn("another install", self.postgres("install", shard, code=3))
            db.execute("COMMIT")
            self.assertIn("waiting for a lock", install.result())
        self.assertEqual(self.visible(shard), [1, 2, 3, 4])

    def test_install_repairs_an_index_a_trigger_and_a_new_partition(self) -> None:
        shard = self.start(PARTS, "parts")
        self.install()
        for damage in [
            "UPDATE pg_index SET indisvalid = false WHERE indexrelid = 'notes_slot_idx'::regclass",
            "ALTER TABLE leaf DISABLE TRIGGER annulus_update",
            f"SET ROLE {MOVER}; CREATE TABLE later PARTITION OF parts DEFAULT",
        ]:
            shard.sql(damage)
            self.assertIn("postgres install", self.postgres("enforce", shard, code=3))
            self.install()
        self.assertEqual(shard.sql("SELECT 1 FROM pg_index WHERE NOT indisvalid"), [])

    def test_the_slot_function_cannot_change(self) -> None:
        shard = self.start()
        self.install()
        self.write_tables(["notes"], 'slot_function = "modulo"')
        self.assertIn("was installed with", self.postgres("install", shard, code=3))

    def test_a_later_table_needs_its_rows_in_served_slots(self) -> None:
        shard = self.start()
        self.install()
        self.bootstrap(shard, [self.slot(1)])
        misplaced = f"INSERT INTO more VALUES ({self.tenant_in(self.slot(1) ^ 1)})"
        shard.sql(f"CREATE TABLE more (tenant_id int PRIMARY KEY); {misplaced}")
        self.write_tables(["notes", "more"])
        self.grant()
        self.assertIn("does not serve", self.postgres("install", shard, code=3))
        shard.sql("DELETE FROM more")
        self.install()
        with self.refused(MOVED):
            shard.sql(misplaced)
        self.write_tables(["notes"], '[[reference]]\nname = "more"')
        self.install()
        shard.sql(f"SET annulus.every_shard = on; {misplaced}")

    def test_a_schema_dump_makes_a_new_shard_and_a_full_dump_a_replacement(
        self,
    ) -> None:
        first = self.start()
        self.install()
        self.bootstrap(first)
        second = self.add_shard("", NEWEST)
        second.psql(first.dump("--schema-only", "--no-owner"))
        with self.refused(MOVED):
            self.visible(second)
        self.install(enforce=False)
        with self.refused(MOVED):
            self.visible(second)
        self.move(first, second, [self.slot(1)])
        third = self.add_shard("", NEWEST)
        third.psql(second.dump())
        self.assertEqual(self.visible(third), [1, 2])
        with self.refused(MOVED):
            third.sql(f"SELECT annulus.enter({self.slot(1) ^ 1})")

    def test_enforce_never_widens_a_policy(self) -> None:
        policy = "CREATE POLICY mine ON notes USING (id = 2)"
        shard = self.start(policy)
        self.install(enforce=False)
        self.assertIn("not in effect", self.postgres("enforce", shard, code=3))
        shard.sql("ALTER TABLE notes ENABLE ROW LEVEL SECURITY")
        self.install()
        self.assertEqual(self.visible(shard), [2])
        shard.sql("DROP POLICY mine ON notes")
        self.postgres("uninstall", shard)
        self.install()
        self.assertEqual(self.visible(shard), [])
        shard.sql("ALTER TABLE notes DISABLE ROW LEVEL SECURITY")
        self.install()
        self.assertEqual(self.visible(shard), [1, 2])
        shard.sql(policy)
        self.assertEqual(self.visible(shard), [2])
        self.assertIn("row security stays on", self.postgres("uninstall", shard))
        self.assertEqual(shard.sql("SELECT id FROM notes", user=APP), [(2,)])

    def test_enforce_covers_the_owner_and_reports_what_remains(self) -> None:
        schema = f"""{NOTES} {SEED} ALTER TABLE notes OWNER TO {APP}, ADD body jsonb;
            CREATE INDEX by_body ON notes USING gin (body);
            CREATE VIEW open AS TABLE notes;
            CREATE VIEW covered WITH (security_invoker) AS TABLE notes;"""
        shard = self.add_shard(schema, Postgres(self.processes, NEWEST))
        self.write_tables(["notes"])
        self.install(enforce=False)
        report = self.postgres("enforce", shard)
        for remains in [f"role {ADMIN}", "view public.open", ": public.by_body"]:
            self.assertIn(remains, report)
        self.assertNotRegex(report, "covered|notes_pkey|notes_slot_idx")
        shard.sql("ALTER TABLE notes NO FORCE ROW LEVEL SECURITY")
        self.postgres("enforce", shard)
        for name in ["notes", "covered"]:
            with self.refused(NOT_ENTERED):
                shard.sql(f"TABLE {name}", user=APP)
        migration = "ALTER TABLE notes ADD FOREIGN KEY (tenant_id, id) REFERENCES notes"
        shard.sql(f"SELECT annulus.enter_all(); {migration}", user=APP)
        with self.refused("0A000"):
            shard.sql("COPY notes FROM STDIN", user=APP)
        self.postgres("uninstall", shard)
        self.assertEqual(len(shard.sql("TABLE notes", user=APP)), 2)

    def test_uninstall_keeps_moves_copies_and_the_users_objects(self) -> None:
        first, second = self.start_pair(NOTES, ["notes"], SEED)
        slots = [self.slot(1)]
        self.task("copy", first, second, slots)
        self.assertIn("is moving", self.postgres("uninstall", first, code=3))
        self.assertIn("is staged", self.postgres("uninstall", second, code=3))
        self.move(first, second, slots)
        self.assertIn("is retained", self.postgres("uninstall", second, first, code=3))
        self.task("delete", first, second, slots)
        second.sql("CREATE VIEW mine AS SELECT annulus.slot(1)")
        self.assertIn("public.mine", self.postgres("uninstall", second, code=3))
        second.sql("DROP VIEW mine")
        self.assertIn("still serves", self.postgres("uninstall", second, code=3))
        self.postgres("uninstall", first, second)
        self.assertEqual(len(second.sql("TABLE notes", user=APP)), 2)

    def test_a_database_with_rows_is_not_installed_beside_a_ring(self) -> None:
        first, second = self.start_pair(NOTES, ["notes"], SEED)
        self.move(first, second, [self.slot(1)])
        second.sql("DELETE FROM annulus.member")
        self.postgres("uninstall", second)
        self.assertIn("has rows", self.postgres("install", first, second, code=3))

    def test_every_unlisted_table_is_named_until_it_is_declared(self) -> None:
        names = [f"table_without_a_tenant_{number}" for number in range(60)]
        tables = "".join(f'CREATE TABLE {it} ("tenantId" int);' for it in names)
        shard = self.start(tables)
        said = self.postgres("install", shard)
        self.start_ring()
        self.expect("NOTICE store_notice.*db1: the tables file does not list")
        for output in said, self.health():
            self.assertCountEqual(re.findall(r"public\.(table\w+)", output), names)
        self.execute(self.command(f"check {RING} --strict"))

        shard.sql("CREATE TABLE outbox (tenant_id int)")
        self.assertIn("[[local]]", self.postgres("install", shard, code=3))
        self.expect("does not list public.outbox, .*Moves wait")
        local = "".join(f'[[local]]\nname = "{it}"\n' for it in [*names, "outbox"])
        self.write_tables(["notes"], local)
        self.assertNotIn("does not list", self.postgres("install", shard))
        self.mover.kill()
        self.start_mover()
        wait_until("a clean audit", lambda: "store_" not in self.health())

    def test_a_sharded_table_cannot_point_to_a_local_one(self) -> None:
        shard = self.start(
            "CREATE TABLE jobs (id int PRIMARY KEY); ALTER TABLE notes ADD job int REFERENCES jobs"
        )
        self.write_tables(["notes"], '[[local]]\nname = "jobs"')
        self.assertIn("would stay behind", self.postgres("install", shard, code=3))

    def test_only_a_role_that_reads_every_row_reads_the_logged_keys(self) -> None:
        schema = f"""{NOTES} {SEED} CREATE TABLE secrets (LIKE notes INCLUDING ALL);
            CREATE ROLE readers; CREATE USER reader IN ROLE readers;
            CREATE USER backup BYPASSRLS; CREATE USER partial BYPASSRLS;
            CREATE USER analyst IN ROLE pg_read_all_data; CREATE USER stranger;
            ALTER DEFAULT PRIVILEGES FOR ROLE {MOVER} GRANT SELECT ON TABLES TO stranger;
            GRANT SELECT ON notes, secrets TO readers, backup;
            GRANT SELECT ON notes TO partial;"""
        shard = self.add_shard(schema, Postgres(self.processes))
        self.write_tables(["notes", "secrets"])

        def readers() -> set[str]:
            found = set()
            shard.sql(
                "INSERT INTO annulus.changes VALUES (0, DEFAULT, 'secrets', '{key}')"
            )
            for user in [APP, "reader", "backup", "partial", "analyst", "stranger"]:
                with suppress(psycopg.errors.InsufficientPrivilege):
                    if shard.sql("TABLE annulus.changes", user=user):
                        found.add(user)
            return found

        for _ in ["before enforcement", "after it"]:
            self.install()
            self.assertEqual(readers(), {APP, "reader", "backup", "analyst"})
        shard.sql("""REVOKE readers FROM reader; GRANT SELECT ON secrets TO partial;
            CREATE POLICY own ON secrets USING (id = 1)""")
        self.assertEqual(readers(), {APP, "backup", "analyst"})
        self.start_ring()
        self.expect(f"NOTICE store_notice.*role {APP} cannot read every")
        self.expect("NOTICE store_notice.*role partial can read every")
        self.expect("NOTICE store_notice.*hides sharded rows from analyst")
        self.install()
        self.assertEqual(readers(), {"backup", "partial"})

    def test_a_newer_guard_is_not_replaced(self) -> None:
        shard = self.start()
        self.install()
        patch(shard, "annulus.admit", "Guard version ", "Guard version 9")
        self.assertIn("newer release", self.postgres("install", shard, code=3))
