"""The rows that a shard retains after a move take a foreign key's actions, and no other write."""

from harness.pg_case import MOVED, SEALED, PostgresCase
from harness.pg_server import APP, NEWEST, OLDEST

SCHEMA = """
CREATE TABLE tenants (id int PRIMARY KEY); INSERT INTO tenants VALUES (0), (1);
CREATE TABLE users (id int PRIMARY KEY); INSERT INTO users VALUES (0), (1), (2), (3);
CREATE TABLE requests (statement text);
CREATE TABLE seats (
    tenant_id int NOT NULL REFERENCES tenants ON UPDATE CASCADE, id int PRIMARY KEY, note text,
    user_id int REFERENCES users ON DELETE CASCADE, UNIQUE (tenant_id, id));
CREATE TABLE posts (
    tenant_id int, id int, seat int, parent int, PRIMARY KEY (tenant_id, id),
    FOREIGN KEY (tenant_id, seat) REFERENCES seats (tenant_id, id) ON DELETE CASCADE,
    FOREIGN KEY (tenant_id, parent) REFERENCES posts);
CREATE FUNCTION perform() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS
    'BEGIN EXECUTE NEW.statement; RETURN NULL; END';
CREATE TRIGGER perform AFTER INSERT ON requests FOR EACH ROW EXECUTE FUNCTION perform();
"""
SEED = """INSERT INTO seats VALUES (0, 0, '', 0), (1, 1, '', 1), (0, 2, '', 2), (0, 3, '', 3);
    INSERT INTO posts VALUES (0, 0, 0)"""
SETTINGS = """slot_function = "modulo"
allow_differences = ["tenants", "users"]
reference = [{name = "tenants"}, {name = "users"}]
local = [{name = "requests"}]"""
CASCADE = "DELETE FROM users WHERE id = 0"


class RetainedRows(PostgresCase):
    """Tenant 0 has moved away from the source."""

    version = OLDEST

    def setUp(self) -> None:
        super().setUp()
        self.source = self.add_shard(SCHEMA + SEED, self.version)
        self.target = self.add_shard(SCHEMA, self.version)
        self.write_tables(["seats", "posts"], SETTINGS)
        self.install()
        self.bootstrap(self.source)
        self.move(self.source, self.target, [0])

    def test_a_cascade_passes_but_a_trigger_does_not(self) -> None:
        for write in [
            "UPDATE seats SET note = NULL WHERE id = 2",
            "DELETE FROM seats WHERE id = 2",
            # Its own cascade must not excuse it.
            "DELETE FROM seats WHERE id = 0",
            "INSERT INTO seats VALUES (0, 4)",
            "UPDATE seats SET tenant_id = 1 WHERE id = 2",
            "UPDATE seats SET tenant_id = 0 WHERE id = 1",
        ]:
            request = f"INSERT INTO requests VALUES ('{write}')"
            after_a_cascade = f"DELETE FROM users WHERE id = 3; {request}"
            for statement in [write, request, after_a_cascade]:
                with self.subTest(statement), self.refused(MOVED):
                    self.source.sql(statement)
        own_write = "INSERT INTO seats VALUES (1, 4)"
        self.source.sql(
            f"INSERT INTO requests VALUES ('{CASCADE}; {own_write}')", user=APP
        )
        self.assertEqual(
            self.source.sql("SELECT id FROM seats ORDER BY id"),
            [(1,), (2,), (3,), (4,)],
        )
        self.assertEqual(self.source.sql("TABLE posts"), [])

    def test_a_cascade_spares_other_copies_and_moves_no_row_between_slots(self) -> None:
        self.source.tamper("UPDATE posts SET seat = NULL")
        for change in ["id = 5 WHERE id = 0", "id = 4 WHERE id = 1"]:
            with self.refused(MOVED):
                self.source.sql(f"UPDATE tenants SET {change}")
        self.source.tamper("UPDATE posts SET seat = 0")
        self.source.sql("CREATE PUBLICATION reports FOR TABLE posts")
        with self.assertRaisesRegex(Exception, "discard-retained"):
            self.source.sql(CASCADE)
        self.source.sql("DROP PUBLICATION reports")
        for record, refusal in [
            ("contested = true", MOVED),
            ("contested = false, state = 'staged'", SEALED),
        ]:
            self.source.sql(f"UPDATE annulus.slots SET {record} WHERE slot = 0")
            with self.refused(refusal):
                self.source.sql(CASCADE)

    def test_a_cascade_fires_no_trigger_for_an_old_row(self) -> None:
        self.source.sql("""CREATE TABLE outbox (id int); GRANT ALL ON outbox TO PUBLIC;
            CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS
                'BEGIN INSERT INTO outbox VALUES (OLD.id); RETURN OLD; END';
            CREATE TRIGGER changed AFTER UPDATE ON seats FOR EACH ROW EXECUTE FUNCTION announce();
            CREATE RULE gone AS ON DELETE TO posts DO ALSO INSERT INTO outbox VALUES (OLD.id)""")
        self.source.sql("DELETE FROM users WHERE id = 3")
        with self.assertRaisesRegex(Exception, "rule gone on public.posts"):
            self.source.sql(CASCADE)
        self.source.sql("""DROP RULE gone ON posts;
            CREATE TRIGGER gone BEFORE DELETE ON seats FOR EACH ROW EXECUTE FUNCTION announce()""")
        with self.refused(MOVED):
            self.source.sql(CASCADE)
        self.source.sql("DELETE FROM users WHERE id = 1")
        self.assertEqual(self.source.sql("TABLE outbox"), [(1,)])
        self.source.sql(f"SET LOCAL annulus.repeat_triggers = on; {CASCADE}")
        self.assertEqual(self.source.sql("TABLE outbox ORDER BY id"), [(0,), (1,)])

    def test_a_restore_into_a_running_shard_is_refused(self) -> None:
        with self.refused(MOVED):
            self.source.sql(
                "SET application_name = pg_restore; INSERT INTO seats VALUES (0, 4)"
            )

    def test_every_step_of_a_deletion_leaves_a_dump_that_restores(self) -> None:
        self.source.tamper("""INSERT INTO posts
            SELECT 0, n, 0, n - 1 FROM generate_series(1, 6000) n""")
        self.source.sql("""CREATE FUNCTION refuse_orphans() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN
                ASSERT NOT EXISTS (SELECT seat FROM public.posts EXCEPT SELECT id FROM public.seats);
                ASSERT NOT EXISTS (SELECT parent FROM public.posts WHERE parent >= 0 EXCEPT SELECT id FROM public.posts);
                RETURN NULL;
            END $$""")
        for table in ["seats", "posts"]:
            self.source.sql(f"""CREATE TRIGGER orphans AFTER DELETE ON {table} EXECUTE FUNCTION refuse_orphans();
                ALTER TABLE {table} ENABLE ALWAYS TRIGGER orphans""")
        self.task("delete", self.source, self.target, [0])
        self.assertEqual(
            self.source.sql("SELECT id FROM seats UNION ALL SELECT id FROM posts"),
            [(1,)],
        )


class NewestRetainedRows(RetainedRows):
    version = NEWEST


class PartitionedRows(PostgresCase):
    def test_a_cascade_may_change_a_rows_partition_but_not_its_slot(self) -> None:
        schema = """CREATE TABLE ids (id int PRIMARY KEY); INSERT INTO ids VALUES (0), (1), (2), (3);
            CREATE TABLE seats (tenant_id int REFERENCES ids ON UPDATE CASCADE, id int REFERENCES ids ON UPDATE CASCADE ON DELETE CASCADE,
                PRIMARY KEY (tenant_id, id)) PARTITION BY RANGE (id);
            CREATE TABLE low PARTITION OF seats FOR VALUES FROM (0) TO (10) PARTITION BY LIST (tenant_id);
            CREATE TABLE first PARTITION OF low FOR VALUES IN (0, 1);
            CREATE TABLE later PARTITION OF low DEFAULT;
            CREATE TABLE high PARTITION OF seats DEFAULT;"""
        seed = "INSERT INTO seats VALUES (0, 2), (1, 2), (0, 3)"
        settings = 'slot_function = "modulo"\nreference = [{name = "ids"}]\nallow_differences = ["ids"]'
        source, target = self.start_pair(schema, ["seats"], seed, settings)
        self.move(source, target, [0])
        # It would revive a retained row, or hide a live one.
        for change in ["id = 5 WHERE id = 0", "id = 4 WHERE id = 1"]:
            for before in ["", "DELETE FROM ids WHERE id = 3;"]:
                with self.subTest(before + change), self.refused(MOVED):
                    source.sql(f"{before} UPDATE ids SET {change}")
        self.task("copy", source, target, [1])
        source.sql("""UPDATE ids SET id = 12 WHERE id = 2; DELETE FROM ids WHERE id = 3;
            INSERT INTO seats VALUES (1, 1)""")
        found = source.sql("TABLE seats ORDER BY 1, 2")
        self.assertEqual(found, [(0, 12), (1, 1), (1, 12)])
