"""What operators' tools need of a gateway: `INFO`, key reports and inline commands."""

import shutil
import subprocess
from contextlib import closing
from pathlib import Path

from harness.fleet import REDIS_8, RING, VALKEY
from harness.gateway_case import REDIS, GatewayCase, frozen
from harness.gateway_wire import Connection
from harness.processes import HOST, TIMEOUT, wait_until

INLINE = rb"""ECHO "Ada L"
 "ECHO"   ''
ECHO "\x41\xfF\x4\xzz\n\r\t\a\b\q\\\"'"
ECHO 'it\'s "\n" \\ \x41'
ECHO a\n"b c"
ECHO "a" 'b'
ECHO "a"b
ECHO "a\"
ECHO it's"""


def info(client: Connection) -> dict[str, str]:
    lines = client.call("INFO").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def wait_for_info(client: Connection, line: str) -> None:
    wait_until(f"{line!r} in INFO", lambda: f"\n{line}" in client.call("INFO"))


class ToolsTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet(rf=2)
        fleet.bootstrap(fleet.add(REDIS, 3), {})

    def test_inline_quotes_are_read_as_by_a_plain_server(self) -> None:
        ports = self.gateway().port, self.processes.start_redis(REDIS)
        for line in INLINE.splitlines():
            replies = []
            for port in ports:
                with closing(Connection(port)) as client:
                    client.socket.sendall(line + b"\r\n")
                    replies.append(client.read_raw())
            self.assertEqual(replies[0], replies[1], line)

    def test_each_redis_cli_pipes_commands_and_finds_the_biggest_key(self) -> None:
        address = ["-h", HOST, "-p", str(self.gateway().port)]
        for size, program in enumerate((REDIS, REDIS_8, VALKEY), 1):
            server = Path(shutil.which(program) or program).resolve()
            for option, expected in [
                ("--pipe", "errors: 0, replies: 1"),
                ("--bigkeys", f"Biggest string found .*big {size}"),
                ("--memkeys", f"Biggest string found .*big {size}"),
            ]:
                output = subprocess.check_output(
                    [str(server.with_name("redis-cli")), *address, option],
                    input=f'SET "big {size}" {"x" * 1_000 * size}\r\n',
                    text=True,
                    timeout=TIMEOUT,
                )
                self.assertRegex(output, expected)

    def test_info_counts_each_key_once(self) -> None:
        client = self.connect(self.gateway(f"--database 2={RING}"))
        client.call("FLUSHDB")
        self.assertEqual(client.call("INFO", "keyspace"), "# Keyspace\r\n")
        for index in range(50):
            client.call("SET", index, 1, *(["EX", "3600"] if index < 20 else []))
        wait_for_info(client, "db0:keys=50,expires=20,")
        replies = client.pipeline([["MULTI"], ["INFO"], ["EXEC"]])
        self.assertIn("db2:keys=50,", replies[-1][0])

    def test_info_adds_up_memory_and_shows_the_policy_only_on_request(self) -> None:
        strict = self.connect(self.gateway("--symfony-tags"))
        *others, last = self.fleet.servers.values()
        for server in others:
            server.config_set("maxmemory", 100_000_000)
        wait_for_info(strict, "annulus_servers_counted:3")
        self.assertEqual(info(strict)["maxmemory"], "0")
        self.assertEqual(info(strict)["maxmemory_policy"], "noeviction")
        last.config_set("maxmemory-policy", "volatile-lru")
        others[1].config_set("maxmemory-policy", "allkeys-lru")
        last.config_set("maxmemory", 100_000_000)
        wait_for_info(strict, "maxmemory:300000000\r\nmaxmemory_policy:allkeys-lru")
        lenient = self.connect(self.gateway())
        wait_for_info(lenient, "maxmemory:300000000")
        self.assertGreater(int(info(lenient)["used_memory"]), 2_000_000)
        self.assertIn("--symfony-tags", info(lenient)["maxmemory_policy"])


class BrokenServerTest(GatewayCase):
    def test_info_leaves_out_a_server_that_hangs_or_is_dead(self) -> None:
        fleet = self.start_fleet(rf=2)
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        # A client times out long before the gateway gives up on the server.
        gateway = self.gateway("--request-timeout 1h")
        client, *crowd = (self.connect(gateway) for _ in range(300))
        for index in range(10):
            client.call("SET", index, 1)
        with frozen(fleet.redis_process("n2")):
            for other in crowd:
                other.send([["INFO"]])
            for other in crowd:
                self.assertRegex(other.read(), "servers:2\r\n.*counted:[01]")
        wait_for_info(client, "annulus_servers_counted:2")
        # Each poll has one PTTL.
        calls = fleet.servers["n1"].info("commandstats")["cmdstat_pttl"]["calls"]
        self.assertLess(calls, len(crowd))
        fleet.redis_process("n2").kill()
        wait_for_info(client, "annulus_servers_counted:1")
        self.assertRegex(info(client)["db0"], "^keys=10,")
