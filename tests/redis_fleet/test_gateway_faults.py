"""A server's fault affects only its own keys, and never repeats a write."""

import subprocess
import time

from harness.gateway_case import REDIS, GatewayCase, frozen
from harness.processes import HOST, TIMEOUT, free_port, wait_until
from workload import repeating

HEALTHY = "n1"


class ServerFaultTest(GatewayCase):
    """Each fault has a server of its own, because a node stays marked down for long."""

    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 7), {})

    def setUp(self) -> None:
        self.proxy = self.gateway()
        self.client = self.connect(self.proxy)
        self.healthy_key = self.stored_key(HEALTHY)

    def tearDown(self) -> None:
        self.assertEqual(self.client.call("GET", self.healthy_key), "old")

    def stored_key(self, node: str) -> str:
        key = self.key_on(node)
        self.assertEqual(self.client.call("SET", key, "old"), "OK")
        return key

    def test_reads_of_a_dead_server_miss_and_writes_fail(self) -> None:
        key = self.stored_key("n2")
        self.fleet.redis_process("n2").kill()
        self.fleet.redis_process("n2").wait()
        reads = [("GET", key), ("EXISTS", key), ("HGET", key, "f"), ("HGETALL", key)]
        self.assertEqual(self.client.pipeline(reads), [None, 0, None, []])
        self.assertEqual(self.client.call("MGET", key, self.healthy_key), [None, "old"])
        self.assert_error(self.client.call("SET", key, "new"), "UNAVAILABLE")
        self.assert_error(self.client.call("LLEN", key), "UNAVAILABLE")
        self.assertEqual(self.proxy.metric('errors_total{kind="unavailable"}'), 2)

    def test_write_to_a_frozen_server_is_unknown_and_never_resent(self) -> None:
        gateway = self.gateway("--request-timeout 2s")
        client, key = self.connect(gateway), self.key_on("n3")
        self.assertEqual(client.call("INCR", key), 1)
        with frozen(self.fleet.redis_process("n3")):
            client.send([("INCR", key)])
            self.assertEqual(self.connect(gateway).call("GET", self.healthy_key), "old")
            self.assert_error(client.read(), "UNKNOWN")
        # Redis finds the request in its socket, so a second one would make this 3.
        wait_until("the server to answer", lambda: client.call("GET", key))
        self.assertEqual(client.call("INCR", key), 3)
        self.assertEqual(gateway.metric('errors_total{kind="unknown"}'), 1)

    def test_restarted_server_serves_again_without_its_outdated_entries(self) -> None:
        key, server = self.stored_key("n4"), self.fleet.servers["n4"]
        server.save()
        self.assertEqual(self.client.call("SET", key, "new"), "OK")
        with frozen(self.fleet.agents["n4"]):
            self.fleet.restart_redis("n4")
            self.assertEqual(server.get(key), b"old")
            self.assertIsNone(self.client.call("GET", key))

        def writes() -> bool:
            self.assertIsNone(self.client.call("GET", key))
            return bool(self.client.call("SET", self.key_on("n4", "other"), 1) == "OK")

        wait_until("writes to work", writes)
        self.assertEqual(self.client.call("APPEND", key, "x"), 1)

    def test_full_server_refuses_only_the_commands_that_need_memory(self) -> None:
        key, server = self.stored_key("n5"), self.fleet.servers["n5"]
        server.config_set("maxmemory-policy", "noeviction")
        server.config_set("maxmemory", 1)
        writer = self.connect(self.proxy)
        refusals = []

        def write() -> None:
            refusals.append(writer.call("SET", key, "new"))

        def read() -> None:
            self.assertEqual(self.client.call("GET", key), "old")

        with repeating([write, read]):
            wait_until("refused writes", lambda: len(refusals) >= 100)
        commands = [("STRLEN", key), ("APPEND", key, "x"), ("DEL", key), ("GET", key)]
        length, refusal, deleted, value = self.client.pipeline(commands)
        self.assertEqual((length, deleted, value), (3, 1, None))
        for reply in {refusal, *refusals}:
            self.assert_error(reply, "OOM")
        server.config_set("maxmemory", 0)
        self.assertEqual(self.client.call("SET", key, "new"), "OK")

    def test_server_that_became_a_replica_serves_nothing(self) -> None:
        key, server = self.stored_key("n6"), self.fleet.servers["n6"]
        server.replicaof(HOST, str(free_port()))
        self.assertEqual(server.get(key), b"old")
        self.assertIsNone(self.client.call("GET", key))
        self.assert_error(self.client.call("SET", key, "new"), "UNAVAILABLE")

    def test_scripts_survive_a_script_flush_on_the_server(self) -> None:
        digest = self.client.call(
            "SCRIPT", "LOAD", "return redis.call('INCR', KEYS[1])"
        )
        key = self.key_on(HEALTHY, "counter")
        self.assertEqual(self.client.call("EVALSHA", digest, 1, key), 1)
        self.fleet.servers[HEALTHY].script_flush()
        commands = [("EVALSHA", digest, 1, key), ("INCR", key)]
        self.assertEqual(self.client.pipeline(commands), [2, 3])


class BackupTest(GatewayCase):
    def test_a_backup_fails_no_write_but_a_promotion_does(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 1), {})
        client, server = self.connect(self.gateway()), fleet.servers["n1"]
        replies = [client.call("INCR", "k")]

        def write_later() -> None:
            # The idle time is the input: only then does a write check the role.
            time.sleep(0.1)
            replies.append(client.call("INCR", "k"))

        port = str(server.config_get("port")["port"])
        server.config_set("repl-diskless-sync-delay", 0)
        with frozen(fleet.agents["n1"]):
            backup = ["redis-cli", "-h", HOST, "-p", port, "--rdb", "backup.rdb"]
            subprocess.run(
                backup, cwd=self.processes.directory, check=True, timeout=TIMEOUT
            )
            write_later()
        replies.append(client.call("INCR", "k"))
        self.assertEqual(replies, [1, 2, 3])
        with frozen(fleet.agents["n1"]):
            server.replicaof(HOST, str(free_port()))
            server.replicaof("NO", "ONE")
            write_later()
        self.assert_error(replies.pop(), "UNKNOWN|UNAVAILABLE")


class DeadReplicaTest(GatewayCase):
    def test_write_that_cannot_reach_a_replica_has_no_effect(self) -> None:
        fleet = self.start_fleet(rf=2)
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        client, key = self.connect(self.gateway()), self.key_on("n1")
        self.assertEqual(client.call("INCR", key), 1)
        # Without a leader, the node is not marked down.
        with frozen(fleet.voters[1]):
            fleet.redis_process("n2").kill()
            fleet.redis_process("n2").wait()
            self.assertIsNone(client.call("GET", self.key_on("n2")))
            self.assert_error(client.call("INCR", key), "UNAVAILABLE .* node n2")
            self.assertEqual(client.call("GET", key), "1")
