"""What works on a plain database works the same at every stage of sharding, or a command said so beforehand."""

import subprocess
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import psycopg
import pytest
from harness.pg_case import PostgresCase, Shard, rows
from harness.pg_server import APP, NEWEST, OLDEST, Connection, Postgres
from harness.processes import HOST, wait_until

BACKUP = "backup"
# Tenant 0 moves, and tenant 1 stays. Each points to the shared rows with its own number.
SCHEMA = f"""
GRANT CREATE ON SCHEMA public TO {APP}; SET ROLE {APP};
CREATE TABLE users (id int PRIMARY KEY);
CREATE TABLE plans (id int PRIMARY KEY);
CREATE TABLE regions (id int PRIMARY KEY);
CREATE TABLE tags (id int PRIMARY KEY);
CREATE TABLE owners (id int PRIMARY KEY);
CREATE TABLE seats (
    tenant_id int NOT NULL, id serial PRIMARY KEY, note text, UNIQUE (tenant_id, id),
    user_id int REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE,
    plan int DEFAULT 9 REFERENCES plans ON DELETE SET DEFAULT,
    tag int REFERENCES tags ON DELETE SET NULL,
    region int REFERENCES regions);
CREATE TABLE visits (
    tenant_id int, seat int, day int, PRIMARY KEY (tenant_id, seat, day),
    FOREIGN KEY (tenant_id, seat) REFERENCES seats (tenant_id, id) ON DELETE CASCADE
) PARTITION BY HASH (day);
CREATE TABLE every_visit PARTITION OF visits FOR VALUES WITH (MODULUS 1, REMAINDER 0);
CREATE TABLE cars (tenant_id int PRIMARY KEY, owner int REFERENCES owners ON DELETE CASCADE);
CREATE FUNCTION note_sale() RETURNS trigger LANGUAGE plpgsql AS
    $$ BEGIN INSERT INTO seats (tenant_id, note) VALUES (OLD.tenant_id, 'sold'); RETURN NULL; END $$;
CREATE TRIGGER sale AFTER DELETE ON cars FOR EACH ROW EXECUTE FUNCTION note_sale();
INSERT INTO users VALUES (0), (1), (9);
INSERT INTO plans TABLE users; INSERT INTO regions TABLE users;
INSERT INTO tags TABLE users; INSERT INTO owners TABLE users;
RESET ROLE;
"""
SEED = """
INSERT INTO seats SELECT n, -n, 'first', n, n, n, n FROM generate_series(0, 1) n;
INSERT INTO visits SELECT tenant_id, id, 1 FROM seats;
INSERT INTO cars SELECT tenant_id, tenant_id FROM seats;
"""
SHARDED = ["seats", "visits", "cars"]
SHARED = ["users", "plans", "regions", "tags", "owners"]
CONTENTS = " UNION ALL ".join(f"SELECT t::text FROM {it} t" for it in SHARDED + SHARED)
INSERT = "INSERT INTO seats (tenant_id, note) VALUES (0, 'new')"
SEATS = "SELECT note, user_id, plan, tag FROM seats WHERE tenant_id = 0 ORDER BY note"

STAGES = ["installed", "enforced", "moving", "moved"]
ENFORCED, IN_A_RING = STAGES[1:], STAGES[2:]


@dataclass
class Site:
    """Where a case runs. A plain database is its own only shard."""

    owner: Shard
    shards: list[Shard]
    is_guarded: bool = True

    def enter(self, db: Connection, call: str = "enter(0)") -> None:
        if self.is_guarded:
            db.execute(f"SELECT annulus.{call}")


Run = Callable[[Site], object]


@dataclass
class Case:
    run: Run
    # The stages at which the outcome differs, each with what a command must have printed by then.
    said: Mapping[str, str] = field(default_factory=dict)
    is_long: bool = False


def differs(stages: list[str], pattern: str) -> dict[str, str]:
    return dict.fromkeys(stages, pattern)


def transaction(*statements: str, level: str = "READ COMMITTED") -> Run:
    """Runs on tenant 0's shard, and is rolled back. The outcome has every result."""

    def run(site: Site) -> object:
        with site.owner.connect(APP) as db:
            db.execute(f"BEGIN ISOLATION LEVEL {level}")
            site.enter(db)
            outcome = []
            for statement in statements:
                cursor = db.execute(statement)
                outcome += [
                    cursor.statusmessage,
                    cursor.description and cursor.fetchall(),
                ]
            db.execute("ROLLBACK")
            return outcome

    return run


def everywhere(*statements: str) -> Run:
    """Runs on each shard after `enter_all`, and is rolled back. The outcome is tenant 0's seats."""

    def run(site: Site) -> object:
        for shard in site.shards:
            with shard.connect(APP) as db, db.transaction(force_rollback=True):
                site.enter(db, "enter_all()")
                for statement in statements:
                    db.execute(statement)
                if shard == site.owner:
                    outcome = rows(db, SEATS)
        return outcome

    return run


def maintenance(*statements: str) -> Run:
    """Runs on each shard as its owner, outside a transaction."""
    return lambda site: all(
        at.sql(it, user=APP) == [] for at in site.shards for it in statements
    )


def settings_after_a_write(site: Site) -> object:
    query = "SELECT name, setting FROM pg_settings WHERE name !~ '^plpgsql'"
    with site.owner.connect(APP) as db, db.transaction(force_rollback=True):
        before = rows(db, query)
        site.enter(db)
        db.execute(INSERT)
        return set(rows(db, query)) ^ set(before)


def prepared(site: Site) -> object:
    with site.owner.connect(APP) as db:
        db.execute("BEGIN")
        site.enter(db)
        db.execute("UPDATE seats SET note = note || '+' WHERE tenant_id = 0")
        db.execute("PREPARE TRANSACTION 'one'")
    site.owner.sql("COMMIT PREPARED 'one'", user=APP)
    return site.owner.sql(SEATS)


def copy_in(site: Site) -> object:
    with site.owner.connect(APP) as db, db.transaction(force_rollback=True):
        site.enter(db)
        with db.cursor().copy("COPY seats (tenant_id) FROM STDIN") as copy:
            copy.write_row([0])
        return rows(db, SEATS)


def with_late_partition(shard: Shard, file: str) -> str:
    """Returns the flag for an order that a parallel restore may choose."""
    entries = shard.client("pg_restore", "--list", file).splitlines(keepends=True)
    [data] = [it for it in entries if "TABLE DATA public every_visit" in it]
    entries.remove(data)
    keys = next(at for at, it in enumerate(entries) if " FK CONSTRAINT " in it)
    order = Path(f"{file}.list")
    order.write_text("".join([*entries[:keys], data, *entries[keys:]]))
    return f"--use-list={order}"


def backup(user: str, *flags: str, is_reordered: bool = False) -> Run:
    """Dumps each shard, and restores it as the same role. The outcome is whether the rows are equal."""

    def run(site: Site) -> object:
        for shard in site.shards:
            file = str(shard.server.data.with_suffix(".dump"))
            shard.client("pg_dump", "-Fc", f"-f{file}", user=user)
            order = [with_late_partition(shard, file)] if is_reordered else []
            with shard.sibling("restored", f"OWNER {APP}") as restored:
                restored.client("pg_restore", "-e", *flags, *order, file, user=user)
                if sorted(restored.sql(CONTENTS)) != sorted(shard.sql(CONTENTS)):
                    return False
        return True

    return run


def loaded_schema(site: Site) -> object:
    """Frameworks load a schema dump, and then their fixtures."""
    with site.owner.sibling("loaded", f"OWNER {APP}") as loaded:
        loaded.psql(site.owner.dump("--schema-only", "--no-owner", user=APP), APP)
        loaded.sql(
            "INSERT INTO cars VALUES (5); TRUNCATE cars; INSERT INTO cars VALUES (6)",
            user=BACKUP,
        )
        return loaded.sql("TABLE cars")


def subscriber(options: str) -> Run:
    """A logical replica of tenant 0's shard, made from a schema dump."""

    def run(site: Site) -> object:
        shard = site.owner
        shard.sql(f"CREATE PUBLICATION reports FOR TABLE {', '.join(SHARDED)}")
        shard.sql("SELECT pg_create_logical_replication_slot('reports', 'pgoutput')")
        source = f"host={HOST} port={shard.server.port} dbname={shard.database} user=postgres"
        run_as = options if shard.server.version >= 16 else ""
        with shard.sibling("replica") as replica:
            replica.psql(shard.dump("--schema-only", "--no-publications"))
            replica.sql(f"""CREATE SUBSCRIPTION reports CONNECTION '{source}' PUBLICATION reports
                WITH (create_slot = false, disable_on_error{run_as})""")
            is_on = "SELECT 1 FROM pg_subscription WHERE subenabled"
            syncing = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"
            try:
                wait_until(
                    "the first copy",
                    lambda: not (replica.sql(is_on) and replica.sql(syncing)),
                )
                shard.sql("UPDATE seats SET note = note || '.' WHERE tenant_id = 0")
                wait_until(
                    "the update",
                    lambda: (
                        not replica.sql(is_on) or replica.sql(SEATS) == shard.sql(SEATS)
                    ),
                )
                return replica.sql(SEATS) == shard.sql(SEATS)
            finally:
                replica.sql("DROP SUBSCRIPTION reports")
                shard.sql("DROP PUBLICATION reports")

    return run


def standby(user: str) -> Run:
    def run(site: Site) -> object:
        server = site.owner.server.start_standby()
        try:
            return Shard("standby", server, site.owner.database).sql(SEATS, user=user)
        finally:
            server.stop()

    return run


ARRIVING = {"moving": "Changing a shared row fails while arriving rows point to it"}
BYPASS = differs(
    ENFORCED, "COPY FROM, pg_dump and reads on a replica need .* BYPASSRLS"
)


def retained(table: str) -> dict[str, str]:
    return {**ARRIVING, "moved": rf"public\.{table}\b.*discard-retained"}


CASES = {
    # Session state
    "lastval": Case(transaction(INSERT, "SELECT lastval() = currval('seats_id_seq')")),
    "lastval without a sequence": Case(
        transaction(
            "SELECT nextval('seats_id_seq') IS NULL",
            "DELETE FROM visits WHERE tenant_id = 0",
            "SELECT lastval() = currval('seats_id_seq')",
        )
    ),
    "seeded random": Case(
        transaction("SELECT setseed(0.5)", INSERT, "SELECT random()")
    ),
    "settings": Case(settings_after_a_write),
    "odd settings": Case(
        transaction(
            "SET search_path = ''; SET DateStyle = German",
            INSERT.replace("seats", "public.seats"),
            "SELECT date '2020-01-02'::text, current_user",
        )
    ),
    "advisory locks": Case(
        transaction(
            "SELECT pg_try_advisory_lock(0, 0), pg_try_advisory_lock(0)",
            INSERT,
            "SELECT pg_advisory_unlock_all()",
            INSERT,
        )
    ),
    "savepoint": Case(
        transaction("SAVEPOINT s", INSERT, "ROLLBACK TO s", INSERT, SEATS)
    ),
    "serializable": Case(transaction(INSERT, SEATS, level="SERIALIZABLE")),
    "prepared transaction": Case(prepared),
    "cursor": Case(
        transaction(
            "DECLARE c CURSOR FOR SELECT note FROM seats WHERE tenant_id = 0 FOR UPDATE",
            "FETCH c",
            "UPDATE seats SET note = 'here' WHERE CURRENT OF c",
            SEATS,
        )
    ),
    "upsert and merge": Case(
        transaction(
            "INSERT INTO cars VALUES (0, 9) ON CONFLICT (tenant_id) DO UPDATE SET owner = 9 RETURNING *",
            "MERGE INTO cars USING (VALUES (0)) v(t) ON tenant_id = t WHEN MATCHED THEN DELETE",
            SEATS,
        )
    ),
    "COPY FROM": Case(copy_in, BYPASS),
    # Referential actions
    "delete cascade": Case(everywhere("DELETE FROM users WHERE id = 0"), ARRIVING),
    "update cascade": Case(
        everywhere("UPDATE users SET id = 5 WHERE id = 0"), ARRIVING
    ),
    "set default": Case(everywhere("DELETE FROM plans WHERE id = 0"), ARRIVING),
    "set null": Case(everywhere("DELETE FROM tags WHERE id = 0"), ARRIVING),
    "no action": Case(
        everywhere(
            "UPDATE seats SET region = NULL", "DELETE FROM regions WHERE id = 0"
        ),
        retained("regions"),
    ),
    "cascade with a trigger": Case(
        everywhere("DELETE FROM owners WHERE id = 0"), retained("owners")
    ),
    # Maintenance and migrations
    "vacuum": Case(
        maintenance("VACUUM (FREEZE, ANALYZE) seats", "VACUUM FULL seats, visits, cars")
    ),
    "vacuum of the database": Case(maintenance("VACUUM FULL"), is_long=True),
    "reindex": Case(
        maintenance(
            "REINDEX TABLE CONCURRENTLY seats",
            "REINDEX TABLE visits",
            "CLUSTER seats USING seats_pkey",
        )
    ),
    "index": Case(
        maintenance(
            "CREATE INDEX CONCURRENTLY by_note ON seats (note)",
            "DROP INDEX CONCURRENTLY by_note",
        )
    ),
    "new column": Case(
        everywhere(
            "ALTER TABLE seats ADD rank float8 DEFAULT random(), ALTER note TYPE varchar(99)"
        )
    ),
    "new foreign key": Case(
        everywhere("ALTER TABLE seats ADD FOREIGN KEY (tag) REFERENCES users")
    ),
    "materialized view": Case(
        everywhere(
            "CREATE MATERIALIZED VIEW v AS TABLE seats", "REFRESH MATERIALIZED VIEW v"
        )
    ),
    "backfill and NOT NULL": Case(
        everywhere(
            "ALTER TABLE seats ADD rank int",
            "UPDATE seats SET rank = 1",
            "ALTER TABLE seats ALTER rank SET NOT NULL",
        ),
        differs(IN_A_RING, "arriving or have left. They count in constraints"),
    ),
    "TRUNCATE": Case(
        everywhere("TRUNCATE cars"), differs(IN_A_RING, "TRUNCATE .* fails in a ring")
    ),
    "wider tenant column": Case(
        everywhere("ALTER TABLE cars ALTER tenant_id TYPE bigint"),
        differs(STAGES, "a change to a tenant column"),
    ),
    # Dumps
    "backup by the owner": Case(backup(APP, "--no-owner"), BYPASS),
    "backup by a BYPASSRLS role": Case(backup(BACKUP, "--no-owner", is_reordered=True)),
    "parallel restore": Case(backup(BACKUP, "--no-owner", "--jobs=3"), is_long=True),
    "restore with owners": Case(
        backup(BACKUP), differs(STAGES, "restore .* with --no-owner"), is_long=True
    ),
    "test database": Case(loaded_schema),
    # Replicas
    "subscriber": Case(subscriber(", run_as_owner"), is_long=True),
    "standby with BYPASSRLS": Case(standby(BACKUP), is_long=True),
    "standby": Case(standby(APP), BYPASS, is_long=True),
}


class AsBefore(PostgresCase):
    versions = OLDEST, NEWEST
    is_long = False

    def outcome(self, case: Case, site: Site) -> Any:
        try:
            return case.run(site)
        except (psycopg.Error, subprocess.CalledProcessError) as error:
            return error

    def compare(self, stage: str, site: Site) -> None:
        for name, case in CASES.items():
            if case.is_long and not self.is_long:
                continue
            with self.subTest(stage=stage, case=name):
                expected, found = case.run(self.plain), self.outcome(case, site)
                self.assertIsNot(expected, False)
                if stage in case.said:
                    self.assertIsInstance(found, Exception)
                    self.assertRegex(self.said, case.said[stage])
                else:
                    self.assertEqual(found, expected)

    def start(self, version: int, first_id: int) -> Shard:
        settings = {
            "wal_level": "logical",
            "max_prepared_transactions": "1",
            "wal_retrieve_retry_interval": "50",
        }
        ids = (
            f"ALTER SEQUENCE seats_id_seq MAXVALUE {first_id + 9999} RESTART {first_id}"
        )
        shard = self.add_shard(
            SCHEMA + ids, Postgres(self.processes, version, settings)
        )
        shard.sql(f"""CREATE USER {BACKUP} BYPASSRLS IN ROLE {APP};
            ALTER DATABASE {self.database} OWNER TO {APP};
            ALTER DATABASE {self.database} SET annulus.every_shard = on""")
        return shard

    def test_every_stage_behaves_like_a_plain_database(self) -> None:
        first, second = (
            self.start(self.versions[0], 1),
            self.start(self.versions[1], 10_001),
        )
        first.sql(SEED)
        plain = self.enterContext(
            first.sibling("plain", f"OWNER {APP} TEMPLATE {self.database}")
        )
        self.plain = Site(plain, [plain], is_guarded=False)
        shared = "".join(f'[[reference]]\nname = "{it}"\n' for it in SHARED)
        self.write_tables(SHARDED, f'slot_function = "modulo"\n{shared}')
        self.grant()

        self.said = self.postgres("install", first, second)
        self.assertNotRegex(self.said, "note: .*public.(users|plans|tags)")
        self.compare("installed", Site(first, [first]))
        self.said += self.postgres("enforce", first, second)
        self.compare("enforced", Site(first, [first]))
        self.bootstrap(first)
        for task in ["copy", "catch_up"]:
            self.task(task, first, second, [0])
        self.compare("moving", Site(first, [first, second]))
        for task in ["fence", "activate"]:
            self.task(task, first, second, [0])
        self.compare("moved", Site(second, [first, second]))


@pytest.mark.long
class OldestAsBefore(AsBefore):
    versions, is_long = (OLDEST, OLDEST), True


@pytest.mark.long
class NewestAsBefore(AsBefore):
    versions, is_long = (NEWEST, NEWEST), True
