"""External rings of SQLite and PostgreSQL shards, with the examples' own callers."""

import shutil
import sqlite3
import subprocess
import sys
from contextlib import AbstractContextManager, closing
from typing import Any

import caller
import psycopg
from annulus import OutcomeUnknown
from annulus.psycopg import Shards
from checked_load import Harm, counter_load
from deployment import NODES, Deployment
from harness.external_ring import EXAMPLE
from harness.pg_case import rows
from harness.pg_server import ADMIN, APP, MOVER, OLDEST, Postgres, programs
from harness.processes import HOST, TIMEOUT
from tls_cluster import RING, Cluster, Unit


class External(Deployment):
    least_owned = 1

    def declare(self, addresses: dict[str, str], mover: str) -> None:
        members = "".join(f"{name},{at}\n" for name, at in addresses.items())
        self.cluster.write("members.csv", members)
        for name, address in addresses.items():
            self.run(f"node add {RING} {name} --address {address} --zone z1")
        self.run(f"ring bootstrap {RING}")
        self._mover_line, self._weight = f"{mover} --ring {RING}", 100
        self._mover = Unit(self.cluster.processes, "mover")
        self._mover.probes = self._mover.port
        self.cluster.configure(self._mover, "operator", self._mover_line)
        self._mover.launch()

    def restart_daemons(self) -> None:
        self._mover.cycle()

    def adopt(self) -> None:
        self.cluster.repeat(f"ring recover {RING}")
        surveys = self.run(f"{self._mover_line} --survey members.csv")
        self.cluster.write("surveys.json", surveys)
        self.run(f"ring recover {RING} --surveys surveys.json --adopt")

    def settle(self) -> None:
        """Also moves a slot, because only that shows that the mover still works."""
        self._weight = 70 if self._weight == 100 else 100
        self.run(f"node weight {RING} n1 {self._weight}")
        super().settle()


class Sqlite(External):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, "--external")
        for name in NODES:
            store = self.add_store(name)
            program = [sys.executable, f"{EXAMPLE}/store.py"]
            store.command = [*program, f"{name}.db", str(store.port)]
            store.launch()
        addresses = {name: store.address for name, store in self.stores.items()}
        self.declare(addresses, f"mover --exec {EXAMPLE}/mover.py")
        self._shards = caller.Shards(cluster.client())

    def read(self, key: int) -> int:
        return int(self._shards.get(str(key)) or 0)

    def write(self, key: int, count: int) -> None:
        self._shards.put(str(key), str(count))

    def load(self, writes: bool) -> AbstractContextManager[Harm]:
        return counter_load(self, writes)

    def back_up(self) -> None:
        with (
            closing(sqlite3.connect(self.cluster.directory / "n1.db")) as store,
            closing(sqlite3.connect(self.cluster.directory / "n1.backup")) as backup,
        ):
            store.backup(backup)

    def restore(self) -> None:
        files = self.cluster.directory
        with self.stopped("n1"):
            for file in files.glob("n1.db*"):
                file.unlink()
            (files / "n1.backup").rename(files / "n1.db")


TABLES = f"""
database = "postgres"
user = "{MOVER}"
password_file = "mover.password"
slot_bits = 4

[[table]]
name = "counters"
tenant = "tenant_id"
"""
SCHEMA = f"""
CREATE TABLE counters (tenant_id bigint PRIMARY KEY, count bigint);
ALTER TABLE counters OWNER TO {APP};
"""


class Postgresql(External):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster, "--external --hash md5-64")
        self._servers = {name: Postgres(cluster.processes) for name in NODES}
        for server in self._servers.values():
            rules = server.data / "pg_hba.conf"
            rule = f"host all {MOVER} {HOST}/32 scram-sha-256\n"
            rules.write_text(rule + rules.read_text())
        self._on_all("SELECT pg_reload_conf()")
        self._set_password("old")
        cluster.write("tables.toml", TABLES)
        self._on_all(SCHEMA)
        self._on_all(self.run("postgres grants --tables tables.toml"))
        addresses = {name: server.address for name, server in self._servers.items()}
        for verb in ("install", "enforce"):
            self.run(
                f"postgres {verb} --tables tables.toml {' '.join(addresses.values())}"
            )
        self.declare(addresses, "postgres mover --tables tables.toml")
        login = f"dbname=postgres user={APP} gssencmode=disable"
        self._shards = Shards(cluster.client(), login)
        cluster.processes.callback(self._shards.close)

    def _on_all(self, statement: str) -> None:
        for server in self._servers.values():
            with server.connect() as db:
                db.execute(statement)

    def _set_password(self, password: str) -> None:
        self._on_all(f"ALTER ROLE {MOVER} PASSWORD '{password}'")
        self.cluster.write("mover.password", password)

    def _transact(self, key: int, statement: str) -> list[Any]:
        """As on one database, the application repeats a transaction that a restart has rolled back."""
        for _ in range(10):
            found = None
            try:
                with self._shards.transaction(key) as db:
                    found = rows(db, statement, key)
                return found
            except psycopg.OperationalError as error:
                if error.sqlstate not in (None, "57P01", "57P02"):
                    raise
                if found is not None:
                    raise OutcomeUnknown(error) from error
        raise ConnectionError("the connection kept breaking")

    def read(self, key: int) -> int:
        query = "SELECT count FROM counters WHERE tenant_id = %s"
        found = self._transact(key, query)
        return int(found[0][0]) if found else 0

    def write(self, key: int, count: int) -> None:
        upsert = """INSERT INTO counters VALUES (%s, 1)
            ON CONFLICT (tenant_id) DO UPDATE SET count = counters.count + 1"""
        self._transact(key, upsert)

    def load(self, writes: bool) -> AbstractContextManager[Harm]:
        return counter_load(self, writes)

    def start(self, name: str) -> None:
        self._servers[name].start()

    def stop(self, name: str) -> None:
        self._servers[name].stop()

    def kill(self, name: str) -> None:
        self._servers[name].kill()

    def change_passwords(self) -> None:
        self._set_password("new")

    def back_up(self) -> None:
        backup = self.cluster.directory / "n1.backup"
        shutil.rmtree(backup, ignore_errors=True)
        options = (
            f"-h {HOST} -p {self._servers['n1'].port} -U {ADMIN} -c fast --no-sync"
        )
        command = [f"{programs(OLDEST)}/pg_basebackup", *options.split(), f"-D{backup}"]
        subprocess.run(command, check=True, timeout=TIMEOUT)

    def restore(self) -> None:
        with self.stopped("n1"):
            shutil.rmtree(self._servers["n1"].data)
            (self.cluster.directory / "n1.backup").rename(self._servers["n1"].data)
