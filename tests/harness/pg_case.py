"""A test's PostgreSQL shards, with tasks that run by hand or on a real ring."""

import itertools
import json
import os
import re
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import psycopg
from annulus.hashes import md5_64

from harness.exclusive_ring import Daemon
from harness.external_ring import RING, ControlCase
from harness.paths import BINARY
from harness.pg_server import (
    ADMIN,
    APP,
    MOVER,
    NEWEST,
    OLDEST,
    Connection,
    Postgres,
    programs,
    shared_server,
)
from harness.processes import HOST, TIMEOUT, wait_until

MOVED, SEALED, NOT_ENTERED, OLD_SNAPSHOT = "AN001", "AN002", "AN003", "40001"
UNIQUE_INDEXES = """SELECT relname FROM pg_index JOIN pg_class ON oid = indexrelid
    WHERE (indisunique OR indisexclusion) AND relnamespace::regnamespace::text !~ '^(pg_|annulus$)'"""
TABLES = "tables.toml"
_databases = (f"test{number}" for number in itertools.count())


def rows(db: Connection, statement: str, *parameters: object) -> list[Any]:
    cursor = db.execute(statement, parameters or None)
    return cursor.fetchall() if cursor.description else []


@dataclass
class Shard:
    name: str
    server: Postgres
    database: str

    @property
    def address(self) -> str:
        return self.server.address

    def connect(self, user: str = ADMIN) -> Connection:
        """In autocommit mode."""
        return self.server.connect(self.database, user)

    def sql(self, statement: str, *parameters: object, user: str = ADMIN) -> list[Any]:
        """Without parameters, there may be several statements."""
        with self.connect(user) as db:
            return rows(db, statement, *parameters)

    def client(
        self, program: str, *flags: str, script: str = "", user: str = ADMIN
    ) -> str:
        """Runs one of PostgreSQL's programs, which must succeed."""
        command = [f"{programs(self.server.version)}/{program}", f"-h{HOST}"]
        command += [f"-p{self.server.port}", f"-U{user}", f"-d{self.database}", *flags]
        return subprocess.check_output(
            command, input=script, text=True, timeout=TIMEOUT
        )

    def dump(self, *flags: str, user: str = ADMIN) -> str:
        lines = self.client("pg_dump", *flags, user=user).splitlines(keepends=True)
        # These lines have a random key.
        return "".join(
            it for it in lines if not it.startswith(("\\restrict", "\\unrestrict"))
        )

    def psql(self, script: str, user: str = ADMIN) -> None:
        script = f"SET client_min_messages = warning;\n{script}"
        self.client("psql", "-X", "-vON_ERROR_STOP=1", script=script, user=user)

    @contextmanager
    def sibling(self, name: str, options: str = "") -> Iterator[Shard]:
        """An empty database on the same server."""
        self.sql(f"CREATE DATABASE {name} {options}")
        try:
            yield Shard(name, self.server, name)
        finally:
            self.server.drop(name)

    def tamper(self, statement: str) -> None:
        """Changes rows without firing any trigger."""
        self.sql(
            f"SET session_replication_role = replica; SET annulus.mover = on; {statement}"
        )

    @contextmanager
    def entered(self, slot: int) -> Iterator[Connection]:
        """An application's transaction."""
        with self.connect(APP) as db, db.transaction():
            db.execute(f"SELECT annulus.enter({slot})")
            yield db


class PostgresCase(ControlCase):
    slot_bits = 2
    # What runs `annulus postgres`.
    binary = BINARY

    def setUp(self) -> None:
        super().setUp()
        self.database = next(_databases)
        self.shards: dict[str, Shard] = {}
        self._tokens = itertools.count(1)
        self.generation = 1
        self._cursors: dict[tuple[int, ...], str] = {}

    def add_shard(
        self, schema: str, on: int | Postgres = OLDEST, encoding: str = "UTF8"
    ) -> Shard:
        """Adds db1, db2 and so on, on a version's shared server or on a private one.

        ADMIN owns the schema's objects, and APP may use them.
        """
        number = len(self.shards) + 1
        server = shared_server(on, number) if isinstance(on, int) else on
        with server.connect() as db:
            db.execute(
                f"CREATE DATABASE {self.database} STRATEGY file_copy TEMPLATE template0 ENCODING {encoding}"
            )
        self.addCleanup(server.drop, self.database)
        shard = self.shards[f"db{number}"] = Shard(f"db{number}", server, self.database)
        with shard.connect() as db:
            kinds, alter = (
                ["TABLES", "SEQUENCES", "SCHEMAS"],
                "ALTER DEFAULT PRIVILEGES",
            )
            db.execute(";".join(f"{alter} GRANT ALL ON {k} TO {APP}" for k in kinds))
            db.execute(schema)
            db.execute(";".join(f"{alter} REVOKE ALL ON {k} FROM {APP}" for k in kinds))
        return shard

    def unique_per_shard(self) -> str:
        """The line of the tables file that lists every unique constraint."""
        shards = self.shards.values()
        names = {name for shard in shards for (name,) in shard.sql(UNIQUE_INDEXES)}
        # A database without an encoding returns bytes.
        return f"unique_per_shard = {json.dumps(sorted(map(os.fsdecode, names)))}"

    def write_tables(
        self,
        tables: Iterable[str],
        settings: str = "",
        tenant: str = "tenant_id",
        confirms_uniques: bool = True,
    ) -> None:
        """Writes the file. `settings` is TOML, and may have sections of its own."""
        lines = [f'database = "{self.database}"', f'user = "{MOVER}"']
        if confirms_uniques:
            lines += [self.unique_per_shard()]
        lines += [f"slot_bits = {self.slot_bits}", settings]
        for name in tables:
            lines += ["[[table]]", f"name = {json.dumps(name)}"]
            lines += [f"tenant = {json.dumps(tenant)}"]
        (self.directory / TABLES).write_text("\n".join([*lines, ""]))

    def postgres(self, line: str, *shards: Shard, code: int = 0) -> str:
        """Runs `annulus postgres LINE` on the shards, and returns both its outputs."""
        result = self._run([*line.split(), *(shard.address for shard in shards)])
        self.assertEqual(result.returncode, code, result.stdout + result.stderr)
        return result.stdout + result.stderr

    def _run(
        self, words: list[str], stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [self.binary, "postgres", words[0], "--tables", TABLES, *words[1:]],
            cwd=self.directory,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )

    def grant(self) -> None:
        grants = self.execute([self.binary, "postgres", "grants", "--tables", TABLES])
        for shard in self.shards.values():
            shard.sql(grants)

    def install(self, enforce: bool = True) -> None:
        """Grants, installs and enforces on every shard."""
        self.grant()
        self.postgres("install", *self.shards.values())
        if enforce:
            self.postgres("enforce", *self.shards.values())

    def start_pair(
        self, schema: str, tables: Iterable[str], seed: str = "", settings: str = ""
    ) -> tuple[Shard, Shard]:
        """Without a control plane: db1 serves every slot, and db2 is empty."""
        first, second = self.add_shard(schema, OLDEST), self.add_shard(schema, NEWEST)
        first.sql(seed)
        self.write_tables(tables, settings)
        self.install()
        self.bootstrap(first)
        return first, second

    def slot(self, tenant: object) -> int:
        """By the default slot function."""
        return md5_64(0, str(tenant).encode()) >> (64 - self.slot_bits)

    def tenant_in(self, slot: int, after: int = 0) -> int:
        return next(at for at in itertools.count(after + 1) if self.slot(at) == slot)

    @contextmanager
    def refused(self, sqlstate: str) -> Iterator[None]:
        with self.assertRaises(psycopg.Error) as caught:
            yield
        self.assertEqual(caught.exception.sqlstate, sqlstate, caught.exception)

    def task(
        self,
        name: str,
        source: Shard | None,
        target: Shard | None,
        slots: Iterable[int],
        code: int = 0,
        **fields: object,
    ) -> str:
        """Runs a task with the next token and the last cursor, and returns both its outputs.

        A `delete` erases the source's copy, and takes the slots' owner as `target`.
        """
        members = {
            at.name: {"node": at.name, "address": at.address, "zone": "", "dead": False}
            for at in self.shards.values()
        }
        counter, slots = next(self._tokens), tuple(slots)
        if name == "copy":
            self._cursors.pop(slots, None)
        old, new = ([at.name] if at else [] for at in (source, target))
        if name == "delete":
            old, target = new, None
        task = {
            "task": name,
            "origin": "transition",
            "move": 1,
            "token": {"generation": self.generation, "counter": counter},
            "cluster": "0123456789abcdef" * 2,
            "ring": RING,
            "epoch": counter,
            "source": source and members[source.name],
            "target": target and members[target.name],
            "slots": slots,
            "groups": [{"slots": slots, "old": old, "new": new}],
            "members": list(members.values()),
            "cursor": self._cursors.get(slots, ""),
            "lease_ms": 10_000,
            "slot_bits": self.slot_bits,
            "hash": "md5-64",
            "seed": 0,
            "hash_tags": False,
            "rf": 1,
        }
        result = self._run(["task", name], json.dumps(task | fields) + "\n")
        self.assertEqual(result.returncode, code, f"{name}: {result.stderr}")
        if cursor := json.loads(result.stdout or "{}").get("cursor"):
            self._cursors[slots] = cursor
        return result.stdout + result.stderr

    def bootstrap(self, shard: Shard, slots: Iterable[int] | None = None) -> None:
        slots = range(1 << self.slot_bits) if slots is None else slots
        self.task("activate", None, shard, slots, origin="bootstrap")

    def move(self, source: Shard, target: Shard, slots: Sequence[int]) -> None:
        """Runs a move's tasks, except for `delete`."""
        for name in ["copy", "catch_up", "fence", "activate"]:
            self.task(name, source, target, slots)

    def start_mover(self, flags: str = "") -> Daemon:
        mover = Daemon(self.processes, "annulus-mover", False)
        line = f"postgres mover --tables {TABLES} --ring {RING} {flags}"
        line += f" --metrics {HOST}:{mover.port} --until-stdin-closes"
        mover.start([self.binary, *self.command(line)[1:]])
        return mover

    def start_ring(self, servers: int = 1, mover_flags: str = "") -> None:
        """After `install`: db1 serves every slot, and the other shards are declared."""
        self.start_servers(servers)
        shape = f"--slot-bits {self.slot_bits} --hash md5-64"
        self.annulus(f"ring create {RING} --external {shape}")
        for shard in self.shards.values():
            self.declare(shard.name, shard.address)
        self.annulus(f"ring bootstrap {RING} db1")
        self.mover = self.start_mover(mover_flags)
        self.settle()

    def change(self, verb: str, shard: Shard) -> str:
        """Starts a `join` or a `drain`, and returns its ID."""
        reply = self.annulus(f"node {verb} {RING} {shard.name} --detach")
        return str(reply["change_id"])

    def health(self) -> str:
        command = self.command(f"check {RING}")
        return subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=TIMEOUT
        ).stdout

    def expect(self, pattern: str) -> None:
        """Waits until `annulus check` prints this."""
        try:
            wait_until(pattern, lambda: re.search(pattern, self.health()))
        except TimeoutError:
            self.fail(f"expected {pattern} in {self.health()}")

    def apply_fixes(self, output: str) -> None:
        """Runs each fix that is SQL."""
        shards = {shard.address: shard for shard in self.shards.values()}
        for address, fix in re.findall(
            rf"({HOST}:\d+): .*\n +fix: (.*;)$", output, re.MULTILINE
        ):
            shards[address].psql(fix)

    def accept_effects(self, output: str) -> None:
        """Runs the SQL of each decision that only needs the user's consent."""
        for shard in self.shards.values():
            fix = r"fix: .*If you accept the effect, run `(.*)`$"
            pattern = rf"{shard.address}: .*\n +{fix}"
            shard.psql("\n".join(re.findall(pattern, output, re.MULTILINE)))

    def finish_deletions(self) -> None:
        self.annulus(f"ring set {RING} --grace 0s")
        wait_until("the deletions", lambda: not self.moves())
