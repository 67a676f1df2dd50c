"""The node-postgres and pgx adapters retry only a transaction's opening."""

import re
from contextlib import closing
from typing import Any

import pytest
from adapter_driver import DONE, Driver
from harness.external_ring import RING
from harness.pg_case import MOVED, NOT_ENTERED, SEALED, PostgresCase, Shard, rows
from harness.pg_server import (
    ADMIN,
    APP,
    NEWEST,
    OLDEST,
    Postgres,
    connect,
    start_pooler,
)
from harness.processes import HOST, wait_until
from harness.tcp_link import Link

SCHEMA = """CREATE TABLE notes (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), tenant_id bigint NOT NULL, body text)"""
TENANTS = range(-10, 10)
SEED = "INSERT INTO notes (tenant_id) SELECT generate_series(-10, 9)"
INSERT = "INSERT INTO notes (tenant_id) VALUES ($1::text::bigint)"
COUNT = "SELECT count(*)::integer FROM notes WHERE tenant_id = $1::text::bigint"
ADD_NOTE = "INSERT INTO notes (tenant_id) VALUES (1)"
ALL = "SELECT tenant_id::integer FROM notes"
FILTERED = f"{ALL} WHERE annulus.is_entered(annulus.slot(tenant_id))"
ENTERED = "SELECT current_setting('annulus.entered') WHERE $1::text IS NOT NULL"
PORT = "SELECT inet_server_port() WHERE $1::text IS NOT NULL"
SESSION = "SELECT pg_backend_pid() WHERE $1::text IS NOT NULL"
SESSIONS = (
    f"FROM pg_stat_activity WHERE usename = '{APP}' AND datname = current_database()"
)
DISCONNECT = "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"
# A sequence counts the calls, because it is not rolled back.
FAULT = """
DROP SCHEMA IF EXISTS fault CASCADE;
CREATE SCHEMA fault CREATE SEQUENCE calls;
CREATE FUNCTION fault.fail() RETURNS void LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    IF nextval('fault.calls') <= {times} THEN {action}; END IF;
END $$;
GRANT USAGE ON SCHEMA fault TO PUBLIC;
"""
FAULTY_ENTER = """
CREATE OR REPLACE FUNCTION annulus.enter(slot integer, seen pg_snapshot DEFAULT pg_current_snapshot())
RETURNS void LANGUAGE plpgsql AS $$ BEGIN PERFORM fault.fail(); END $$
"""
FAULTY_COMMIT = """
CREATE FUNCTION fault.fire() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN PERFORM fault.fail(); RETURN NULL; END $$;
CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON notes INITIALLY DEFERRED
    FOR EACH ROW EXECUTE FUNCTION fault.fire();
"""
# Longer than a test waits for a reply, so that a needless retry fails the test.
FOREVER_MS = 3_600_000


class AdapterCase(PostgresCase):
    endpoints = ""

    def drivers(
        self, user: str = APP, database: str = "", **settings: object
    ) -> list[Driver]:
        """One per language. With a ring, the URL's address must be ignored."""
        address = self.shards["db1"].address
        url = f"postgres://{user}@{address}/{database or self.database}"
        common = {"url": url, "endpoints": self.endpoints, "openTimeoutMs": FOREVER_MS}
        return [
            self.enterContext(closing(Driver(language, common | settings)))
            for language in ["node", "go"]
        ]

    def start(self, *servers: int | Postgres, settings: str = "") -> list[Shard]:
        """db1 has one note for each tenant, and serves every slot."""
        shards = [self.add_shard(SCHEMA, server) for server in servers]
        shards[0].sql(SEED)
        self.write_tables(["notes"], settings)
        self.install(enforce="allow_unenforced" not in settings)
        self.start_ring()
        return shards

    def assert_fails(self, reply: Any, kind: str, sqlstate: str = "") -> None:
        self.assertEqual(
            (reply.get("error"), reply.get("sqlstate")), (kind, sqlstate), reply
        )

    def assert_refused(
        self, drivers: list[Driver], kind: str, sqlstate: str = "", tenant: object = 1
    ) -> None:
        for driver in drivers:
            self.assert_fails(driver.call("transaction", tenant=tenant), kind, sqlstate)


class TransactionTest(AdapterCase):
    def test_the_callback_runs_once_and_its_outcome_reaches_the_caller(self) -> None:
        [shard] = self.start(OLDEST)
        for notes, driver in enumerate(self.drivers(), start=1):
            driver.begin(1)
            driver.sql(ADD_NOTE)
            self.assert_fails(driver.call("throw"), "own")
            for sqlstate in [MOVED, SEALED, "40001"]:
                driver.begin(1)
                driver.call(
                    "sql", sql=f"DO $$ BEGIN RAISE SQLSTATE '{sqlstate}'; END $$"
                )
                self.assert_fails(driver.call("throw"), "own", sqlstate)

            driver.begin(1)
            driver.sql(ADD_NOTE)
            self.assert_fails(driver.call("sql", sql="SELECT 1/0"), "database", "22012")
            self.assert_fails(driver.call("return"), "rolled-back")
            driver.begin(1)
            driver.call("sql", sql="ROLLBACK")
            self.assert_fails(driver.call("return"), "ended")

            for action, sqlstate in [
                ("RAISE serialization_failure", "40001"),
                (DISCONNECT, "57P01"),
            ]:
                shard.sql(FAULT.format(times=1, action=action) + FAULTY_COMMIT)
                driver.begin(1)
                driver.sql(ADD_NOTE)
                self.assert_fails(driver.call("return"), "database", sqlstate)

            driver.begin(1)
            driver.sql(ADD_NOTE)
            driver.commit()
            self.assert_fails(driver.call("sql", sql=ADD_NOTE), "ended")
            self.assertEqual(driver.query([1], COUNT), [[1 + notes]])

            driver.begin(1, isolation="serializable", readOnly=True)
            self.assertEqual(
                driver.sql("SHOW transaction_isolation"), [["serializable"]]
            )
            self.assert_fails(driver.call("sql", sql=ADD_NOTE), "database", "25006")
            driver.call("throw")

            self.assertEqual(driver.call("close"), DONE)
            self.assert_refused([driver], "closed")
            self.assertEqual(driver.finish(), 0)

    def test_node_refuses_a_transaction_inside_its_own(self) -> None:
        shard = self.add_shard(SCHEMA)
        url = f"postgres://{APP}@{shard.address}/{self.database}"
        driver = self.enterContext(closing(Driver("node", {"url": url})))
        for statement in ["begin", "COMMIT AND CHAIN", "SELECT 1; commit", "rollback"]:
            driver.begin(1)
            driver.sql(ADD_NOTE)
            self.assert_fails(driver.call("sql", sql=statement), "ended")
            # The application may catch the error.
            self.assert_fails(driver.call("sql", sql=ADD_NOTE), "ended")
            self.assert_fails(driver.call("return"), "ended")
            self.assertEqual(shard.sql("TABLE notes"), [], statement)
        driver.begin(1)
        for statement in ["SAVEPOINT s", ADD_NOTE, "ROLLBACK TO s", ADD_NOTE]:
            driver.sql(statement)
        driver.commit()
        self.assertEqual(shard.sql("SELECT count(*) FROM notes"), [(1,)])

    def test_a_lost_connection_fails_only_the_transaction_that_uses_it(self) -> None:
        [shard] = self.start(OLDEST)
        terminate = f"SELECT pg_terminate_backend(pid, 10000) {SESSIONS}"
        for driver in self.drivers():
            driver.query(TENANTS, COUNT)
            shard.sql(terminate)
            driver.begin(1)
            driver.sql(ADD_NOTE)
            shard.sql(terminate)
            self.assertIn("error", driver.call("return"))
            self.assertEqual(driver.query(TENANTS, COUNT), [[1]] * len(TENANTS))

    def test_the_opening_is_retried_until_its_deadline(self) -> None:
        [shard] = self.start(OLDEST)
        self.mover.kill()
        drivers, hasty = self.drivers(), self.drivers(openTimeoutMs=2000)
        refusals = [
            f"RAISE SQLSTATE '{it}'" for it in [MOVED, SEALED, "40001", "55000"]
        ]
        for driver in drivers:
            for action in [*refusals, DISCONNECT]:
                shard.sql(FAULT.format(times=2, action=action) + FAULTY_ENTER)
                driver.begin(1)
                driver.commit()
                self.assertEqual(
                    shard.sql("SELECT last_value FROM fault.calls"), [(3,)]
                )
            # A standby's connection is replaced.
            for sqlstate in ["55000", "0A000"]:
                before = driver.query([1], SESSION)
                shard.sql(FAULT.format(times=1, action=f"RAISE SQLSTATE '{sqlstate}'"))
                self.assertNotEqual(driver.query([1], SESSION), before, driver.language)

        for driver in hasty:
            driver.begin(1)
            driver.send("sql", sql="SELECT 1 FROM pg_sleep(2.1)")
        for driver in hasty:
            self.assertEqual(driver.receive(), {"rows": [[1]]})
            driver.commit()
        shard.sql(FAULT.format(times=10**6, action=refusals[1]))
        for driver in hasty:
            driver.send("transaction", tenant=1)
        for driver in hasty:
            self.assert_fails(driver.receive(), "unavailable", SEALED)
        is_open = f"SELECT {SESSIONS} AND xact_start IS NOT NULL"
        wait_until("the rollbacks", lambda: not shard.sql(is_open))

    def test_lasting_errors_fail_at_once_but_a_restart_is_awaited(self) -> None:
        server = Postgres(self.processes)
        hba = "host all locked all scram-sha-256\nhost all all all trust\n"
        (server.data / "pg_hba.conf").write_text(hba)
        [shard] = self.start(server)
        self.mover.kill()
        shard.sql("CREATE USER locked PASSWORD 'right'")
        drivers = self.drivers()
        for driver in drivers:
            driver.query([1], COUNT)
        server.stop()
        for driver in drivers:
            driver.send("query", tenants=[1], sql=COUNT)
        server.start()
        for driver in drivers:
            self.assertEqual(driver.receive(), {"rows": [[1]]})

        self.assert_refused(self.drivers(user="locked:wrong"), "database", "28P01")
        self.assert_refused(self.drivers(database="missing"), "database", "3D000")
        self.assert_refused(self.drivers(database="postgres"), "no-guard", "3F000")
        misrouted = next(it for it in TENANTS if self.slot(it) != it % 4)
        self.assert_refused(self.drivers(modulus=4), "slot-mismatch", tenant=misrouted)

    def test_uuids_and_text_reach_the_slot_of_their_column(self) -> None:
        [shard] = self.start(OLDEST)
        uuid = "0a1b2c3d-0000-4000-8000-00000000abcd"
        [slots] = shard.sql(
            "SELECT annulus.slot(%s::uuid), annulus.slot(%s::text), annulus.slot(%s::text)",
            *[uuid, "Zoë's", uuid.upper()],
        )
        entered = [[f",{slot},"] for slot in slots]
        drivers = self.drivers()
        self.assert_refused(drivers, "invalid-tenant", tenant=uuid.upper())
        self.assert_refused(drivers, "invalid-tenant", tenant=uuid.replace("-", ""))
        for driver in drivers:
            self.assertEqual(driver.query([uuid, "Zoë's"], ENTERED), entered[:2])
        for driver in self.drivers(textTenants=True):
            self.assertEqual(driver.query([uuid.upper()], ENTERED), entered[2:])


class MovingShardsTest(AdapterCase):
    def write_through_a_join(self, drivers: list[Driver]) -> None:
        notes = 1

        def write_until_settled() -> bool:
            nonlocal notes
            settled = self.is_settled()
            for driver in drivers:
                driver.query(TENANTS, INSERT)
                notes += 1
                self.assertEqual(driver.query(TENANTS, COUNT), [[notes]] * len(TENANTS))
                self.assertCountEqual(driver.each(ALL), [*TENANTS] * notes)
            return settled

        write_until_settled()
        self.change("join", self.shards["db2"])
        wait_until("the join", write_until_settled)
        ports = {shard.server.port for shard in self.shards.values()}
        for driver in drivers:
            self.assertEqual({port for [port] in driver.query(TENANTS, PORT)}, ports)

    def test_no_write_fails_or_repeats_during_a_join(self) -> None:
        self.start(OLDEST, NEWEST)
        self.write_through_a_join(self.drivers())

    @pytest.mark.long
    def test_a_modulus_routes_by_the_remainder(self) -> None:
        self.start(OLDEST, NEWEST, settings='slot_function = "modulo"\nmodulus = 3')
        drivers = self.drivers(modulus=3)
        self.write_through_a_join(drivers)
        for driver in drivers:
            self.assertEqual(driver.query([-1, "4"], ENTERED), [[",2,"], [",1,"]])
        self.assert_refused(drivers, "invalid-tenant", tenant="acme")

    def test_transactions_share_the_sessions_of_a_pooler(self) -> None:
        server = Postgres(self.processes)
        shards = self.start(server, NEWEST)
        poolers = {it.name: start_pooler(self.processes, it.server) for it in shards}
        addresses = {
            f"{it.name} {it.address}": f"{HOST}:{poolers[it.name]}" for it in shards
        }
        drivers = self.drivers(addresses=addresses)
        self.write_through_a_join(drivers)
        for shard in shards:
            self.assertLessEqual(len(shard.sql(f"SELECT {SESSIONS}")), 2)
        with closing(connect(poolers["db1"], self.database, APP)) as db:
            self.assertEqual(rows(db, "TABLE pg_prepared_statements"), [])
            with self.refused(NOT_ENTERED):
                db.execute(ALL)
        self.assert_refused(
            self.drivers("stranger", addresses=addresses), "database", "08P01"
        )

        server.stop()
        for driver in drivers:
            driver.send("query", tenants=list(TENANTS), sql=COUNT)
        log = self.directory / f"pgbouncer-{poolers['db1']}.log"
        wait_until(
            "a refusal",
            lambda: "pooler error" in log.read_text().partition("connect failed")[2],
        )
        server.start()
        for driver in drivers:
            driver.expect("rows", driver.receive())

    def test_waiting_transactions_follow_a_promoted_standby(self) -> None:
        [shard] = self.start(Postgres(self.processes))
        primary, standby = shard.server, shard.server.start_standby()
        link = self.enterContext(closing(Link(primary.port)))
        link.listen()
        node = f"db1 {primary.address}"
        idle = self.drivers()
        silenced = self.drivers(addresses={node: f"{HOST}:{link.port}"})
        early = self.drivers(addresses={node: standby.address})
        for driver in idle + silenced:
            self.assertEqual(driver.query([1], PORT), [[primary.port]])
        link.cut()
        for driver in silenced + early:
            driver.send("transaction", tenant=1, options={"isolation": "serializable"})
        refusals = "cannot use serializable mode in a hot standby"
        log = self.directory / f"{standby.data.name}.log"
        wait_until("the retries", lambda: log.read_text().count(refusals) > 4)
        sessions = re.findall(rf"\[(\d+)\] ERROR: +{refusals}", log.read_text())
        self.assertGreater(len(sessions), 4)
        self.assertCountEqual(sessions, set(sessions))

        standby.promote()
        self.annulus(
            f"node address {RING} db1 {standby.address} --from {primary.address} --stopped killed"
        )
        for driver in silenced + early:
            driver.expect("entered", driver.receive())
            self.assertEqual(driver.sql("SELECT inet_server_port()"), [[standby.port]])
            driver.commit()
        # The old primary still runs, so only the adapters can have closed their sessions.
        link.heal()
        wait_until("the old pools", lambda: not shard.sql(f"SELECT {SESSIONS}"))
        for driver in idle:
            self.assertEqual(driver.query([1], PORT), [[standby.port]])


class EachShardTest(AdapterCase):
    def join(self, settings: str = "") -> list[Shard]:
        """Returns two serving shards in the order of their visits."""
        shards = self.start(OLDEST, NEWEST, settings=settings)
        self.change("join", shards[1])
        self.settle()
        owner = self.table(self.client()).lists[0][0].node_id
        return sorted(shards, key=lambda shard: shard.name != owner)

    def drain_between_visits(self, first: Shard, second: Shard, drained: Shard) -> None:
        link = self.enterContext(closing(Link(second.server.port)))
        link.listen()
        addresses = {f"{second.name} {second.address}": f"{HOST}:{link.port}"}
        seen = dict[Driver, list[int]]()
        for driver in self.drivers(addresses=addresses):
            visit = driver.expect("entered", driver.call("each"))
            self.assertEqual(visit["node"], first.name)
            seen[driver] = [tenant for [tenant] in driver.sql(ALL)]
            self.assertEqual(
                {self.slot(it) for it in seen[driver]}, set(visit["slots"])
            )
        link.cut()
        for driver in seen:
            driver.send("return")
        self.change("drain", drained)
        self.settle()
        link.heal()
        for driver, tenants in seen.items():
            self.assertCountEqual(
                tenants + driver.visit(driver.receive(), ALL), TENANTS
            )

    def test_slots_that_move_to_a_later_shard_are_not_visited_again(self) -> None:
        first, second = self.join()
        self.drain_between_visits(first, second, drained=first)

    def test_slots_that_move_to_a_visited_shard_are_not_missed(self) -> None:
        first, second = self.join()
        self.drain_between_visits(first, second, drained=second)

    def test_retained_rows_need_enforcement_or_a_filter(self) -> None:
        shards = self.join("allow_unenforced = true")
        self.assertGreater(sum(len(it.sql(ALL)) for it in shards), len(TENANTS))
        drivers = self.drivers()
        # The refusal precedes the first visit, even if only a later shard is the cause.
        for shard in shards:
            for driver in drivers:
                self.assert_fails(driver.call("each"), "not-enforced")
                self.assertCountEqual(driver.each(FILTERED, filtered=True), TENANTS)
            self.postgres("enforce", shard)
        for driver in drivers:
            self.assertCountEqual(driver.each(ALL, readOnly=True), TENANTS)
            driver.expect("entered", driver.call("each"))
            self.assert_fails(driver.call("throw"), "own")
        for driver in self.drivers(ADMIN):
            self.assert_fails(driver.call("each"), "not-enforced")
        for driver in self.drivers(endpoints=""):
            self.assertIn("error", driver.call("each"))

    def test_existing_shards_are_visited_before_their_activation(self) -> None:
        pair = [self.add_shard(SCHEMA, it) for it in (OLDEST, NEWEST)]
        for tenant in TENANTS:
            pair[self.slot(tenant) % 2].sql(ADD_NOTE.replace("1", str(tenant)))
        self.write_tables(["notes"])
        self.install()
        self.start_servers()
        self.annulus(f"ring create {RING} --external --slot-bits 2 --hash md5-64")
        for shard in pair:
            self.declare(shard.name, shard.address)
        (self.directory / "map.csv").write_text("slots,nodes\n0 2,db1\n1 3,db2\n")
        self.annulus(f"ring bootstrap {RING} --map map.csv")
        for driver in self.drivers():
            self.assertCountEqual(driver.each(ALL), TENANTS, driver.language)

    def test_a_ring_with_fewer_slots_than_the_database_is_refused(self) -> None:
        [shard] = self.start(OLDEST)
        self.mover.kill()
        shard.sql(
            "CREATE OR REPLACE FUNCTION annulus.slot_count() RETURNS integer RETURN 8"
        )
        for driver in self.drivers():
            self.assert_fails(driver.call("each"), "slot-mismatch")


class WithoutClusterTest(AdapterCase):
    def test_one_database_works_with_and_without_the_guard(self) -> None:
        shard = self.add_shard(SCHEMA)
        drivers = self.drivers()
        for notes, driver in enumerate(drivers, start=1):
            driver.query([1], INSERT)
            self.assertEqual(driver.each(ALL), [1] * notes)

        self.write_tables(["notes"])
        self.install(enforce=False)
        for driver in drivers:
            self.assert_fails(driver.call("each"), "not-enforced")
        self.postgres("enforce", shard)
        shard.sql(f"SELECT pg_terminate_backend(pid, 10000) {SESSIONS}")
        for driver in drivers:
            self.assertEqual(driver.query([1], ENTERED), [[f",{self.slot(1)},"]])
            self.assertEqual(driver.each(ALL), [1, 1])
            self.assertEqual(driver.finish(), 0)

    def test_a_database_that_serves_no_slot_fails_at_once(self) -> None:
        self.add_shard(SCHEMA)
        self.write_tables(["notes"])
        self.install()
        self.assert_refused(self.drivers(), "database", MOVED)
