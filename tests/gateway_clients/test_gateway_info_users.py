"""Programs that act on a gateway's `INFO`: Symfony's tag-aware cache and redis_exporter."""

import json
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from harness.fleet import running_fleet
from harness.gateway_case import REDIS, Gateway, GatewayCase
from harness.gateway_move import Move, bootstrap
from harness.gateway_wire import Connection
from harness.processes import HOST, TIMEOUT, free_port, wait_until

PROGRAM = str(Path(__file__).parent / "php/tags.php")


def symfony(gateway: Gateway, steps: str, items: int = 20) -> object:
    with closing(Connection(gateway.port)) as client:
        wait_until("a poll", lambda: "servers_counted:0" not in client.call("INFO"))
    url = f"redis://{HOST}:{gateway.port}"
    command = ["php", "-d", "display_errors=stderr", PROGRAM, url]
    command += [str(items), *steps.split()]
    return json.loads(subprocess.check_output(command, timeout=TIMEOUT))


class SymfonyTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        bootstrap(cls.start_fleet())

    def assert_invalidates(self, gateway: Gateway, items: int = 20) -> None:
        results = symfony(gateway, "save count invalidate count", items)
        self.assertEqual(results, [True, items, True, 0])

    def test_no_invalidated_item_is_served_with_the_flag(self) -> None:
        gateway = self.gateway("--symfony-tags")
        # Symfony reads a tag's items in pages of 5,000.
        self.assert_invalidates(gateway, 6_000)
        self.assertEqual(symfony(gateway, "save delete count"), [True, True, 0])
        move = Move(self.fleet, "join")
        self.assert_invalidates(gateway)
        move.wait_for_soak()
        self.assert_invalidates(gateway)
        move.abort()
        self.assertEqual(symfony(gateway, "count"), [0])

    def test_no_item_is_stored_by_default(self) -> None:
        self.assertEqual(symfony(self.gateway(), "save count"), [False, 0])

    def test_no_invalidated_item_is_served_without_hash_tags(self) -> None:
        with running_fleet(slot_bits=10) as fleet:
            fleet.bootstrap(fleet.add(REDIS, 2), {})
            gateway = Gateway(fleet, "--symfony-tags")
            self.assert_invalidates(gateway, 6_000)


class ExporterTest(GatewayCase):
    def test_exporter_shows_the_memory_and_keys_of_the_ring(self) -> None:
        fleet, port = self.start_fleet(), free_port()
        fleet.bootstrap(fleet.add(REDIS, 2), {str(key): "x" for key in range(30)})
        for server in fleet.servers.values():
            server.config_set("maxmemory", 50_000_000)
        command = ["prometheus-redis-exporter", f"-web.listen-address={HOST}:{port}"]
        command += [f"-redis.addr=redis://{HOST}:{self.gateway().port}"]
        self.processes.spawn("exporter", port, command)

        def metric(name: str) -> float:
            with closing(HTTPConnection(HOST, port, TIMEOUT)) as http:
                http.request("GET", "/metrics")
                lines = http.getresponse().read().decode().splitlines()
            return float(dict(line.rsplit(" ", 1) for line in lines)[name])

        self.assertEqual(metric("redis_up"), 1)
        wait_until("the keys", lambda: metric('redis_db_keys{db="db0"}') == 30)
        self.assertEqual(metric("redis_memory_max_bytes"), 100_000_000)
        self.assertGreater(metric("redis_memory_used_bytes"), 1_000_000)
