"""What a second shard makes unsafe is named, and stops nothing."""

import re

import pytest
from harness.pg_case import TABLES
from harness.pg_server import ADMIN, NEWEST, OLDEST, Postgres
from harness.processes import HOST
from owned_case import FIXES, REFUSED, OwnedCase

# Each column whose name starts with `bad` must be named, and no other.
VALUES = """
CREATE SEQUENCE numbers;
CREATE DOMAIN small AS int; CREATE DOMAIN smaller AS small; CREATE DOMAIN positive AS bigint CHECK (VALUE > 0);
CREATE DOMAIN bounded AS bigint CHECK (VALUE < 1000000); CREATE DOMAIN numbered AS numeric(9) DEFAULT nextval('numbers');
CREATE TABLE orgs (org bigserial PRIMARY KEY);
CREATE TABLE projects (
    org bigint NOT NULL, id bigserial PRIMARY KEY, number serial, UNIQUE (org, id), UNIQUE (org, number),
    bad_generated int GENERATED ALWAYS AS (id) STORED,
    bad_computed bigint GENERATED ALWAYS AS (id * 10000) STORED,
    label text GENERATED ALWAYS AS ('P-' || id::text) STORED,
    is_first boolean GENERATED ALWAYS AS (id = 1) STORED,
    bad_real real DEFAULT nextval('numbers'), wide_float float8 DEFAULT nextval('numbers'),
    bad_numeric numeric(17, 2) DEFAULT nextval('numbers'), wide_numeric numeric(16) DEFAULT nextval('numbers'),
    bad_text varchar(8) DEFAULT nextval('numbers'), wide_text varchar(16) DEFAULT nextval('numbers'),
    bad_padded text DEFAULT lpad(nextval('numbers')::text, 6, '0'), bad_default numbered);
CREATE TABLE tasks (
    org bigint NOT NULL, id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, project positive, number int,
    bad_int int, bad_domain smaller, bad_bounded bounded, bad_checked bigint CHECK (bad_checked < 1000000),
    bad_indexed bigint, bad_viewed bigint, UNIQUE (org, project),
    FOREIGN KEY (org, number) REFERENCES projects (org, number),
    FOREIGN KEY (org, project) REFERENCES projects (org, id), FOREIGN KEY (org, bad_int) REFERENCES projects (org, id),
    FOREIGN KEY (org, bad_domain) REFERENCES projects (org, id), FOREIGN KEY (org, bad_bounded) REFERENCES projects (org, id),
    FOREIGN KEY (org, bad_checked) REFERENCES projects (org, id), FOREIGN KEY (org, bad_indexed) REFERENCES projects (org, id),
    FOREIGN KEY (org, bad_viewed) REFERENCES projects (org, id));
CREATE INDEX ON tasks ((bad_indexed::int));
CREATE VIEW report AS SELECT bad_viewed::int, project FROM tasks;
CREATE TABLE steps (
    org bigint, bad_chained int, bad_partitioned bigint, PRIMARY KEY (org, bad_partitioned),
    FOREIGN KEY (org, bad_chained) REFERENCES tasks (org, project),
    FOREIGN KEY (org, bad_partitioned) REFERENCES projects (org, id)) PARTITION BY RANGE (bad_partitioned);
CREATE TABLE first_steps PARTITION OF steps FOR VALUES FROM (0) TO (1000);
CREATE TABLE settings (bad_tenant int PRIMARY KEY);
CREATE TABLE jobs (bad_local int DEFAULT nextval('numbers'));
INSERT INTO orgs DEFAULT VALUES;
"""
# The same for each constraint and index.
UNIQUES = """
CREATE DOMAIN token AS uuid DEFAULT gen_random_uuid();
CREATE TABLE users (id serial PRIMARY KEY);
CREATE TABLE people (
    org bigint NOT NULL, id int GENERATED ALWAYS AS IDENTITY PRIMARY KEY, name text, stay int4range, UNIQUE (org, id),
    login text CONSTRAINT bad_login UNIQUE, account int CONSTRAINT bad_shared UNIQUE REFERENCES users,
    external uuid CONSTRAINT bad_uuid UNIQUE, secret token UNIQUE, code text UNIQUE DEFAULT gen_random_uuid(),
    UNIQUE (org, name), UNIQUE (id, name), CONSTRAINT bad_included UNIQUE (name) INCLUDE (org),
    CONSTRAINT bad_excluded EXCLUDE USING gist (stay WITH &&), EXCLUDE (org WITH =, login WITH =));
CREATE UNIQUE INDEX bad_expression ON people (lower(name));
CREATE UNIQUE INDEX bad_partial ON people (name) WHERE login IS NULL;
CREATE UNIQUE INDEX bad_remainder ON people ((id % 10));
CREATE TABLE badges (
    org bigint NOT NULL, name text CONSTRAINT bad_primary PRIMARY KEY, person int UNIQUE,
    CONSTRAINT bad_nulls UNIQUE NULLS NOT DISTINCT (person), FOREIGN KEY (org, person) REFERENCES people (org, id));
CREATE TABLE visits (org bigint, day int CONSTRAINT bad_root UNIQUE, note text, PRIMARY KEY (org, day)) PARTITION BY LIST (day);
CREATE TABLE all_visits PARTITION OF visits DEFAULT;
CREATE UNIQUE INDEX bad_partition ON all_visits (note);
"""
SHARED_KEYS = """
CREATE TABLE slugs (slug text PRIMARY KEY);
CREATE TABLE aliases (name text PRIMARY KEY, slug text REFERENCES slugs ON UPDATE CASCADE);
CREATE TABLE plans (id int PRIMARY KEY, slug text CONSTRAINT bad_unpublished REFERENCES slugs ON UPDATE CASCADE);
CREATE TABLE teams (
    org bigint PRIMARY KEY, plan int REFERENCES plans ON UPDATE CASCADE, fixed text REFERENCES slugs,
    slug text CONSTRAINT bad_cascade REFERENCES slugs ON UPDATE CASCADE,
    old text CONSTRAINT bad_null REFERENCES slugs ON UPDATE SET NULL,
    alias text CONSTRAINT bad_default REFERENCES aliases ON UPDATE SET DEFAULT);
CREATE PUBLICATION shared FOR TABLE slugs, aliases;
INSERT INTO teams VALUES (1);
"""
OWNED = """
CREATE TABLE orgs (id int PRIMARY KEY);
CREATE TABLE formats (id int PRIMARY KEY);
CREATE TABLE users (id int PRIMARY KEY);
CREATE TABLE bad_blobs (id int PRIMARY KEY);
CREATE TABLE bad_contents (id int PRIMARY KEY, blob int NOT NULL UNIQUE REFERENCES bad_blobs, format int NOT NULL REFERENCES formats);
CREATE TABLE bad_scans (id int, page int, PRIMARY KEY (id, page));
CREATE TABLE bad_stamps (id int PRIMARY KEY);
CREATE TABLE bad_bodies (id int PRIMARY KEY);
CREATE TABLE bad_seals (id int PRIMARY KEY);
CREATE DOMAIN required AS int NOT NULL;
CREATE TABLE deeds (org_id int NOT NULL REFERENCES orgs, seal required UNIQUE REFERENCES bad_seals);
CREATE TABLE drafts (id int PRIMARY KEY, org_id int NOT NULL REFERENCES orgs, content int REFERENCES bad_contents);
CREATE TABLE letters (
    org_id int NOT NULL REFERENCES orgs, content int PRIMARY KEY REFERENCES bad_contents, stamp int NOT NULL REFERENCES bad_stamps,
    author int NOT NULL REFERENCES users, UNIQUE (org_id, author),
    scan int NOT NULL, page int NOT NULL, FOREIGN KEY (scan, page) REFERENCES bad_scans, UNIQUE (page, scan));
CREATE UNIQUE INDEX ON letters (stamp) INCLUDE (author) WHERE page > 0;
CREATE UNIQUE INDEX ON letters (author, (page + 1));
CREATE TABLE mails (org_id int NOT NULL REFERENCES orgs, body int NOT NULL REFERENCES bad_bodies) PARTITION BY LIST (org_id);
CREATE TABLE all_mails PARTITION OF mails DEFAULT;
CREATE UNIQUE INDEX ON all_mails (body);
"""


class NamedHazards(OwnedCase):
    version = OLDEST

    def assert_names(self, schema: str, output: str, topic: str, item: str) -> None:
        notes = "\n".join(line for line in output.splitlines() if topic in line)
        expected = set(re.findall(r"bad_\w+", schema))
        self.assertEqual(set(re.findall(item, notes)), expected, output)

    def test_prepare_names_each_column_that_may_not_hold_the_new_ids(self) -> None:
        first = self.database_with(VALUES, self.version)
        self.write_tables(["orgs", "projects", "tasks", "steps"], tenant="org")
        self.list_table("table", "settings", "bad_tenant")
        self.list_table("local", "jobs")
        self.install()
        self.start_ring()
        second, column = self.database_with(on=NEWEST), r"public\.\w+\.(\w+) \("
        for flags in ["--dry-run"], []:
            self.assert_names(
                VALUES, self.prepare(second, *flags), "may not fit", column
            )
        self.join(second)

        # A script that hands out ranges names them too.
        second.sql("ALTER SEQUENCE orgs_org_seq MINVALUE 1 START 1 RESTART")
        self.postgres("install", first, second, code=REFUSED)
        script = (self.directory / FIXES).read_text()
        self.assert_names(VALUES, script, "may not fit", column)

    def test_each_constraint_that_holds_only_within_a_shard_is_named(self) -> None:
        first = self.database_with(
            f"{UNIQUES} INSERT INTO people (org) VALUES (1)", self.version
        )
        tables = ["people", "badges", "visits"]
        self.write_tables(tables, tenant="org", confirms_uniques=False)
        self.list_table("reference", "users")
        self.grant()
        outputs = [self.postgres("install", first)]
        self.postgres("enforce", first)
        self.start_ring()
        second = self.database_with(on=NEWEST)
        outputs += [self.prepare(second, "--dry-run"), self.prepare(second)]
        for output in outputs:
            self.assert_names(UNIQUES, output, "only its own rows", r"(\w+) on public")

    def test_prepare_and_check_name_each_action_that_replication_skips(self) -> None:
        server = Postgres(self.processes, self.version, {"wal_level": "logical"})
        self.database_with(SHARED_KEYS, server)
        login = f"host={HOST} port={server.port} dbname={self.database} user={ADMIN}"
        (self.directory / "shared.conninfo").write_text(login)
        shared = '[shared]\npublication = "shared"\nconnection_file = "shared.conninfo"'
        self.write_tables(["teams"], shared, tenant="org")
        for name in "slugs", "aliases", "plans":
            self.list_table("reference", name)
        self.install()
        self.start_ring()
        second = self.database_with(on=Postgres(self.processes, NEWEST))
        outputs = [self.prepare(second, "--dry-run"), self.prepare(second)]
        self.join(second)
        self.expect("db1, db2: a replicated update")
        for output in [*outputs, self.health()]:
            self.assert_names(SHARED_KEYS, output, "ON UPDATE", r"(\w+) on public")
        second.sql("DROP SUBSCRIPTION shared_db2")

    def test_the_draft_doubts_a_shared_table_whose_rows_each_have_one_owner(
        self,
    ) -> None:
        shard = self.database_with(OWNED, self.version)
        self.init(shard, "orgs.id")
        text = (self.directory / TABLES).read_text()
        marked = re.findall(r'# DECIDE\. Shared: .*\n.*\nname = "(.*)"', text)
        self.assertCountEqual(marked, set(re.findall(r"bad_\w+", OWNED)))


@pytest.mark.long
class NewestNamedHazards(NamedHazards):
    version = NEWEST
