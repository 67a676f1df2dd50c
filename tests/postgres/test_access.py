"""Passwords, TLS, session defaults and addresses that are not a primary."""

import os
import subprocess
from unittest.mock import patch

from harness.paths import BINARY
from harness.pg_case import TABLES, PostgresCase, Shard
from harness.pg_server import APP, MOVER, NEWEST, Postgres, start_pooler
from harness.processes import HOST, wait_until

BAD_FILE, UNREACHABLE = 2, 4
SCHEMA = "CREATE TABLE t (tenant_id int PRIMARY KEY, part xml, tags text[])"
PASSWORD = "s3cret pässword"


class Access(PostgresCase):
    def private_shard(self, method: str = "trust", **settings: str) -> Shard:
        """The mover logs in by `method`."""
        server = Postgres(self.processes, NEWEST, settings)
        rules = f"hostssl all {MOVER} all" if settings else f"host all {MOVER} all"
        hba = f"{rules} {method}\nhost all {MOVER} all reject\nhost all all all trust\n"
        (server.data / "pg_hba.conf").write_text(hba)
        server.stop()
        server.start()
        shard = self.add_shard(SCHEMA, server)
        shard.sql(f"ALTER ROLE {MOVER} PASSWORD '{PASSWORD}'")
        self.write_tables(["t"])
        self.grant()
        return shard

    def attempt(self, address: str, settings: str = "", code: int = 0) -> str:
        self.write_tables(["t"], settings)
        output = self.postgres(f"install --dry-run {address}", code=code)
        self.assertNotIn("s3cret", output)
        return output

    def certificate(self, name: str, host: str | None = None) -> None:
        """Makes a CA, or with `host` a certificate that the CA named `ca` signs."""
        line = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
        line += f" -subj /CN={name} -keyout {name}.key -out {name}.pem"
        if host:
            line += f" -CA ca.pem -CAkey ca.key -addext subjectAltName=IP:{host}"
            line += " -addext basicConstraints=CA:false"
        self.execute(line.split())

    def test_a_password_comes_from_a_file_or_the_environment(self) -> None:
        address = self.private_shard("scram-sha-256").address
        file, setting = self.directory / "login", 'password_file = "login"'
        self.assertIn("PGPASSWORD", self.attempt(address, code=UNREACHABLE))
        self.assertIn("login: No such file", self.attempt(address, setting, BAD_FILE))
        with patch.dict(os.environ, PGPASSWORD=PASSWORD):
            self.attempt(address)
            file.write_text("wrong s3cret")
            self.assertIn("28P01", self.attempt(address, setting, UNREACHABLE))
        file.write_text(f"{PASSWORD}\r\n", encoding="utf-8-sig")
        self.attempt(address, setting)
        self.attempt(address, f'password = "{PASSWORD}"', BAD_FILE)

    def test_tls_verifies_the_server_and_presents_a_certificate(self) -> None:
        for name in ["ca", "other"]:
            self.certificate(name)
        for name in ["server", MOVER]:
            self.certificate(name, HOST)
        shard = self.private_shard(
            "scram-sha-256 clientcert=verify-full",
            ssl="on",
            ssl_ca_file=f"{self.directory}/ca.pem",
            ssl_cert_file=f"{self.directory}/server.pem",
            ssl_key_file=f"{self.directory}/server.key",
        )
        client = f'[tls]\ncert = "{MOVER}.pem"\nkey = "{MOVER}.key"\n'
        verify = client + 'mode = "verify-full"\n'
        trusted = verify + 'ca = "ca.pem"'
        self.enterContext(patch.dict(os.environ, PGPASSWORD=PASSWORD))
        for settings in [client, client + 'mode = "require"', trusted]:
            self.attempt(shard.address, settings)
        for address, settings, expected in [
            (shard.address, verify + 'ca = "other.pem"', "UnknownIssuer"),
            (shard.address, verify, "UnknownIssuer"),
            (f"localhost:{shard.server.port}", trusted, "not valid for name"),
            (shard.address, "", "client certificate"),
            (shard.address, '[tls]\nmode = "disable"', "no encryption"),
        ]:
            self.assertIn(expected, self.attempt(address, settings, UNREACHABLE))

    def test_tls_1_2_works_and_verify_ca_ignores_only_the_host(self) -> None:
        for name in ["ca", "other"]:
            self.certificate(name)
        self.certificate("server", "192.0.2.1")
        address = self.private_shard(
            ssl="on",
            ssl_max_protocol_version="TLSv1.2",
            ssl_cert_file=f"{self.directory}/server.pem",
            ssl_key_file=f"{self.directory}/server.key",
        ).address
        tls = '[tls]\nmode = "verify-{}"\nca = "{}.pem"'.format
        for settings in ["", tls("ca", "ca")]:
            self.attempt(address, settings)
        for settings, expected in [
            (tls("ca", "other"), "UnknownIssuer"),
            (tls("full", "ca"), "not valid for name"),
        ]:
            self.assertIn(expected, self.attempt(address, settings, UNREACHABLE))

    def test_preferred_tls_falls_back_if_the_handshake_or_the_rules_fail(self) -> None:
        self.certificate("server")
        files = {
            "ssl": "on",
            "ssl_cert_file": f"{self.directory}/server.pem",
            "ssl_key_file": f"{self.directory}/server.key",
        }
        weak = {
            "ssl_max_protocol_version": "TLSv1.2",
            "ssl_ciphers": "ECDHE-ECDSA-AES128-SHA",
        }
        for settings, rule in [(files, "hostnossl"), (files | weak, "host")]:
            server = Postgres(self.processes, NEWEST, settings)
            (server.data / "pg_hba.conf").write_text(f"{rule} all all all trust\n")
            server.stop()
            server.start()
            address = self.add_shard(SCHEMA, server).address
            self.write_tables(["t"])
            self.grant()
            self.attempt(address)
            self.attempt(address, '[tls]\nmode = "require"', UNREACHABLE)

    def test_required_tls_does_not_fall_back_to_plain_text(self) -> None:
        address = self.add_shard(SCHEMA).address
        output = self.attempt(address, '[tls]\nmode = "require"', UNREACHABLE)
        self.assertIn("does not support TLS", output)

    def test_a_pooler_is_refused(self) -> None:
        port = start_pooler(self.processes, self.add_shard(SCHEMA).server)
        self.write_tables(["t"])
        file = self.directory / TABLES
        file.write_text(file.read_text().replace(MOVER, APP))
        output = self.postgres(f"install {HOST}:{port}", code=UNREACHABLE)
        self.assertIn("connection pooler", output)

    def test_a_standby_is_refused(self) -> None:
        server = self.private_shard().server
        server.stop()
        (server.data / "standby.signal").touch()
        self.addCleanup(server.stop)
        server.start()
        self.assertIn("is a standby", self.attempt(server.address, code=UNREACHABLE))

    def test_the_roles_defaults_do_not_affect_a_move(self) -> None:
        seed = "INSERT INTO t VALUES (1, 'a<b/>', ARRAY[NULL, 'NULL'])"
        first, second = self.start_pair(SCHEMA, ["t"], seed)
        for setting in [
            "default_transaction_read_only = on",
            "default_transaction_isolation = serializable",
            "statement_timeout = 1",
            "idle_session_timeout = 1",
            "idle_in_transaction_session_timeout = 1",
            "quote_all_identifiers = on",
            "standard_conforming_strings = off",
            "xmloption = document",
            "array_nulls = off",
        ]:
            second.sql(f"ALTER ROLE {MOVER} IN DATABASE {self.database} SET {setting}")
        self.move(first, second, [self.slot(1)])
        self.assertEqual(second.sql("TABLE t"), [(1, "a<b/>", [None, "NULL"])])

    def test_a_closed_connection_stops_its_waiting_query(self) -> None:
        shard = self.add_shard(f"{SCHEMA}; ALTER TABLE t ADD CHECK (tenant_id > 0)")
        self.write_tables(["t"])
        self.grant()
        command = [BINARY, "postgres", "install", "--tables", TABLES, shard.address]
        waiting = "SELECT pid FROM pg_locks WHERE NOT granted"
        with shard.connect() as db, db.transaction():
            db.execute("LOCK t")
            with subprocess.Popen(command, cwd=self.directory) as process:
                try:
                    wait_until("a blocked query", lambda: bool(shard.sql(waiting)))
                finally:
                    process.kill()
            wait_until("the query to end", lambda: not shard.sql(waiting))
