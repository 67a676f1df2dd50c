"""The gateway's options, refusals, probes, metrics and stop."""

import socket

from harness.fleet import RING
from harness.gateway_case import REDIS, GatewayCase, frozen
from harness.processes import HOST, TIMEOUT, wait_until

REFUSALS = {
    "it blocks a shared connection": "BLPOP k 0, XREAD BLOCK 0 STREAMS k $, WAIT 1 0",
    "it needs a connection of its own": "SUBSCRIBE c, WATCH k, CLIENT TRACKING on",
    "it administers a server": "CONFIG SET maxmemory 1, REPLICAOF no one",
    "it names no key": "RANDOMKEY, EVAL return 0",
    "it uses keys that it does not name": "SORT k BY w*, SORT k GET w*",
    "it uses another database": "MOVE k 1, COPY {k}a {k}b DB 1",
    "clients must use standalone mode": "CLUSTER SLOTS, ASKING",
    "functions are not loaded on the servers": "FCALL f 1 k",
}


class DaemonTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})

    def test_refusal_names_the_command_and_the_reason(self) -> None:
        client = self.connect(self.gateway())
        for reason, lines in REFUSALS.items():
            for words in map(str.split, lines.split(",")):
                message = f"ERR the gateway does not support '{words[0].lower()}.*': "
                self.assert_error(client.call(*words), message + reason)
        keys = self.key_on("n1"), self.key_on("n2")
        self.assert_error(
            client.call("SINTER", *keys), "CROSSSLOT the keys of 'sinter'"
        )
        self.assert_error(client.call("NOSUCH", "k"), "ERR unknown command 'NOSUCH'")
        _, refusal, result = client.pipeline([["MULTI"], ["FLUSHDB"], ["EXEC"]])
        self.assert_error(refusal, "ERR .*'flushdb': it covers the whole ring")
        self.assert_error(result, "EXECABORT")
        for line in ("GET {}", "DEL k {}", "RENAME k {}", "EVAL return 1 {}"):
            reply = client.call(*line.format("annulus:fence").split())
            self.assert_error(reply, "ERR keys that start with 'annulus:' are reserved")

    def test_gateway_with_the_wrong_database_is_unready_and_logs_why(self) -> None:
        gateway = self.gateway("--server-url redis://{service}/3", ready=False)
        log = self.processes.directory / f"annulus-gateway{gateway.port}.log"
        wait_until("a warning", lambda: "has no fence of its node" in log.read_text())
        self.assertEqual(gateway.get("/readyz")[0], 503)

    def test_missing_ring_of_another_database_leaves_the_gateway_ready(self) -> None:
        client = self.connect(self.gateway("--database 1=none --request-timeout 1s"))
        first, _, second = client.pipeline([("GET", "k"), ("SELECT", 1), ("GET", "k")])
        self.assertIsNone(first)
        self.assert_error(second, "UNAVAILABLE .* no snapshot of ring none")

    def test_select_uses_the_ring_of_each_database(self) -> None:
        self.fleet.run("ring create other --kind cache --rf 1 --slot-bits 4")
        [node] = self.fleet.add(REDIS, 1, ring="other")
        self.fleet.run(f"ring bootstrap other {node}")
        gateway = self.gateway(f"--database 1=other --database 2={RING}")
        client, key = self.connect(gateway), self.key_on("n1")
        for database, count in [(0, 1), (1, 1), (2, 2), (1, 2)]:
            replies = client.pipeline([("SELECT", database), ("INCR", key)])
            self.assertEqual(replies, ["OK", count])
        self.assertEqual(self.fleet.servers[node].get(key), b"2")
        self.assert_error(client.call("SELECT", 3), "ERR")
        self.assertEqual(client.pipeline([["FLUSHDB"], ["GET", key]]), ["OK", None])
        self.assertEqual(self.connect(gateway).call("GET", key), "2")

    def test_transaction_across_slots_is_refused_without_the_opt_out(self) -> None:
        first, second = self.key_on("n1"), self.key_on("n2")
        client = self.connect(self.gateway())
        across = [["MULTI"], ["INCR", first], ["INCR", second], ["EXEC"]]
        self.assert_error(client.pipeline(across)[-1], "CROSSSLOT .*strict-multi=false")
        within = [["MULTI"], ["INCR", first], ["DEL", first], ["EXEC"]]
        self.assertEqual(client.pipeline(within)[-1], [1, 1])
        client = self.connect(self.gateway("--strict-multi=false"))
        self.assertEqual(client.pipeline(across)[-1], [1, 1])

    def test_gateway_is_live_but_not_ready_until_a_server_answers(self) -> None:
        servers = map(self.fleet.redis_process, ("n1", "n2"))
        with frozen(next(servers)), frozen(next(servers)):
            gateway = self.gateway(ready=False)
            wait_until("liveness", lambda: gateway.get("/livez")[0] == 200)
            self.assertEqual(gateway.get("/readyz")[0], 503)
        gateway.wait_until_ready()

    def test_metrics_count_connections_commands_and_errors(self) -> None:
        gateway = self.gateway()
        self.connect(gateway).pipeline([("GET", "k")] * 5 + [("WATCH", "k")] * 2)
        wait_until("one connection", lambda: gateway.metric("connections") == 1)
        self.assertEqual(gateway.metric("commands_total"), 7)
        self.assertEqual(gateway.metric('errors_total{kind="refused"}'), 2)
        epoch = int(self.fleet.run(f"ring show {RING}")["epoch"])
        self.assertEqual(gateway.metric(f'epoch{{ring="{RING}"}}'), epoch)

    def test_sigterm_answers_received_requests_and_exits(self) -> None:
        gateway = self.gateway("--request-timeout 1m")
        busy, idle = self.connect(gateway), self.connect(gateway)
        quick, slow = self.key_on("n1"), self.key_on("n2")
        self.assertEqual(idle.call("EXISTS", quick, slow), 0)

        def refuses_connections() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex((HOST, gateway.port)) != 0

        with frozen(self.fleet.redis_process("n2")):
            busy.send([("INCR", quick), ("INCR", slow)])
            wait_until("the requests", lambda: self.fleet.servers["n1"].exists(quick))
            gateway.process.terminate()
            wait_until("the listener to close", refuses_connections)
            self.assertEqual(gateway.get("/readyz")[0], 503)
        self.assertEqual([busy.read(), busy.read()], [1, 1])
        for client in (busy, idle):
            self.assertRaises(ConnectionError, client.read)
        self.assertEqual(gateway.process.wait(TIMEOUT), 0)
