"""SSCAN, HSCAN and ZSCAN return every member, whichever servers answer them."""

import itertools
from collections.abc import Callable
from typing import Any

from harness.fleet import REDIS_8, RING, VALKEY
from harness.gateway_case import REDIS, GatewayCase, frozen
from harness.gateway_wire import Connection
from harness.processes import wait_until

MEMBERS = {f"m{index}" for index in range(1_000)}
WRITES = {"SSCAN": "SADD {} {}", "HSCAN": "HSET {} {} 1", "ZSCAN": "ZADD {} 1 {}"}

Call = Callable[..., Any]


def in_script(client: Connection) -> Call:
    """The script keeps its cursor in a Lua number, and prints that."""
    script = """local page = redis.call(ARGV[1], KEYS[1], unpack(ARGV, 2))
        return {tostring(tonumber(page[1])), page[2]}"""
    return lambda name, key, *rest: client.call("EVAL", script, 1, key, name, *rest)


class Scan:
    def __init__(self, command: str, key: str) -> None:
        self.command, self.key = command, key
        self.cursor = 0
        self.found: list[str] = []

    def fill(self, client: Connection) -> None:
        write = WRITES[self.command]
        client.pipeline([write.format(self.key, one).split() for one in MEMBERS])

    def advance(self, call: Call, count: int = 300) -> None:
        cursor, page = call(self.command, self.key, self.cursor, "COUNT", count)
        # Some clients keep a cursor in a double.
        self.cursor = int(float(cursor))
        self.found += [word for word in page if word != "1"]

    def finish(self, *calls: Call) -> list[str]:
        """Uses `calls` in turn, and returns the members of all pages, sorted."""
        assert self.cursor, "the scan is not open"
        for call in itertools.islice(itertools.cycle(calls), 100):
            self.advance(call, 50)
            if not self.cursor:
                return sorted(self.found)
        raise AssertionError("the scan does not end")


class MemberScanTest(GatewayCase):
    def open_scans(self, client: Connection, node: str, name: str = "") -> list[Scan]:
        scans = [Scan(one, self.key_on(node, name + one)) for one in WRITES]
        for scan in scans:
            scan.fill(client)
            scan.advance(client.call)
        return scans

    def test_scan_starts_again_only_on_another_server(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        client = self.connect(self.gateway())
        stayed = self.open_scans(client, "n2")
        moved, returned, idle = (self.open_scans(client, "n1", name) for name in "abc")
        scripted = self.open_scans(client, "n1", "d")
        for scan in scripted:
            scan.advance(in_script(client))
        change = fleet.run(f"node drain {RING} n1 --detach")["change_id"]
        wait_until("the switch", lambda: fleet.owners() == {"n2"})
        fleet.wait_for_adoption()
        other = self.connect(self.gateway())
        other.call("HELLO", 3)

        def in_transaction(*command: str) -> Any:
            return other.pipeline([["MULTI"], command, ["EXEC"]])[2][0]

        for scan in moved:
            self.assertEqual(set(scan.finish(in_transaction, client.call)), MEMBERS)
        for scan in scripted:
            self.assertEqual(set(scan.finish(in_script(other))), MEMBERS)
        for scan in returned:
            scan.advance(client.call)
        for scan in idle:
            scan.fill(client)
        fleet.run(f"change abort {RING} {change}")
        wait_until("the rollback", lambda: "n1" in fleet.owners())
        fleet.wait_for_adoption()
        for scan in returned + idle:
            self.assertEqual(set(scan.finish(client.call, other.call)), MEMBERS)
        for scan in stayed:
            self.assertEqual(scan.finish(in_transaction, client.call), sorted(MEMBERS))

    def test_scan_starts_again_on_a_replica(self) -> None:
        fleet = self.start_fleet(rf=2)
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        client = self.connect(self.gateway())
        scans = self.open_scans(client, "n1")
        # Without a leader, no epoch tells of the failure.
        with frozen(fleet.voters[1]):
            fleet.redis_process("n1").kill()
            fleet.redis_process("n1").wait()
            for scan in scans:
                self.assertEqual(set(scan.finish(client.call)), MEMBERS)

    def test_scan_starts_again_on_a_restarted_server(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        client = self.connect(self.gateway())
        scans, key = self.open_scans(client, "n1"), self.key_on("n1")
        with frozen(fleet.voters[1]):
            fleet.redis_process("n1").kill()
            fleet.redis_process("n1").wait()
            fleet.restart_redis("n1")
            wait_until("writes", lambda: client.call("SET", key, 1) == "OK")
            for scan in scans:
                scan.fill(client)
                self.assertEqual(set(scan.finish(client.call)), MEMBERS)

    def test_cursor_alternates_between_scripts_and_commands(self) -> None:
        fleet = self.start_fleet()
        nodes = [fleet.add(program, 1)[0] for program in (REDIS, REDIS_8, VALKEY)]
        fleet.bootstrap(nodes, {})
        client = self.connect(self.gateway("--strict-scripts=false"))
        strict = self.connect(self.gateway())
        for node in nodes:
            for scan in self.open_scans(client, node):
                found = scan.finish(in_script(client), in_script(strict), client.call)
                self.assertEqual(found, sorted(MEMBERS))
            direct = Connection(fleet.servers[node].info()["tcp_port"])
            self.addCleanup(direct.close)
            for scan in self.open_scans(client, node):
                for call in (client.call, in_script(client)):
                    # A cursor that names no server starts again.
                    scan.cursor, scan.found = 7, []
                    self.assertEqual(scan.finish(call), sorted(MEMBERS))
                for cursor in ("x", "1.5", 1 << 64):
                    command = scan.command, scan.key, cursor
                    self.assertEqual(client.call(*command), direct.call(*command))
