"""What the procedures need from a kind of ring. The defaults suit a node with an agent."""

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager

from checked_load import Harm
from tls_cluster import RING, Cluster, Unit, poll

NODES = ["n1", "n2", "n3"]


class Deployment(ABC):
    least_owned = 5
    """Each node's share of the 16 slots, once the owners are balanced."""

    def __init__(self, cluster: Cluster, settings: str) -> None:
        self.cluster, self.run = cluster, cluster.run
        self.agents: dict[str, Unit] = {}
        self.stores: dict[str, Unit] = {}
        self.run(f"ring create {RING} --slot-bits 4 {settings}")

    @abstractmethod
    def load(self, writes: bool) -> AbstractContextManager[Harm]:
        """An application, which runs for the length of the block."""

    def add_agent(self, name: str, line: str) -> Unit:
        agent = self.agents[name] = Unit(self.cluster.processes, name)
        line += f" --ring {RING} --node {name} --zone z-{name} --data-dir {name}"
        self.cluster.configure(agent, "node", f"{line} --listen {agent.address}")
        return agent

    def add_store(self, name: str) -> Unit:
        self.stores[name] = Unit(self.cluster.processes, f"{name}-store")
        return self.stores[name]

    def bootstrap(self) -> None:
        self.run(f"ring self-service {RING} on")
        for name in NODES:
            self.start(name)
        self.cluster.repeat(f"ring bootstrap {RING} {' '.join(NODES)}")

    def units(self, name: str) -> list[Unit]:
        """A node's processes, in the order in which they start."""
        return [units[name] for units in (self.stores, self.agents) if name in units]

    def start(self, name: str) -> None:
        for unit in self.units(name):
            unit.launch()

    def stop(self, name: str) -> None:
        for unit in reversed(self.units(name)):
            unit.stop()

    def kill(self, name: str) -> None:
        for unit in reversed(self.units(name)):
            unit.kill()

    @contextmanager
    def stopped(self, name: str) -> Iterator[None]:
        self.stop(name)
        yield
        self.cluster.findings()
        self.start(name)
        if name in self.agents:
            self.agents[name].wait_until_ready()

    @contextmanager
    def in_maintenance(self, name: str) -> Iterator[None]:
        self.cluster.repeat(f"node ok-to-restart {RING} {name}")
        self.run(f"node maintain {RING} {name} --for 30m --wait")
        with self.stopped(name):
            yield
        self.run(f"node maintain {RING} {name} --end")

    @contextmanager
    def emptied(self, name: str) -> Iterator[None]:
        self.run(f"node weight {RING} {name} 0")
        with self.in_maintenance(name):
            yield
        self.run(f"node weight {RING} {name} 100")

    def away(self, name: str) -> AbstractContextManager[None]:
        """Stops the node for the block, in the way that the manual gives for its kind."""
        return self.stopped(name)

    def restart_daemons(self) -> None:
        """Restarts each Annulus process of the ring, as for an upgrade."""
        for agent in self.agents.values():
            agent.cycle()

    def listeners(self) -> list[Unit]:
        """The ring's processes that present a certificate."""
        return list(self.agents.values())

    def reload_certificates(self) -> None:
        """Annulus's own processes need no signal."""
        return

    def adopt(self) -> None:
        self.cluster.repeat(f"ring recover {RING} --adopt --accept")

    def settle(self) -> None:
        """Waits until every node serves, and no change runs."""

        def is_settled() -> bool:
            ring = self.cluster.json(f"ring show {RING}")
            serving = [
                node
                for node in ring["nodes"]
                if node["state"] == "active"
                and not node["down"]
                and node["owned_ranges"] >= self.least_owned
                and (node["adopted_epoch"] == ring["epoch"] or not self.agents)
            ]
            return len(serving) == len(NODES) and not ring["transition"]

        for agent in self.agents.values():
            agent.wait_until_ready()
        poll("the ring to settle", is_settled)
