"""Unsafe schemas are refused, with every problem at once and fixes that run as printed."""

import subprocess

from harness.pg_case import PostgresCase, Shard
from harness.pg_server import ADMIN, NEWEST, OLDEST, programs

REFUSED = 3
COLUMNS = "id int PRIMARY KEY, tenant_id int NOT NULL"
# Creates a table that only a check in the pause can see.
CREATE_AT_FENCE = """
CREATE FUNCTION create_late() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER
    AS 'BEGIN CREATE TABLE public.late (note int); RETURN NEW; END';
CREATE TRIGGER create_late BEFORE UPDATE ON annulus.slots
    FOR EACH ROW WHEN (NEW.state = 'fenced') EXECUTE FUNCTION create_late();
"""
SERIAL = "CREATE TABLE t (id bigserial PRIMARY KEY, tenant_id int NOT NULL);"
INSERT = "INSERT INTO t (tenant_id) SELECT generate_series(1, 100) RETURNING id"

UNSUPPORTED = f"""
CREATE EXTENSION citext;
CREATE DOMAIN blob AS oid;
CREATE TABLE keyless (tenant_id int NOT NULL);
CREATE TABLE tenantless (id int PRIMARY KEY);
CREATE TABLE padded (tenant_id char(4) PRIMARY KEY);
CREATE TABLE caseless (tenant_id citext PRIMARY KEY);
CREATE TABLE files ({COLUMNS}, parts blob[]);
CREATE TABLE ranks ({COLUMNS}, place int UNIQUE DEFERRABLE);
CREATE TABLE heir () INHERITS (ranks);
CREATE TABLE forgotten ({COLUMNS});
CREATE TABLE notes (id int PRIMARY KEY, file int REFERENCES files);
CREATE TABLE links ({COLUMNS}, note int REFERENCES notes);
CREATE TABLE firms (tenant_id int PRIMARY KEY, owner int REFERENCES firms);
"""
FIXABLE = f"""
-- A real nondeterministic collation needs ICU, which some builds lack.
CREATE COLLATION loose FROM "C";
UPDATE pg_collation SET collisdeterministic = false WHERE collname = 'loose';
CREATE TABLE "My Posts" ({COLUMNS});
CREATE TABLE replies ({COLUMNS}, post int REFERENCES "My Posts" ON DELETE CASCADE,
    parent int REFERENCES replies);
CREATE UNLOGGED TABLE cache (id int PRIMARY KEY, tenant_id text COLLATE loose);
CREATE TRIGGER quiet BEFORE UPDATE ON cache FOR EACH ROW
    EXECUTE FUNCTION suppress_redundant_updates_trigger();
CREATE RULE keep AS ON DELETE TO cache DO INSTEAD NOTHING;
ALTER TABLE cache ENABLE ALWAYS TRIGGER quiet, ENABLE REPLICA RULE keep;
INSERT INTO "My Posts" VALUES (1, 1);
INSERT INTO replies VALUES (1, 1, 1);
"""
RICH = """
CREATE TYPE mood AS ENUM ('low', 'high');
CREATE TYPE pair AS (moods mood[], span int4range);
CREATE DOMAIN positive AS int NOT NULL CHECK (VALUE > 0);
CREATE TABLE t (
    old int, tenant_id positive, id int, price numeric(8, 2), p pair, name text COLLATE "C",
    state varchar(9) CHECK (state IN ('new', 'done')),
    twice int GENERATED ALWAYS AS (id * 2) STORED,
    CHECK (id BETWEEN 0 AND 99 AND price > 0),
    PRIMARY KEY (tenant_id, id), UNIQUE (tenant_id, price) DEFERRABLE);
ALTER TABLE t DROP old;
CREATE UNIQUE INDEX ON t (lower(name)) WHERE state IN ('new', 'done');
CREATE TABLE events (
    tenant_id int, id int, at timestamptz, PRIMARY KEY (tenant_id, at),
    FOREIGN KEY (tenant_id, id) REFERENCES t) PARTITION BY RANGE (at);
CREATE TABLE early PARTITION OF events FOR VALUES FROM (MINVALUE) TO ('2020-01-01Z');
"""


class Requirements(PostgresCase):
    def refusal(self, *expected: str, on: tuple[Shard, ...] = ()) -> str:
        output = self.postgres("install", *(on or self.shards.values()), code=REFUSED)
        for text in expected:
            self.assertIn(text, output)
        return output

    def prepare(self, schemas: list[str], *tables: str, more: str = "") -> list[Shard]:
        for schema in schemas:
            self.add_shard(schema, NEWEST if self.shards else OLDEST)
        self.write_tables(tables, more)
        self.grant()
        return list(self.shards.values())

    def test_every_problem_is_reported_at_once_and_nothing_is_installed(self) -> None:
        expected = {
            "keyless": "public.keyless has no primary key",
            "tenantless": "public.tenantless has no column tenant_id",
            "padded": "has type character(4)",
            "caseless": "has type public.citext",
            "files": "public.files.parts holds values of type oid",
            "ranks": "ranks_place_key on public.ranks is deferrable",
            "links": "from public.links to public.notes, whose rows would stay",
            "firms": "firms_owner_fkey on public.firms can point to another tenant",
        }
        [shard] = self.prepare([UNSUPPORTED], *expected)
        self.write_tables([*expected, "Typo"])
        self.refusal(
            *expected.values(),
            'public."Typo" does not exist',
            "public.heir inherits from public.ranks",
            "public.forgotten has the tenant column tenant_id but is not listed",
            "from public.notes, whose rows would stay behind, to public.files",
        )
        self.assertEqual(shard.sql("SELECT to_regclass('annulus.slots')"), [(None,)])

    def test_the_printed_sql_fixes_a_schema_and_keeps_its_cascades(self) -> None:
        [shard] = self.prepare([FIXABLE], "My Posts", "replies", "cache")
        expected = ["allows NULL", "nondeterministic", "unlogged", "trigger quiet"]
        report = self.refusal(*expected, "rule keep", "replies_post_fkey")
        self.apply_fixes(report)
        self.accept_effects(report)
        self.install(enforce=False)
        with self.refused("23503"):
            shard.sql("INSERT INTO replies VALUES (2, 2, 1)")
        shard.sql('DELETE FROM "My Posts"')
        self.assertEqual(shard.sql("TABLE replies"), [])

    def test_a_dump_on_a_newer_version_equals_its_original(self) -> None:
        first, second = self.add_shard(RICH), self.add_shard("", NEWEST)
        old, new = (
            f"postgres://{ADMIN}@{at.address}/{self.database}" for at in (first, second)
        )
        dump = self.execute([f"{programs(NEWEST)}/pg_dump", "--schema-only", old])
        psql = [f"{programs(NEWEST)}/psql", "-Xq", "-vON_ERROR_STOP=1", new]
        subprocess.check_output(psql, input=dump, text=True)
        first.sql("ALTER TABLE t ADD a int, ADD b int DEFAULT 1")
        second.sql("ALTER TABLE t ADD b int, ADD a int; CREATE INDEX ON t (a)")
        first.sql("INSERT INTO t (tenant_id, id, a, b) VALUES (1, 1, 2, 3)")
        self.write_tables(["t", "events"])
        self.install()
        self.bootstrap(first)
        self.move(first, second, [self.slot(1)])
        self.assertEqual(second.sql("SELECT a, b FROM t"), [(2, 3)])

    def test_each_difference_between_schemas_is_named(self) -> None:
        changes = [
            ("'high'", "'tall'", "type public.mood"),
            ("VALUE > 0", "VALUE > 1", "type public.positive"),
            ("int4range", "int8range", "type public.pair"),
            ("(8, 2)", "(8, 1)", "column price"),
            (' COLLATE "C"', "", "column name"),
            ("id * 2", "id * 3", "column twice"),
            ("AND 99", "AND 98", "id <= 98"),
            ("UNIQUE INDEX", "INDEX", "lacks unique index"),
            ("2020", "2021", "partition public.early"),
            ("ALTER TABLE t DROP old;", "", "has column old"),
        ]
        other = RICH
        for old, new, _ in changes:
            other = other.replace(old, new)
        self.prepare([RICH, other], "t", "events")
        self.refusal(*(text for _, _, text in changes))

    def test_sequences_fixed_pair_by_pair_are_disjoint_on_three_shards(self) -> None:
        schema = SERIAL.replace("bigserial", "int GENERATED ALWAYS AS IDENTITY")
        first, *joiners = self.prepare([schema] * 3, "t")
        issued = first.sql(INSERT)
        reports = []
        for joiner in joiners:
            reports.append(self.refusal("t_id_seq overlaps", on=(joiner, first)))
            self.apply_fixes(reports[-1])
        # An old fix that runs again must change nothing.
        for old in reports:
            self.apply_fixes(old)
            for shard in self.shards.values():
                issued += shard.sql(INSERT)
        self.assertEqual(len(set(issued)), 700)
        self.postgres("install --dry-run", first, *joiners)

    def test_one_report_fixes_a_shared_descending_sequence_that_cycles(self) -> None:
        schema = f"""CREATE SEQUENCE s INCREMENT -1 CYCLE; CREATE TABLE t ({COLUMNS},
            a int DEFAULT nextval('s'), b bigint DEFAULT nextval('s'))"""
        shards = self.prepare([schema] * 3, "t")
        report = self.refusal("public.s cycles", "public.s overlaps")
        self.apply_fixes(report)
        self.accept_effects(report)
        self.postgres("install --dry-run", *shards)
        values = {shard.sql("SELECT nextval('s')::int")[0] for shard in shards}
        self.assertEqual(len(values), 3)

    def test_an_interleaved_sequence_must_pass_the_values_already_issued(self) -> None:
        first, second = self.prepare([SERIAL] * 2, "t")
        first.sql(f"{INSERT}; ALTER SEQUENCE t_id_seq INCREMENT 10")
        second.sql("ALTER SEQUENCE t_id_seq INCREMENT 10 RESTART 2")
        self.apply_fixes(self.refusal("will issue 92"))
        self.install(enforce=False)
        self.assertEqual(second.sql(INSERT)[0], (102,))

    def test_a_column_can_opt_out_of_the_sequence_check(self) -> None:
        shards = self.prepare([SERIAL] * 2, "t")
        self.refusal("overlaps")
        table = 'name = "t"\ntenant = "tenant_id"\nallow_overlap = ["id"]'
        self.write_tables([], f"[[table]]\n{table}")
        self.postgres("install", *shards)

    def test_a_problem_that_appears_after_the_copy_stops_the_fence(self) -> None:
        first, second = self.prepare([SERIAL + INSERT, SERIAL], "t")
        self.apply_fixes(self.refusal("overlaps"))
        self.install()
        self.bootstrap(first)
        for name in ["copy", "catch_up"]:
            self.task(name, first, second, [0])
        first.sql(f"CREATE TABLE late ({COLUMNS}); ALTER SEQUENCE t_id_seq NO MAXVALUE")
        output = self.task("fence", first, second, [0], code=1)
        self.assertRegex(output, "(?s)public.late has the tenant column.*overlaps")
        first.sql("SELECT annulus.enter(0)")

    def test_any_unlisted_table_blocks_moves_until_it_is_declared(self) -> None:
        schema = f"CREATE TABLE t ({COLUMNS})"
        first, second = self.start_pair(schema, ["t"], "INSERT INTO t VALUES (1, 1)")
        pair = first, second, [self.slot(1)]
        for shard in second, first:
            shard.sql("CREATE TABLE files (note int)")
            self.assertIn("not list public.files", self.task("copy", *pair, code=1))
        local = '[[local]]\nname = "files"'
        self.write_tables(["t"], f'undecided = ["files"]\n{local}')
        self.assertIn("1 undecided table", self.task("copy", *pair, code=1))
        self.write_tables(["t"], local)
        for name in ["copy", "catch_up"]:
            self.task(name, *pair)
        first.sql(CREATE_AT_FENCE)
        self.assertIn("not list public.late", self.task("fence", *pair, code=1))
        first.sql(f"SELECT annulus.enter({self.slot(1)})")
        first.sql("DROP TABLE late; DROP FUNCTION create_late CASCADE")
        for name in ["fence", "activate"]:
            self.task(name, *pair)

    def test_a_name_that_only_one_version_quotes_is_still_compared(self) -> None:
        schema = SERIAL.replace("(id", '("system_user"')
        self.prepare([schema] * 2, "t")
        self.apply_fixes(self.refusal("overlaps"))
        self.install(enforce=False)
