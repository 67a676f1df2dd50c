"""While every server is healthy, no planned change loses a key, whatever the replicas.

Set ANNULUS_SEED to run other commands and pauses.
"""

import random
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from functools import partial

import pytest
from annulus.messages import SWITCHED
from gateway_commands import SCRIPTS, SEED, Generator, comparable
from gateway_ledger import Ledger
from harness.fleet import REDIS, RING
from harness.gateway_case import GatewayCase, frozen
from harness.gateway_move import current_step
from harness.gateway_wire import Command, Connection
from harness.processes import wait_until
from large_keys import LargeKeys
from workload import repeating

MAX_PAUSE_SECONDS = 3


class PlannedChangeTest(GatewayCase):
    def test_a_drain_keeps_large_keys_that_a_replica_has_dropped(self) -> None:
        self.keep_dropped_keys(partial(self.change, "drain", "n1"))

    @pytest.mark.long
    def test_a_restart_keeps_large_keys_that_a_replica_has_dropped(self) -> None:
        self.keep_dropped_keys(partial(self.restart, "n1"))

    @pytest.mark.long
    def test_a_stopped_agent_leaves_its_large_keys_to_a_replica(self) -> None:
        def stop() -> None:
            self.fleet.agents["n1"].terminate()
            self.fleet.agents["n1"].wait()
            wait_until("the new owners", lambda: "n1" not in self.fleet.owners())

        self.keep_dropped_keys(stop)

    @pytest.mark.long
    @pytest.mark.heavy
    def test_one_replica_stays_exact_beside_stalling_agents(self) -> None:
        self.run_every_change(rf=1)

    @pytest.mark.long
    @pytest.mark.heavy
    def test_two_replicas_stay_exact_beside_stalling_agents(self) -> None:
        self.run_every_change(rf=2)

    @pytest.mark.long
    @pytest.mark.heavy
    def test_three_replicas_stay_exact_beside_stalling_agents(self) -> None:
        self.run_every_change(rf=3)

    def start(self, rf: int, slot_bits: int, servers: int) -> None:
        # Stops the previous test's fleet, whose logs had to outlive that test.
        self.doClassCleanups()
        fleet, self.rf = self.start_fleet(slot_bits, rf), rf
        self.agent_flags = "--keep-on-restart" if rf == 1 else ""
        fleet.bootstrap(fleet.add(REDIS, servers, self.agent_flags), {})
        # A request can meet several pauses in a row.
        self.gateways = [
            self.gateway("--request-timeout 1m --strict-multi=false") for _ in range(2)
        ]
        self.clients = [self.connect(gateway) for gateway in self.gateways]
        plain = Connection(self.processes.start_redis(REDIS))
        self.plain = self.enterContext(closing(plain))
        self.random = random.Random(SEED)
        self.differences: list[str] = []
        self.large_writes = 0
        # Holds off the requests, and the pauses, while a process must be stopped.
        self.traffic, self.other_traffic, self.pauses = (
            threading.Lock() for _ in range(3)
        )
        self.large = LargeKeys(4, SEED)
        for command in self.large.create():
            self.compare([command])

    def keep_dropped_keys(self, change: Callable[[], None]) -> None:
        self.start(rf=2, slot_bits=6, servers=3)
        self.assertIn("n1", map(self.owner, self.large.queues))
        with repeating([self.write_large_keys]):
            self.wait_for_drops()
            change()
        self.compare(self.large.read())
        self.assertEqual(self.differences[:5], [])

    def run_every_change(self, rf: int) -> None:
        self.start(rf, slot_bits=14, servers=rf + 2)
        fleet, generator = self.fleet, Generator(SEED)
        for connection in [*self.clients, self.plain]:
            connection.pipeline([("SCRIPT", "LOAD", script) for script in SCRIPTS])
        ledger = Ledger(fleet, "ledger")

        def send() -> None:
            for _ in range(5):
                self.compare(generator.pipeline())
            self.write_large_keys()

        def contend(connections: Sequence[Connection]) -> None:
            with (
                self.other_traffic,
                repeating([partial(ledger.write, one) for one in connections]),
            ):
                time.sleep(0.01)
            time.sleep(0.2)

        others = [self.connect(gateway) for gateway in self.gateways]
        with repeating([send, partial(contend, others), self.pause_an_agent]):
            with self.pauses:
                (joiner,) = fleet.add(REDIS, 1, self.agent_flags)
            self.change("join", joiner)
            self.change("drain", "n1")
            self.change("drain", "n2", rolls_back=True)
            self.balance()
            for node in sorted(fleet.servers.keys() - {"n1"}):
                self.restart(node)
        keys = self.plain.call("KEYS", "{*")
        self.assertCountEqual(self.clients[0].call("KEYS", "{*"), keys)
        self.compare(self.large.read())
        self.assertEqual(self.differences[:5], [])
        self.assertEqual(ledger.violations(others[0])[:5], [])
        self.assertEqual(ledger.errors[:5], [])

    def compare(self, commands: Sequence[Command]) -> None:
        pair = self.random.choice(self.clients), self.plain
        with self.traffic:
            for connection in pair:
                connection.send(commands)
            for command in commands:
                found, expected = (
                    comparable(connection.read_raw()) for connection in pair
                )
                if found != expected:
                    self.differences.append(
                        f"{command!r:.80} got {found!r:.200}, not {expected!r:.80}, in"
                        f" epoch {self.fleet.client.table().snapshot.epoch}"
                    )

    def write_large_keys(self) -> None:
        self.compare(self.large.write())
        self.large_writes += 1
        time.sleep(0.05)

    def pause_an_agent(self) -> None:
        with self.pauses:
            running = [one for one in self.fleet.agents.values() if one.poll() is None]
            with frozen(random.choice(running)):
                time.sleep(random.uniform(0, MAX_PAUSE_SECONDS))
        time.sleep(random.uniform(0.5, 2))

    def wait_for_drops(self) -> None:
        def is_dropped(queue: str) -> bool:
            servers = self.fleet.servers
            replicas = self.fleet.client.route(queue).write_set
            return not all(servers[one.node_id].exists(queue) for one in replicas)

        wait_until("dropped keys", lambda: all(map(is_dropped, self.large.queues)))

    def change(self, verb: str, node: str, rolls_back: bool = False) -> None:
        fleet = self.fleet
        change = fleet.run(f"node {verb} {RING} {node} --detach")["change_id"]
        wait_until("the soak", lambda: current_step(fleet) == SWITCHED)
        goal = self.large_writes + 5
        wait_until("writes in the soak", lambda: self.large_writes >= goal)
        if rolls_back:
            self.repeat(f"change abort {RING} {change}")
        else:
            fleet.run(f"change settle {RING}")
        wait_until("the change's end", lambda: current_step(fleet) != SWITCHED)
        wait_until("the transition's end", lambda: not current_step(fleet))
        self.assertEqual(self.differences[:5], [], f"{verb} {node}")

    def balance(self) -> None:
        fleet = self.fleet
        fleet.run(f"ring set {RING} --soak 1s")
        fleet.run(f"ring balance {RING} on --by requests --every 10s")

        hot = [self.key_on("n3", str(index)) for index in range(200)]

        def has_moved() -> bool:
            self.compare([("INCR", key) for key in random.sample(hot, 20)])
            for _ in range(5):
                self.compare([("GET", key) for key in hot])
            rounds = fleet.run(f"ring balance {RING}")["rounds"]
            return any(one["moved"] for one in rounds)

        wait_until("a round that moves slots", has_moved)
        fleet.run(f"ring balance {RING} off")
        wait_until("the last round's end", lambda: not current_step(fleet))
        self.assertEqual(self.differences[:5], [], "balance")

    def restart(self, node: str) -> None:
        """Follows the manual for this number of replicas."""
        fleet = self.fleet
        if self.rf == 1:
            self.repeat(f"node maintain {RING} {node} --for 1h --accept")
            with self.pauses, self.traffic, self.other_traffic:
                fleet.wait_for_adoption()
                fleet.servers[node].save()
                fleet.restart_redis(node)
                self.wait_until_served(node)
        else:
            self.repeat(f"node ok-to-restart {RING} {node}")
            self.repeat(f"node maintain {RING} {node} --for 1h --wait")
            with self.pauses:
                fleet.agents[node].terminate()
                fleet.agents[node].wait()
                fleet.restart_redis(node)
                fleet.start_agent(node)
        self.repeat(f"node maintain {RING} {node} --end")
        wait_until(f"{node} to own slots", lambda: node in fleet.owners())
        self.assertEqual(self.differences[:5], [], f"restart {node}")

    def wait_until_served(self, node: str) -> None:
        key = self.key_on(node)
        for gateway in self.gateways:
            client = self.connect(gateway)
            wait_until(node, lambda: client.call("DEL", key) == 0)  # noqa: B023

    def repeat(self, line: str) -> None:
        """Runs a command until it succeeds. It may refuse while an agent is paused."""

        def succeeds() -> bool:
            with suppress(RuntimeError):
                self.fleet.run(line)
                return True
            time.sleep(0.5)
            return False

        wait_until(line, succeeds)
