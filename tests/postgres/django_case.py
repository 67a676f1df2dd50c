"""A copy of the Django example, and servers for it on which no step uses a superuser."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from harness.external_ring import RING
from harness.paths import BINARY, ROOT
from harness.pg_case import TABLES, PostgresCase, Shard
from harness.pg_server import APP, NEWEST, Postgres, programs
from harness.processes import HOST, TIMEOUT

EXAMPLE = ROOT / "clients/examples/django"
# What hosted services give their customers.
HOSTED_ADMIN = "hosted_admin"
REPLICATOR = "replicator"
ROLES = f"""
CREATE ROLE {HOSTED_ADMIN} LOGIN CREATEDB CREATEROLE BYPASSRLS REPLICATION;
GRANT pg_monitor, {APP} TO {HOSTED_ADMIN} WITH ADMIN OPTION;
GRANT pg_create_subscription TO {HOSTED_ADMIN};
GRANT SET ON PARAMETER session_replication_role TO {HOSTED_ADMIN};
ALTER ROLE {APP} CREATEDB;
CREATE ROLE {REPLICATOR} LOGIN REPLICATION PASSWORD 'secret';
"""
PUBLISHED = """tracker_slug, auth_user, auth_group, auth_user_groups,
    auth_user_user_permissions, auth_group_permissions"""


class DjangoCase(PostgresCase):
    slot_bits = 4

    def setUp(self) -> None:
        super().setUp()
        self.database = "app"
        self.environment = {
            "PATH": f"{programs(NEWEST)}:{os.environ['PATH']}",
            # The copies have their own `tracker`.
            "PYTHONPATH": str(ROOT / "clients/python"),
            "PYTHONDONTWRITEBYTECODE": "1",
            "ANNULUS_BIN": BINARY,
            "SECRET_KEY": "test",
            "PGHOST": HOST,
            "PGDATABASE": self.database,
            "PGUSER": APP,
            "PGGSSENCMODE": "disable",
        }
        tables = (EXAMPLE / TABLES).read_text()
        login = f'user = "{HOSTED_ADMIN}"\nslot_bits = {self.slot_bits}'
        self.tables = self.directory / TABLES
        self.tables.write_text(tables.replace('user = "annulus_mover"', login))

    def add_server(self) -> Shard:
        """With an empty database. The first one is the writer."""
        server = Postgres(self.processes, NEWEST, {"wal_level": "logical"})
        # PostgreSQL lets only a superuser subscribe without a password.
        rules = server.data / "pg_hba.conf"
        rule = f"host all {REPLICATOR} {HOST}/32 scram-sha-256\n"
        rules.write_text(rule + rules.read_text())
        with server.connect() as db:
            db.execute(f"{ROLES} SELECT pg_reload_conf()")
        with server.connect(user=HOSTED_ADMIN) as db:
            db.execute(f"CREATE DATABASE {self.database} OWNER {APP}")
        name = f"db{len(self.shards) + 1}"
        self.shards[name] = Shard(name, server, self.database)
        self.environment.setdefault("PGPORT", str(server.port))
        return self.shards[name]

    def copy_example(self, name: str, is_adopted: bool = True) -> Path:
        copy = Path(shutil.copytree(EXAMPLE, self.directory / name))
        (copy / TABLES).unlink()
        if is_adopted:
            (copy / TABLES).symlink_to(self.tables)
        else:
            self.run_in(copy, "git", "apply", "--reverse", "adoption.patch")
        return copy

    def run_in(self, directory: Path, *command: str, code: int = 0) -> str:
        """Returns both outputs."""
        done = subprocess.run(
            command,
            cwd=directory,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        self.assertEqual(done.returncode, code, f"{command}\n{done.stdout}")
        return done.stdout

    def manage(self, copy: Path, *arguments: str) -> str:
        return self.run_in(copy, sys.executable, "manage.py", *arguments)

    def admin(self, line: str, code: int = 0) -> str:
        """Runs `annulus postgres LINE` with the tables file."""
        verb, *rest = line.split()
        command = [BINARY, "postgres", verb, "--tables", TABLES, *rest]
        return self.run_in(self.directory, *command, code=code)

    def install_with_fixes(self, shard: Shard) -> None:
        grants = self.execute([BINARY, "postgres", "grants", "--tables", TABLES])
        shard.psql(grants, user=HOSTED_ADMIN)
        self.admin(f"install {shard.address}", code=3)
        shard.psql((self.directory / "tables.fixes.sql").read_text(), user=APP)
        self.admin(f"install {shard.address}")
        shard.sql(f"CREATE PUBLICATION shared FOR TABLE {PUBLISHED}", user=APP)
        shard.sql(f"GRANT SELECT ON {PUBLISHED} TO {REPLICATOR}", user=APP)
        writer = f"postgresql://{REPLICATOR}:secret@{shard.address}/{self.database}"
        (self.directory / "shared.conninfo").write_text(writer)

    def start_ring(self, servers: int = 1, mover_flags: str = "") -> None:
        super().start_ring(servers, mover_flags)
        self.environment["ANNULUS_ENDPOINTS"] = self.endpoints

    def join_server(self) -> Shard:
        shard = self.add_server()
        self.admin(
            f"prepare --ring {RING} --node {shard.name} --zone z1 {shard.address}"
        )
        self.change("join", shard)
        self.settle()
        return shard
