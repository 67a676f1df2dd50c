"""`init` drafts the tables file, and one script fixes the schema."""

import re
import subprocess

import fix_cases
import psycopg
from harness.pg_case import NOT_ENTERED, TABLES
from harness.pg_server import APP, MOVER, NEWEST, OLDEST, Connection, Postgres
from owned_case import FIXES, REFUSED, OwnedCase

BASE = """
CREATE TABLE users (id bigserial PRIMARY KEY);
CREATE TABLE orgs (id bigserial PRIMARY KEY, owner_id bigint REFERENCES users);
CREATE TABLE posts (id bigserial PRIMARY KEY, org_id bigint NOT NULL REFERENCES orgs);
INSERT INTO users DEFAULT VALUES;
INSERT INTO orgs (owner_id) SELECT 1 FROM generate_series(1, 12);
INSERT INTO posts (org_id) SELECT id FROM orgs ORDER BY id;
"""
# Ten tables with every kind of problem. Row n of each belongs to tenant n.
GROUP = """
CREATE TABLE docs_N (id serial PRIMARY KEY, org_id bigint NOT NULL REFERENCES orgs, post_id bigint REFERENCES posts,
    parent_id int REFERENCES docs_N ON DELETE CASCADE);
CREATE TABLE tags_N (id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, org_id bigint REFERENCES orgs);
CREATE TABLE docs_tags_N (doc_id int NOT NULL REFERENCES docs_N ON DELETE CASCADE, tag_id int NOT NULL REFERENCES tags_N);
CREATE UNIQUE INDEX ON docs_tags_N (doc_id, tag_id);
CREATE TABLE "Pages N" (id int PRIMARY KEY, "doc's" int NOT NULL REFERENCES docs_N ON DELETE CASCADE);
CREATE TABLE lines_N (id int PRIMARY KEY, page int NOT NULL REFERENCES "Pages N" ON DELETE CASCADE, author bigint REFERENCES users);
CREATE TABLE keys_N (org_id bigint NOT NULL, name text NOT NULL, UNIQUE (org_id, name));
CREATE TABLE history_N (org_id bigint NOT NULL, what text);
CREATE TABLE events_N (doc_id int NOT NULL REFERENCES docs_N ON DELETE CASCADE, day int NOT NULL, UNIQUE (doc_id, day)) PARTITION BY RANGE (day);
CREATE TABLE events_N_all PARTITION OF events_N DEFAULT;
CREATE TABLE watchers_N (id int PRIMARY KEY, doc_id int NOT NULL REFERENCES docs_N ON DELETE CASCADE, user_id bigint NOT NULL REFERENCES users);
CREATE TABLE jobs_N (id int PRIMARY KEY);
INSERT INTO docs_N (org_id, post_id) SELECT id, id FROM orgs ORDER BY id;
INSERT INTO tags_N (org_id) SELECT id FROM orgs ORDER BY id;
INSERT INTO docs_tags_N SELECT id, id FROM orgs;
INSERT INTO "Pages N" SELECT id, id FROM orgs;
INSERT INTO lines_N SELECT id, id, 1 FROM orgs;
INSERT INTO keys_N SELECT id, 'k' FROM orgs;
INSERT INTO history_N SELECT id, 'twice' FROM orgs, generate_series(1, 2);
INSERT INTO events_N SELECT id, 1 FROM orgs;
INSERT INTO watchers_N SELECT id, id, 1 FROM orgs;
"""
COUNTS = """SELECT sum((xpath('//n/text()', query_to_xml(
        format('SELECT count(*) AS n FROM %s', oid::regclass), false, true, '')))[1]::text::int)
    FROM pg_class WHERE relkind = 'r' AND relnamespace = 'public'::regnamespace AND relname <> 'users'"""


def groups(count: int) -> str:
    return "".join(re.sub(r"(?<=[_ ])N(?![A-Z])", str(n), GROUP) for n in range(count))


def outcome(db: Connection, schema: str, statements: str) -> object:
    """The last statement's rows, or the error as text. Changes nothing."""
    try:
        with db.transaction(force_rollback=True):
            db.execute(f"SET LOCAL ROLE {APP}; SET LOCAL search_path = {schema}")
            cursor = db.execute(statements)
            while cursor.nextset():
                pass
            found = cursor.fetchall() if cursor.description else []
            db.execute("SET CONSTRAINTS ALL IMMEDIATE")
            return found
    except psycopg.Error as error:
        return str(error)


class Adoption(OwnedCase):
    def test_a_hundred_tables_need_init_one_script_and_one_more_install(self) -> None:
        first = self.database_with(BASE + groups(10))
        before = first.sql(COUNTS)
        draft = self.init(first, "orgs.id")
        sizes = [len(draft[it]) for it in ("table", "reference", "local")]
        self.assertEqual(sizes, [92, 1, 10])
        self.grant()
        report = self.postgres("install", first, code=REFUSED)
        self.assertNotIn("[...]", report)
        self.assertIn("Fixes that run under traffic (150)", report)
        self.assertIn("block writes to their table while they read it (30)", report)
        self.assertNotIn("your decision", report)
        self.run_fixes(first)
        self.postgres("install", first)
        self.assertEqual(first.sql(COUNTS), before)
        self.assertEqual(first.sql("SELECT * FROM lines_9 WHERE org_id <> id"), [])

    def test_each_fix_runs_as_printed_under_enforcement_and_the_rows_then_move(
        self,
    ) -> None:
        first = self.database_with(BASE)
        self.init(first, "orgs.id")
        self.install()
        self.start_ring()
        first.sql(f"SELECT annulus.enter_all(); {groups(1)}", user=APP)
        self.init(first, "orgs.id")
        report = self.postgres("install", first, code=REFUSED)
        for fix in re.findall(r"fix: (.*;)$", report, re.MULTILINE):
            first.psql(fix, user=APP)
        self.confirm_uniques()
        self.install()
        with first.entered(self.slot(3)) as db:
            added = db.execute('INSERT INTO "Pages 0" VALUES (99, 3) RETURNING org_id')
            self.assertEqual(added.fetchall(), [(3,)])
        [(before,)] = first.sql(COUNTS)
        second = self.database_with(on=NEWEST)
        self.prepare(second)
        self.join(second)
        self.finish_deletions()
        [(kept,)], [(moved,)] = first.sql(COUNTS), second.sql(COUNTS)
        self.assertEqual(kept + moved, before)
        self.assertGreater(min(kept, moved), 0)

    def test_rows_that_would_fail_a_fix_are_a_decision_and_stay(self) -> None:
        shard = self.database_with(f"""{BASE} {groups(1)}
            UPDATE docs_tags_0 SET tag_id = 2 WHERE doc_id = 1;
            CREATE TABLE models (id int PRIMARY KEY, org_id bigint REFERENCES orgs);
            CREATE TABLE prices (id int PRIMARY KEY, model_id int NOT NULL REFERENCES models);
            INSERT INTO models VALUES (1, NULL); INSERT INTO prices VALUES (1, 1)""")
        before = shard.sql(COUNTS)
        self.init(shard, "orgs.id")
        self.grant()
        self.postgres("install --dry-run", shard, code=REFUSED)
        self.assertFalse((self.directory / FIXES).exists())
        report = self.postgres("install", shard, code=REFUSED)
        decisions = report.partition("need your decision (4)")[2]
        for name in ["docs_tags_0_tag_id_fkey", "models.org_id", "public.prices"]:
            self.assertIn(name, decisions)
        for query in re.findall(r"`(SELECT .*)` returns the 1 row", decisions):
            self.assertEqual(len(shard.sql(query)), 1)
        self.run_fixes(shard, user=MOVER)
        report = self.postgres("install", shard, code=REFUSED)
        self.assertIn("found 4 problem(s)", report)
        self.assertEqual(shard.sql(COUNTS), before)

    def test_a_fix_that_would_change_what_a_statement_does_is_a_decision(self) -> None:
        cases = fix_cases.FIXES
        for version in OLDEST, NEWEST:
            shard = self.database_with(on=Postgres(self.processes, version))
            schema = fix_cases.COLLATION[version] + fix_cases.SCHEMA
            shard.sql(f"CREATE ROLE {fix_cases.CLERK}; {schema}")
        shards = list(self.shards.values())

        def results(kind: str = "statement") -> dict[str, list[object]]:
            """Each case's outcome on each shard."""
            with shards[0].connect() as first, shards[1].connect() as second:
                return {
                    name: [outcome(db, name, sql) for db in (first, second)]
                    for name, fix in cases.items()
                    if (sql := getattr(fix, kind))
                }

        before = results()
        for name, found in [*before.items(), *results("refused").items()]:
            self.assertEqual(list(map(type, found)), [list, list], (name, found))
        self.write_tables([], fix_cases.LISTING)
        self.grant()
        report = self.postgres("install", *shards, code=REFUSED)
        script = (self.directory / FIXES).read_text()
        self.assertIn("may refuse a statement that writes a row with no tenant", script)
        fixed, _, decisions = report.partition("need your decision")
        for name, fix in cases.items():
            with self.subTest(name):
                if fix.decision:
                    self.assertRegex(
                        decisions, rf" {name}\..*\n +fix: .*{fix.decision}"
                    )
                else:
                    self.assertIn(f" {name}.", fixed)
                    self.assertNotIn(f" {name}.", decisions)

        # The owner may not skip triggers, so the script stops before a backfill fires one.
        with self.assertRaises(subprocess.CalledProcessError):
            self.run_fixes(shards[0])
        self.postgres("install", *shards, code=REFUSED)
        self.run_fixes(shards[0], user=MOVER)
        self.assertEqual(results(), before)
        for name, found in results("refused").items():
            self.assertEqual(list(map(type, found)), [str, str], name)

        # A fix that waits for a decision appears once that is made.
        for _ in range(2):
            self.accept_effects(self.postgres("install", *shards, code=REFUSED))
        self.run_fixes(shards[0], user=MOVER)
        for name, found in results().items():
            changed = [new != old for new, old in zip(found, before[name])]
            if "caseless" in cases[name].schema:
                changed = changed[1:]
            self.assertEqual(set(changed), {bool(cases[name].decision)}, (name, found))
        for shard in shards:
            self.postgres("install --dry-run", shard)
        with shards[1].sibling(f"test_{self.database}", f"OWNER {APP}") as tests:
            tests.sql(schema)
            self.postgres(f"prepare-test --database {tests.name}", tests)

    def test_one_script_settles_tables_whose_names_are_long_in_bytes(self) -> None:
        # The names differ only after their 40th character.
        stem = "\N{CYRILLIC SMALL LETTER ZHE}" * 15 + "z" * 27
        parents, children = [f"{stem}1", f"{stem}2"], [f"{stem}3", f"{stem}4"]
        statements = [
            f"CREATE TABLE {name} (id int NOT NULL UNIQUE, tenant_id int NOT NULL); INSERT INTO {name} VALUES (1, {tenant})"
            for tenant, name in enumerate(parents)
        ]
        for name, parent in zip(children, parents):
            statements.append(f"""CREATE TABLE {name} (id int PRIMARY KEY,
                payer int NOT NULL REFERENCES {parent} (id), payee int REFERENCES {parent} (id))""")
        shard = self.database_with(";".join(statements))
        self.write_tables(parents + children)
        self.grant()
        self.postgres("install", shard, code=REFUSED)
        self.run_fixes(shard)
        self.postgres("install", shard)
        for tenant, name in enumerate(children):
            added = shard.sql(f"INSERT INTO {name} VALUES (1, 1) RETURNING tenant_id")
            self.assertEqual(added, [(tenant,)])

    def test_a_broken_trigger_is_found_and_a_misspelled_tenant_gets_no_column(
        self,
    ) -> None:
        notes = "CREATE TABLE notes (id int PRIMARY KEY, post bigint NOT NULL REFERENCES posts)"
        shard = self.database_with(BASE + notes)
        self.init(shard, "orgs.id")
        self.grant()
        for change in [
            "OWNER TO app",
            "RENAME post TO post_id",
            "DISABLE TRIGGER fill_tenant",
        ]:
            shard.sql(f"ALTER TABLE notes {change}")
            self.postgres("install", shard, code=REFUSED)
            self.run_fixes(shard)
            self.postgres("install", shard)
        added = shard.sql("INSERT INTO notes VALUES (1, 5) RETURNING org_id")
        self.assertEqual(added, [(5,)])
        self.start_ring()
        shard.sql("ALTER TABLE notes DROP CONSTRAINT notes_post_fkey")
        self.assertIn("DROP TRIGGER", self.postgres("install", shard, code=REFUSED))
        self.expect("fill_tenant on public.notes")
        self.expect("the key that it repeats is gone")
        shard.sql("DROP TRIGGER fill_tenant ON notes")
        self.postgres("install", shard)
        self.write_tables(["posts"], tenant="orgid")
        report = self.postgres("install", shard, code=REFUSED)
        self.assertIn("or correct `tenant`", report)
        self.assertNotIn("ADD COLUMN", report)

    def test_the_draft_gives_a_reason_for_each_table_and_marks_the_doubtful(
        self,
    ) -> None:
        shard = self.database_with(f"""{BASE}
            ALTER TABLE users ADD last_org bigint REFERENCES orgs;
            CREATE SCHEMA "a.b" CREATE TABLE "new
line" (id int PRIMARY KEY, "orgId" int NOT NULL);
            CREATE TABLE transfers (id int PRIMARY KEY, payer bigint NOT NULL REFERENCES orgs, payee bigint NOT NULL REFERENCES orgs);
            CREATE TABLE post_bodies (post_id bigint PRIMARY KEY);
            CREATE TABLE schema_migrations (version text PRIMARY KEY)""")
        draft = self.init(shard, "public.orgs.id")
        odd = {"schema": "a.b", "name": "new\nline", "tenant": "orgId"}
        self.assertIn(odd, draft["table"])
        text = (self.directory / TABLES).read_text()
        marked = re.findall(r'# DECIDE\. (\w+): .*\n.*\nname = "(.*)"', text)
        expected = [("Sharded", "transfers"), ("Shared", "users")]
        self.assertEqual(marked, [*expected, ("Local", "post_bodies")])
        self.assertEqual(draft["undecided"], [name for _, name in marked])
        self.assertIn("post_id may point to posts without a foreign key", text)
        self.assertIn({"name": "schema_migrations"}, draft["reference"])
        for tenant, error in [("orgs.Id", "are id, owner_id"), ("orgs", "no table")]:
            line = [self.binary, "postgres", "init", "--tenant", tenant, shard.address]
            result = subprocess.run(line, capture_output=True, text=True, check=False)
            self.assertEqual((result.returncode, result.stdout), (REFUSED, ""))
            self.assertIn(error, result.stderr)

    def test_a_column_is_doubtful_if_only_its_name_makes_it_a_tenant(self) -> None:
        shard = self.database_with(f"""{BASE}
            CREATE TABLE projects (id int PRIMARY KEY, owner_id bigint NOT NULL REFERENCES orgs);
            CREATE TABLE tokens (id int PRIMARY KEY, owner_id bigint NOT NULL REFERENCES users);
            CREATE TABLE uploads (id int PRIMARY KEY, owner_id bigint NOT NULL);
            CREATE TABLE views (id int PRIMARY KEY, org_id bigint NOT NULL)""")
        self.init(shard, "orgs.id")
        text = (self.directory / TABLES).read_text()
        marked = re.findall(r'# DECIDE\. Sharded: .* but (.*)\n.*\nname = "(.*)"', text)
        self.assertEqual([it[1] for it in marked], ["tokens", "uploads"])
        self.assertIn("it points to users", marked[0][0])

    def test_the_script_never_renumbers_the_rows_of_existing_shards(self) -> None:
        shards = [self.database_with(BASE) for _ in range(2)]
        self.init(shards[0], "orgs.id")
        self.grant()
        self.postgres("install", *shards, code=REFUSED)
        self.run_fixes(shards[0])
        report = self.postgres("install", *shards, code=REFUSED)
        self.assertRegex(report, r"(?s)your decision \(1\).*posts.id has values")
        self.run_fixes(shards[0])
        self.assertEqual(shards[1].sql("SELECT max(id) FROM posts"), [(12,)])

    def test_a_test_database_is_enforced_while_empty_and_needs_no_mover(self) -> None:
        shard = self.database_with(BASE + groups(1))
        self.init(shard, "orgs.id")
        schema = shard.dump("--schema-only")
        self.assertIn("own database", self.postgres("prepare-test", shard, code=3))
        with shard.sibling(f"test_{self.database}", f"OWNER {APP}") as tests:
            tests.psql(schema, user=APP)
            for _ in range(2):
                self.postgres(f"prepare-test --database {tests.name}", tests)
            with tests.entered(self.slot(7)) as db:
                db.execute("INSERT INTO orgs VALUES (7)")
            with self.refused(NOT_ENTERED):
                tests.sql("TABLE orgs", user=APP)
            tests.sql("TRUNCATE orgs CASCADE", user=APP)
