"""Grows a ring from 8 to 12 servers and back, under reads and updates.

Usage: resize.py [KEYS]. The default of 25 million needs 8 GB of memory.
Exits with 1 if a read is stale, an entry that was not written is lost, or a node is marked down.
"""

import os
import random
import socket
import statistics
import sys
import time
from collections.abc import Iterable
from contextlib import ExitStack, closing
from pathlib import Path

from annulus.redis import RedisCache
from fleet import HOST, RING, Fleet, running_fleet, wait_until
from workload import repeating

LOAD_BATCH = 100_000
SAMPLE = 50_000
UPDATE_SHARE = 0.1
# The application's pause between requests. It leaves most of two cores to the servers.
PAUSE_SECONDS = 0.001
BASELINE_SECONDS = 10
CHANGE_SECONDS = 3_600


def key_of(index: int) -> bytes:
    return b"user:%09d" % index


def value_of(index: int, version: int) -> bytes:
    return b"%050d%050d" % (index, version)


def load(fleet: Fleet, count: int) -> None:
    """Writes the entries directly to their owners."""
    table = fleet.client.table()
    with ExitStack() as stack:
        sockets = {}
        for node in fleet.owners():
            port = fleet.servers[node].get_connection_kwargs()["port"]
            sockets[node] = stack.enter_context(socket.create_connection((HOST, port)))
        for start in range(0, count, LOAD_BATCH):
            pairs: dict[str, list[bytes]] = {node: [] for node in sockets}
            for index in range(start, min(count, start + LOAD_BATCH)):
                key = key_of(index)
                pair = b"$14\r\n%s\r\n$100\r\n%s\r\n" % (key, value_of(index, 0))
                pairs[table.owner(key).node_id].append(pair)
            for node, own in pairs.items():
                head = b"*%d\r\n$4\r\nMSET\r\n" % (2 * len(own) + 1)
                sockets[node].sendall(head + b"".join(own))
            for connection in sockets.values():
                if (reply := connection.recv(1_024)) != b"+OK\r\n":
                    raise RuntimeError(f"MSET failed: {reply!r}")


def cpu_seconds(pids: Iterable[int]) -> float:
    stats = (
        Path(f"/proc/{pid}/stat").read_text().rsplit(")")[1].split() for pid in pids
    )
    return sum(int(stat[11]) + int(stat[12]) for stat in stats) / os.sysconf(
        "SC_CLK_TCK"
    )


def peak_mb(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) * 1_024 // 1_000_000


class Application:
    """The only writer, so a read has one correct value besides a miss."""

    def __init__(self, fleet: Fleet, cache: RedisCache, count: int) -> None:
        self._fleet, self._cache, self._count = fleet, cache, count
        self._random = random.Random(1)
        self.versions: dict[int, int] = {}
        self.read_seconds: list[float] = []
        self.stale = self.lost = self.missed_written = 0
        self.marked_down: set[str] = set()

    def step(self) -> None:
        index = self._random.randrange(self._count)
        began = time.perf_counter()
        found = self._cache.get(key_of(index))
        self.read_seconds.append(time.perf_counter() - began)
        self._check(index, found)
        if self._random.random() < UPDATE_SHARE:
            self.versions[index] = self.versions.get(index, 0) + 1
            self._cache.set(key_of(index), value_of(index, self.versions[index]))
        members = self._fleet.client.table().snapshot.members
        self.marked_down.update(node.node_id for node in members if not node.up)
        time.sleep(PAUSE_SECONDS)

    def read_back(self) -> None:
        """Reads every written key, and a sample of the others."""
        sample = range(0, self._count, max(1, self._count // SAMPLE))
        indexes = list({*self.versions, *sample})
        for index, found in zip(
            indexes, self._cache.get_many(map(key_of, indexes)), strict=True
        ):
            self._check(index, found)

    def _check(self, index: int, found: bytes | None) -> None:
        if found is not None:
            self.stale += found != value_of(index, self.versions.get(index, 0))
        elif index in self.versions:
            self.missed_written += 1
        else:
            self.lost += 1

    def take_reads(self) -> tuple[int, float]:
        """The number of reads since the last call, and their p99 in ms."""
        seconds, self.read_seconds = self.read_seconds, []
        return len(seconds), statistics.quantiles(seconds, n=100)[98] * 1_000


def entries(fleet: Fleet, nodes: Iterable[str]) -> int:
    reserved = ("annulus:fence", "annulus:copy")
    servers = (fleet.servers[node] for node in nodes)
    return sum(server.dbsize() - server.exists(*reserved) for server in servers)


def main() -> int:
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 25_000_000
    with (
        running_fleet() as fleet,
        closing(RedisCache(fleet.client, timeout=30, socket_timeout=30)) as cache,
    ):
        nodes = fleet.add("redis-server", 12)
        for server in fleet.servers.values():
            server.config_set("maxmemory", "2gb")
            server.config_set("maxmemory-policy", "allkeys-lru")
        fleet.bootstrap(nodes[:8], {})
        load(fleet, count)
        application = Application(fleet, cache, count)
        redis_pids = [fleet.redis_process(node).pid for node in nodes]
        agent_pids = [agent.pid for agent in fleet.agents.values()]

        before = cpu_seconds(redis_pids)
        with repeating([application.step]):
            time.sleep(BASELINE_SECONDS)
        idle_cores = (cpu_seconds(redis_pids) - before) / BASELINE_SECONDS
        reads, p99 = application.take_reads()
        print(
            f"before: {reads / BASELINE_SECONDS:.0f} reads/s, p99 {p99:.1f} ms, Redis uses {idle_cores:.2f} cores",
            flush=True,
        )

        absent = 0
        for verb in ("join", "drain"):
            moved = entries(fleet, nodes[8:])
            began, used = (
                time.monotonic(),
                (cpu_seconds(redis_pids), cpu_seconds(agent_pids)),
            )
            with repeating([application.step]):
                fleet.change(verb, nodes[8:], CHANGE_SECONDS)
            took = time.monotonic() - began
            redis_cpu = cpu_seconds(redis_pids) - used[0]
            agent_cpu = cpu_seconds(agent_pids) - used[1]
            moved = moved or entries(fleet, nodes[8:])
            reads, p99 = application.take_reads()
            wait_until(
                "the cleanup",
                lambda: not int(fleet.run(f"ring show {RING}")["retained_copies"]),
            )
            cleanup_cpu = cpu_seconds(redis_pids) - used[0] - redis_cpu
            # Each entry is now on its owner only, so this counts every lost one.
            absent = count - entries(fleet, nodes)
            application.read_back()
            each = 1e6 / moved
            print(
                f"{verb}: {moved} entries in {took:.0f} s, {absent} absent; "
                f"{reads / took:.0f} reads/s, p99 {p99:.1f} ms; CPU per entry: "
                f"Redis {redis_cpu * each:.1f} us, of which {idle_cores * took * each:.1f} as before the move, "
                f"and {cleanup_cpu * each:.1f} for the cleanup; agents {agent_cpu * each:.1f} us; "
                f"an agent's peak {max(map(peak_mb, agent_pids))} MB",
                flush=True,
            )
        print(
            f"stale reads {application.stale}, misses of unwritten entries {application.lost}, "
            f"other misses {application.missed_written}, marked down {sorted(application.marked_down)}"
        )
        is_lost = application.lost or absent > application.missed_written
        return int(bool(application.stale or is_lost or application.marked_down))


if __name__ == "__main__":
    sys.exit(main())
