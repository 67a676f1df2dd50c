"""What an application sees of the guard, while the tests change the records directly."""

import json
import uuid
from concurrent.futures import ThreadPoolExecutor

import psycopg
from harness.pg_case import MOVED, NOT_ENTERED, OLD_SNAPSHOT, SEALED, PostgresCase, rows
from harness.pg_server import ADMIN, APP, NEWEST, OLDEST, Connection, Postgres
from harness.processes import wait_until

LOCKED = "55P03"
SNAPSHOT_LEVELS = ["REPEATABLE READ", "SERIALIZABLE"]
NAME = "INSERT INTO annulus.member VALUES ('cluster', 'ring', 'db1')"
SCHEMA = """
CREATE TABLE accounts (tenant_id int, id int, n int, PRIMARY KEY (tenant_id, id));
CREATE TABLE events (
    tenant_id int NOT NULL, account int, at timestamptz, f float8, b bytea, span interval,
    PRIMARY KEY (f, at, b, span),
    FOREIGN KEY (tenant_id, account) REFERENCES accounts ON DELETE CASCADE
) PARTITION BY RANGE (f);
CREATE TABLE low PARTITION OF events FOR VALUES FROM (0) TO (1);
CREATE TABLE high PARTITION OF events DEFAULT;
INSERT INTO accounts SELECT generate_series(0, 3), 1, 0;
"""


class GuardTest(PostgresCase):
    version = OLDEST

    def start(self, server: Postgres | None = None, activate: bool = True) -> None:
        """Tenants 0 to 3 each have one account, in the slot of the same number."""
        self.shard = self.add_shard(SCHEMA, server or self.version)
        self.write_tables(["accounts", "events"], 'slot_function = "modulo"')
        self.install()
        self.admin, self.app = self.session(ADMIN), self.session(APP)
        if activate:
            self.admin.execute(f"UPDATE annulus.slots SET state = 'serving'; {NAME}")

    def session(self, user: str) -> Connection:
        db = self.shard.connect(user)
        self.addCleanup(db.close)
        return db

    def mark(self, assignments: str) -> None:
        self.admin.execute(f"UPDATE annulus.slots SET {assignments} WHERE slot = 1")

    def fails(self, sqlstate: str, db: Connection, statement: str) -> None:
        with self.refused(sqlstate):
            db.execute(statement)
        db.execute("ROLLBACK")

    def changes(self) -> list[tuple[int, str, list[str]]]:
        query = "DELETE FROM annulus.changes RETURNING slot, relation::text, key"
        return sorted(rows(self.admin, query))

    def test_only_a_serving_slot_is_read_or_written(self) -> None:
        self.start()
        codes = {"fenced": SEALED, "staged": SEALED, "absent": MOVED, "retained": MOVED}
        for state, code in codes.items():
            self.mark(f"state = '{state}'")
            self.fails(code, self.app, "SELECT annulus.enter(1)")
            for write in [
                "INSERT INTO accounts VALUES (1, 2)",
                "UPDATE accounts SET tenant_id = 5 WHERE tenant_id = 0",
                "UPDATE accounts SET tenant_id = 4 WHERE tenant_id = 1",
                "DELETE FROM accounts",
            ]:
                self.fails(code, self.admin, write)
        self.mark("epoch = 7, to_node = 'db2', to_address = 'b:1'")
        with self.assertRaises(psycopg.Error) as caught:
            self.app.execute("SELECT annulus.enter(annulus.slot(-3))")
        detail = json.loads(caught.exception.diag.message_detail or "")
        self.assertEqual(
            detail, {"slot": 1, "epoch": 7, "node": "db2", "address": "b:1"}
        )
        for slot in ["NULL", "-1", "4"]:
            self.fails("22023", self.app, f"SELECT annulus.enter({slot})")
        for table in ["events", "low"]:
            self.fails("0A000", self.admin, f"TRUNCATE {table}")
        self.fails("42501", self.app, "UPDATE annulus.slots SET state = 'serving'")
        with self.app.transaction():
            self.assertEqual(
                rows(self.app, "SELECT annulus.enter_all()"), [([0, 2, 3],)]
            )
            self.assertEqual(rows(self.app, "SELECT count(*) FROM accounts"), [(3,)])

    def test_a_snapshot_from_before_a_change_is_refused(self) -> None:
        self.start()
        for level in SNAPSHOT_LEVELS:
            self.mark("tracking = false")
            for change in ["tracking = true", "state = 'staged'", "state = 'serving'"]:
                self.app.execute(f"BEGIN ISOLATION LEVEL {level} READ ONLY; SELECT 1")
                with self.admin.transaction(), self.admin.transaction():
                    self.mark(change)
                self.admin.execute("VACUUM FREEZE annulus.versions")
                self.app.execute("SELECT annulus.enter(0)")
                self.fails(OLD_SNAPSHOT, self.app, "SELECT annulus.enter(1)")

    def test_a_statement_from_before_the_activation_is_refused(self) -> None:
        self.start()
        self.mark("state = 'staged'")
        self.admin.execute("SELECT pg_advisory_lock(1)")
        query = "SELECT pg_advisory_xact_lock(1), annulus.enter(1)"
        with ThreadPoolExecutor() as pool:
            reader = pool.submit(self.fails, OLD_SNAPSHOT, self.app, query)
            waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
            wait_until("the reader", lambda: rows(self.admin, waiting))
            self.mark("state = 'serving'")
            self.admin.execute("SELECT pg_advisory_unlock(1)")
            reader.result()
        # A dump can bring a transaction ID from this server's future.
        self.mark("activated_by = '99999999999'")
        self.app.execute(query)

    def test_an_unfinished_fence_has_no_effect_and_a_standby_refuses(self) -> None:
        server = Postgres(self.processes, self.version)
        self.start(server)
        begin = "BEGIN ISOLATION LEVEL REPEATABLE READ"
        self.app.execute(f"{begin}; SELECT 1")
        with self.admin.transaction(force_rollback=True):
            self.mark("state = 'fenced'")
        self.mark("token_counter = 9")
        self.app.execute("SELECT annulus.enter(1); COMMIT")
        self.admin.execute("BEGIN")
        self.mark("state = 'fenced'")
        self.shard.sql("CHECKPOINT")
        server.kill()
        server.start()
        self.shard.sql(f"{begin}; SELECT annulus.enter(1); COMMIT")
        server.stop()
        (server.data / "standby.signal").touch()
        server.start()
        self.fails("55000", self.session(APP), "SELECT annulus.enter(1)")
        server.stop()

    def test_tracking_waits_for_a_writer_from_before_the_first_activation(self) -> None:
        self.start(activate=False)
        self.admin.execute("TRUNCATE events")
        self.app.execute("SELECT annulus.enter(2)")
        writer, late = self.session(ADMIN), self.session(ADMIN)
        writer.execute("BEGIN; INSERT INTO accounts VALUES (1, 2)")
        late.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        self.mark("state = 'serving'")
        self.admin.execute(NAME)
        with self.refused(LOCKED):
            self.mark("tracking = true")
        writer.execute("COMMIT")
        self.mark("tracking = true")
        self.fails(OLD_SNAPSHOT, late, "INSERT INTO accounts VALUES (2, 2)")
        self.fails(MOVED, self.app, "SELECT annulus.enter(2)")

    def test_a_savepoint_rolls_back_both_the_lock_and_the_access(self) -> None:
        self.start()
        self.app.execute("BEGIN; SAVEPOINT s; SELECT annulus.enter(1)")
        with self.refused(LOCKED):
            self.mark("state = 'fenced'")
        self.app.execute("ROLLBACK TO s")
        self.mark("state = 'fenced'")
        self.fails(NOT_ENTERED, self.app, "TABLE accounts")

    def test_an_admission_is_not_reused_after_its_lock_has_ended(self) -> None:
        self.start()
        self.admin.execute(
            "PREPARE write AS UPDATE accounts SET n = n + 1 WHERE tenant_id = 1"
        )
        self.admin.execute(
            "BEGIN; SAVEPOINT s; SELECT annulus.enter(1); EXECUTE write; ROLLBACK TO s"
        )
        self.shard.sql("UPDATE annulus.slots SET tracking = true WHERE slot = 1")
        self.admin.execute("SAVEPOINT t; SELECT annulus.enter(1); EXECUTE write")
        self.assertEqual(self.changes(), [(1, "accounts", ["1", "1"])])
        self.admin.execute("ROLLBACK TO t")
        self.shard.sql("UPDATE annulus.slots SET state = 'fenced' WHERE slot = 1")
        self.fails(
            SEALED, self.admin, "SET LOCAL annulus.entered = ',1,'; EXECUTE write"
        )

    def test_a_session_logs_keys_whose_columns_have_changed(self) -> None:
        self.start()
        self.mark("tracking = true")
        self.admin.execute(
            "ALTER TABLE events DROP CONSTRAINT events_tenant_id_account_fkey"
        )
        for change, key in [
            ("ALTER n SET DEFAULT 0", ["1", "1"]),
            ("ALTER id TYPE bigint", ["1", "1"]),
            ("RENAME id TO number", ["1", "1"]),
            (
                "DROP CONSTRAINT accounts_pkey, ADD PRIMARY KEY (n, tenant_id)",
                ["0", "1"],
            ),
        ]:
            self.admin.execute(f"ALTER TABLE accounts {change}")
            self.app.execute("SELECT annulus.enter(1); UPDATE accounts SET n = 0")
            self.assertEqual(self.changes(), [(1, "accounts", key)], change)

    def test_serializable_writers_of_a_tracked_slot_do_not_conflict(self) -> None:
        self.start()
        self.mark("tracking = true")
        writers = [self.app, self.session(APP)]
        for db in writers:
            db.execute("BEGIN ISOLATION LEVEL SERIALIZABLE; SELECT annulus.enter(1)")
        for key, db in enumerate(writers * 2, 2):
            db.execute(f"INSERT INTO accounts VALUES (1, {key})")
            self.mark(f"token_counter = {key}")
        for db in writers:
            db.execute("COMMIT")
        self.assertEqual(len(self.changes()), 4)

    def test_each_changed_key_is_logged_in_one_form(self) -> None:
        self.start()
        self.mark("tracking = true")
        self.app.execute("""
            SET DateStyle = German; SET TimeZone = 'Asia/Kolkata'; SET bytea_output = escape;
            SET extra_float_digits = -9; SET IntervalStyle = sql_standard;
            SELECT annulus.enter(1);
            INSERT INTO low VALUES (1, 1, '2020-01-02 05:30', 0.30000000000000004, 'a', '1 day')
        """)
        rest = ["2020-01-02 00:00:00+00", "\\x61", "1 day"]
        low, high = ((1, "events", [f, *rest]) for f in ["0.30000000000000004", "2"])
        self.assertEqual(self.changes(), [low])
        one, five, nine = ((1, "accounts", [tenant, "1"]) for tenant in "159")
        for statement, expected in [
            ("UPDATE events SET f = 2", [low, high]),
            ("UPDATE accounts SET n = 1", [one]),
            ("DELETE FROM accounts WHERE tenant_id = 1", [one, high]),
            ("UPDATE accounts SET tenant_id = 5 WHERE tenant_id = 0", [five]),
            ("UPDATE accounts SET tenant_id = 9 WHERE tenant_id = 5", [five, nine]),
            ("UPDATE accounts SET tenant_id = 0 WHERE tenant_id = 9", [nine]),
        ]:
            self.app.execute(f"SELECT annulus.enter(0), annulus.enter(1); {statement}")
            self.assertEqual(self.changes(), expected, statement)

    def test_a_forgotten_enter_fails_even_if_no_row_matches(self) -> None:
        self.start()
        self.app.execute("PREPARE one AS SELECT tenant_id FROM accounts")
        for slot in [0, 1]:
            with self.app.transaction():
                self.app.execute(f"SELECT annulus.enter({slot})")
                self.assertEqual(rows(self.app, "EXECUTE one"), [(slot,)])
        for statement in [
            "EXECUTE one",
            "TABLE events",
            "TABLE low",
            "SELECT FROM accounts WHERE tenant_id = 77 AND id = 1",
            "UPDATE accounts SET n = 1 WHERE tenant_id = 77",
            "DELETE FROM events",
            "INSERT INTO accounts VALUES (1, 2)",
            "SELECT annulus.enter(0); INSERT INTO accounts VALUES (1, 2)",
            "SELECT annulus.enter(1), * FROM accounts",
        ]:
            self.fails(NOT_ENTERED, self.app, statement)

    def test_enforcement_keeps_index_plans_and_estimates(self) -> None:
        self.start()
        self.shard.tamper(
            "INSERT INTO accounts SELECT n / 20, n FROM generate_series(100, 9999) n"
        )
        self.admin.execute("ANALYZE accounts")
        self.app.execute("BEGIN; SELECT annulus.enter(1)")
        query = "EXPLAIN (FORMAT JSON) SELECT * FROM accounts WHERE tenant_id = 9"
        plain, enforced = (
            rows(db, query)[0][0][0]["Plan"] for db in [self.admin, self.app]
        )
        self.assertIn("accounts_pkey", str(enforced))
        self.assertEqual(enforced["Plan Rows"], plain["Plan Rows"])

    def test_slots_match_the_client_in_a_latin1_database(self) -> None:
        self.slot_bits = 10
        shard = self.add_shard("", self.version)
        shard.server.drop(self.database)
        with shard.server.connect() as db:
            db.execute(
                f"CREATE DATABASE {self.database} TEMPLATE template0 ENCODING LATIN1"
            )
        shard.sql('CREATE TABLE names ("clé" varchar(9) PRIMARY KEY)')
        self.write_tables(["names"], tenant="clé")
        self.install()
        for tenant in [
            0,
            -1,
            70_000,
            -(2**63),
            "",
            "Zoë \\x",
            uuid.UUID(int=2**127 - 5),
        ]:
            found = shard.sql("SELECT annulus.slot(%s)", tenant, user=APP)
            self.assertEqual(found, [(self.slot(tenant),)], tenant)


class NewestGuardTest(GuardTest):
    version = NEWEST
