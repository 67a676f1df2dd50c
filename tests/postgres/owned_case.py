"""Databases as an application's team has them: the application's role owns the tables."""

import os
import re
import tomllib
from typing import Any
from unittest.mock import patch

from harness.external_ring import RING
from harness.pg_case import TABLES, PostgresCase, Shard
from harness.pg_server import ADMIN, APP, NEWEST, OLDEST, Postgres, programs

FIXES, REFUSED = "tables.fixes.sql", 3


class OwnedCase(PostgresCase):
    def setUp(self) -> None:
        super().setUp()
        path = f"{programs(NEWEST)}:{os.environ['PATH']}"
        variables = {"PATH": path, "PGUSER": APP, "PGDATABASE": self.database}
        self.enterContext(patch.dict(os.environ, variables))

    def database_with(self, schema: str = "", on: int | Postgres = OLDEST) -> Shard:
        shard = self.add_shard("", on)
        shard.sql(f"ALTER DATABASE {self.database} OWNER TO {APP}")
        shard.sql(schema, user=APP)
        return shard

    def init(self, shard: Shard, tenant: str) -> dict[str, Any]:
        """Writes the drafted file with every guess accepted, and returns the draft."""
        line = [self.binary, "postgres", "init", "--tenant", tenant, shard.address]
        draft = self.execute(line).replace(
            "\nuser =", f"\nslot_bits = {self.slot_bits}\nuser ="
        )
        (self.directory / TABLES).write_text(re.sub("(?m)^undecided = .*", "", draft))
        return tomllib.loads(draft)

    def confirm_uniques(self) -> None:
        tables = self.directory / TABLES
        tables.write_text(f"{self.unique_per_shard()}\n{tables.read_text()}")

    def list_table(self, section: str, name: str, tenant: str = "") -> None:
        with (self.directory / TABLES).open("a") as file:
            print(f'[[{section}]]\nname = "{name}"', file=file)
            print(f'tenant = "{tenant}"' if tenant else "", file=file)

    def run_fixes(self, shard: Shard, user: str = APP) -> None:
        shard.client("psql", "-Xq", f"-f{self.directory / FIXES}", user=user)

    def on_ring(self, command: str, *words: str, code: int = 0) -> str:
        """Runs `prepare` or `migrate`, and returns both its outputs."""
        ring = ["--endpoints", self.endpoints, "--ring", RING]
        result = self._run([command, *ring, *words])
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def prepare(
        self, shard: Shard, *flags: str, admin: str = ADMIN, code: int = 0
    ) -> str:
        names = ["--node", shard.name, "--zone", "z1", "--admin", admin]
        return self.on_ring("prepare", *names, *flags, shard.address, code=code)

    def join(self, shard: Shard) -> None:
        self.change("join", shard)
        self.settle()
