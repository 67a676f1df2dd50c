"""Moves get past slow transactions without harming them, and their cost follows the changed rows."""

import itertools
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg
from harness.pg_case import SEALED, PostgresCase, Shard
from harness.pg_server import APP, MOVER
from harness.processes import wait_until

MODULO = 'slot_function = "modulo"'
ITEMS = "CREATE TABLE items (tenant_id int PRIMARY KEY, n int DEFAULT 0)"


class SlowTransactionTest(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        rows = "INSERT INTO items VALUES (0), (1)"
        self.source, self.target = self.start_pair(ITEMS, ["items"], rows, MODULO)
        self.source.sql(f"ALTER DATABASE {self.database} SET deadlock_timeout = '10ms'")
        self.source.sql(
            f"ALTER ROLE {MOVER} IN DATABASE {self.database} SET deadlock_timeout = '1min'"
        )

    @contextmanager
    def workers(self, *orders: list[int], seconds: float) -> Iterator[list[int]]:
        """Each enters its slots in turn, in transactions without a break. Yields the commits' first slots."""
        stop, commits = threading.Event(), []

        def work(slots: list[int]) -> None:
            steps = [
                f"SELECT annulus.enter({it}); SELECT pg_sleep({seconds})"
                for it in slots
            ]
            steps.append(f"UPDATE items SET n = n + 1 WHERE tenant_id = {slots[0]}")
            with self.source.connect(APP) as db:
                while not stop.is_set():
                    try:
                        db.execute(";".join(steps))
                        commits.append(slots[0])
                    except psycopg.Error as error:
                        self.assertEqual(error.sqlstate, SEALED, error)
                        stop.wait(0.01)

        with ThreadPoolExecutor() as pool:
            results = [pool.submit(work, it) for it in orders]
            try:
                wait_until("the workers", lambda: len(set(commits)) == len(orders))
                yield commits
            finally:
                stop.set()
        for result in results:
            result.result()

    def move_beside(self, *orders: list[int], seconds: float) -> None:
        with self.workers(*orders, seconds=seconds) as commits:
            for name in "copy", "catch_up", "fence":
                self.task(name, self.source, self.target, [0, 1])
        self.task("activate", self.source, self.target, [0, 1])
        self.assertEqual(self.target.sql("SELECT sum(n) FROM items"), [(len(commits),)])

    def test_slots_move_beside_workers_that_never_pause(self) -> None:
        self.move_beside([0], [1], seconds=0.5)

    def test_a_transaction_in_two_moving_slots_is_no_deadlocks_victim(self) -> None:
        self.move_beside([0, 1], [1, 0], seconds=0.1)

    def test_a_short_max_pause_leaves_the_slots_serving(self) -> None:
        for name in "copy", "catch_up":
            self.task(name, self.source, self.target, [0, 1])
        self.write_tables(["items"], f'{MODULO}\nmax_pause = "100ms"')
        with self.source.entered(1):
            error = self.task("fence", self.source, self.target, [0, 1], 1)
        self.assertIn("an open transaction holds slot 1", error)
        self.source.sql("SELECT annulus.enter(0), annulus.enter(1)")


class ReplayCostTest(PostgresCase):
    def visits(self, shards: tuple[Shard, Shard]) -> int:
        """A session reports its counts when it ends."""
        others = "SELECT 1 FROM pg_stat_activity WHERE datname = current_database() AND backend_type = 'client backend' AND pid <> pg_backend_pid()"
        wait_until(
            "the sessions to end", lambda: not any(it.sql(others) for it in shards)
        )
        pages = "SELECT sum(heap_blks_hit + heap_blks_read + idx_blks_hit + idx_blks_read) FROM pg_statio_user_tables WHERE schemaname = 'public'"
        return sum(int(it.sql(pages)[0][0]) for it in shards)

    def check(self, schema: str, seed: str = "") -> None:
        """Slot 0 has one tenant with 12,000 rows, of which 100 change."""
        shards = source, target = self.start_pair(schema, ["events"], seed, MODULO)
        source.sql("INSERT INTO events SELECT 0, generate_series(0, 11999), 0")
        for name in "copy", "catch_up":
            self.task(name, source, target, [0])
        source.sql("UPDATE events SET n = 1 WHERE id % 120 = 0 AND tenant_id = 0")
        before = self.visits(shards)
        self.task("fence", source, target, [0])
        self.assertLess((self.visits(shards) - before) / 100, 40)
        self.assertEqual(target.sql("SELECT sum(n) FROM events"), [(100,)])

    def test_a_replayed_row_costs_a_few_pages_among_many_partitions(self) -> None:
        table = "CREATE TABLE events (tenant_id int, id int, n int, PRIMARY KEY (tenant_id, id)) PARTITION BY RANGE (id)"
        bounds = itertools.pairwise(range(0, 12001, 200))
        parts = [
            f"CREATE TABLE e{a} PARTITION OF events FOR VALUES FROM ({a}) TO ({b})"
            for a, b in bounds
        ]
        self.check(";".join([table, *parts]))

    def test_a_replayed_row_costs_a_few_pages_although_the_statistics_favor_another_index(
        self,
    ) -> None:
        table = """CREATE TABLE events (tenant_id int, id int, n int, PRIMARY KEY (tenant_id, id))
            WITH (autovacuum_enabled = off); CREATE INDEX ON events (tenant_id)"""
        self.check(
            table,
            "INSERT INTO events SELECT n * 4 + 1, n FROM generate_series(1, 5000) n; ANALYZE events",
        )
