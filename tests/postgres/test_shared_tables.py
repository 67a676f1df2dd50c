"""Shared tables may change during moves, and one writer can replicate them without a superuser."""

import itertools
import os
from contextlib import suppress
from unittest.mock import patch

import psycopg
import pytest
from harness.pg_case import TABLES, PostgresCase, Shard
from harness.pg_server import ADMIN, APP, MOVER, NEWEST, OLDEST, Postgres
from harness.processes import HOST, wait_until
from owned_case import REFUSED, OwnedCase

SCHEMA = """
CREATE TABLE users (id bigint PRIMARY KEY);
CREATE TABLE posts (id bigint PRIMARY KEY, tenant_id bigint NOT NULL, author bigint REFERENCES users ON DELETE CASCADE);
"""
USERS = '[[reference]]\nname = "users"'
SHARED = '[shared]\npublication = "shared"\nconnection_file = "shared.conninfo"'
PUBLISHED = """
CREATE TABLE emails (id int PRIMARY KEY, owner bigint REFERENCES users ON DELETE SET NULL, address text)
    PARTITION BY LIST (id);
CREATE TABLE all_emails PARTITION OF emails DEFAULT;
CREATE TABLE plans (id int PRIMARY KEY);
INSERT INTO users VALUES (1), (2);
INSERT INTO emails VALUES (1, 1, 'one'), (2, NULL, 'two');
CREATE PUBLICATION shared FOR TABLE users, emails;
"""
EVERY_SHARD = "SELECT annulus.enter_all(); SET LOCAL annulus.every_shard = on"
BULK_LOAD = "SET session_replication_role = replica"
LACKS = r"db2 lacks 1 row\(s\) of the reference table public.users"
# What the large hosted services give their administrator.
HOSTED = f"""
CREATE ROLE boss LOGIN CREATEDB CREATEROLE BYPASSRLS REPLICATION;
GRANT pg_monitor, pg_read_all_stats, {APP} TO boss WITH ADMIN OPTION;
GRANT SET ON PARAMETER session_replication_role TO boss;
DROP ROLE {MOVER};
"""
# Makes a write that only the replay in the pause can see.
WRITE_AT_FENCE = """
CREATE FUNCTION late_write() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    INSERT INTO public.users VALUES (9) ON CONFLICT DO NOTHING;
    UPDATE public.posts SET author = 9 WHERE id = 1;
    RETURN NEW;
END $$;
CREATE TRIGGER a_late_write BEFORE UPDATE ON annulus.slots
    FOR EACH ROW WHEN (NEW.state = 'fenced') EXECUTE FUNCTION late_write();
"""


class References(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        seed = "INSERT INTO users VALUES (1), (2); INSERT INTO posts VALUES (1, 1, 1), (2, 1, NULL)"
        settings = f'allow_differences = ["users"]\n{USERS}'
        self.source, self.target = self.start_pair(SCHEMA, ["posts"], seed, settings)
        self.pair = self.source, self.target, [self.slot(1)]

    def test_a_move_needs_only_the_rows_that_its_own_point_to(self) -> None:
        self.assertRegex(self.task("copy", *self.pair, code=1), LACKS)
        self.assertEqual(self.target.sql("TABLE posts"), [])
        self.target.sql("INSERT INTO users VALUES (1), (3)")
        self.task("copy", *self.pair)
        self.target.tamper("DELETE FROM users WHERE id = 1")
        self.assertRegex(self.task("catch_up", *self.pair, code=1), LACKS)
        self.target.sql("INSERT INTO users VALUES (1)")
        self.source.sql("INSERT INTO users VALUES (4)")
        for name in ["catch_up", "fence", "activate"]:
            self.task(name, *self.pair)
        self.assertEqual(len(self.target.sql("TABLE posts")), 2)

    def test_a_reference_that_is_missing_in_the_pause_lifts_the_fence(self) -> None:
        self.target.sql("INSERT INTO users VALUES (1)")
        for name in ["copy", "catch_up"]:
            self.task(name, *self.pair)
        self.source.sql(WRITE_AT_FENCE)
        self.assertRegex(self.task("fence", *self.pair, code=1), LACKS)
        self.source.sql(f"SELECT annulus.enter({self.slot(1)})")
        self.target.sql("INSERT INTO users VALUES (9)")
        for name in ["fence", "activate"]:
            self.task(name, *self.pair)
        self.assertEqual(self.target.sql("SELECT max(author) FROM posts"), [(9,)])

    def test_a_row_that_is_being_deleted_on_the_target_does_not_count(self) -> None:
        self.target.sql("INSERT INTO users VALUES (1), (2)")
        for name in ["copy", "catch_up"]:
            self.task(name, *self.pair)
        self.source.sql("UPDATE posts SET author = 2")
        with self.target.connect() as db, db.transaction():
            db.execute("DELETE FROM users WHERE id = 2")
            self.assertRegex(self.task("fence", *self.pair, code=1), LACKS)


class Unreplicated(PostgresCase):
    def test_a_change_to_one_shard_is_refused_or_stops_the_move(self) -> None:
        schema = """CREATE TABLE posts (tenant_id bigint PRIMARY KEY);
            CREATE TABLE rates (percent int, added timestamptz DEFAULT now(), padding text);
            CREATE TABLE schema_migrations (seconds float DEFAULT random());
            INSERT INTO rates VALUES (19); INSERT INTO schema_migrations DEFAULT VALUES"""
        shared = 'reference = [{name = "rates"}, {name = "schema_migrations"}]'
        seed = "INSERT INTO posts VALUES (1)"
        source, target = self.start_pair(schema, ["posts"], seed, shared)
        pair = source, target, [self.slot(1)]
        differs = "shared table public.rates has other rows here"
        # The only shard that serves takes any write until a move begins.
        source.sql("UPDATE rates SET percent = 20")
        self.task("copy", *pair)
        with self.assertRaisesRegex(psycopg.Error, "it is not replicated"):
            source.sql("UPDATE rates SET percent = 21")
        target.sql(f"{EVERY_SHARD}; UPDATE rates SET percent = 20")
        self.assertIn('add "public.rates.added"', self.task("catch_up", *pair, code=1))
        self.write_tables(
            ["posts"], f'allow_differences = ["public.rates.added"]\n{shared}'
        )
        # The table outgrows 8 MiB.
        grow = "INSERT INTO rates (padding) SELECT repeat('x', 1900) FROM generate_series(1, 4500)"
        for shard in source, target:
            shard.sql(f"{EVERY_SHARD}; {grow}")
        self.task("catch_up", *pair)
        change = f"{EVERY_SHARD}; UPDATE rates SET percent = 21 WHERE percent = 20"
        source.sql(change)
        self.assertIn(differs, self.task("fence", *pair, code=1))
        target.sql(change)
        for name in "fence", "activate":
            self.task(name, *pair)

        for shard in source, target:
            for statement in [
                "INSERT INTO rates VALUES (7)",
                "UPDATE rates SET percent = 7",
                "TRUNCATE rates",
                f"{BULK_LOAD}; DELETE FROM rates",
            ]:
                with self.assertRaisesRegex(psycopg.Error, "it is not replicated"):
                    shard.sql(statement)
            shard.sql(f"{EVERY_SHARD}; INSERT INTO rates VALUES (7)")
            shard.sql("INSERT INTO schema_migrations DEFAULT VALUES")
        self.write_tables(["posts"], shared.replace("reference", "local"))
        self.install()
        target.sql("TRUNCATE rates; INSERT INTO rates VALUES (8)")


class Replicated(OwnedCase):
    """`users` and its partitioned child `emails` are published, and `plans` is not."""

    def setUp(self) -> None:
        super().setUp()
        server = Postgres(self.processes, OLDEST, {"wal_level": "logical"})
        self.writer = self.database_with(SCHEMA + PUBLISHED, server)
        login = f"host={HOST} port={server.port} dbname={self.database} user={ADMIN}"
        (self.directory / "shared.conninfo").write_text(login)
        self.write_tables(["posts"], SHARED)
        for name in "users", "emails", "plans":
            self.list_table("reference", name)
        self.install()
        self.start_ring()
        self.subscriber = self.database_with(on=Postgres(self.processes, NEWEST))
        self.prepare(self.subscriber)

    def assert_refused(self, shard: Shard, statement: str, reason: str) -> None:
        with self.assertRaisesRegex(psycopg.errors.InsufficientPrivilege, reason):
            shard.sql(statement, user=APP)

    def test_a_write_that_would_miss_other_shards_is_refused(self) -> None:
        self.join(self.subscriber)
        [(slot,), *_] = self.subscriber.sql("SELECT unnest(annulus.enter_all())")
        delete = "DELETE FROM users WHERE id = 1"
        for statement in [
            "INSERT INTO users VALUES (7)",
            f"{EVERY_SHARD}; INSERT INTO users VALUES (7)",
            "UPDATE emails SET address = 'here'",
            "SELECT annulus.enter_all(); UPDATE emails SET address = 'here'",
            f"SELECT annulus.enter({slot}); {delete}",
            "INSERT INTO all_emails VALUES (7)",
            "TRUNCATE all_emails",
        ]:
            self.assert_refused(self.subscriber, statement, "subscribes to it")
        with self.assertRaisesRegex(psycopg.Error, "subscribes to it"):
            self.subscriber.sql(f"{BULK_LOAD}; INSERT INTO users VALUES (7)")
        rekey = "UPDATE users SET id = 3 WHERE id = 2"
        for statement in delete, rekey:
            self.assert_refused(self.writer, statement, "on its writer alone")

        for shard in self.subscriber, self.writer:
            shard.sql(f"{EVERY_SHARD}; INSERT INTO plans VALUES (1)", user=APP)
            shard.sql(f"SELECT annulus.enter_all(); {delete}", user=APP)
            shard.sql(f"{EVERY_SHARD}; {rekey}", user=APP)
        changes = """UPDATE users SET id = id; DELETE FROM emails WHERE id = 2;
            INSERT INTO users VALUES (4)"""
        self.writer.sql(changes, user=APP)
        users = "TABLE users ORDER BY id"
        wait_until("the new user", lambda: self.subscriber.sql(users) == [(3,), (4,)])
        self.assertEqual(self.subscriber.sql("TABLE emails"), [(1, None, "one")])

        self.subscriber.sql(f"{EVERY_SHARD}; DELETE FROM plans")
        self.expect(r"store_unverified.*public.plans has 0 row\(s\) here, but 1")

        self.subscriber.sql("ALTER TABLE all_emails DISABLE TRIGGER annulus_shared")
        self.expect("store_unverified.*shared table public.emails has a missing")
        self.postgres("install", self.writer, self.subscriber)
        self.assert_refused(self.subscriber, "DELETE FROM emails", "subscribes to it")

    @pytest.mark.long
    def test_check_reports_a_change_that_reached_only_a_subscriber(self) -> None:
        self.join(self.subscriber)
        change = f"{EVERY_SHARD}; UPDATE emails SET address = 'new'"
        self.subscriber.sql(change, user=APP)
        self.expect("store_unverified.*public.emails has other rows here")
        self.writer.sql(change, user=APP)
        wait_until("equal rows", lambda: "public.emails" not in self.health())

    @pytest.mark.long
    def test_a_change_that_missed_a_subscriber_orphans_no_row_there(self) -> None:
        self.join(self.subscriber)
        self.subscriber.sql("ALTER SYSTEM SET wal_retrieve_retry_interval = 100")
        self.subscriber.sql("SELECT pg_reload_conf()")
        [(slot,), *_] = self.subscriber.sql("SELECT unnest(annulus.enter_all())")
        post = f"INSERT INTO posts VALUES (1, {self.tenant_in(slot)}, 1)"
        self.subscriber.sql(f"SELECT annulus.enter({slot}); {post}")
        users = "TABLE users ORDER BY id"
        delete = f"{EVERY_SHARD}; DELETE FROM users WHERE id = "
        self.writer.sql(f"UPDATE users SET id = id; {delete} 2")
        wait_until("the unused row", lambda: self.subscriber.sql(users) == [(1,)])

        self.writer.sql(f"{delete} 1; INSERT INTO users VALUES (3), (4)")
        self.expect(r"store_unverified.*public.(users|emails) has .* is behind")
        self.assertEqual(self.subscriber.sql(users), [(1,)])
        self.subscriber.sql(f"{delete} 1")
        wait_until("the new users", lambda: self.subscriber.sql(users) == [(3,), (4,)])
        self.assertEqual(self.subscriber.sql("TABLE posts"), [])

    @pytest.mark.long
    def test_a_shard_takes_writes_once_it_no_longer_subscribes(self) -> None:
        self.subscriber.sql("DROP SUBSCRIPTION shared_db2")
        self.subscriber.sql("INSERT INTO users VALUES (7)", user=APP)
        self.mover.kill()
        self.postgres("uninstall", self.writer, self.subscriber)
        self.writer.sql("DELETE FROM users", user=APP)


class Hosted(OwnedCase):
    def hosted(self, version: int, schema: str = "") -> Shard:
        server = Postgres(self.processes, version, {"wal_level": "logical"})
        shard = self.database_with(schema, server)
        shard.sql(HOSTED)
        if version >= 16:
            shard.sql("GRANT pg_create_subscription TO boss")
        return shard

    def write_file(self, user: str, settings: str = "") -> None:
        self.write_tables(["posts"], f"{settings}\n{USERS}")
        file = self.directory / TABLES
        file.write_text(file.read_text().replace(MOVER, user))

    def grant_as_boss(self, shard: Shard) -> None:
        line = [self.binary, "postgres", "grants", "--tables", TABLES]
        shard.sql(self.execute(line), user="boss")

    def test_install_finds_a_privilege_that_the_administrator_could_not_pass_on(
        self,
    ) -> None:
        for version in OLDEST, NEWEST:
            orphan = "ALTER TABLE posts ALTER tenant_id DROP NOT NULL; INSERT INTO posts VALUES (1)"
            shard = self.hosted(version, SCHEMA + orphan)
            self.write_file(MOVER)
            self.grant_as_boss(shard)
            report = self.postgres("install", shard, code=REFUSED)
            self.assertIn("lacks SET on session_replication_role", report)
            self.assertIn("some rows have no tenant", report)
            shard.sql(
                "DELETE FROM posts; ALTER TABLE posts ALTER tenant_id SET NOT NULL"
            )
            self.write_file("boss")
            self.grant_as_boss(shard)
            self.postgres("install", shard)

    def migrate_users(self, writer: Shard, second: Shard) -> None:
        """Each run leaves a row in the old form behind it, which the subscriber is slow to apply."""
        second.sql("""CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_sleep(0.5); RETURN NULL; END';
            CREATE TRIGGER slow AFTER INSERT ON users FOR EACH ROW EXECUTE FUNCTION slow();
            ALTER TABLE users ENABLE REPLICA TRIGGER slow""")
        sign_up = "-cINSERT INTO users SELECT (SELECT min(id) - 1 FROM users) FROM pg_publication"
        for flags, change in [(["--writer-last"], "ADD name text"), ([], "DROP name")]:
            psql = ["psql", "-X", sign_up, sign_up, f"-cALTER TABLE users {change}"]
            self.on_ring("migrate", "--with-old-rows", *flags, "--", *psql)
            users = "TABLE users ORDER BY id"
            self.assertEqual(second.sql(users), writer.sql(users))
        alone = f"migrate --shard {second.address} -- true"
        self.assertIn("name it with --shard", self.postgres(alone, code=REFUSED))

    def test_sign_ups_and_deletions_reach_a_shard_that_joins_meanwhile(self) -> None:
        writer = self.hosted(
            NEWEST,
            SCHEMA + "INSERT INTO users VALUES (0); INSERT INTO posts VALUES (0, 0, 0)",
        )
        # Without a superuser, a subscription must log in with a password.
        writer.sql("ALTER ROLE boss PASSWORD 'secret'")
        hba = writer.server.data / "pg_hba.conf"
        hba.write_text("host all boss all scram-sha-256\nhost all all all trust\n")
        writer.sql("SELECT pg_reload_conf()")
        self.enterContext(patch.dict(os.environ, PGPASSWORD="secret"))
        login = f"host={HOST} port={writer.server.port} dbname={self.database} user=boss password=secret"
        (self.directory / "shared.conninfo").write_text(login)
        self.write_file("boss", SHARED)
        self.grant_as_boss(writer)
        self.postgres("install", writer)
        self.postgres("enforce", writer)
        self.start_ring()
        second = self.hosted(NEWEST)
        self.assertIn("neither publishes", self.prepare(second, admin="boss", code=3))
        writer.sql("CREATE PUBLICATION shared FOR TABLE users", user="boss")
        self.prepare(second, admin="boss")
        users = itertools.count(1)

        def sign_up() -> int:
            user = next(users)
            writer.sql("INSERT INTO users VALUES (%s)", user, user=APP)
            post = f"SELECT annulus.enter(annulus.slot({user})); INSERT INTO posts VALUES ({user}, {user}, {user})"

            def is_stored() -> bool:
                for shard in writer, second:
                    with suppress(psycopg.DatabaseError):
                        shard.sql(post, user=APP)
                        return True
                return False

            wait_until("the post", is_stored)
            return user

        self.change("join", second)
        wait_until("the join", lambda: sign_up() > 20 and self.is_settled())
        last = next(users)
        live = (
            "SELECT id FROM posts WHERE annulus.slot(tenant_id) = ANY (%s) ORDER BY id"
        )

        def posts(shard: Shard) -> list[tuple[int]]:
            return shard.sql(live, shard.sql("SELECT annulus.enter_all()")[0][0])

        self.assertCountEqual(
            posts(writer) + posts(second), [(n,) for n in range(last)]
        )
        [(gone,), *_] = posts(second)
        for shard in second, writer:
            shard.sql(
                f"SELECT annulus.enter_all(); DELETE FROM users WHERE id = {gone}",
                user=APP,
            )
            self.assertEqual(
                shard.sql("SELECT 1 FROM posts WHERE author = %s", gone), []
            )
        writer.sql("INSERT INTO users VALUES (-1)")
        wait_until(
            "the next user", lambda: second.sql("SELECT 1 FROM users WHERE id = -1")
        )
        self.migrate_users(writer, second)
        second.sql("ALTER SUBSCRIPTION shared_db2 DISABLE")
        self.expect("subscription shared_db2 is not running")
