"""The psycopg and pgx examples store each note once, and report a failed transaction."""

import subprocess
import sys
from collections import Counter

from harness.paths import ROOT, go_program
from harness.pg_case import PostgresCase
from harness.pg_server import APP, NEWEST, OLDEST
from harness.processes import TIMEOUT, wait_until

EXAMPLE = ROOT / "clients/examples/postgres"
SCHEMA = """CREATE TABLE notes (
    id uuid PRIMARY KEY DEFAULT gen_random_uuid(), tenant_id bigint NOT NULL, body text)"""
# Fails only the first attempt. A sequence counts attempts, because it is not rolled back.
FAULT = """
DROP SCHEMA IF EXISTS fault CASCADE;
CREATE SCHEMA fault CREATE SEQUENCE attempts;
CREATE FUNCTION fault.fail() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER AS $$
BEGIN
    IF nextval('fault.attempts') = 1 THEN {action}; END IF;
    RETURN NULL;
END $$;
CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON notes INITIALLY {moment}
    FOR EACH ROW EXECUTE FUNCTION fault.fail();
"""
DISCONNECT = "PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(60)"


class ExampleTest(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        self.first = self.add_shard(SCHEMA, OLDEST)
        self.second = self.add_shard(SCHEMA, NEWEST)
        self.write_tables(["notes"])
        self.install()
        self.start_ring()
        self.counts = Counter[int]()
        self.programs = [[sys.executable, f"{EXAMPLE}/notes.py"], [go_program(EXAMPLE)]]

    def start_app(self, program: list[str]) -> subprocess.Popen[str]:
        login = [f"PGDATABASE={self.database}", f"PGUSER={APP}"]
        command = ["env", f"ANNULUS_ENDPOINTS={self.endpoints}", *login, *program]
        pipe = subprocess.PIPE
        app = self.enterContext(
            subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
        )
        self.addCleanup(app.kill)
        return app

    def add_note(self, app: subprocess.Popen[str], tenant: int) -> None:
        assert app.stdin and app.stdout and app.stderr
        print(tenant, "hello", file=app.stdin, flush=True)
        self.counts[tenant] += 1
        reply = app.stdout.readline() or app.stderr.read()
        self.assertEqual(reply, f"tenant {tenant} has {self.counts[tenant]} notes\n")

    def test_every_note_is_stored_once_through_a_join(self) -> None:
        apps = [self.start_app(program) for program in self.programs]

        def write_until_settled() -> bool:
            settled = self.is_settled()
            for tenant in range(-10, 10):
                for app in apps:
                    self.add_note(app, tenant)
            return settled

        write_until_settled()
        self.change("join", self.second)
        wait_until("the join", write_until_settled)
        self.finish_deletions()
        count = "SELECT tenant_id, count(*) FROM notes GROUP BY 1"
        moved = self.second.sql(count)
        self.assertTrue(moved)
        self.assertCountEqual(self.first.sql(count) + moved, self.counts.items())

    def test_a_failure_after_the_opening_is_reported_and_not_retried(self) -> None:
        for program in self.programs:
            for moment, action, message in [
                ("IMMEDIATE", "RAISE 'sealed' USING ERRCODE = 'AN002'", "sealed"),
                ("DEFERRED", "RAISE 'conflict' USING ERRCODE = '40001'", "conflict"),
                ("DEFERRED", DISCONNECT, "terminating connection"),
            ]:
                self.first.sql(FAULT.format(moment=moment, action=action))
                app = self.start_app(program)
                output, error = app.communicate("1 hello\n", TIMEOUT)
                self.assertEqual((app.returncode, output), (1, ""), error)
                self.assertIn(message, error)
                attempts = self.first.sql("SELECT last_value FROM fault.attempts")
                self.assertEqual(attempts, [(1,)], (program, action))
        self.assertEqual(self.first.sql("TABLE notes"), [])
