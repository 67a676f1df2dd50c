"""PostgreSQL and PgBouncer as processes on loopback."""

import atexit
import copy
import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Any

import psycopg

from harness.paths import TOOLS
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until

OLDEST, NEWEST = 15, 18
# Only ADMIN is a superuser. Every role connects without a password.
ADMIN, MOVER, APP = "postgres", "annulus_mover", "app"
# Both programs refuse to run as root. The last option ends them if the tests are killed.
UNPRIVILEGED = ["unshare", "--map-user=nobody"] if os.geteuid() == 0 else []
LAUNCHER = [*UNPRIVILEGED, "setpriv", "--pdeathsig=QUIT"]
SETTINGS = {
    "listen_addresses": HOST,
    "unix_socket_directories": "",
    "dynamic_shared_memory_type": "mmap",
    "shared_buffers": "32MB",
    # A killed process loses nothing that it has written, so crashes are still real.
    "fsync": "off",
}

Connection = psycopg.Connection[tuple[Any, ...]]

_shared = Processes()
atexit.register(_shared.close)


def programs(version: int) -> Path:
    """The directory with `postgres`, `psql` and `pgbench`."""
    return TOOLS / f"postgresql-{version}/bin"


def connect(port: int, database: str, user: str) -> Connection:
    """In autocommit mode. PgBouncer before 1.21 has no prepared statements."""
    target = f"host={HOST} port={port} gssencmode=disable connect_timeout={TIMEOUT}"
    return psycopg.connect(
        target, dbname=database, user=user, autocommit=True, prepare_threshold=None
    )


@cache
def _empty_data(version: int, wal_mb: str) -> Path:
    data = _shared.directory / f"empty-{version}-{wal_mb}"
    options = ["--no-sync", "--no-locale", "--encoding=UTF8", f"--wal-segsize={wal_mb}"]
    initdb = [*UNPRIVILEGED, f"{programs(version)}/initdb", *options, "--auth=trust"]
    subprocess.run([*initdb, "-U", ADMIN, data], check=True, stdout=subprocess.DEVNULL)
    return data


class Postgres:
    """A running server. After a change to the files in `data`, stop and start it."""

    def __init__(
        self,
        processes: Processes,
        version: int = OLDEST,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self._processes, self.version, self.port = processes, version, free_port()
        self.settings = {**SETTINGS, "port": str(self.port), **(settings or {})}
        self.address = f"{HOST}:{self.port}"
        self.data = processes.directory / f"postgres-{self.port}"
        self.launcher = LAUNCHER
        self.log = self.data.with_suffix(".log")
        wal_mb = self.settings.pop("wal_segment_size", "1")
        shutil.copytree(_empty_data(version, wal_mb), self.data)
        self.start()
        with self.connect() as db:
            db.execute(f"CREATE ROLE {MOVER} LOGIN; CREATE ROLE {APP} LOGIN")

    def connect(self, database: str = "postgres", user: str = ADMIN) -> Connection:
        return connect(self.port, database, user)

    def start(self) -> None:
        command = [
            *self.launcher,
            f"{programs(self.version)}/postgres",
            f"-D{self.data}",
        ]
        command += [f"--{name}={value}" for name, value in self.settings.items()]
        self.process = self._processes.spawn(self.data.name, self.port, command)
        self._processes.callback(self.stop, signal.SIGQUIT)
        # The server may have its own mounts.
        status = Path(f"/proc/{self.process.pid}/cwd/postmaster.pid")
        wait_until("PostgreSQL", lambda: "\nready" in status.read_text())

    def stop(self, how: signal.Signals = signal.SIGINT) -> None:
        self.process.send_signal(how)
        self.process.wait(TIMEOUT)

    def kill(self) -> None:
        """Sends SIGKILL to each of the server's processes."""
        pid = self.process.pid
        self.process.send_signal(signal.SIGSTOP)
        os.waitpid(pid, os.WUNTRACED)
        children = subprocess.check_output(["pgrep", "--parent", str(pid)]).split()
        for child in children:
            os.kill(int(child), signal.SIGKILL)
        # A new server refuses to start while an old process has the shared memory.
        states = [Path(f"/proc/{int(child)}/stat") for child in children]
        wait_until("the backends", lambda: all(") Z" in s.read_text() for s in states))
        self.stop(signal.SIGKILL)

    def backup(self) -> Path:
        """Returns a new data directory, which starts as this server's standby."""
        data = Path(tempfile.mkdtemp(prefix="postgres-", dir=self._processes.directory))
        command = [
            f"{programs(self.version)}/pg_basebackup",
            f"-D{data}",
            "-RN",
            "-cfast",
        ]
        command += [f"-h{HOST}", f"-p{self.port}", f"-U{ADMIN}", "--no-manifest"]
        subprocess.run(command, check=True, timeout=TIMEOUT)
        return data

    def restore(self, data: Path) -> None:
        """Starts again at the same address, as a primary on another directory."""
        self.stop(signal.SIGQUIT)
        (data / "standby.signal").unlink(missing_ok=True)
        self.data = data
        self.start()

    def start_standby(self, is_synchronous: bool = False) -> Postgres:
        standby = copy.copy(self)
        standby.data, standby.port = self.backup(), free_port()
        standby.address = f"{HOST}:{standby.port}"
        standby.settings = {**self.settings, "port": str(standby.port)}
        standby.start()
        with self.connect() as db:
            if is_synchronous:
                db.execute("ALTER SYSTEM SET synchronous_standby_names = '*'")
                db.execute("SELECT pg_reload_conf()")
            query = "SELECT sync_state = 'sync' FROM pg_stat_replication WHERE state = 'streaming' AND replay_lsn > '0/0'"
            wait_until(
                "the standby", lambda: (is_synchronous,) in db.execute(query).fetchall()
            )
        return standby

    def promote(self) -> None:
        with self.connect() as db:
            assert db.execute("SELECT pg_promote()").fetchone() == (True,)

    def drop(self, database: str) -> None:
        # A test may leave its server stopped, locked or as a standby.
        errors = psycopg.OperationalError, psycopg.errors.ReadOnlySqlTransaction
        with suppress(*errors), self.connect() as db:
            db.execute(f"DROP DATABASE IF EXISTS {database} WITH (FORCE)")


_servers: dict[tuple[int, int], Postgres] = {}


def shared_server(version: int, index: int) -> Postgres:
    """A server that later tests use too, so its roles and settings must not change."""
    if (version, index) not in _servers:
        _servers[version, index] = Postgres(_shared, version)
    server = _servers[version, index]
    if server.process.poll() is not None:
        server.start()
    return server


def start_pooler(processes: Processes, server: Postgres) -> int:
    """Starts PgBouncer in transaction mode for APP, and returns its port."""
    port = free_port()
    (processes.directory / "users.txt").write_text(f'"{APP}" ""\n')
    config = processes.directory / f"pgbouncer-{port}.ini"
    config.write_text(f"""
[databases]
* = host={HOST} port={server.port}
[pgbouncer]
listen_addr = {HOST}
listen_port = {port}
unix_socket_dir =
auth_type = trust
auth_file = users.txt
pool_mode = transaction
default_pool_size = 2
server_round_robin = 1
server_login_retry = 0.1
query_wait_timeout = 1
""")
    processes.spawn(config.stem, port, [*LAUNCHER, "pgbouncer", str(config)])
    return port
