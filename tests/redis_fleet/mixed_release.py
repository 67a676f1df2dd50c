"""Gateways, agents and ACLs of 0.7.0 share a ring of two replicas with the current ones.

`.ci/check redis_upgrade` builds that release in ANNULUS_RELEASE, and runs this file.
"""

import os
import random
import time
from collections import Counter
from functools import partial
from pathlib import Path
from typing import cast

from annulus.messages import SWITCHED
from gateway_ledger import DEPTH, Ledger
from harness.fleet import REDIS, RING, Fleet
from harness.gateway_case import GatewayCase
from harness.gateway_move import current_step
from harness.gateway_wire import Connection
from harness.paths import BINARY
from harness.processes import Processes, wait_until
from workload import repeating

OLD = str(Path(os.environ["ANNULUS_RELEASE"]).resolve() / "target/release/annulus")
NEW = BINARY

# As in the guides of 0.7.0. Do not add to these.
COMMON = (
    "+eval +evalsha +script|load +info +unlink +hget +hmget +hset +hdel +hexists"
    " +scan +hgetall +dump +restore +pttl +pexpiretime +memory|usage &annulus:load"
)
AGENT = "+exists +object|idletime +object|freq +subscribe"
GATEWAY = "+multi +exec +watch +unwatch +command +ping +select +time +publish"
APPLICATION = "+get +incr +rpush +lrange +hincrby +zadd +zincrby +zrange"

# Large enough for replays. Their writes keep their length, so only versions protect them.
BOARDS = [f"board:{index}" for index in range(12)]
PLAYERS = [f"{random.getrandbits(256):x}" for _ in range(200)]
PAUSE_SECONDS = 0.02


class MixedReplicasTest(GatewayCase):
    def test_replicas_stay_equal_and_changes_are_exact(self) -> None:
        self.start_ring()
        fleet, ledger = self.fleet, Ledger(self.fleet, "ledger")
        scores = [Counter[tuple[str, str]]() for _ in self.gateways]
        unknown: list[str] = []

        def write(connection: Connection, score: Counter[tuple[str, str]]) -> None:
            ledger.write(connection)
            for _ in range(10):
                board, player = random.choice(BOARDS), random.choice(PLAYERS)
                if isinstance(connection.call("ZINCRBY", board, 1, player), str):
                    score[board, player] += 1
                else:
                    unknown.append(board)
            time.sleep(PAUSE_SECONDS)

        def wait_for_writes() -> None:
            goals = [(score, score.total() + 100) for score in scores]
            wait_until("writes", lambda: all(it.total() >= goal for it, goal in goals))

        clients = [self.connect(gateway) for gateway in self.gateways]
        writers = [partial(write, *one) for one in zip(clients, scores, strict=True)]
        for verb, node in (("join", "n2"), ("join", "n4"), ("drain", "n1")):
            with repeating(writers):
                wait_for_writes()
                fleet.run(f"node {verb} {RING} {node} --detach")
                wait_until("the soak", lambda: current_step(fleet) == SWITCHED)
                fleet.run(f"change settle {RING}")
                wait_until("the end of the change", lambda: not current_step(fleet))
                wait_for_writes()
            self.assertEqual(ledger.violations(clients[0])[:10], [])
            for board in BOARDS:
                total = sum(scores, Counter[tuple[str, str]]())
                found = self.equal_replicas(board)
                surplus = [found[player] - total[board, player] for player in PLAYERS]
                self.assertGreaterEqual(min(surplus), 0, board)
                self.assertLessEqual(sum(surplus), unknown.count(board), board)
        self.assertLessEqual(len(ledger.errors) + len(unknown), len(writers) * DEPTH)
        for error in ledger.errors:
            self.assertRegex(error, "^UNKNOWN ")

    def start_ring(self) -> None:
        """The agents n1 and n2 are old, and the others are new."""
        cls = type(self)
        cls.processes = cls.enterClassContext(Processes())
        fleet = cls.fleet = Fleet(cls.processes, 8, 2, "--soak 1h", binary=OLD)
        # An upgrade starts with the control plane, which keeps its feature level.
        fleet.voters[1].terminate()
        fleet.voters[1].wait()
        fleet.binary = NEW
        fleet.start_voter(1)
        fleet.acls = {
            "agent": f"{COMMON} {AGENT}",
            "gateway": f"{COMMON} {GATEWAY} {APPLICATION}",
        }
        for fleet.binary, count in ((OLD, 2), (NEW, 4)):
            fleet.add(REDIS, count)
        fleet.bootstrap(["n1", "n3", "n6"], {})
        flags = "--server-url redis://gateway:gateway@{service} --request-timeout 1m"
        self.gateways = []
        for fleet.binary in (OLD, NEW, NEW):
            self.gateways.append(self.gateway(flags))
        scored = [word for player in PLAYERS for word in (0, player)]
        client = self.connect(self.gateways[1])
        client.pipeline([("ZADD", board, *scored) for board in BOARDS])

    def equal_replicas(self, board: str) -> dict[str, float]:
        owner, replica = (
            self.fleet.servers[node.node_id].zrange(board, 0, -1, withscores=True)
            for node in self.fleet.client.route(board).write_set
        )
        self.assertEqual(owner, replica, board)
        scores = cast(list[tuple[bytes, float]], owner)
        return {player.decode(): score for player, score in scores}
