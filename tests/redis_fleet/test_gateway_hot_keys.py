"""The gateway reports hot slots and keys, and its near cache takes over their reads."""

import subprocess
from typing import Any

import pytest
import redis
from harness.fleet import RING
from harness.gateway_case import REDIS, Gateway, GatewayCase
from harness.gateway_wire import Command, Connection
from harness.processes import HOST, TIMEOUT, wait_until

READS = 200


class HotKeyTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})

    def server_reads(self, client: Connection, key: str, expected: str | None) -> int:
        """Reads a key of n1 repeatedly, and returns how often that server saw a GET."""

        def calls() -> int:
            statistics = self.fleet.servers["n1"].info("commandstats")
            return int(statistics.get("cmdstat_get", {"calls": 0})["calls"])

        before = calls()
        self.assertEqual({client.call("GET", key) for _ in range(READS)}, {expected})
        return calls() - before

    def hottest(self, gateway: Gateway, commands: list[Command]) -> dict[str, Any]:
        """Repeats the commands until a key is listed, and returns redis-py's view of it."""
        client = self.connect(gateway)
        parser = self.enterContext(redis.Redis(HOST, gateway.port))
        found: dict[str, Any] = {}

        def is_listed() -> bool:
            client.pipeline(commands * 10)
            found.update(parser.info("hotkeys").get("hotkey0", {}))
            return bool(found)

        wait_until("a hot key", is_listed)
        return found

    def test_info_lists_the_hottest_key_of_each_kind_of_request(self) -> None:
        kinds: list[list[Command]] = [
            [("GET", "007")],
            [("MGET", "a", "007"), ("MSET", "b", 1, "007", 1)],
            [("MULTI",), ("INCR", "007"), ("EXEC",)],
            [("EVAL", "return 1", 1, "007")],
            [("RENAME", "a", "007"), ("RENAME", "007", "b")],
        ]
        expected = '"007"', self.fleet.client.lookup(b"007").slot
        for commands in kinds:
            found = self.hottest(
                self.gateway(
                    "--near-cache 10s --strict-multi=false --strict-rename=false"
                ),
                commands,
            )
            self.assertEqual((found["key"], found["slot"]), expected, commands)

    def test_listed_name_of_any_bytes_can_be_pasted_into_redis_cli(self) -> None:
        for key in (bytes(range(256)), b"a\r\nhotkey0:key=b,slot=1\\x41", b""):
            gateway = self.gateway()
            found = self.hottest(gateway, [("SET", key, "pasted")])
            self.assertEqual(found["key_bytes"], len(key))
            output = subprocess.check_output(
                ["redis-cli", "-h", HOST, "-p", str(gateway.port)],
                input=f"GET {found['key']}\n".encode("ascii"),
                timeout=TIMEOUT,
            )
            self.assertEqual(output, b"pasted\n")

    def test_key_names_are_not_in_other_sections_metrics_logs_or_raft(self) -> None:
        gateway, secret = self.gateway(), "session-4f9a1c"
        self.assertIn(secret, self.hottest(gateway, [("GET", secret)])["key"])
        client = self.connect(gateway)
        for sections in ((), ("default",), ("all",), ("everything",)):
            self.assertNotIn("hotkey", client.call("INFO", *sections))
        self.assertNotIn(secret, gateway.get("/metrics")[1])
        search = ["grep", "-rls", secret, str(self.processes.directory)]
        files = subprocess.run(search, capture_output=True, check=False).stdout
        self.assertEqual(files, b"")

    def test_sampling_can_be_turned_off(self) -> None:
        (self.processes.directory / "off.toml").write_text("no_hot_keys = true")
        for flags in ("--no-hot-keys", "--config off.toml"):
            client = self.connect(self.gateway(flags))
            client.pipeline([("GET", "key")] * READS)
            reply = client.call("INFO", "hotkeys")
            self.assertEqual(reply, "# Hotkeys\r\nhotkeys_enabled:0\r\n")

    def test_near_cache_is_off_by_default_and_saves_most_reads_when_on(self) -> None:
        plain, key = self.connect(self.gateway()), self.key_on("n1")
        plain.call("SET", key, "value")
        self.assertGreaterEqual(self.server_reads(plain, key, "value"), READS)
        gateway = self.gateway("--near-cache 10s")
        reads = self.server_reads(self.connect(gateway), key, "value")
        self.assertLess(reads, READS / 4)
        self.assertGreater(gateway.metric("near_cache_hits_total"), READS * 3 / 4)

    def test_connection_sees_its_own_writes_through_the_near_cache(self) -> None:
        client, key = self.connect(self.gateway("--near-cache 10s")), self.key_on("n1")
        source, script = f"{{{key}}}source", "redis.call('SET', KEYS[1], 'script')"
        writes: list[tuple[list[Command], str | None]] = [
            ([("SET", key, "a")], "a"),
            ([("APPEND", key, "b")], "ab"),
            ([("MSET", self.key_on("n2"), "c", key, "c")], "c"),
            ([("EVAL", script, 1, key)], "script"),
            ([("MULTI",), ("SET", key, "d"), ("EXEC",)], "d"),
            ([("DEL", key)], None),
            ([("SET", source, "e"), ("RENAME", source, key)], "e"),
            ([("FLUSHDB",)], None),
        ]
        before = None
        for commands, after in writes:
            self.server_reads(client, key, before)
            replies = client.pipeline([("GET", key), *commands, ("GET", key)])
            self.assertEqual((replies[0], replies[-1]), (before, after), commands)
            before = after

    def test_near_cache_expires_so_that_other_gateways_writes_appear(self) -> None:
        gateway, key = self.gateway("--near-cache 200ms"), self.key_on("n1")
        reader, writer = self.connect(gateway), self.connect(self.gateway())

        def values() -> set[str]:
            return {reader.call("GET", key) for _ in range(20)}

        writer.call("SET", key, "old")
        wait_until("hits", lambda: values() and gateway.metric("near_cache_hits_total"))
        writer.call("SET", key, "new")
        wait_until("the new value", lambda: values() == {"new"})

    @pytest.mark.long
    def test_node_list_shows_the_request_rate_and_the_hot_slot(self) -> None:
        client, key = self.connect(self.gateway()), self.key_on("n2")
        slot = self.fleet.client.lookup(key.encode()).slot

        def shown() -> bool:
            client.pipeline([("GET", key), ("INCR", key)] * 100)
            nodes = self.fleet.run(f"node list {RING}")["nodes"]
            load = next(node["load"] for node in nodes if node["node"] == "n2") or {}
            hot = [one["slot"] for one in load.get("hot_ranges", [])]
            return hot == [slot] and (load["requests_per_second"] or 0) > 20

        wait_until(f"the rate of n2 and its hot slot {slot}", shown)
