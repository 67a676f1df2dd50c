"""Rows that a plain copy would change, reject or miss either move, or are refused with the fix."""

from harness.pg_case import OLD_SNAPSHOT, PostgresCase, Shard, rows
from harness.pg_server import APP, NEWEST, OLDEST

COPY_AGAIN = 65
MODULO = 'slot_function = "modulo"'
KEY = "tenant_id int NOT NULL, id int PRIMARY KEY"
SLUG = "CREATE OR REPLACE FUNCTION slug(title text) RETURNS text IMMUTABLE RETURN "


class AwkwardRows(PostgresCase):
    """Tenant 0 moves."""

    def start(
        self,
        schema: str,
        seed: str,
        *tables: str,
        encoding: str = "UTF8",
        target: int = NEWEST,
    ) -> None:
        self.source = self.add_shard(
            f"{schema}; {seed}", OLDEST if target == NEWEST else NEWEST, encoding
        )
        self.target = self.add_shard(schema, target, encoding)
        self.write_tables(tables or ["t"], MODULO)
        self.install()
        self.bootstrap(self.source)

    def step(self, name: str, code: int = 0) -> str:
        return self.task(name, self.source, self.target, [0], code)

    def steps(self, names: str) -> None:
        for name in names.split():
            self.step(name)

    def migrate(self, statement: str) -> None:
        for shard in self.shards.values():
            shard.sql(statement)

    def move_bytes(self, encoding: str, text: str) -> None:
        """`text` is an SQL string, which arrives in the first copy and in a logged key."""
        self.start(
            "CREATE TABLE t (tenant_id int NOT NULL, name text PRIMARY KEY)",
            f"INSERT INTO t VALUES (0, {text}), (0, {text} || 'gone')",
            encoding=encoding,
        )
        self.steps("copy catch_up")
        self.source.sql(f"UPDATE t SET name = {text} || 'new' WHERE name LIKE '%gone'")
        self.steps("fence activate")
        stored = f"SELECT convert_to(name, '{encoding}') FROM t ORDER BY 1"
        self.assertEqual(len(found := self.target.sql(stored)), 2)
        self.assertEqual(found, self.source.sql(stored))

    def test_a_character_with_two_codes_keeps_its_bytes(self) -> None:
        self.move_bytes("EUC_JP", r"E'\xad\xf0'")

    def test_bytes_that_are_not_text_move(self) -> None:
        self.move_bytes("SQL_ASCII", r"E'\xff\x81'")

    def test_a_snapshot_from_before_a_new_primary_key_cannot_write_unnoticed(
        self,
    ) -> None:
        self.start(f"CREATE TABLE t ({KEY})", "INSERT INTO t VALUES (0, 1)")
        self.step("copy")
        with self.source.connect() as early, self.source.connect() as late:
            for db in early, late:
                db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            self.migrate(
                "ALTER TABLE t DROP CONSTRAINT t_pkey, ADD PRIMARY KEY (tenant_id, id)"
            )
            early.execute("INSERT INTO t VALUES (0, 2)")
            self.assertIn("open transaction", self.step("catch_up", 1))
            early.execute("COMMIT")
            self.step("catch_up", COPY_AGAIN)
            self.steps("copy catch_up")
            with self.refused(OLD_SNAPSHOT):
                late.execute("INSERT INTO t VALUES (0, 3)")
        self.steps("fence activate")
        self.assertEqual(self.target.sql("SELECT id FROM t ORDER BY id"), [(1,), (2,)])

    def test_xml_keeps_its_text(self) -> None:
        document = """E'<?xml version="1.0" encoding="ISO-8859-1"?>\\n\\n<é/>'::xml"""
        insert = f"INSERT INTO t SELECT 0, {{}}, x, x, ARRAY[x] FROM (SELECT {document}) v(x)"
        self.start(
            f"CREATE DOMAIN page AS xml; CREATE TABLE t ({KEY}, x xml, p page, a xml[])",
            insert.format(1),
        )
        self.steps("copy catch_up")
        self.source.sql(insert.format(2))
        self.steps("fence activate")
        texts = "SELECT x::text, p::text, a[1]::text FROM t"
        self.assertEqual(len(found := self.target.sql(texts)), 2)
        self.assertEqual(found, self.source.sql(texts))

    def test_a_generated_column_is_recomputed_on_a_newer_version(self) -> None:
        vector = "tsvector GENERATED ALWAYS AS (to_tsvector('english', title)) STORED"
        self.start(
            f"CREATE TABLE t ({KEY}, title text, words {vector})",
            "INSERT INTO t VALUES (0, 1, 'added evening universities')",
        )
        self.move(self.source, self.target, [0])
        self.assertNotEqual(self.target.sql("TABLE t"), self.source.sql("TABLE t"))
        self.assertEqual(
            self.target.sql(
                "SELECT id FROM t WHERE words @@ to_tsquery('english', 'added')"
            ),
            [(1,)],
        )

    def test_a_generated_key_that_differs_is_named_and_not_copied_again(self) -> None:
        slug = "text GENERATED ALWAYS AS (slug(title)) STORED PRIMARY KEY"
        self.start(
            f"{SLUG} title; CREATE TABLE t (tenant_id int NOT NULL, title text, slug {slug})",
            "INSERT INTO t VALUES (0, 'A')",
        )
        self.migrate(f"{SLUG} lower(title)")
        self.step("copy")
        self.assertIn("other values in (slug)", self.step("catch_up", 1))
        self.source.sql("UPDATE t SET title = title")
        self.steps("catch_up fence activate")
        self.assertEqual(self.target.sql("SELECT slug FROM t"), [("a",)])

    def test_rows_that_a_constraint_exempts_are_refused_before_any_copy(self) -> None:
        self.start(
            f"CREATE TABLE t ({KEY}, n int)",
            "INSERT INTO t VALUES (0, 1, 0), (1, 2, 1)",
        )
        self.migrate("ALTER TABLE t ADD CONSTRAINT fine CHECK (n >= 0) NOT VALID")
        self.migrate("ALTER TABLE t ADD CONSTRAINT positive CHECK (n > 0) NOT VALID")
        for output in (
            self.postgres("install", self.source, code=3),
            self.step("copy", 1),
        ):
            self.assertIn("violate constraint positive", output)
            self.assertNotIn("fine", output)
        self.move(self.source, self.target, [1])
        self.source.sql("UPDATE t SET n = 1 WHERE id = 1")
        self.move(self.source, self.target, [0])

    def test_a_domain_and_not_null_can_exempt_rows_too(self) -> None:
        self.start(
            f"CREATE DOMAIN size AS int; CREATE TABLE t ({KEY}, n int, s size)",
            "INSERT INTO t VALUES (0, 1, NULL, 0)",
            target=OLDEST,
        )
        self.source.sql("""ALTER DOMAIN size ADD CONSTRAINT large CHECK (VALUE > 0) NOT VALID;
            ALTER TABLE t ADD CONSTRAINT given NOT NULL n NOT VALID,
                ADD CONSTRAINT wish CHECK (id > 5) NOT ENFORCED""")
        output = self.postgres("install", self.source, code=3)
        self.assertRegex(output, "(?s)constraint given.*constraint large of the domain")
        self.assertNotIn("wish", output)

    def test_a_check_whose_function_changed_stops_the_second_copy_early(self) -> None:
        self.start(
            f"{SLUG} title; CREATE TABLE t ({KEY}, title text CHECK (public.slug(title) = title))",
            "INSERT INTO t VALUES (0, 1, 'A')",
        )
        self.migrate(f"{SLUG} lower(title)")
        self.assertIn("23514", self.step("copy", 1))
        self.assertIn("correct those rows", self.step("copy", 1))

    def test_a_foreign_key_that_row_security_validated_is_checked_again(self) -> None:
        self.start(
            f"""CREATE TABLE t ({KEY}, parent int, UNIQUE (tenant_id, id))""",
            "INSERT INTO t VALUES (0, 1, NULL), (1, 2, 1), (2, 3, NULL)",
        )
        keys = """ALTER TABLE t ADD FOREIGN KEY (parent) REFERENCES t,
            ADD CONSTRAINT proof FOREIGN KEY (tenant_id, parent) REFERENCES t (tenant_id, id)"""
        self.target.sql(keys)
        with self.source.connect() as db, db.transaction():
            # The mover's membership in this role would outlast the test.
            db.execute(
                f"ALTER TABLE t OWNER TO {APP}; SET LOCAL ROLE {APP}; SELECT annulus.enter(2); {keys}"
            )
            db.execute("RESET ROLE; ALTER TABLE t OWNER TO annulus_mover")
        for output in (
            self.postgres("install", self.source, code=3),
            self.step("copy", 1),
        ):
            self.assertIn("row security hid them when proof was validated", output)
        self.source.sql("UPDATE t SET parent = NULL")
        self.move(self.source, self.target, [0])

    def test_a_table_is_analyzed_only_if_the_planner_misjudges_a_moved_tenant(
        self,
    ) -> None:
        fill = "INSERT INTO {} SELECT {}, n FROM generate_series(1, 4000) n"
        # Only the mover may update the statistics.
        body = f"({KEY}) WITH (autovacuum_enabled = off)"
        self.start(
            f"CREATE TABLE few {body}; CREATE TABLE many {body}",
            f"{fill.format('few', 'sign(n / 200)')}; {fill.format('many', 'sign(n / 30) * (4 * (n / 30) + 1)')}",
            "few",
            "many",
        )
        self.move(self.source, self.target, [1])
        self.move(self.source, self.target, [0])

        def estimate(shard: Shard, table: str) -> int:
            with shard.connect() as db:
                query = f"EXPLAIN (FORMAT JSON) SELECT FROM {table} WHERE tenant_id = 0"
                return int(rows(db, query)[0][0][0]["Plan"]["Plan Rows"])

        self.assertEqual(estimate(self.target, "few"), 199)
        sizes = "SELECT reltuples FROM pg_class WHERE relname = 'many'"
        self.assertEqual(self.target.sql(sizes), [(4000 - 29,)])
