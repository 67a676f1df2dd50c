"""The chart's movers complete a join under TLS. The stores run outside Kubernetes."""

import json
import re
import secrets
import shutil
import signal
import subprocess
import sys
import sysconfig
from functools import partial
from pathlib import Path

from helm_release import ReleaseTest
from kube import Kubelet, Pod, dns_records, kubectl
from sandbox import BINARY, REPOSITORY, run, spawn, until

# The bridge's address, which every pod can reach.
HOST = "192.0.2.1"
PORTS = {"db1": 6401, "db2": 6402}
MOVERS = ["annulus-shards-mover-0", "annulus-shards-mover-1"]
EXAMPLE = REPOSITORY / "clients/examples/sqlite"
# The example's own entry point listens only on loopback.
STORE = """
import sys, store
store.Handler.store = store.Store(sys.argv[1])
store.Server((sys.argv[2], int(sys.argv[3])), store.Handler).serve_forever()
"""
TABLES = """
database = "app"
user = "annulus_mover"
password_file = "mover.password"
slot_bits = 4

[[table]]
name = "notes"
tenant = "tenant"
"""
SCHEMA = """
CREATE TABLE notes (tenant bigint PRIMARY KEY, body text);
INSERT INTO notes SELECT n, 'note ' || n FROM generate_series(0, 99) n;
"""


class MoverTest(ReleaseTest):
    pod_type = Pod

    def install_movers(self, files: dict[str, str], **mover: object) -> None:
        """Also creates the ring, with db1 as its only member. `files` go into the movers' Secret."""
        self.create_server_secret()
        self.issue("operator", "mover", "--ring=shards")
        self.create_secret("mover-tls", "mover")
        literals = (f"--from-literal={name}={text}" for name, text in files.items())
        kubectl("create secret generic stores", *literals)
        mover |= {"tlsSecretName": "mover-tls", "secretName": "stores"}
        notes = self.install(
            serverIds=[1],
            tls={"secretName": "annulus-tls"},
            log={"filter": "error"},
            movers={"shards": mover},
            # The PostgreSQL servers have no certificates.
            insecureSecrets="tables" in mover,
        )
        self.admin = self.user("admin")
        self.admin.env.update(re.findall(r"(ANNULUS_ENDPOINTS)=(\S+)", notes))
        self.kubelet = Kubelet(self.network)
        self.kubelet.pod_type = self.pod_type
        pods = self.kubelet.running

        def server_is_up() -> bool:
            names = len(dns_records())
            self.kubelet.sync()
            return names == 3 and pods["annulus-0"].ready

        until("the server", server_is_up)
        for name in MOVERS:
            self.assertTrue(pods[name].probe("liveness"))
            self.assertFalse(pods[name].probe("readiness"))
        (create,) = re.findall(r"(?m)^  annulus (ring create .*)", notes)
        self.ask(f"{create} --slot-bits=4")
        for node, port in PORTS.items():
            self.ask(f"node add shards {node} --address={HOST}:{port} --zone=z1")
        self.ask("ring bootstrap shards db1")
        until("the movers", self.kubelet.sync)
        for name in MOVERS:
            self.assertIn(name, self.admin.annulus("move", "list", "shards"))

    def join(self) -> None:
        self.assertIn("is done", self.admin.annulus("node", "join", "shards", "db2"))

    def owner(self, key: int) -> str:
        listing = self.admin.annulus("lookup", "shards", str(key))
        return str(re.findall(r"(?m)^(db\d) .* owner", listing)[0])


class ProgramPod(Pod):
    """Adds this host's Python and the SQLite example, as the user's image would."""

    def start_sidecars(self) -> None:
        if self.container["image"] != "registry.example/mover:1":
            return
        python = Path(sys.executable).resolve()
        self.install(str(python))
        library = Path(sysconfig.get_path("stdlib"))
        unused = shutil.ignore_patterns("test", "*-packages", "config-*", "*.opt-?.pyc")
        copy = partial(shutil.copytree, dirs_exist_ok=True, ignore=unused)
        copy(library, self.path(f"/usr/lib/{library.name}"))
        # The example imports this module, which needs zlib.
        for module in library.glob("lib-dynload/binascii.*"):
            self._copy_libraries(module)
        copy(EXAMPLE, self.path("/opt"))


class External(MoverTest):
    pod_type = ProgramPod

    def test_a_program_moves_rows_before_and_after_a_roll(self) -> None:
        for node, port in PORTS.items():
            python = ("env", f"PYTHONPATH={EXAMPLE}", sys.executable, "-Bc", STORE)
            spawn(self, *python, self.network.directory / node, HOST, str(port))
        # The program is in the Secret, so the join also shows that the mover can read its files.
        program = "import runpy, sys; sys.path.append('/opt'); runpy.run_module('mover', run_name='__main__')"
        self.install_movers(
            {"program.py": program},
            image="registry.example/mover:1",
            exec=[Path(sys.executable).resolve().name, "/etc/annulus/mover/program.py"],
        )
        keys = range(16)
        for key in keys:
            until("the write", partial(self.send, "db1", "put", key))
        self.join()
        served = {
            node: [key for key in keys if self.send(node, "get", key)] for node in PORTS
        }
        self.assertEqual(sorted(served["db1"] + served["db2"]), list(keys))
        self.assertEqual(len(served["db2"]), 8)

        self.install(
            podAnnotations={"round": "1"},
            movers={"shards": {"podAnnotations": {"round": "1"}}},
        )
        self.finish_roll(self.start_roll(), self.kubelet.sync)
        self.assertEqual(self.kubelet.stops, ["annulus-0", *MOVERS])
        self.admin.annulus("node", "drain", "shards", "db2")
        self.assertTrue(all(self.send("db1", "get", key) for key in keys))

    def send(self, node: str, operation: str, slot: int) -> bool:
        """Writes or checks one row of the slot. Returns false if the store refuses the slot."""
        request = {"op": operation, "slot": slot, "key": slot, "value": f"row {slot}"}
        batch = {"member": {"address": f"{HOST}:{PORTS[node]}"}, "requests": [request]}
        probe = (sys.executable, "-B", EXAMPLE / "check_probe.py")
        (reply,) = json.loads(run(*probe, stdin=json.dumps(batch)))["replies"]
        if "refused" in reply:
            return False
        if operation == "get":
            self.assertEqual(reply["value"], request["value"])
        return True


class Postgres(MoverTest):
    def test_tenants_move_with_the_password_from_a_secret(self) -> None:
        password = secrets.token_hex()
        tables = self.network.directory / "tables.toml"
        tables.write_text(TABLES)
        tables.with_name("mover.password").write_text(password)
        guard = partial(run, BINARY, "postgres")
        for node, port in PORTS.items():
            self.start_server(node, password)
            self.sql(node, SCHEMA if node == "db1" else SCHEMA.split(";")[0], "app")
            self.sql(node, guard("grants", "--tables", tables))
            for command in ("install", "enforce"):
                guard(command, "--tables", tables, f"{HOST}:{port}")

        self.install_movers(
            {"mover.password": password}, tables=TABLES, extraArgs=["--throttle=50MB"]
        )
        self.join()
        moved = [tenant for tenant in range(20) if self.owner(tenant) == "db2"]
        self.assertTrue(moved)
        for tenant in moved:
            query = f"""BEGIN; SELECT annulus.enter(annulus.slot({tenant}::bigint));
                SELECT body FROM notes WHERE tenant = {tenant}; COMMIT"""
            self.assertIn(f"note {tenant}\n", self.sql("db2", query, "app"))

    def sql(
        self, node: str, script: str, user: str = "postgres", database: str = "app"
    ) -> str:
        target = f"host={HOST} port={PORTS[node]} user={user} dbname={database}"
        return run("psql", "-XqAt", "--set=ON_ERROR_STOP=1", target, stdin=script)

    def start_server(self, node: str, password: str) -> None:
        """Only the mover's role needs a password."""
        data = self.network.directory / node
        # PostgreSQL refuses to run as root.
        unprivileged = ("unshare", "--map-user=nobody")
        options = ("--no-sync", "--no-locale", "--encoding=UTF8", "--username=postgres")
        run(*unprivileged, "initdb", *options, data)
        rules = (
            "host all annulus_mover samenet scram-sha-256\nhost all all samenet trust\n"
        )
        (data / "pg_hba.conf").write_text(rules)
        settings = ("-h", HOST, "-p", str(PORTS[node]), "-k", "", "-F")
        server = spawn(self, *unprivileged, "postgres", "-D", data, *settings)
        self.addCleanup(stop_postgres, server)
        until(node, lambda: self.sql(node, "SELECT 1", database="postgres"))
        roles = f"CREATE USER app; CREATE USER annulus_mover PASSWORD '{password}';"
        self.sql(node, f"{roles} CREATE DATABASE app OWNER app", database="postgres")


def stop_postgres(server: subprocess.Popen[bytes]) -> None:
    """Unlike SIGKILL, this also ends the server's children and frees its shared memory."""
    server.send_signal(signal.SIGINT)
    server.wait(30)
