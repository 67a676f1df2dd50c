"""An interrupted copy continues from its last chunk, unless changes may have escaped the log."""

import itertools
import json
from typing import Any

from bank_case import BankCase
from harness.pg_case import PostgresCase, Shard
from harness.pg_server import MOVER, NEWEST, OLDEST, Postgres
from harness.processes import wait_until

# A chunk is due after the pause, so the first one ends with the first note. The mover fails at a note in `stops`.
SCHEMA = f"""
CREATE TABLE stops (id int);
GRANT SELECT ON stops TO {MOVER};
CREATE FUNCTION pass(note int) RETURNS bool LANGUAGE plpgsql AS $$
BEGIN
    IF session_user = '{MOVER}' AND current_setting('annulus.mover', true) = 'on' THEN
        IF note IN (SELECT id FROM public.stops) THEN
            RAISE 'stop';
        END IF;
        PERFORM pg_sleep(1.1) FROM public.stops WHERE note = 0 LIMIT 1;
    END IF;
    RETURN true;
END $$;
CREATE TABLE users (tenant_id int, id int CHECK (pass(id - 101)), name text UNIQUE, PRIMARY KEY (tenant_id, id));
CREATE TABLE notes (tenant_id int, id int CHECK (pass(id)), author int, title text,
    PRIMARY KEY (tenant_id, id), FOREIGN KEY (tenant_id, author) REFERENCES users) PARTITION BY RANGE (id);
CREATE TABLE notes_a PARTITION OF notes FOR VALUES FROM (0) TO (10);
CREATE TABLE notes_b PARTITION OF notes DEFAULT;
CREATE UNIQUE INDEX ON notes_a (title);
"""
ROWS = """INSERT INTO users VALUES (0, 101, 'ada'), (0, 200, 'bob'), (0, 300, 'cy'), (0, 400, 'di');
    INSERT INTO notes SELECT 0, id, 200, 'note ' || id FROM generate_series(1, 20) id"""
VERSION = "SELECT xmin::text FROM users WHERE id = 101"


class ResumeTest(PostgresCase):
    def interrupt(self, is_private: bool = False) -> None:
        """Leaves a copy of slot 0 that has all users and the first note."""
        self.source, self.target = (
            self.add_shard(SCHEMA, Postgres(self.processes, at) if is_private else at)
            for at in (OLDEST, NEWEST)
        )
        self.source.sql(ROWS)
        settings = 'slot_function = "modulo"\n[[local]]\nname = "stops"'
        self.write_tables(["notes", "users"], settings)
        self.install()
        self.bootstrap(self.source)
        self.target.sql("INSERT INTO stops VALUES (15)")
        self.assertIn("P0001", self.step("copy", 1))
        self.assertEqual(self.target.sql("SELECT id FROM notes"), [(1,)])
        self.version = self.target.sql(VERSION)
        self.target.sql("DELETE FROM stops")

    def step(self, name: str, code: int = 0) -> str:
        return self.task(name, self.source, self.target, [0], code)

    def contents(self, shard: Shard) -> list[Any]:
        return [shard.sql(f"TABLE {it} ORDER BY id") for it in ("users", "notes")]

    def finish(self, resumes: bool) -> None:
        self.step("copy")
        self.assertEqual(self.target.sql(VERSION) == self.version, resumes)
        self.assertEqual(self.contents(self.target), self.contents(self.source))
        for name in "catch_up", "fence", "activate":
            self.step(name)
        self.assertEqual(self.contents(self.target), self.contents(self.source))

    def test_rows_that_changed_meanwhile_do_not_collide_with_the_copied_ones(
        self,
    ) -> None:
        self.interrupt()
        self.source.sql("""
            UPDATE users SET name = 'old' WHERE id = 200;
            UPDATE users SET name = 'bob' WHERE id = 300;
            DELETE FROM users WHERE id = 400;
            INSERT INTO users VALUES (0, 500, 'di');
            UPDATE notes SET title = 'old', author = 500 WHERE id = 1;
            UPDATE notes SET title = 'note 1' WHERE id = 2;
            UPDATE notes SET id = 30 WHERE id = 3""")
        self.finish(resumes=True)

    def test_a_copy_resumes_after_both_servers_have_crashed(self) -> None:
        self.interrupt(is_private=True)
        for shard in self.shards.values():
            shard.server.kill()
            shard.server.start()
        self.finish(resumes=True)

    def test_a_finished_copy_whose_report_was_lost_does_not_start_over(self) -> None:
        self.interrupt()
        self.step("copy")
        self.source.sql("INSERT INTO notes VALUES (0, 21, 200, 'late')")
        self.finish(resumes=True)

    def test_a_copy_resumes_after_a_new_column_and_a_new_partition(self) -> None:
        self.interrupt()
        for shard in self.shards.values():
            shard.sql("""ALTER TABLE users ADD age int DEFAULT 7;
                CREATE TABLE notes_0 PARTITION OF notes FOR VALUES FROM (-9) TO (0)""")
        self.install()
        self.source.sql("INSERT INTO notes VALUES (0, -1, 200, 'early')")
        self.finish(resumes=True)

    def test_a_backfill_reaches_the_copy_so_that_the_target_can_add_its_constraint(
        self,
    ) -> None:
        self.interrupt()
        for shard in self.shards.values():
            shard.sql("ALTER TABLE users ADD age int")
        self.source.sql("UPDATE users SET age = id")
        constrain = "ALTER TABLE users ALTER age SET NOT NULL, ADD CHECK (age > 0)"
        self.source.sql(constrain)
        with self.refused("23502"):
            self.target.sql(constrain)
        for name in "copy", "catch_up":
            self.step(name)
        self.assertIn("the schemas differ", self.step("fence", 1))
        self.target.sql(constrain)
        for name in "catch_up", "fence", "activate":
            self.step(name)
        self.assertEqual(self.contents(self.target), self.contents(self.source))

    def test_a_copy_starts_over_after_tracking_has_stopped(self) -> None:
        self.interrupt()
        self.step("cancel")
        self.source.sql("""UPDATE users SET name = 'unlogged' WHERE id = 200""")
        self.source.sql("UPDATE annulus.slots SET tracking = true WHERE slot = 0")
        self.finish(resumes=False)

    def test_a_copy_starts_over_after_its_partition_was_rewritten(self) -> None:
        self.interrupt()
        self.source.sql("VACUUM FULL notes_a")
        self.finish(resumes=False)

    def test_the_digest_catches_a_change_that_a_resumed_copy_has_missed(self) -> None:
        self.interrupt()
        self.source.tamper("UPDATE users SET name = 'unlogged' WHERE id = 200")
        self.step("copy")
        self.assertIn("the copy of public.users differs", self.step("catch_up", 65))
        self.finish(resumes=False)

    def test_a_copy_that_fails_its_verification_starts_over(self) -> None:
        self.interrupt()
        # The catch-up after a resumed copy ends its lineage, which would hide a kept position.
        self.step("cancel")
        self.step("copy")
        self.version = self.target.sql(VERSION)
        self.source.tamper("UPDATE users SET name = 'unlogged' WHERE id = 200")
        self.assertIn("the copy of public.users differs", self.step("catch_up", 65))
        self.finish(resumes=False)


class InterruptedBankTest(BankCase):
    def test_the_bank_is_exact_when_every_chunk_is_interrupted(self) -> None:
        self.open_bank(slot_bits=1)
        self.mover.kill()
        self.db1.sql("""INSERT INTO accounts SELECT tenant_id, -n, 0, repeat('x', 1000)
            FROM accounts, generate_series(1, 400) n WHERE id = 0""")
        self.mover = self.start_mover("--throttle 100kB")
        self.join()
        position = "SELECT completed_by FROM annulus.slots WHERE state = 'staged'"
        sessions = f"""SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{MOVER}'
            AND datname = current_database() AND application_name NOT LIKE '% 0.1'"""
        victims = itertools.cycle([self.db1, self.db2])
        seen: list[str] = []
        shown: set[str | None] = set()

        def interrupt_until_copied() -> bool:
            for (text,) in self.db2.sql(position):
                if text and text.startswith("{") and text not in seen:
                    seen.append(text)
                    next(victims).sql(sessions)
            moves = self.moves()
            shown.update(move["progress"] for move in moves)
            return bool(seen) and all(move["task"] != "copy" for move in moves)

        wait_until("the copy", interrupt_until_copied)
        self.assertGreaterEqual(len(seen), 3)
        self.assertRegex(
            " ".join(filter(None, shown)), r"[1-9]\d* rows \(.*\) committed"
        )
        self.finish(1)
        counts = [json.loads(text)["rows"] for text in seen]
        self.assertEqual(counts, sorted(set(counts)), "an attempt started over")
