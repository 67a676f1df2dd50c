"""A gateway replies like one plain Redis server, byte for byte, while the ring changes.

Set ANNULUS_SEED to run other commands.
"""

from collections import Counter
from collections.abc import Sequence
from contextlib import closing

import pytest
from annulus.messages import COPYING, SWITCHED
from gateway_commands import SCRIPTS, SEED, Generator, comparable
from harness.fleet import REDIS, REDIS_8, VALKEY
from harness.gateway_case import GatewayCase
from harness.gateway_move import BALLAST, Move, bootstrap, current_step
from harness.gateway_wire import Command, Connection
from harness.processes import wait_until
from workload import repeating

COMMANDS_PER_STEP = 1_000
READS = {
    "string": "GET {}",
    "list": "LRANGE {} 0 -1",
    "hash": "HGETALL {}",
    "set": "SMEMBERS {}",
    "zset": "ZRANGE {} 0 -1 WITHSCORES",
    "stream": "XRANGE {} - +",
}

Pair = tuple[Connection, Connection]


class DifferentialTest(GatewayCase):
    program = REDIS

    def test_random_commands_get_the_replies_of_plain_redis(self) -> None:
        bootstrap(self.start_fleet(), program=self.program)
        port = self.processes.start_redis(self.program)
        pairs = [self.pair(port, protocol) for protocol in (2, 3)]
        pairs[0][1].pipeline([("SET", *entry) for entry in BALLAST.items()])
        generator = Generator(SEED)
        counts: Counter[int] = Counter()
        self.differences: list[str] = []

        def send() -> None:
            for pair in pairs:
                step, commands = current_step(self.fleet), generator.pipeline()
                self.compare(pair, commands)
                counts[step] += len(commands)

        def wait_for_commands(step: int) -> None:
            goal = counts[step] + COMMANDS_PER_STEP
            wait_until(f"commands in step {step}", lambda: counts[step] >= goal)
            self.assertFalse(self.differences, "\n".join(self.differences[:5]))

        with repeating([send]):
            wait_for_commands(0)
            for verb in ("join", "drain"):
                move = Move(self.fleet, verb, self.program)
                move.pause()
                wait_for_commands(COPYING)
                move.resume()
                move.wait_for_soak()
                wait_for_commands(SWITCHED)
                move.finish()
                wait_for_commands(0)
            move = Move(self.fleet, "drain")
            move.wait_for_soak()
            wait_for_commands(SWITCHED)
        # Without traffic, because a write that outlasts a rollback may be unknown.
        move.abort()
        print(f"\nseed {SEED}: commands by step {dict(sorted(counts.items()))}")
        self.compare_contents(pairs[0])
        self.assertFalse(self.differences, "\n".join(self.differences[:5]))

    def pair(self, plain_port: int, protocol: int) -> Pair:
        plain = self.enterContext(closing(Connection(plain_port)))
        pair = (
            self.connect(self.gateway("--strict-multi=false --strict-rename=false")),
            plain,
        )
        for connection in pair:
            self.assertIn(protocol, connection.call("HELLO", protocol))
            connection.pipeline([("SCRIPT", "LOAD", script) for script in SCRIPTS])
        return pair

    def compare(self, pair: Pair, commands: Sequence[Command]) -> None:
        for connection in pair:
            connection.send(commands)
        for index, command in enumerate(commands):
            found, expected = (comparable(connection.read_raw()) for connection in pair)
            # The gateway answers NOSCRIPT itself, with advice that Valkey leaves out.
            if expected not in (found, found.replace(b" Please use EVAL.", b"")):
                self.differences.append(
                    f"{command} got {found!r}, expected {expected!r} (seed {SEED}, "
                    f"step {current_step(self.fleet)}, after {commands[:index][-6:]})"
                )

    def compare_contents(self, pair: Pair) -> None:
        gateway, plain = pair
        for pattern in ("{1?}*", "*"):
            keys = sorted(plain.call("KEYS", pattern))
            self.assertEqual(sorted(gateway.call("KEYS", pattern)), keys)
            self.assertEqual(set(gateway.scan("MATCH", pattern)), set(keys))
        self.compare(pair, [["DBSIZE"]])
        for kind, read in READS.items():
            typed = set(plain.scan("TYPE", kind))
            self.assertTrue(typed, kind)
            self.assertEqual(set(gateway.scan("TYPE", kind, "COUNT", 500)), typed)
            reads = [("PFCOUNT {}" if "hll" in k else read).format(k) for k in typed]
            self.compare(pair, [line.split() for line in reads])
        ttls = [connection.pipeline([("TTL", k) for k in keys]) for connection in pair]
        for key, found, expected in zip(keys, *ttls, strict=True):
            self.assertAlmostEqual(found, expected, delta=120, msg=key)


@pytest.mark.long
class Redis8Test(DifferentialTest):
    program = REDIS_8


@pytest.mark.long
class ValkeyTest(DifferentialTest):
    program = VALKEY
