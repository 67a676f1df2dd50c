"""The current server and mover finish a join on shards that have a release's guard."""

from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from compatibility import released_ring
from harness.pg_case import MOVED, SEALED, TABLES, PostgresCase, Shard, rows
from harness.pg_server import NEWEST, OLDEST, Postgres

NO_SEQUENCE_USED = "55000"
# The application wrote these rows before the copies, and never again.
UNCHANGED = "SELECT tenant_id, xmin::text FROM events WHERE note = 'version 1'"
# The shards come from dumps, so the deletion of their old rows waits for this.
CONFIRM_PARTITIONS = """UPDATE annulus.changes SET key = array_remove(key, 'inferred')
    WHERE slot < 0 AND 'inferred' = ANY (key)"""


class ReleasedGuardTest(PostgresCase):
    def test_the_join_finishes_under_the_released_guard(self) -> None:
        self.load("format-5", OLDEST, NEWEST)
        self.finish_join()
        self.expect("NOTICE store_notice.*db1, db2: the guard has version 1")

    @pytest.mark.long
    def test_the_join_finishes_under_the_guard_of_version_2(self) -> None:
        self.load("format-6", OLDEST, NEWEST)
        self.finish_join()

    @pytest.mark.long
    def test_a_join_of_level_7_finishes(self) -> None:
        self.load("format-7", OLDEST, NEWEST)
        self.finish_join()

    @pytest.mark.long
    def test_a_join_of_level_8_finishes_under_the_guard_of_version_3(self) -> None:
        self.load("format-8", OLDEST, NEWEST)
        self.finish_join()

    def test_the_join_finishes_after_the_current_guard_is_installed(self) -> None:
        self.load("format-5", NEWEST, OLDEST)
        source, _ = self.shards.values()
        # These would stop a first installation.
        source.sql("CREATE PUBLICATION reports FOR ALL TABLES")
        for shard in self.shards.values():
            shard.sql("ALTER TABLE events ADD CONSTRAINT never CHECK (false) NOT VALID")
        state = "SELECT (SELECT count(*) FROM annulus.changes), count(*) FROM annulus.versions"
        with source.connect() as db:
            db.execute("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            before = source.sql(state)
            self.assertRegex(
                self.postgres("install", *self.shards.values()),
                "(?s)note: .*never.*note: .*reports",
            )
            self.assertEqual(rows(db, state), before)
        source.sql("DROP PUBLICATION reports")
        for shard in self.shards.values():
            shard.sql("ALTER TABLE events DROP CONSTRAINT never")
        with source.connect() as db, db.transaction(force_rollback=True):
            db.execute("""UPDATE events SET note = note WHERE annulus.slot(tenant_id) IN (
                SELECT slot FROM annulus.slots WHERE tracking AND state = 'serving')""")
            self.assertGreater(rows(db, state), before)
            with self.refused(NO_SEQUENCE_USED):
                db.execute("SELECT lastval()")
        self.finish_join()
        self.assertNotIn("guard has version", self.health())

    def load(self, release: str, *versions: int) -> None:
        self.expected = released_ring.unpack(self, f"{release}/postgres-move")
        files, database = self.directory / "sql", self.expected["database"]
        (files / TABLES).rename(self.directory / TABLES)
        ports = released_ring.ports(self.expected).items()
        for (name, port), version in zip(ports, versions, strict=True):
            server = Postgres(self.processes, version)
            server.stop()
            server.port, server.address = port, self.expected["addresses"][name]
            server.settings["port"] = str(port)
            server.start()
            with server.connect() as db:
                db.execute(f"CREATE DATABASE {database} STRATEGY file_copy")
            shard = self.shards[name] = Shard(name, server, database)
            shard.sql((files / f"{name}.sql").read_text())
            # A dump lacks the privileges of the mover's role.
            shard.sql((files / "grants.sql").read_text())

    def finish_join(self) -> None:
        source, target = self.shards.values()
        slots = {move["task"]: int(move["slots"]) for move in self.expected["moves"]}
        for task, refusal in ("delete", MOVED), ("activate", SEALED):
            with self.refused(refusal), source.entered(slots[task]):
                pass
        logged = source.sql("SELECT DISTINCT slot FROM annulus.changes")
        self.assertLessEqual({(slots["catch_up"],), (slots["fence"],)}, set(logged))
        copied = set(target.sql(UNCHANGED))

        released_ring.start_server(self)
        self.start_mover()
        with ThreadPoolExecutor() as pool:
            join = pool.submit(released_ring.finish_join, self, self.expected)
            while wait([join], timeout=0.2).not_done:
                for shard in source, target:
                    shard.sql(CONFIRM_PARTITIONS)
            owners = join.result()

        found: list[str] = []
        for name, shard in self.shards.items():
            own = [slot for slot, owner in enumerate(owners) if owner == name]
            others = [slot for slot, owner in enumerate(owners) if owner != name]
            found += self.rows_in(shard, own)
            self.assertEqual(self.rows_in(shard, others), [])
            self.assertEqual(shard.sql("SELECT * FROM annulus.changes"), [])
            for slot in own:
                with shard.entered(slot):
                    pass
        self.assertEqual(sorted(found), self.expected["rows"])
        # A mover that misread the change log would still finish, by copying again.
        self.assertLess(copied, set(target.sql(UNCHANGED)))

    def rows_in(self, shard: Shard, slots: list[int]) -> list[str]:
        query = self.expected["query"].format(slots=f"ARRAY{slots}")
        return [row for (row,) in shard.sql(query)]
