"""Programs that know only a URL get exact results from a gateway, also while the ring changes.

In round n a program increments its counters to exactly n. It uses new keys for everything else,
so some keys are first written during a move.
"""

import os
import unittest
from collections import Counter
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from harness.fleet import RING, running_fleet
from harness.paths import TOOLS
from harness.processes import HOST, wait_until
from program_runner import Runner

HERE = Path(__file__).parent
PYTHON = [f"{TOOLS}/gateway/bin/python", f"{HERE}/python/python_programs.py"]
NODE = ["node", f"{HERE}/node/main.js"]
GO = [f"{TOOLS}/bin/go-redis"]
JAVA = ["java", "-cp", f"{TOOLS}/gateway-java:{TOOLS}/gateway-java/*", "Main"]
# A join copies a quarter of these 2 MB, which takes five seconds at the throttle's rate.
BALLAST = {f"ballast:{index}": os.urandom(5_000).hex() for index in range(200)}
THROTTLE = 100_000
ROUNDS_PER_STAGE = 3


class ProgramsTest(unittest.TestCase):
    def setUp(self) -> None:
        self.fleet = self.enterContext(running_fleet(ring_flags="--hash-tags"))
        nodes = self.fleet.add("redis-server", 4, f"--throttle {THROTTLE}")
        self.fleet.bootstrap(nodes[:3], BALLAST)
        # Several programs send transactions across slots.
        self.url = f"redis://{HOST}:{self.fleet.start_gateway('--strict-multi=false')}"
        self.runners: list[Runner] = []

    def test_python_node_and_go_programs_are_exact_through_a_join(self) -> None:
        self.start(PYTHON, "redis-py django-cache django-redis limits")
        self.start(NODE, "ioredis node-redis keyv connect-redis rate-limiter-flexible")
        self.start(GO, "go-redis")
        self.join()

        # A flush would reset the counters, so it gets a change of its own.
        while self.runners:
            self.runners.pop().close()
        self.start(PYTHON, "django-clear")
        self.run_stage("before the drain")
        self.finish_change(self.begin_change("drain"), {"n1", "n2", "n3"})

    def test_java_programs_are_exact_through_a_join(self) -> None:
        self.start(JAVA, "jedis lettuce spring")
        self.join()

    def start(self, command: Sequence[str], programs: str) -> None:
        runner = Runner(command, self.url, programs.split())
        self.runners.append(self.enterContext(closing(runner)))

    def programs(self) -> list[str]:
        return [name for runner in self.runners for name in runner.programs]

    def rounds(self) -> Counter[str]:
        return sum((runner.rounds() for runner in self.runners), Counter())

    def run_stage(self, stage: str) -> None:
        before = self.rounds()

        def done() -> bool:
            new = self.rounds() - before
            return all(new[name] >= ROUNDS_PER_STAGE for name in self.programs())

        wait_until(f"every program to run {stage}", done)
        print(f"\nrounds so far, {stage}: {dict(self.rounds())}", end="", flush=True)

    def join(self) -> None:
        incoming = self.fleet.servers["n4"]
        self.run_stage("before the join")
        change = self.begin_change("join")
        wait_until("the copy", lambda: incoming.keys("ballast:*"))
        self.fleet.run(f"ring pause {RING} --reason test")
        self.run_stage("in the copy")
        self.assertNotIn("n4", self.fleet.owners())
        self.fleet.run(f"ring resume {RING}")
        self.finish_change(change, {"n1", "n2", "n3", "n4"})
        for name in self.programs():
            moved = incoming.keys(f"*{name}:counter:*")
            self.assertTrue(moved, f"no counter of {name} moved")

    def begin_change(self, verb: str) -> str:
        # The soak lasts until every program has run in it.
        self.fleet.run(f"ring set {RING} --soak 1h")
        return str(self.fleet.run(f"node {verb} {RING} n4 --detach")["change_id"])

    def finish_change(self, change: str, owners: set[str]) -> None:
        wait_until("the switch", lambda: self.fleet.owners() == owners)
        self.run_stage("in the soak")
        routes = [self.fleet.client.route(key.encode()) for key in BALLAST]
        self.assertIn(2, {len(route.write_set) for route in routes})
        self.fleet.run(f"ring set {RING} --soak 0s")
        self.fleet.run(f"change wait {RING} {change}")
        self.fleet.wait_for_adoption()
        self.run_stage("after the change")
