"""The guard and the mover beside logical replication."""

import json

from harness.pg_case import MOVED, PostgresCase, Shard
from harness.pg_server import ADMIN, APP, NEWEST, OLDEST, Postgres
from harness.processes import HOST, wait_until

SCHEMA = "CREATE TABLE notes (tenant_id int NOT NULL, id int PRIMARY KEY, body text);"
SEED = "INSERT INTO notes SELECT n % 4, n FROM generate_series(1, 40) n;"
PUBLISH = "CREATE PUBLICATION reports FOR TABLE notes"
NOTES = "TABLE notes ORDER BY id"
MODULO = 'slot_function = "modulo"\n'
LOGICAL = {
    "wal_level": "logical",
    "max_logical_replication_workers": "6",
    "wal_retrieve_retry_interval": "50",
}
STANDBY = "55000"


class Replication(PostgresCase):
    def start(self, version: int = NEWEST) -> None:
        self.source = self.add_shard(
            SCHEMA + SEED, Postgres(self.processes, version, LOGICAL)
        )
        self.write_tables(["notes"], MODULO)

    def start_with_target(self, version: int, *allowed: str) -> None:
        self.start(version)
        self.target = self.add_shard(SCHEMA, Postgres(self.processes, version, LOGICAL))
        self.write_tables(["notes"], f"{MODULO}allow_consumers = {json.dumps(allowed)}")
        self.install()
        self.bootstrap(self.source)

    def replica(self, name: str, schema: str) -> Shard:
        self.source.sql(f"CREATE DATABASE {name}")
        replica = Shard(name, self.source.server, name)
        replica.psql(schema)
        return replica

    def subscribe(self, replica: Shard, shard: Shard, options: str = "") -> None:
        name = f"{replica.name}_{shard.name}"
        shard.sql(f"SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")
        source = (
            f"host={HOST} port={shard.server.port} dbname={shard.database} user={ADMIN}"
        )
        replica.sql(f"""CREATE SUBSCRIPTION {name} CONNECTION '{source}' PUBLICATION reports
            WITH (create_slot = false{options})""")
        syncing = "SELECT 1 FROM pg_subscription_rel WHERE srsubstate <> 'r'"
        wait_until("the first copy", lambda: not replica.sql(syncing))

    def await_rows(self, replica: Shard, *shards: Shard) -> None:
        expected = sorted(row for shard in shards for row in shard.sql(NOTES))
        wait_until(
            f"the rows of {replica.name}",
            lambda: sorted(replica.sql(NOTES)) == expected,
        )

    def move_and_delete(self) -> None:
        self.task("copy", self.source, self.target, [0])
        self.source.sql("UPDATE notes SET body = 'during' WHERE id = 4")
        for task in ["catch_up", "fence", "activate"]:
            self.task(task, self.source, self.target, [0])
        self.target.sql("UPDATE notes SET body = 'after' WHERE id = 8")
        self.task("delete", self.source, self.target, [0])
        self.source.sql("UPDATE notes SET body = 'last' WHERE id = 1")

    def test_a_publication_of_all_tables_is_refused_and_survives_its_fix(self) -> None:
        self.start()
        self.source.sql("""CREATE PUBLICATION reports FOR ALL TABLES
            WITH (publish = 'insert, update', publish_generated_columns = stored)""")
        replica = self.replica("replica", SCHEMA)
        self.subscribe(replica, self.source)
        options = "SELECT to_jsonb(p) - 'oid' - 'puballtables' FROM pg_publication p"
        before = self.source.sql(options)
        self.grant()
        report = self.postgres("install", self.source, code=3)
        self.assertFalse((self.directory / "tables.fixes.sql").exists())
        self.accept_effects(report)
        self.assertEqual(self.source.sql(options), before)
        self.assertIn("new moves wait", self.postgres("install", self.source))
        self.source.sql("UPDATE notes SET body = 'new'")
        self.await_rows(replica, self.source)

    def test_new_moves_wait_for_each_consumer_but_a_running_one_continues(self) -> None:
        self.start_with_target(OLDEST)
        self.task("copy", self.source, self.target, [0])
        self.target.sql(PUBLISH)
        self.source.sql(
            "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')"
        )
        error = self.task("copy", self.source, self.target, [1], code=1)
        self.assertRegex(
            error, "replication slot feed.*publication reports.*allow_consumers"
        )
        self.move(self.source, self.target, [0])

    def test_a_consumer_can_skip_the_movers_transactions_by_their_message(self) -> None:
        self.start_with_target(OLDEST, "feed")
        for shard in self.shards.values():
            shard.sql(
                "SELECT pg_create_logical_replication_slot('feed', 'test_decoding')"
            )
        self.move_and_delete()
        unmarked, events = [], {}
        for shard in self.shards.values():
            marked = set()
            changes = "SELECT xid::text, data FROM pg_logical_slot_get_changes('feed', NULL, NULL)"
            for xid, data in shard.sql(changes):
                if "prefix: annulus" in data:
                    marked.add(xid)
                    message = json.loads(data.split("content:")[1])
                    events[message.pop("event")] = message
                elif data.startswith("table public.notes") and xid not in marked:
                    unmarked.append(data.split("'")[-2])
        self.assertEqual(unmarked, ["during", "last", "after"])
        self.assertCountEqual(events, ["copy", "fence", "activate", "delete"])
        self.assertEqual(events["fence"], events["activate"])

    def test_a_subscriber_of_both_shards_skips_the_move_and_a_replica_follows_it(
        self,
    ) -> None:
        self.start_with_target(NEWEST, "reports")
        schema = self.source.dump("--schema-only")
        merged = self.replica("merged", SCHEMA)
        replicas = {name: self.replica(f"of_{name}", schema) for name in self.shards}
        for name, shard in self.shards.items():
            shard.sql(PUBLISH)
            self.subscribe(merged, shard, ", origin = none")
            self.subscribe(replicas[name], shard, ", run_as_owner")
        self.move_and_delete()
        self.await_rows(merged, self.source, self.target)
        for name, replica in replicas.items():
            self.await_rows(replica, self.shards[name])
            with self.refused(MOVED):
                replica.sql("SELECT annulus.enter(0)", user=APP)

    def test_one_mover_gives_each_of_its_tasks_an_origin(self) -> None:
        self.start()
        self.target = self.add_shard(SCHEMA, Postgres(self.processes, NEWEST, LOGICAL))
        self.write_tables(["notes"], f'{MODULO}allow_consumers = ["reports"]')
        self.install()
        self.start_ring()
        self.change("join", self.target)
        self.settle()
        self.assertTrue(self.target.sql("TABLE pg_replication_origin"))
        self.assertNotIn("ERROR", self.target.server.log.read_text())

    def test_a_fence_waits_for_a_subscriber_that_skips_the_move(self) -> None:
        self.start_with_target(NEWEST, "reports")
        merged = self.replica("merged", SCHEMA)
        self.source.sql(PUBLISH)
        self.subscribe(merged, self.source, ", origin = none")
        for task in ["copy", "catch_up"]:
            self.task(task, self.source, self.target, [0])
        with merged.connect() as db, db.transaction():
            db.execute("LOCK notes")
            self.source.sql("INSERT INTO notes VALUES (0, 100)")
            error = self.task("fence", self.source, self.target, [0], code=1)
            self.assertIn("a subscriber of db1", error)
        self.await_rows(merged, self.source)
        self.task("fence", self.source, self.target, [0])

    def test_a_fence_waits_for_a_disconnected_subscriber_unless_its_slot_is_allowed(
        self,
    ) -> None:
        self.start_with_target(NEWEST, "reports", "own_db1")
        self.source.sql(PUBLISH)
        merged, own = self.replica("merged", SCHEMA), self.replica("own", SCHEMA)
        self.subscribe(merged, self.source, ", origin = none")
        self.subscribe(own, self.source)
        for task in ["copy", "catch_up"]:
            self.task(task, self.source, self.target, [0])
        own.sql("ALTER SUBSCRIPTION own_db1 DISABLE")
        merged.sql("ALTER SUBSCRIPTION merged_db1 DISABLE")
        active = "SELECT 1 FROM pg_replication_slots WHERE active"
        wait_until("both to disconnect", lambda: not self.source.sql(active))
        self.source.sql("INSERT INTO notes VALUES (0, 100)")
        error = self.task("fence", self.source, self.target, [0], code=1)
        self.assertIn("replication slot merged_db1 of db1", error)
        merged.sql("ALTER SUBSCRIPTION merged_db1 ENABLE")
        self.await_rows(merged, self.source)
        self.task("fence", self.source, self.target, [0])

    def test_a_replica_of_all_tables_takes_any_row_and_serves_no_slot(self) -> None:
        self.start_with_target(OLDEST, "reports")
        replica = self.replica("replica", self.target.dump("--schema-only"))
        self.target.sql("CREATE PUBLICATION reports FOR ALL TABLES")
        self.subscribe(replica, self.target)
        self.move_and_delete()
        self.await_rows(replica, self.target)
        with self.refused(STANDBY):
            replica.sql("SELECT annulus.enter(0)")
        replica.sql("DROP SUBSCRIPTION replica_db2")
        replica.sql("SELECT annulus.enter(0)")
