"""A control plane and counter services with sidecars, as processes on loopback."""

import json
import os
import secrets
import subprocess
from collections.abc import Collection, Sequence
from contextlib import closing, suppress
from typing import Any

from annulus import Client, Table

from harness.counters import counter_command
from harness.hook_proxy import HookProxy
from harness.loopback_http import Call
from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until
from harness.tcp_link import Link

RING = "counters"


class Daemon:
    """A process that can be started again. With `linked`, peers reach it by a `Link`."""

    def __init__(self, processes: Processes, name: str, linked: bool) -> None:
        self._processes, self._name = processes, name
        self.port = free_port()
        self.link = (
            processes.enter_context(closing(Link(self.port))) if linked else None
        )
        self.public_port = self.link.port if self.link else self.port
        self.address = f"{HOST}:{self.public_port}"

    def start(self, command: Sequence[str]) -> None:
        self._command = command
        self.restart()

    def restart(self) -> None:
        self.process = self._processes.spawn(self._name, self.port, self._command)
        if self.link:
            self.link.listen()

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()
        if self.link:
            self.link.close()


class Node:
    def __init__(self, processes: Processes, name: str, linked: bool) -> None:
        self.name = name
        self.probes = free_port()
        self.service = Daemon(processes, f"{name}-service", linked)
        self.sidecar = Daemon(processes, f"{name}-sidecar", linked)
        log = processes.directory / f"{name}-hooks.log"
        proxy = HookProxy(self.service.public_port, log)
        self.hooks = processes.enter_context(closing(proxy))

    def is_ready(self) -> bool:
        # A sidecar closes its listeners for a moment when it takes a new identity.
        with suppress(ConnectionError):
            return Call(self.probes, "GET", "/readyz").response().status == 200
        return False


class Ring:
    """One exclusive ring. `linked` puts a `Link` in front of every process."""

    def __init__(
        self, processes: Processes, servers: int, flags: str, linked: bool = False
    ) -> None:
        os.environ.setdefault("ANNULUS_HOOK_SECRET", secrets.token_hex())
        self.directory = processes.directory
        self.nodes: dict[str, Node] = {}
        self.servers = {
            str(number): Daemon(processes, f"server-{number}", linked)
            for number in range(1, servers + 1)
        }
        self._processes, self._linked = processes, linked
        self._binary = BINARY
        self._endpoints = [server.address for server in self.servers.values()]
        for number, server in self.servers.items():
            self._start(server, f"serve --id {number} --data-dir server-{number}")
        self.run("cluster init")
        self.run(f"ring create {RING} --exclusive {flags}")

    def _command(self, line: str) -> list[str]:
        return [self._binary, *line.split(), "--endpoints", ",".join(self._endpoints)]

    def _start(self, daemon: Daemon, line: str) -> None:
        line += f" --listen {HOST}:{daemon.port} --advertise {daemon.address}"
        daemon.start(self._command(f"{line} --until-stdin-closes"))

    def _execute(self, line: str) -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            self._command(line),
            capture_output=True,
            text=True,
            check=False,
            timeout=TIMEOUT,
        )
        with (self.directory / "commands.log").open("a") as log:
            log.write(f"$ annulus {line}\n{result.stdout}{result.stderr}")
        return result

    def log_state(self) -> None:
        for line in ["status", f"change list {RING}", "audit"]:
            self._execute(f"{line} --timeout 1s")

    def run(self, line: str, codes: Collection[int] = (0,)) -> Any:
        """Runs a command that must exit with one of `codes`. Returns its JSON output."""
        result = self._execute(f"{line} -o json")
        if result.returncode not in codes:
            output = f"{result.stdout}{result.stderr}"
            raise AssertionError(f"annulus {line} exited {result.returncode}: {output}")
        return json.loads(result.stdout or "null")

    def add(
        self,
        name: str,
        counter: str,
        weight: int = 100,
        flags: str = "",
        host: str = HOST,
    ) -> Node:
        """Starts a service, and its sidecar with the additional `flags`.

        The sidecar publishes `host` as the service's.
        """
        node = self.nodes[name] = Node(self._processes, name, self._linked)
        node.service.start(counter_command(counter, node.service.port))
        self._start(
            node.sidecar,
            f"agent --ring {RING} --node {name} --zone z1 --weight {weight}"
            f" --data-dir {name} --service {host}:{node.service.public_port}"
            f" --hooks http://{HOST}:{node.hooks.port}/annulus"
            f" --metrics {HOST}:{node.probes} {flags}",
        )
        return node

    def bootstrap(self, *names: str) -> None:
        """Returns once the services have been told to serve every slot."""

        def connected() -> bool:
            nodes = self.show()["nodes"]
            return {node["node"] for node in nodes if node["linked"]} == set(self.nodes)

        def serving() -> bool:
            gained = (self.nodes[name].hooks.slots("gained") for name in names)
            return sum(map(len, gained)) == slots

        wait_until("the sidecars to connect", connected)
        self.run(f"ring bootstrap {RING} {' '.join(names)}")
        slots = 1 << int(self.show()["slot_bits"])
        wait_until("the services to gain their slots", serving)

    def start_haproxy(self) -> int:
        """Starts HAProxy and `annulus haproxy sync`. Returns the frontend's port."""
        port, probes = free_port(), free_port()
        files = self.directory / "proxy"
        config = self._execute(
            f"haproxy config {RING} --dir {files} --bind {HOST}:{port}"
        )
        config.check_returncode()
        (self.directory / "haproxy.cfg").write_text(config.stdout)
        command = f"haproxy -db -f haproxy.cfg -f proxy/annulus-{RING}.cfg"
        self._processes.spawn("haproxy", port, command.split())
        sync = f"haproxy sync {RING} --dir {files} --probes {HOST}:{probes}"
        self._processes.spawn("haproxy-sync", probes, self._command(sync))
        wait_until(
            "HAProxy to match the ring",
            lambda: Call(probes, "GET", "/readyz").response().status == 200,
        )
        return port

    def client(self) -> Client:
        return Client(self._endpoints, RING)

    def show(self) -> Any:
        return self.run(f"ring show {RING}")

    def status(self, name: str) -> Any:
        """A node's entry in `ring show`. Empty if it has none."""
        return next((node for node in self.show()["nodes"] if node["node"] == name), {})

    def table(self) -> Table:
        epoch = int(self.show()["epoch"])
        with self.client() as client:
            if not client.wait_for(epoch, TIMEOUT):
                raise TimeoutError(f"timed out waiting for epoch {epoch}")
            return client.table()

    def owners(self) -> list[str]:
        """The owner of each slot."""
        return [nodes[0].node_id for nodes in self.table().lists]

    def slots_of(self, name: str) -> list[int]:
        return [slot for slot, owner in enumerate(self.owners()) if owner == name]

    def begin(self, verb: str, name: str) -> str:
        """Starts a join or a drain, and returns the change's ID."""
        return str(self.run(f"node {verb} {RING} {name} --detach")["change_id"])

    def wait_for_soak(self) -> None:
        def soaking() -> bool:
            transition = self.show()["transition"]
            return bool(transition and transition["step_name"] == "switched")

        wait_until("the soak", soaking)

    def finish(self, change: str, codes: Collection[int] = (0,)) -> None:
        """Waits for a change and any rollback. Code 0 is completed, and 1 is aborted."""
        self.run(f"change wait {RING} {change} --max-wait {TIMEOUT - 10}s", codes)
        wait_until("the transition to end", lambda: not self.show()["transition"])

    def findings(self) -> list[Any]:
        """What `annulus check` reports."""
        return list(self.run("check", range(4))["findings"])

    def check(self) -> None:
        """Waits for `annulus check` to pass, and fails with its findings otherwise."""
        with suppress(TimeoutError):
            wait_until("a healthy ring", lambda: self._execute("check").returncode == 0)
        self.run("check")
