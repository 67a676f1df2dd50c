"""The psycopg adapter. Each test runs `Shards` and `AsyncShards` through the same steps."""

import asyncio
import inspect
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from typing import Any
from uuid import UUID

import psycopg
import pytest
from annulus import Client, Unavailable
from annulus.psycopg import AsyncShards, ShardingError, Shards
from annulus.testing import FakeRing
from harness.external_ring import RING, slots_of
from harness.pg_case import PostgresCase, Shard
from harness.pg_server import APP, NEWEST, OLDEST, Postgres, start_pooler
from harness.processes import HOST, TIMEOUT, free_port, wait_until
from harness.tcp_link import Link
from psycopg import IsolationLevel, errors

SCHEMA = """CREATE TABLE notes (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), tenant_id {} NOT NULL, body text,
    UNIQUE (tenant_id, body) DEFERRABLE INITIALLY DEFERRED)"""
INSERT = "INSERT INTO notes (tenant_id, body) VALUES (%s, %s)"
COUNT = "SELECT count(*) FROM notes WHERE tenant_id = %s"
PORT = "SELECT inet_server_port()"
SESSION = "SELECT pg_backend_pid()"
STANDBY = ["55000", "0A000"]
SESSIONS = (
    f"FROM pg_stat_activity WHERE datname = current_database() AND usename = '{APP}'"
)


class Blocking:
    """Gives an asyncio object a blocking interface, by running it on another thread's loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop, target: Any) -> None:
        self._loop, self._target = loop, target

    def __getattr__(self, name: str) -> Any:
        async def call(*arguments: Any, **options: Any) -> Any:
            result = getattr(self._target, name)(*arguments, **options)
            result = await result if inspect.isawaitable(result) else result
            is_async = hasattr(result, "__aenter__")
            return Blocking(self._loop, result) if is_async else result

        return lambda *arguments, **options: asyncio.run_coroutine_threadsafe(
            call(*arguments, **options), self._loop
        ).result(TIMEOUT)

    def __enter__(self) -> Any:
        return self.__aenter__()

    def __exit__(self, *error: object) -> Any:
        return self.__aexit__(*error)

    def each_shard(self, work: Callable[[Any], Any], **options: Any) -> Any:
        return self.__getattr__("each_shard")(
            lambda db: asyncio.to_thread(work, Blocking(self._loop, db)), **options
        )


def tenants(db: Any, condition: str = "true") -> list[int]:
    found = db.execute(f"SELECT tenant_id FROM notes WHERE {condition}").fetchall()
    return [tenant for (tenant,) in found]


class PsycopgAdapterTest(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        self.loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self.loop.run_forever)
        thread.start()
        self.addCleanup(self.loop.close)
        self.addCleanup(thread.join)
        self.addCleanup(self.loop.call_soon_threadsafe, self.loop.stop)
        self.background = self.enterContext(ThreadPoolExecutor(4))

    def start(
        self, *on: int | Postgres, settings: str = "", tenant: str = "bigint"
    ) -> Client:
        self.first, *_ = [self.add_shard(SCHEMA.format(tenant), it) for it in on]
        self.write_tables(["notes"], settings)
        self.install(enforce="allow_unenforced" not in settings)
        self.start_ring()
        return self.client()

    def adapters(self, ring: Client | None, **options: Any) -> list[Any]:
        options = {"dbname": self.database, "user": APP, **options}
        login = "gssencmode=disable"
        return [
            self.enterContext(Shards(ring, login, **options)),
            self.enterContext(Blocking(self.loop, AsyncShards(ring, login, **options))),
        ]

    def fail_openings(self, shard: Shard, sqlstate: str) -> None:
        """The next two calls of annulus.enter fail."""
        shard.sql(f"""
            DROP SEQUENCE IF EXISTS openings; CREATE SEQUENCE openings;
            GRANT ALL ON openings TO PUBLIC;
            CREATE OR REPLACE FUNCTION annulus.lock_class() RETURNS integer LANGUAGE plpgsql AS $$
            BEGIN
                IF nextval('public.openings') <= 2 THEN RAISE SQLSTATE '{sqlstate}'; END IF;
                RETURN 1095650901;
            END $$""")

    def test_a_block_runs_once_and_its_errors_arrive_unchanged(self) -> None:
        ring = self.start(OLDEST)
        for tenant, shards in enumerate(self.adapters(ring, pool_size=1)):
            self.assertEqual(shards.execute(tenant, INSERT, [tenant, "a"]), ([], 1))
            for statement, error in [
                ("DO $$BEGIN RAISE SQLSTATE 'AN002'; END$$", psycopg.DatabaseError),
                (
                    "DO $$BEGIN RAISE SQLSTATE '40001'; END$$",
                    errors.SerializationFailure,
                ),
                ("SELECT pg_terminate_backend(pg_backend_pid())", errors.AdminShutdown),
                (
                    f"INSERT INTO notes (tenant_id, body) VALUES ({tenant}, 'a')",
                    errors.UniqueViolation,
                ),
                ("ROLLBACK", psycopg.ProgrammingError),
            ]:
                runs = 0
                with self.assertRaises(error), shards.transaction(tenant) as db:
                    runs += 1
                    db.execute(INSERT, [tenant, "lost"])
                    db.execute(statement)
                self.assertEqual(runs, 1)
            with (
                self.assertRaises(ConnectionRefusedError),
                shards.transaction(tenant) as db,
            ):
                db.execute(INSERT, [tenant, "lost"])
                raise ConnectionRefusedError
            with (
                self.assertRaises(psycopg.ProgrammingError),
                shards.transaction(tenant) as db,
            ):
                db.execute(INSERT, [tenant, "lost"])
                db.commit()
            for swallowed in ["1 / 0", "pg_terminate_backend(pg_backend_pid())"]:
                with self.assertRaises(psycopg.Error), shards.transaction(tenant) as db:
                    db.execute(INSERT, [tenant, "lost"])
                    with suppress(psycopg.Error):
                        db.execute(f"SELECT {swallowed}")
            with shards.transaction(tenant) as db:
                with suppress(errors.DivisionByZero), db.transaction():
                    db.execute("SELECT 1 / 0")
                db.execute(INSERT, [tenant, "after a savepoint"])
            self.assertEqual(shards.execute(tenant, COUNT, [tenant]).rows, [(2,)])

            show = "SELECT current_setting('transaction_isolation'), current_setting('transaction_read_only')"
            level = IsolationLevel.SERIALIZABLE
            with shards.transaction(
                tenant, isolation_level=level, read_only=True
            ) as db:
                self.assertEqual(db.execute(show).fetchone(), ("serializable", "on"))
            self.assertEqual(
                shards.execute(tenant, show).rows, [("read committed", "off")]
            )

    def test_the_opening_is_retried_until_its_deadline(self) -> None:
        ring = self.start(OLDEST)
        self.mover.kill()
        for shards in self.adapters(ring):
            for sqlstate in ["AN001", "AN002", "40001", "55P03", "57014", *STANDBY]:
                before = shards.execute(1, SESSION)
                self.fail_openings(self.first, sqlstate)
                is_replaced = shards.execute(1, SESSION) != before
                self.assertEqual(is_replaced, sqlstate in STANDBY, sqlstate)
            self.first.sql(f"SELECT pg_terminate_backend(pid, 60000) {SESSIONS}")
            self.assertEqual(shards.execute(1, "SELECT 7").rows, [(7,)])
        fenced = self.tenant_in(0)
        self.first.sql("UPDATE annulus.slots SET state = 'fenced' WHERE slot = 0")
        for shards in self.adapters(ring, timeout=0.2, pool_size=1):
            with self.assertRaisesRegex(Unavailable, "slot 0 is sealed"):
                shards.execute(fenced, "SELECT 1")
            with shards.transaction(self.tenant_in(1)) as db:
                with self.assertRaisesRegex(Unavailable, "a free connection"):
                    shards.execute(self.tenant_in(1), "SELECT 1")
                # This block has outlasted the deadline.
                db.execute("SELECT 1")

    def test_lasting_errors_fail_at_once_with_their_cause(self) -> None:
        server = Postgres(self.processes)
        ring = self.start(server)
        rules = server.data / "pg_hba.conf"
        self.first.sql("CREATE ROLE guest LOGIN PASSWORD 'right'")
        server.stop()
        rules.write_text(f"host all guest {HOST}/32 scram-sha-256\n{rules.read_text()}")
        waiting = [
            self.background.submit(shards.execute, 1, "SELECT 7")
            for shards in self.adapters(ring)
        ]
        server.start()
        self.assertEqual([it.result().rows for it in waiting], [[(7,)]] * 2)

        other_hash = FakeRing({"db1": server.address}, slot_bits=self.slot_bits)
        tenant = next(
            n for n in range(99) if other_hash.lookup(str(n)).slot != self.slot(n)
        )
        cases: list[tuple[Client, dict[str, Any], type[Exception], str]] = [
            (
                ring,
                {"user": "guest", "password": "wrong"},
                psycopg.OperationalError,
                "password",
            ),
            (ring, {"dbname": "absent"}, psycopg.OperationalError, "absent"),
            (ring, {"sslmode": "require"}, psycopg.OperationalError, "SSL"),
            (ring, {"dbname": "postgres"}, ShardingError, "has no guard"),
            (ring, {"modulus": 5}, ShardingError, "only 4 slots"),
            (other_hash, {}, ShardingError, "--hash md5-64"),
        ]
        for routed_by, options, error, cause in cases:
            for shards in self.adapters(routed_by, timeout=2 * TIMEOUT, **options):
                with self.assertRaisesRegex(error, cause):
                    self.background.submit(shards.execute, tenant, "SELECT 1").result(
                        20
                    )
        for shards in self.adapters(FakeRing({"db1": server.address}, slot_bits=1)):
            with self.assertRaisesRegex(
                ShardingError, "has 4 slots, but the ring has 2"
            ):
                shards.each_shard(self.fail)

    def test_a_pooler_whose_server_is_down_is_awaited(self) -> None:
        server = Postgres(self.processes)
        ring = self.start(server)
        self.mover.kill()
        link = self.enterContext(closing(Link(start_pooler(self.processes, server))))
        link.listen()
        adapters = self.adapters(ring, address=lambda _: f"{HOST}:{link.port}")
        for shards in adapters:
            shards.execute(1, PORT)
        server.stop()
        link.close()
        # After a restart, PgBouncer accepts no login until it has reached the server.
        port = start_pooler(self.processes, server)
        restarted = self.enterContext(closing(Link(port)))
        restarted.port = link.port
        restarted.listen()
        waiting = [self.background.submit(it.execute, 1, PORT) for it in adapters]
        log = self.directory / f"pgbouncer-{port}.log"
        wait_until(
            "the rejections",
            lambda: (
                log.read_text().count("pooler error") > 8
                or any(it.done() for it in waiting)
            ),
        )
        server.start()
        self.assertEqual([it.result().rows for it in waiting], [[(server.port,)]] * 2)

    def test_uuid_and_text_tenants_work_through_a_pooler(self) -> None:
        ring = self.start(OLDEST, tenant="text")
        pooler = {"db1": f"{HOST}:{start_pooler(self.processes, self.first.server)}"}
        uuid = UUID("a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11")
        upper = str(uuid).upper()
        options = {"address": lambda node: pooler[node.node_id]}
        for shards in self.adapters(ring, text_tenants=True, **options):
            # By default, psycopg would prepare a statement after five runs.
            for tenant in [uuid, upper, "o'né\\ %s", ""] * 3:
                shards.execute(tenant, INSERT, [str(tenant), None])
        self.assertEqual(self.first.sql(COUNT, upper), [(6,)])
        with psycopg.connect(
            f"postgresql://{APP}@{pooler['db1']}/{self.database}", autocommit=True
        ) as db:
            for _ in range(2):
                self.assertFalse(db.execute("TABLE pg_prepared_statements").fetchall())
                with self.refused("AN003"):
                    db.execute("SELECT count(*) FROM notes")
        for shards in self.adapters(ring):
            for bad, error in [
                (upper, ValueError),
                (uuid.hex, ValueError),
                (None, TypeError),
                (True, TypeError),
            ]:
                with self.assertRaises(error):
                    shards.execute(bad, "SELECT 1")

    @pytest.mark.long
    def test_waiting_transactions_follow_a_promoted_standby(self) -> None:
        server = Postgres(self.processes)
        ring = self.start(server)
        adapters = self.adapters(ring)
        standby = server.start_standby()
        on_standby = FakeRing({"db1": standby.address}, slot_bits=self.slot_bits)
        agreed = next(
            n for n in range(99) if on_standby.lookup(str(n)).slot == self.slot(n)
        )
        for shards in self.adapters(on_standby, timeout=0.1):
            with self.assertRaisesRegex(Unavailable, "standby"):
                shards.execute(agreed, "SELECT 1")
        for shards in adapters:
            with shards.transaction(1), shards.transaction(2):
                pass
        standby.promote()
        with self.frozen(self.first):
            waiting = [self.background.submit(it.execute, 1, PORT) for it in adapters]
            move = f"--from {server.address} --stopped frozen {standby.address}"
            self.annulus(f"node address {RING} db1 {move}")
            self.assertEqual(
                [it.result().rows for it in waiting], [[(standby.port,)]] * 2
            )
        wait_until(
            "the old pools to close",
            lambda: not self.first.sql(f"SELECT pid {SESSIONS}"),
        )

    @contextmanager
    def frozen(self, shard: Shard) -> Iterator[None]:
        """The server and the application's sessions answer nothing."""
        pids = [pid for (pid,) in shard.sql(f"SELECT pid {SESSIONS}")]
        pids.append(shard.server.process.pid)
        try:
            for pid in pids:
                os.kill(pid, signal.SIGSTOP)
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)

    @pytest.mark.long
    def test_each_shard_visits_a_slot_once_while_it_moves(self) -> None:
        ring = self.start(OLDEST, NEWEST, settings='slot_function = "modulo"')
        adapters = self.adapters(ring, modulus=4)
        everyone = list(range(-4, 4))
        for tenant in everyone:
            adapters[tenant % 2].execute(tenant, INSERT, [tenant, None])

        def sweep_until_settled() -> bool:
            settled = self.is_settled()
            for shards in adapters:
                parts = shards.each_shard(tenants, read_only=True)
                self.assertCountEqual([it for part in parts for it in part], everyone)
            return settled

        self.change("join", self.shards["db2"])
        wait_until("the join", sweep_until_settled)
        # One slot is fenced during the first visit to each shard.
        late = max(slots_of(self.table(ring), "db2"))
        self.mover.kill()
        state = f"UPDATE annulus.slots SET state = %s WHERE slot = {late}"
        for shards in adapters:
            seen: list[int] = []
            self.shards["db2"].sql(state, "fenced")
            done: Future[Any] = self.background.submit(
                shards.each_shard, lambda db, seen=seen: seen.extend(tenants(db))
            )
            wait_until("the other slots", lambda seen=seen: len(seen) == 6)  # type: ignore[misc]
            self.shards["db2"].sql(state, "serving")
            self.assertEqual(len(done.result()), 3)
            self.assertCountEqual(seen, everyone)

    def test_without_enforcement_each_shard_needs_a_filter(self) -> None:
        ring = self.start(OLDEST, NEWEST, settings="allow_unenforced = true")
        everyone = [self.tenant_in(slot) for slot in range(4)]
        adapters = self.adapters(ring)
        for tenant in everyone:
            adapters[0].execute(tenant, INSERT, [tenant, None])
        self.change("join", self.shards["db2"])
        self.settle()
        self.assertEqual(self.first.sql("SELECT count(*) FROM notes"), [(4,)])
        entered = "annulus.is_entered(annulus.slot(tenant_id))"
        # The refusal precedes the first visit, even if only a later shard is the cause.
        self.postgres("enforce", self.shards[self.table(ring).lists[0][0].node_id])
        for shards in adapters:
            with self.assertRaisesRegex(ShardingError, "filtered=True"):
                shards.each_shard(self.fail)
            one, two = shards.each_shard(lambda db: tenants(db, entered), filtered=True)
            self.assertCountEqual(one + two, everyone)
        for shards in self.adapters(None, host=HOST, port=self.first.server.port):
            with self.assertRaisesRegex(ShardingError, "serves 2 of 4 slots"):
                shards.each_shard(self.fail, filtered=True)

    def test_each_shard_visits_existing_shards_before_their_activation(self) -> None:
        pair = [self.add_shard(SCHEMA.format("bigint"), it) for it in (OLDEST, NEWEST)]
        ring = FakeRing({it.name: it.address for it in pair}, slot_bits=self.slot_bits)
        everyone = [self.tenant_in(slot) for slot in range(4)]
        for slot, tenant in enumerate(everyone):
            ring.assign(ring.slot_key(slot), pair[slot % 2].name)
            pair[slot % 2].sql(INSERT, tenant, None)
        self.write_tables(["notes"])
        self.install()
        for shards in self.adapters(ring):
            parts = [sorted(part) for part in shards.each_shard(tenants)]
            self.assertEqual(parts, [sorted(everyone[::2]), sorted(everyone[1::2])])

    def test_one_database_works_with_or_without_the_guard(self) -> None:
        shard = self.add_shard(SCHEMA.format("bigint"))
        adapters = self.adapters(None, host=HOST, port=shard.server.port)
        for tenant, shards in enumerate(adapters):
            shards.execute(tenant, INSERT, [tenant, None])
            self.assertEqual(shards.each_shard(tenants), [list(range(tenant + 1))])
        self.write_tables(["notes"])
        self.install()
        for shards in adapters:
            self.assertEqual(shards.execute(1, COUNT, [1]).rows, [(1,)])
            self.assertEqual(shards.each_shard(tenants), [[0, 1]])
        for shards in self.adapters(None, host=HOST, port=free_port()):
            with self.assertRaises(psycopg.OperationalError):
                shards.execute(1, "SELECT 1")

    def test_a_cancelled_task_and_a_forked_child_leave_the_pool_usable(self) -> None:
        shard = self.add_shard(SCHEMA.format("bigint"))
        login = f"postgresql://{APP}@{shard.address}/{self.database}"

        async def cancel() -> None:
            async with AsyncShards(None, login, pool_size=1) as shards:
                with self.assertRaises(TimeoutError):
                    async with (
                        asyncio.timeout(None) as limit,
                        shards.transaction(1) as db,
                    ):
                        await db.execute(INSERT, [1, None])
                        limit.reschedule(0)
                        await asyncio.sleep(TIMEOUT)
                self.assertEqual((await shards.execute(1, COUNT, [1])).rows, [(0,)])

        asyncio.run(cancel())
        program = f"""
import os, sys, annulus
assert "psycopg" not in sys.modules and "django" not in sys.modules
from annulus.psycopg import Shards
with Shards(None, {login!r}) as shards:
    session = lambda: shards.execute(1, "SELECT pg_backend_pid()")
    before = session()
    if not os.fork():
        is_shared = session() == before
        shards.close()
        os._exit(is_shared)
    assert os.wait()[1] == 0 and session() == before
"""
        subprocess.run([sys.executable, "-c", program], check=True, timeout=TIMEOUT)
