"""A password goes to another host only with a chosen TLS mode, or with the opt-in."""

import os
import sys
from contextlib import closing
from unittest.mock import patch

from adapter_driver import DRIVERS, Driver
from harness.external_ring import RING
from harness.paths import go_program
from harness.pg_case import TABLES, PostgresCase
from harness.processes import free_port, wait_until
from pg_other_host import PasswordPrompt, two_hosts

REFUSED, UNREACHABLE = 3, 4
PASSWORD = "s3cret"
OPT_IN = "--insecure-secrets"
# The client's threads would outlive the test's network, so the adapters run in a process.
PSYCOPG = """
import asyncio, sys
from contextlib import nullcontext
from annulus import Client
from annulus.psycopg import AsyncShards, Shards

endpoints, conninfo, opt_in = sys.argv[1:]
with Client(endpoints, "shards") if endpoints else nullcontext() as ring:
    options = {"insecure_secrets": bool(opt_in)}
    for call in (
        lambda: Shards(ring, conninfo, **options).execute(1, "SELECT"),
        lambda: asyncio.run(AsyncShards(ring, conninfo, **options).execute(1, "SELECT")),
    ):
        try:
            call()
        except Exception as error:
            print(repr(error))
"""
DJANGO = """
import sys
from annulus.django import databases
from django.conf import settings
from django.db import connections

host, port, sslmode, opt_in = sys.argv[1:]
options = {"sslmode": sslmode} if sslmode else {}
settings.configure(
    DATABASES=databases({"NAME": "app", "HOST": host, "PORT": port, "OPTIONS": options}),
    ANNULUS={"TABLES": "tables.toml", "INSECURE_SECRETS": bool(opt_in)},
)
for alias in connections:
    try:
        connections[alias].ensure_connection()
    except Exception as error:
        print(repr(error))
"""


class TwoHostsCase(PostgresCase):
    def setUp(self) -> None:
        # The first call reserves a block of ports, in the current network.
        free_port()
        self.own, self.other = self.enterContext(two_hosts())
        super().setUp()
        self.enterContext(patch.dict(os.environ, PGPASSWORD=PASSWORD))
        self.write_tables(["t"])

    def create_ring(self, server: PasswordPrompt) -> None:
        self.start_servers()
        shape = f"--slot-bits {self.slot_bits} --hash md5-64"
        self.annulus(f"ring create {RING} --external {shape}")
        self.declare("db1", server.address)
        self.annulus(f"ring bootstrap {RING} db1")

    def assert_sent(self, server: PasswordPrompt, is_sent: bool = True) -> None:
        self.assertEqual(PASSWORD in server.passwords, is_sent)
        server.passwords.clear()


class Passwords(TwoHostsCase):
    def test_each_command_needs_the_opt_in_or_a_mode_for_another_host(self) -> None:
        self.create_ring(self.own)
        file, login = f"--tables {TABLES}", "--database test --user app"
        ring = f"--endpoints {self.endpoints} --ring {RING}"
        for line in [
            f"init --tenant t.id {login} ADDRESS",
            f"prepare-test {file} {login} ADDRESS",
            *(f"{verb} {file} ADDRESS" for verb in ["install", "enforce", "uninstall"]),
            f"migrate {file} --shard ADDRESS -- true",
        ]:
            for server, flags, code in [
                (self.other, "", REFUSED),
                (self.other, OPT_IN, UNREACHABLE),
                (self.own, "", UNREACHABLE),
            ]:
                words = line.replace("ADDRESS", f"{server.address} {flags}").split()
                output = self.execute([self.binary, "postgres", *words], code)
                self.assertIn(OPT_IN if code == REFUSED else "28P01", output)
                self.assert_sent(server, code != REFUSED)
        prepare = f"prepare {ring} --node db2 --zone z1 {self.other.address}"
        self.assertIn(OPT_IN, self.postgres(prepare, code=REFUSED))

        self.write_tables(["t"], '[tls]\nmode = "prefer"')
        self.postgres(f"install {self.other.address}", code=UNREACHABLE)
        self.assert_sent(self.other)
        (self.directory / "writer").write_text(f"host={self.own.address} password=x")
        shared = '[shared]\npublication = "p"\nconnection_file = "writer"'
        self.write_tables(["t"], f'[tls]\nmode = "prefer"\n{shared}')
        self.assertIn("but no sslmode", self.postgres(prepare, code=REFUSED))

    def test_a_migration_tool_needs_a_mode_that_it_cannot_miss(self) -> None:
        def migrate(tool: str, code: int) -> str:
            line = f"migrate --tables {TABLES} --shard {self.other.address} -- {tool}"
            return self.execute([self.binary, "postgres", *line.split()], code)

        # The mover has no password, but the tool may have one.
        del os.environ["PGPASSWORD"]
        self.assertIn("set PGSSLMODE=verify-full", migrate("tool", REFUSED))
        self.write_tables(["t"], '[tls]\nmode = "require"')
        self.assertIn("add sslmode=require", migrate("tool jdbc://{host}/", REFUSED))
        migrate("tool jdbc://{host}/?sslmode=require", UNREACHABLE)
        migrate("tool", UNREACHABLE)

    def test_djangos_own_connections_follow_the_rule(self) -> None:
        for server, sslmode, opt_in, refusals in [
            (self.other, "", "", 2),
            (self.other, "", "yes", 0),
            (self.other, "disable", "", 0),
            (self.own, "", "", 0),
        ]:
            arguments = [*server.address.split(":"), sslmode, opt_in]
            output = self.execute([sys.executable, "-c", DJANGO, *arguments])
            self.assertEqual(output.count("INSECURE_SECRETS"), refusals, output)
            self.assert_sent(server, not refusals)

    def test_a_mover_reports_its_refusal_and_obeys_the_opt_in(self) -> None:
        self.create_ring(self.other)
        mover = self.start_mover()
        self.expect(OPT_IN)
        mover.kill()
        self.assert_sent(self.other, False)
        (self.directory / "mover.toml").write_text("insecure_secrets = true")
        self.start_mover("--config mover.toml")
        wait_until("the password", lambda: PASSWORD in self.other.passwords)


class AdapterPasswords(TwoHostsCase):
    def setUp(self) -> None:
        # The build may download modules.
        go_program(DRIVERS)
        super().setUp()

    def test_each_adapter_needs_the_opt_in_or_a_mode_for_another_host(self) -> None:
        self.create_ring(self.other)
        self.try_adapters(self.other, is_refused=True)
        self.try_adapters(self.other, opt_in=True)
        self.try_adapters(self.other, query="?sslmode=disable")
        move = f"db1 {self.own.address} --from {self.other.address} --stopped test"
        self.annulus(f"node address {RING} {move}")
        self.try_adapters(self.own)
        self.endpoints = ""
        self.try_adapters(self.other, is_refused=True)
        self.try_adapters(self.other, opt_in=True)

    def try_adapters(
        self,
        server: PasswordPrompt,
        query: str = "",
        opt_in: bool = False,
        is_refused: bool = False,
    ) -> None:
        # With a ring, its address replaces the URL's.
        named = self.own if self.endpoints else server
        url = f"postgres://app@{named.address}/app{query}"
        script = [sys.executable, "-c", PSYCOPG, self.endpoints, url]
        output = self.execute([*script, "yes" if opt_in else ""])
        self.assertEqual(output.count("insecure_secrets=True"), 2 * is_refused, output)
        self.assert_sent(server, not is_refused)
        settings = {"url": url, "endpoints": self.endpoints, "insecureSecrets": opt_in}
        for language in "node", "go":
            with closing(Driver(language, settings)) as driver:
                reply = driver.call("query", tenants=[1], sql="SELECT")
            self.assertEqual(reply["error"] == "insecure-secrets", is_refused, reply)
            self.assert_sent(server, not is_refused)
