"""A control plane, Redis servers and their agents, as processes on loopback."""

import json
import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import redis
from annulus import Client

from harness.paths import BINARY
from harness.processes import HOST, TIMEOUT, Processes, free_port, wait_until

RING = "cache"
# Redis 7.0, Redis 8 and Valkey 9, as `.ci/check` installs them.
REDIS, REDIS_8, VALKEY = "redis-server", "redis-server-8", "valkey-server"


class Fleet:
    """One cache ring with a warm-up."""

    def __init__(
        self,
        processes: Processes,
        slot_bits: int,
        rf: int,
        ring_flags: str = "",
        voters: int = 1,
        binary: str = "",
    ) -> None:
        self._processes, self._rf = processes, rf
        self.directory = processes.directory
        # Runs the next commands and daemons.
        self.binary = os.path.abspath(binary or BINARY)
        self.servers: dict[str, redis.Redis] = {}
        self.agents: dict[str, subprocess.Popen[bytes]] = {}
        self._redis_ports: dict[str, int] = {}
        self._programs: dict[str, str] = {}
        # The ACL rules of new servers, by user. A user's password is its name.
        self.acls: Mapping[str, str] = {}
        self._agent_lines: dict[str, tuple[int, str]] = {}
        self.gateways: dict[int, subprocess.Popen[bytes]] = {}
        self.voters: dict[int, subprocess.Popen[bytes]] = {}
        ports = {voter: free_port() for voter in range(1, voters + 1)}
        self._voter_ports = ports
        endpoints = [f"{HOST}:{port}" for port in ports.values()]
        self.endpoint = ",".join(endpoints)
        for voter in ports:
            self.start_voter(voter)
        members = " ".join(f"{voter}={HOST}:{port}" for voter, port in ports.items())
        self.run(f"cluster init {members}")
        shape = f"--slot-bits {slot_bits} --rf {rf} {ring_flags}"
        self.run(f"ring create {RING} --kind cache {shape} --warm-up 10m")
        self.client = processes.enter_context(Client(endpoints, RING))

    def _command(self, line: str) -> list[str]:
        return [self.binary, *line.split(), "--endpoints", self.endpoint]

    def _start(self, name: str, port: int, line: str) -> subprocess.Popen[bytes]:
        line += f" --listen {HOST}:{port} --data-dir {name} --until-stdin-closes"
        return self._processes.spawn(name, port, self._command(line))

    def run(self, line: str, timeout: float = TIMEOUT) -> Any:
        """Runs a command and returns its JSON output."""
        result = subprocess.run(
            self._command(f"{line} -o json"),
            capture_output=True,
            text=True,
            check=False,
            timeout=timeout,
        )
        if result.returncode != 0:
            raise RuntimeError(f"annulus {line}: {result.stderr}")
        return json.loads(result.stdout)

    def check(self) -> str:
        """The output of `annulus check`, whatever it finds."""
        command = self._command("check")
        return subprocess.run(
            command, capture_output=True, text=True, check=False, timeout=TIMEOUT
        ).stdout

    def add(
        self, program: str, count: int, flags: str = "", ring: str = RING, port: int = 0
    ) -> list[str]:
        """Starts servers and their agents, and returns the new nodes. `port` is for a single server."""
        names = [f"n{len(self.servers) + 1 + index}" for index in range(count)]
        for name in names:
            self._redis_ports[name] = self._processes.start_redis(program, port)
            self.servers[name] = redis.Redis(HOST, self._redis_ports[name])
            self._processes.callback(self.servers[name].close)
            self._programs[name] = program
            for user, rules in self.acls.items():
                words = f"ACL SETUSER {user} reset on >{user} ~* {rules}".split()
                self.servers[name].execute_command(*words)  # type: ignore[no-untyped-call]
            login = "redis://agent:agent@" if self.acls else ""
            zone = f"z{len(self.servers) % self._rf + 1}"
            line = f"redis serve --ring {ring} --node {name} --zone {zone} {flags}"
            line += f" --server {login}{HOST}:{self._redis_ports[name]}"
            self._agent_lines[name] = free_port(), line
            self.start_agent(name)
        self.wait_for_agents(names, ring)
        return names

    def wait_for_agents(self, names: Sequence[str], ring: str = RING) -> None:
        """An agent listens before it has connected to the leader."""

        def connected() -> bool:
            nodes = self.run(f"ring show {ring}")["nodes"]
            return set(names) <= {node["node"] for node in nodes if node["linked"]}

        wait_until(f"{names} to connect", connected)

    def start_voter(self, voter: int) -> None:
        name, port = f"annulus-server{voter}", self._voter_ports[voter]
        self.voters[voter] = self._start(name, port, f"serve --id {voter}")

    def restore_control_plane(self) -> None:
        """Replaces the only voter with one that is restored from a new backup."""
        (old,) = self.voters
        new, directory = old + 1, self._processes.directory
        self.run(f"backup save {directory}/backup{new}")
        self.voters[old].kill()
        self.voters.pop(old).wait()
        self._voter_ports[new] = self._voter_ports.pop(old)
        self.run(
            f"backup restore {directory}/backup{new} --id {new}"
            f" --data-dir {directory}/annulus-server{new} --advertise {self.endpoint}"
        )
        self.start_voter(new)

    def edit_agent_flags(self, name: str, old: str, new: str) -> None:
        """Takes effect at the agent's next start."""
        port, line = self._agent_lines[name]
        self._agent_lines[name] = port, line.replace(old, new)

    def start_agent(self, name: str) -> None:
        self.agents[name] = self._start(f"annulus-{name}", *self._agent_lines[name])

    def start_gateway(self, flags: str = "", port: int = 0) -> int:
        """Starts a gateway of the ring, and returns its port."""
        port = port or free_port()
        line = f"redis proxy --ring {RING} --listen {HOST}:{port} {flags}"
        command = self._command(f"{line} --until-stdin-closes")
        name = f"annulus-gateway{port}"
        self.gateways[port] = self._processes.spawn(name, port, command)
        return port

    def redis_process(self, name: str) -> subprocess.Popen[bytes]:
        return self._processes.redis[self._redis_ports[name]]

    def restart_redis(self, name: str) -> None:
        """Kills the node's server if it runs, and starts it from its last dump file."""
        self.redis_process(name).kill()
        self.redis_process(name).wait()
        self._processes.start_redis(self._programs[name], self._redis_ports[name])

        def has_loaded() -> bool:
            with suppress(redis.ConnectionError):
                return bool(self.servers[name].ping())
            return False

        wait_until(f"{name} to load its file", has_loaded)

    def bootstrap(self, nodes: Sequence[str], entries: Mapping[str, str]) -> None:
        """Bootstraps the ring and writes `entries` directly to their owners."""
        self.wait_for_agents(nodes)
        self.run(f"ring bootstrap {RING} {' '.join(nodes)}")
        self.wait_for_adoption()
        shares: dict[str, dict[str, str]] = {node: {} for node in nodes}
        for key, value in entries.items():
            shares[self.client.lookup(key.encode()).owner.node_id][key] = value
        for node, share in shares.items():
            if share:
                self.servers[node].mset(share)

    def change(self, verb: str, nodes: Sequence[str], timeout: float = TIMEOUT) -> None:
        """Joins or drains `nodes` in one change and waits for its end."""
        steps = " ".join(f"{verb} {node}" for node in nodes)
        plan = self.run(f"plan make {RING} {steps}")["plan"]
        self.run(f"plan commit {RING} {plan}", timeout)
        self.wait_for_adoption()

    def wait_for_adoption(self) -> None:
        def adopted() -> bool:
            ring = self.run(f"ring show {RING}")
            epochs = {node["adopted_epoch"] for node in ring["nodes"] if node["member"]}
            return epochs == {ring["epoch"]} and self.client.wait_for(
                int(ring["epoch"]), timeout=0
            )

        wait_until("the members and the client to adopt the epoch", adopted)

    def owners(self) -> set[str]:
        return {nodes[0].node_id for nodes in self.client.table().lists}


@contextmanager
def running_fleet(
    slot_bits: int = 14, rf: int = 1, ring_flags: str = "", voters: int = 1
) -> Iterator[Fleet]:
    """Prints the end of each log if the block fails."""
    with Processes() as processes:
        try:
            yield Fleet(processes, slot_bits, rf, ring_flags, voters)
        except Exception:
            processes.print_logs()
            raise
