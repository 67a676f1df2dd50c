"""`prepare` makes a shard of an empty database, and `migrate` changes all shards."""

import os
import re
from unittest.mock import patch

from harness.external_ring import RING
from harness.pg_case import NOT_ENTERED, TABLES
from harness.pg_server import APP, MOVER, NEWEST, OLDEST, Postgres
from harness.processes import wait_until
from owned_case import FIXES, REFUSED, OwnedCase

SCHEMA = """
CREATE TABLE plans (id serial PRIMARY KEY, added timestamptz DEFAULT '2020-01-01');
CREATE SEQUENCE unowned START 5;
SELECT nextval('unowned');
CREATE TABLE jobs (id serial PRIMARY KEY);
CREATE TABLE orgs (id bigserial PRIMARY KEY, plan int REFERENCES plans);
CREATE TABLE posts (id serial PRIMARY KEY, org_id bigint NOT NULL REFERENCES orgs);
INSERT INTO plans DEFAULT VALUES; INSERT INTO jobs DEFAULT VALUES;
INSERT INTO orgs (plan) SELECT 1 FROM generate_series(1, 20);
INSERT INTO posts (org_id) SELECT id FROM orgs;
"""
MIGRATION = """
CREATE TABLE boards (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, org_id bigint NOT NULL REFERENCES orgs);
INSERT INTO boards (org_id) SELECT id FROM orgs;
ALTER TABLE posts ADD board_id bigint;
UPDATE posts p SET board_id = (SELECT id FROM boards WHERE org_id = p.org_id);
ALTER TABLE posts ALTER board_id SET NOT NULL, ADD FOREIGN KEY (board_id) REFERENCES boards;
"""
UNDEFINED_COLUMN = "42703"
PSQL = ["--", "psql", "-Xq", "-vON_ERROR_STOP=1", "-c"]


class ShardsCase(OwnedCase):
    def setUp(self) -> None:
        super().setUp()
        self.first = self.database_with(SCHEMA)
        self.init(self.first, "orgs.id")
        self.install()
        self.start_ring()

    def paused(self) -> object:
        return self.annulus(f"status {RING}")["rings"][0].get("paused")


class Prepare(ShardsCase):
    def test_a_prepared_shard_has_the_shared_rows_and_its_own_ids(self) -> None:
        second = self.database_with(on=OLDEST)
        self.assertIn("would copy", self.prepare(second, "--dry-run"))
        self.assertEqual(second.sql("SELECT to_regnamespace('annulus')"), [(None,)])
        for _ in range(2):
            self.assertIn("prepared", self.prepare(second))
        counts = [f"(SELECT count(*) FROM {it})" for it in ("plans", "jobs", "orgs")]
        self.assertEqual(second.sql(f"SELECT {', '.join(counts)}"), [(1, 0, 0)])
        issued = second.sql("SELECT nextval('plans_id_seq'), nextval('unowned')")
        self.assertEqual(issued, [(2, 6)])
        self.assertEqual(second.sql("SELECT annulus.enter_all()"), [([],)])
        with self.refused(NOT_ENTERED):
            second.sql("TABLE orgs", user=APP)
        self.join(second)
        [(last,)] = self.first.sql(
            "SELECT max(max_value) FROM pg_sequences WHERE sequencename = 'posts_id_seq'"
        )
        self.assertGreater(second.sql("SELECT nextval('posts_id_seq')"), [(last,)])
        self.assertIn("is the shard db2", self.prepare(second, code=REFUSED))

    def test_a_failed_copy_leaves_no_table_and_can_be_repeated(self) -> None:
        second = self.database_with("CREATE TYPE posts AS ()", NEWEST)
        self.assertIn("psql failed", self.prepare(second, code=REFUSED))
        second.sql("DROP TYPE posts")
        broken = self.directory / "pg_dump"
        broken.write_text("#!/bin/sh\necho 'CREATE TABLE half ();'; exit 1\n")
        broken.chmod(0o755)
        with patch.dict(os.environ, PATH=f"{self.directory}:{os.environ['PATH']}"):
            self.assertIn("pg_dump failed", self.prepare(second, code=REFUSED))
        self.assertEqual(
            second.sql("SELECT 1 FROM pg_tables WHERE schemaname = 'public'"), []
        )
        self.prepare(second)

    def test_a_copy_from_before_a_migration_is_refused(self) -> None:
        second = self.database_with()
        self.prepare(second)
        self.annulus(f"node forget {RING} {second.name}")
        self.on_ring("migrate", "--", "false", code=1)
        self.assertIn("has not finished", self.prepare(second, code=REFUSED))
        self.on_ring("migrate", *PSQL, "INSERT INTO plans DEFAULT VALUES")
        report = self.prepare(second, code=REFUSED)
        self.assertIn("public.plans has 1 row(s) here, but 2", report)
        with self.first.connect() as migration:
            migration.execute("SELECT pg_advisory_lock(1095650901, -2)")
            self.assertIn("another migrate", self.prepare(second, code=REFUSED))

    def test_a_database_in_use_is_refused_unchanged(self) -> None:
        for schema, error in [("CREATE TABLE t ()", "but not"), (SCHEMA, "has rows")]:
            other = self.database_with(schema)
            before = other.dump()
            self.assertIn(error, self.prepare(other, code=REFUSED))
            self.assertEqual(other.dump(), before)

    def test_the_movers_role_is_created_but_the_applications_is_asked_for(self) -> None:
        second = self.add_shard("", Postgres(self.processes, NEWEST))
        second.sql(f"DROP ROLE {MOVER}, {APP}")
        self.assertIn(f'CREATE ROLE "{APP}"', self.prepare(second, code=REFUSED))
        second.sql(f"CREATE ROLE {APP}")
        with patch.dict(os.environ, PGPASSWORD="secret"):
            self.prepare(second)
        [(stored,)] = second.sql(
            "SELECT rolpassword FROM pg_authid WHERE rolname = %s", MOVER
        )
        self.assertTrue(stored.startswith("SCRAM"))


class Migrate(ShardsCase):
    def setUp(self) -> None:
        super().setUp()
        self.second = self.database_with(on=NEWEST)
        self.prepare(self.second)
        self.join(self.second)

    def test_a_new_table_with_a_backfill_and_a_foreign_key_moves_afterward(
        self,
    ) -> None:
        third = self.database_with(on=OLDEST)
        self.prepare(third, "--from", self.first.address)
        self.list_table("table", "boards", "org_id")
        refusal = self.on_ring("migrate", *PSQL, MIGRATION, code=REFUSED)
        self.assertIn(f"{self.first.address} has 2", refusal)
        self.assertFalse(self.paused())
        self.annulus(f"ring discard-retained {RING}")
        wait_until("the deletions", lambda: not self.moves())
        self.on_ring("migrate", "--dry-run", *PSQL, MIGRATION)
        for shard in self.shards.values():
            self.assertEqual(shard.sql("SELECT to_regclass('boards')"), [(None,)])

        report = self.on_ring("migrate", *PSQL, MIGRATION, code=REFUSED)
        self.assertRegex(report, r"(?s)your decision \(1\).*boards.id has values that")
        self.assertFalse((self.directory / FIXES).exists())
        self.assertTrue(self.paused())
        [renumbering] = re.findall(r"you can run `(DO .*?;)`", report)
        self.second.psql(renumbering, user=APP)
        skips = [f"--skip={it.address}" for it in self.shards.values()]
        self.on_ring("migrate", *skips, *PSQL, MIGRATION)
        self.assertFalse(self.paused())
        with self.refused(NOT_ENTERED):
            third.sql("TABLE boards", user=APP)
        self.join(third)
        for shard in self.first, self.second:
            self.change("drain", shard)
            self.settle()
        before = third.sql("SELECT * FROM boards ORDER BY id")
        self.second.psql(renumbering, user=APP)
        third.psql(renumbering, user=APP)
        self.assertEqual(third.sql("SELECT * FROM boards ORDER BY id"), before)
        linked = "SELECT count(*) FROM posts p JOIN boards b ON (b.id, b.org_id) = (board_id, p.org_id)"
        self.assertEqual(third.sql(linked), [(20,)])

    def test_renumbering_needs_no_second_run_if_it_is_allowed(self) -> None:
        self.list_table("table", "boards", "org_id")
        for child in "settings", "items":
            self.list_table("table", child, "org_id")
        self.finish_deletions()
        children = """CREATE TABLE settings (board bigint PRIMARY KEY REFERENCES boards);
            CREATE TABLE items (board bigint PRIMARY KEY REFERENCES settings);
            INSERT INTO settings SELECT id FROM boards; INSERT INTO items TABLE settings"""
        flags = ["--renumber", "--add-columns"]
        self.on_ring("migrate", *flags, *PSQL, MIGRATION + children)
        linked = (
            "SELECT board FROM items JOIN posts USING (org_id) WHERE board = board_id"
        )
        self.assertEqual(len({*self.first.sql(linked), *self.second.sql(linked)}), 20)
        idle = (
            "SELECT FROM pg_trigger WHERE tgname = 'fill_tenant' AND tgenabled <> 'O'"
        )
        self.assertEqual(self.second.sql(idle), [])

    def test_a_new_serial_column_is_renumbered_only_by_the_user(self) -> None:
        self.finish_deletions()
        add = "ALTER TABLE posts ADD number serial UNIQUE"
        report = self.on_ring("migrate", "--renumber", *PSQL, add, code=REFUSED)
        self.assertRegex(report, r"(?s)your decision \(1\).*posts.number has values")
        self.second.psql(re.findall(r"you can run `(.*)`", report)[0], user=APP)
        self.on_ring("migrate", "--", "true")
        numbers = "SELECT number FROM posts"
        self.assertEqual(len({*self.first.sql(numbers), *self.second.sql(numbers)}), 20)

    def test_shared_rows_must_get_the_same_ids_on_every_shard(self) -> None:
        run = ["--with-old-rows", *PSQL]
        self.on_ring("migrate", *run, "INSERT INTO plans DEFAULT VALUES")
        # As after an attempt that was rolled back there.
        self.second.sql("SELECT nextval('plans_id_seq')")
        report = self.on_ring(
            "migrate", *run, "INSERT INTO plans DEFAULT VALUES", code=REFUSED
        )
        self.assertIn("public.plans has other rows here", report)
        self.assertTrue(self.paused())
        self.assertIn(
            "the earlier run", self.on_ring("migrate", "--", "true", code=REFUSED)
        )
        self.second.sql(
            """SET annulus.every_shard = on;
            UPDATE plans SET id = 3 WHERE id = 4; ALTER TABLE plans ADD extra int"""
        )
        self.assertIn("extra integer", self.on_ring("migrate", *run, "", code=REFUSED))
        tables = self.directory / TABLES
        tables.write_text(f'allow_differences = ["plans"]\n{tables.read_text()}')
        self.on_ring("migrate", *run, "")
        self.assertFalse(self.paused())

    def test_a_ring_that_changes_during_the_run_stops_it(self) -> None:
        declare = f"node add {RING} late --zone z1 --address 127.0.0.1:1"
        for change, error in [
            (f"ring resume {RING}", "was resumed"),
            (declare, "became a node"),
        ]:
            program = [self.binary, "--endpoints", self.endpoints, *change.split()]
            report = self.on_ring("migrate", "--with-old-rows", "--", *program, code=1)
            self.assertIn(error, report)
            self.assertIn(f"add --skip {self.first.address}.", report)
            self.assertTrue(self.paused())

    def test_a_run_continues_after_fixes_that_reached_only_one_shard(self) -> None:
        self.list_table("table", "likes", "org_id")
        self.finish_deletions()
        for shard in self.shards.values():
            likes = "CREATE TABLE likes (post int PRIMARY KEY REFERENCES posts)"
            shard.sql(f"SELECT annulus.enter_all(); {likes}", user=APP)
        self.assertIn("--add-columns", self.on_ring("migrate", "--", "true", code=3))
        with self.refused(UNDEFINED_COLUMN):
            self.first.sql("SELECT org_id FROM likes")
        self.postgres("install", self.first, code=REFUSED)
        self.run_fixes(self.first)
        self.on_ring("migrate", "--add-columns", "--", "true")
        with self.refused(NOT_ENTERED):
            self.second.sql("SELECT org_id FROM likes", user=APP)

    def test_a_failure_names_the_finished_shards_and_keeps_the_moves_held(self) -> None:
        add = ["--with-old-rows", *PSQL, "ALTER TABLE posts ADD title text"]
        self.second.sql("ALTER TABLE posts ADD title int")
        report = self.on_ring("migrate", *add, code=1)
        self.assertIn(f"psql failed on {self.second.address}", report)
        self.assertIn(f"add --skip {self.first.address}.", report)
        self.assertTrue(self.paused())
        report = self.on_ring("migrate", "--with-old-rows", "--", "true", code=REFUSED)
        self.assertIn("the schemas differ", report)
        self.second.sql("ALTER TABLE posts DROP title")
        self.on_ring("migrate", "--skip", self.first.address, *add)
        self.assertFalse(self.paused())

    def test_a_url_reaches_each_shard_and_another_pause_stays(self) -> None:
        self.annulus(f"ring pause {RING} --reason incident")
        url = f"postgres://{{host}}:{{port}}/{self.database}?options={{options}}"
        count = [
            "env",
            "-u",
            "PGOPTIONS",
            "psql",
            "-XAt",
            url,
            "-c",
            "SELECT 'rows', count(*) FROM orgs",
        ]
        lines = self.on_ring("migrate", "--with-old-rows", "--", *count).splitlines()
        counts = [int(it[5:]) for it in lines if it.startswith("rows|")]
        self.assertEqual((len(counts), sum(counts)), (2, 20))
        self.assertEqual(self.paused(), "incident")
        alone = f"migrate --shard {self.first.address} -- true"
        self.assertIn(f"--ring {RING}", self.postgres(alone, code=REFUSED))
