"""Servers that stop as announced, run an endless script or load their file."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from threading import Event
from typing import Any

from harness.fleet import RING, Fleet
from harness.gateway_case import REDIS, GatewayCase
from harness.gateway_wire import Connection
from harness.processes import HOST, TIMEOUT, wait_until


def findings(fleet: Fleet) -> dict[str, Any]:
    command = [fleet.binary, "check", "-o", "json", "--endpoints", fleet.endpoint]
    done = subprocess.run(command, capture_output=True, check=False, timeout=TIMEOUT)
    return {one["code"]: one for one in json.loads(done.stdout)["findings"]}


class AnnouncedStopTest(GatewayCase):
    def test_no_write_fails_if_redis_stops_right_after_its_agent(self) -> None:
        fleet = self.start_fleet(rf=3)
        fleet.bootstrap(fleet.add(REDIS, 3), {})
        gateway, is_over = self.gateway(), Event()
        fleet.run(f"node maintain {RING} n1 --for 5m --wait")

        def count(client: Connection, key: str) -> None:
            expected = 1
            while not is_over.is_set():
                self.assertEqual(client.call("INCR", key), expected)
                expected += 1

        with ThreadPoolExecutor() as pool:
            writers = [pool.submit(count, self.connect(gateway), key) for key in "abc"]
            try:
                fleet.agents["n1"].terminate()
                self.assertEqual(fleet.agents["n1"].wait(TIMEOUT), 0)
                fleet.redis_process("n1").kill()
                fleet.redis_process("n1").wait()
                self.assertEqual(self.connect(gateway).call("SET", "k", "v"), "OK")
            finally:
                is_over.set()
            for writer in writers:
                writer.result()


class OccupiedServerTest(GatewayCase):
    def test_check_reports_a_script_then_the_restart_and_then_the_removal(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 3), {str(n): "v" * 20 for n in range(9_000)})
        server = fleet.servers["n1"]
        port = server.info()["tcp_port"]
        server.save()
        server.config_set("busy-reply-threshold", "1")

        def restart_agent() -> None:
            fleet.agents["n1"].kill()
            fleet.agents["n1"].wait()
            fleet.start_agent("n1")

        with closing(Connection(port)) as caller, closing(Connection(port)) as admin:
            caller.send([("EVAL", "redis.call('SET', 'k', 1) while true do end", 0)])
            wait_until("the script", lambda: "store_busy" in findings(fleet))
            busy = findings(fleet)["store_busy"]
            self.assertEqual(busy["severity"], "critical")
            self.assertRegex(busy["remedy"], "SCRIPT KILL.*UNKILLABLE.*SHUTDOWN NOSAVE")
            restart_agent()
            wait_until("the new agent", lambda: "store_busy" in findings(fleet))
            self.assert_error(admin.call("SCRIPT", "KILL"), "UNKILLABLE")
            admin.send([("SHUTDOWN", "NOSAVE")])
            fleet.redis_process("n1").wait(TIMEOUT)

        slowly = "--key-load-delay 20000 --loading-process-events-interval-bytes 1024"
        line = f"{REDIS} --bind {HOST} --port {port} --dbfilename {port}.rdb {slowly}"
        self.processes.spawn("loading", port, line.split())
        restart_agent()
        wait_until("the loading", lambda: "store_loading" in findings(fleet))
        server.config_set("key-load-delay", "0")
        wait_until("n1 to work", lambda: "node_problem" not in findings(fleet))

        fleet.run(f"ring liveness {RING} --down-after 3s")
        fleet.run(f"ring auto-remove {RING} --after 1s --accept")
        fleet.agents["n2"].kill()
        wait_until(
            "the live server to be spared",
            lambda: "start its agent" in str(findings(fleet)),
        )
        fleet.redis_process("n2").kill()
        wait_until("the removal", lambda: "node_auto_removed" in findings(fleet))
        fleet.voters[1].kill()
        fleet.voters[1].wait()
        fleet.start_voter(1)
        wait_until("the leader", lambda: "node_auto_removed" in findings(fleet))
        fleet.wait_for_adoption()
        fleet.agents["n3"].kill()
        wait_until("the limit", lambda: "auto_remove_suspended" in findings(fleet))
        self.assertEqual(findings(fleet)["node_auto_removed"]["severity"], "notice")
        self.assertIn("n2 stayed down", json.dumps(fleet.run("status")))

    def test_a_server_that_rejects_its_agent_is_not_removed(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 3), {})
        client, key = self.connect(self.gateway()), self.key_on("n1")
        self.assertEqual(client.call("SET", key, "v"), "OK")
        fleet.run(f"ring liveness {RING} --down-after 3s")
        with closing(Connection(fleet.servers["n1"].info()["tcp_port"])) as admin:
            admin.call("CONFIG", "SET", "requirepass", "other")
            admin.call("AUTH", "other")
            admin.call("CLIENT", "KILL", "TYPE", "normal")
            wait_until("the lockout", lambda: "store_loading" in findings(fleet))
            self.assertIn("password", findings(fleet)["store_loading"]["remedy"])
            fleet.agents["n1"].kill()
            fleet.agents["n1"].wait()
            fleet.start_agent("n1")
            fleet.run(f"ring auto-remove {RING} --after 1s --accept")
            wait_until("n1 to be down", lambda: "node_down" in findings(fleet))
            wait_until("its report", lambda: "store_loading" in findings(fleet))
            admin.call("CONFIG", "SET", "requirepass", "")
        wait_until("the entry", lambda: client.call("GET", key) == "v")
        self.assertNotIn("node_auto_removed", findings(fleet))

    def test_a_server_that_keeps_its_entries_has_time_to_reboot(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 3, "--keep-on-restart"), {})
        client, key = self.connect(self.gateway()), self.key_on("n1")
        self.assertEqual(client.call("SET", key, "v"), "OK")
        fleet.run(f"ring liveness {RING} --down-after 3s")
        fleet.run(f"ring auto-remove {RING} --after 1s --accept")
        fleet.agents["n1"].kill()
        fleet.agents["n1"].wait()
        fleet.servers["n1"].save()
        fleet.restart_redis("n1")
        wait_until("the delay", lambda: "auto_remove_blocked" in findings(fleet))
        self.assertIn("30 min", findings(fleet)["auto_remove_blocked"]["message"])
        fleet.start_agent("n1")
        wait_until("the entry", lambda: client.call("GET", key) == "v")

    def test_check_and_scan_notice_a_server_that_stops_in_maintenance(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2, "--keep-on-restart"), {})
        client, keys = self.connect(self.gateway()), {f"k{it}" for it in range(500)}
        client.pipeline([("SET", key, "v") for key in keys])
        fleet.run(f"ring liveness {RING} --down-after 60s")
        with self.assertRaisesRegex(RuntimeError, "--accept.*--keep-on-restart"):
            fleet.run(f"node maintain {RING} n1 --for 5m")
        fleet.run(f"node maintain {RING} n1 --for 5m --accept")
        fleet.wait_for_adoption()
        cursor, page = client.call("SCAN", 0)
        fleet.servers["n1"].save()
        fleet.redis_process("n1").kill()
        fleet.redis_process("n1").wait()
        early = {"incomplete", "node_problem"}
        wait_until("the warnings", lambda: early <= findings(fleet).keys())

        fleet.run(f"ring liveness {RING} --down-after 3s")
        wait_until("n1 to be down", lambda: "slots_unavailable" in findings(fleet))
        self.assertIn("in maintenance", findings(fleet)["slots_degraded"]["remedy"])
        # A new gateway is sure to know that the node is down.
        informed = self.connect(self.gateway())
        for command in [("SCAN", 0, "COUNT", 10_000), ("KEYS", "*"), ("DBSIZE",)]:
            self.assertRegex(str(informed.call(*command)), "UNAVAILABLE.*node n1")
        fleet.restart_redis("n1")
        wait_until("n1 to be up", lambda: "slots_degraded" not in findings(fleet))
        fleet.wait_for_adoption()
        wait_until("the entries", lambda: client.call("DBSIZE") == len(keys))
        self.assertEqual({*page, *client.scan(cursor=cursor)}, keys)
