"""Deadlines in a move between hosts whose clocks differ."""

import subprocess
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from unittest import mock

from callers import NodeCaller, PythonCaller, Request
from harness.fleet import VALKEY
from harness.gateway_case import GatewayCase
from harness.gateway_move import BALLAST, Move, bootstrap, shared_step
from harness.gateway_wire import Connection

SOURCE_HOURS, TARGET_HOURS = 5, -3
# In the order of their start: the source, its agent, the gateway, the target and its agent.
HOURS_AHEAD = [SOURCE_HOURS, -7, 11, TARGET_HOURS, 2]
MAX_ERROR_MS = 250


class ClocksTest(GatewayCase):
    def shift_clocks_of_new_processes(self) -> None:
        library = next(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))
        spawn, hours = self.processes.spawn, iter(HOURS_AHEAD)

        def shifted(
            name: str, port: int, command: Sequence[str]
        ) -> subprocess.Popen[bytes]:
            env = ["env", f"LD_PRELOAD={library}", f"FAKETIME={next(hours):+}h"]
            return spawn(name, port, [*env, "FAKETIME_DONT_FAKE_MONOTONIC=1", *command])

        self.enterContext(mock.patch.object(self.processes, "spawn", shifted))

    def test_copied_and_written_keys_expire_at_the_same_moment(self) -> None:
        fleet = self.start_fleet()
        self.shift_clocks_of_new_processes()
        # Debian's Redis 7.0 hangs with libfaketime.
        bootstrap(fleet, servers=1, program=VALKEY)
        client = self.connect(
            self.gateway("--strict-multi=false --strict-rename=false")
        )
        client.pipeline([("EXPIRE", key, 600) for key in BALLAST])
        hashes = [f"hash:{index}" for index in range(20)]
        for key in hashes:
            client.call("HSETEX", key, "EX", 600, "FIELDS", 1, "field", "value")
        move = Move(fleet, "join", program=VALKEY)
        move.wait_for_soak()
        source, target = fleet.servers["n1"], fleet.servers[move.node]
        keys = [key for key in BALLAST if shared_step(fleet, key)]

        def check(writer: str, written: Sequence[str]) -> None:
            offset = (TARGET_HOURS - SOURCE_HOURS) * 3_600_000
            errors = [
                target.pexpiretime(key) - source.pexpiretime(key) - offset
                for key in written
            ]
            self.assertLessEqual(max(map(abs, errors)), MAX_ERROR_MS, writer)

        check("agent", keys)
        for caller in (PythonCaller(fleet.client), NodeCaller(fleet.endpoint)):
            with closing(caller):
                key = keys.pop()
                self.assertTrue(caller.call(Request("touch", [key])).applied)
                check(caller.language, [key])
        self.assertEqual(client.call("EXPIRE", keys[0], 900), 1)
        check("gateway", keys[:1])

        def field_deadline(node: str, key: str) -> int:
            with closing(Connection(fleet.servers[node].info()["tcp_port"])) as direct:
                (at,) = direct.call("HPEXPIRETIME", key, "FIELDS", 1, "field")
            hours = SOURCE_HOURS if node == "n1" else TARGET_HOURS
            return int(at) - hours * 3_600_000

        def check_field(writer: str, node: str, key: str) -> None:
            error = field_deadline(node, key) - original
            self.assertLessEqual(abs(error), MAX_ERROR_MS, writer)

        key = next(key for key in hashes if shared_step(fleet, key))
        original = field_deadline("n1", key)
        check_field("agent", move.node, key)
        self.assertEqual(client.call("HSET", key, "other", 1), 1)
        check_field("gateway", "n1", key)
        self.assertEqual(client.call("RENAME", key, self.key_on("n1")), "OK")
        check_field("RENAME", "n1", self.key_on("n1"))
