"""Three servers under mutual TLS, and the commands and daemons that use them."""

import json
import shutil
import subprocess
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any

from annulus import Client, Tls
from harness.exclusive_ring import Daemon
from harness.loopback_http import Call
from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until

RING = "main"


def now() -> str:
    """The time of day, as the daemons log it."""
    return time.strftime("%T", time.gmtime())


def poll(what: str, condition: Callable[[], object]) -> None:
    """Waits for a condition that starts a process each time, and so must run less often."""

    def paced() -> bool:
        if condition():
            return True
        time.sleep(0.4)
        return False

    wait_until(what, paced)


class Unit(Daemon):
    """A daemon as a supervisor runs it. Each start reads `environment` again."""

    def __init__(self, processes: Processes, name: str) -> None:
        super().__init__(processes, name, linked=False)
        self.name, self.probes = name, free_port()
        self.command: list[str] = []
        self.environment: dict[str, str] = {}

    def launch(self) -> None:
        variables = map("=".join, self.environment.items())
        self.start(["env", *variables, *self.command])

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(TIMEOUT)

    def wait_until_ready(self) -> None:
        def is_ready() -> bool:
            with suppress(ConnectionError):
                return Call(self.probes, "GET", "/readyz").response().status == 200
            return False

        wait_until(f"{self.name} to be ready", is_ready)

    def cycle(self) -> None:
        self.stop()
        self.launch()
        self.wait_until_ready()


class Cluster:
    def __init__(self, processes: Processes) -> None:
        self.processes, self.directory = processes, processes.directory
        self.issuer = "issuer"
        self.roles: dict[str, str] = {}
        self.servers = [Unit(processes, f"s{number}") for number in (1, 2, 3)]
        self.endpoints = ",".join(server.address for server in self.servers)
        self._execute([BINARY, "cert", "init", "--dir", self.issuer])
        shutil.copy(self.directory / self.issuer / "ca.crt", self.directory)
        self.issue("admin", "admin")
        self.issue("app", "client")
        # Several clusters share the machine.
        self.write(
            "server.toml", "[raft]\nheartbeat_ms = 200\nelection_timeout_ms = 1000\n"
        )
        self._by_id: dict[int, Unit] = {}
        for number, server in enumerate(self.servers, 1):
            self.serve(server, number)
        self.run("cluster init")

    def issue(self, name: str, role: str) -> None:
        """Creates or replaces the holder's certificate and key."""
        self.roles[name] = role
        line = f"cert issue --dir {self.issuer} --role {role} --name {name} --out new"
        self._execute([BINARY, *line.split(), "--all-rings"])
        for file in (f"{name}.crt", f"{name}.key"):
            (self.directory / "new" / file).replace(self.directory / file)

    def write(self, name: str, text: str) -> None:
        """Replaces a file atomically."""
        partial = self.directory / f"{name}.partial"
        partial.write_text(text)
        partial.replace(self.directory / name)

    def command(self, line: str, holder: str = "admin") -> list[str]:
        line += f" --tls-ca ca.crt --tls-cert {holder}.crt --tls-key {holder}.key"
        return [BINARY, *line.split(), "--endpoints", self.endpoints]

    def configure(self, unit: Unit, role: str, line: str) -> None:
        if unit.name not in self.roles:
            self.issue(unit.name, role)
        line += f" --metrics {HOST}:{unit.probes} --until-stdin-closes"
        unit.command = self.command(line, unit.name)

    def serve(self, server: Unit, number: int) -> None:
        line = f"serve --id {number} --listen {server.address} --data-dir cp{number}"
        self.configure(server, "server", f"{line} --config server.toml")
        self._by_id[number] = server
        server.launch()

    def unused_id(self) -> int:
        return max(self._by_id) + 1

    def leader(self) -> Unit:
        return self._by_id[int(self.json("cluster status")["leader_id"])]

    def _execute(
        self, command: list[str], codes: Collection[int] = (0,)
    ) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            command,
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        line = " ".join(command[1:]).partition(" --tls-ca")[0]
        output = f"$ annulus {line}\n{result.stdout}{result.stderr}"
        with (self.directory / "commands.log").open("a") as log:
            log.write(f"{now()} {output}")
        assert result.returncode in codes, f"exit code {result.returncode}: {output}"
        return result

    def run(self, line: str, holder: str = "admin") -> str:
        return self._execute(self.command(f"{line} --timeout 30s", holder)).stdout

    def json(self, line: str, codes: Collection[int] = (0,)) -> Any:
        return json.loads(self._execute(self.command(f"{line} -o json"), codes).stdout)

    def repeat(self, line: str) -> None:
        """Repeats a command until it succeeds."""
        command = self.command(line)
        with suppress(TimeoutError):
            poll(line, lambda: self._execute(command, range(6)).returncode == 0)
            return
        self._execute(command)

    def findings(self) -> list[str]:
        """Runs `check`, and logs its findings as the product's reports."""
        found = self.json("check", (0, 1))["findings"]
        lines = [f"{at['severity']} {at['code']}: {at['message']}\n" for at in found]
        with (self.directory / "findings.log").open("a") as log:
            log.writelines(lines)
        return lines

    def client(self) -> Client:
        tls = Tls(*(self.directory / at for at in ("ca.crt", "app.crt", "app.key")))
        client = self.processes.enter_context(Client(self.endpoints, RING, tls=tls))
        assert client.wait_for(int(self.json(f"ring show {RING}")["epoch"]), TIMEOUT)
        return client
