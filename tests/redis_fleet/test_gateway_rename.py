"""RENAME across slots."""

import random
import time
from collections.abc import Iterator
from contextlib import contextmanager

from harness.fleet import REDIS_8, VALKEY, Fleet
from harness.gateway_case import REDIS, GatewayCase
from harness.gateway_move import Move, bootstrap, shared_step
from harness.gateway_wire import Command, Connection, Error
from harness.processes import TIMEOUT, wait_until
from test_unavailable_servers import findings

TYPES = {
    "SET {} a": "GET {}",
    "RPUSH {} a b": "LRANGE {} 0 -1",
    "HSET {} a b": "HGETALL {}",
    "SADD {} 1 2": "SMEMBERS {}",
    "ZADD {} 1 a": "ZRANGE {} 0 -1 WITHSCORES",
    "XADD {} 1 a b": "XRANGE {} - +",
}
DEADLINE = int(time.time() + 9_000) * 1_000
SPLIT = "--strict-rename=false"
RECORDS = "annulus:renames"
# What the manual of 0.3.0 asks for.
ACL = """
+multi +exec +watch +unwatch +info +command +ping +select +eval +evalsha +script|load +time
+scan +unlink +hget +hmget +hgetall +hset +hdel +hexists +dump +restore +pttl +memory|usage
"""


@contextmanager
def held_before_deletion(
    fleet: Fleet, client: Connection, old: str, new: str
) -> Iterator[None]:
    """Sends a RENAME, and holds it between its trial and its deletion."""
    source, target = fleet.servers["n1"], fleet.servers["n2"]

    def calls(node: str, command: str) -> bool:
        return f"cmdstat_{command}" in fleet.servers[node].info("commandstats")

    source.config_resetstat()
    target.config_resetstat()
    target.client_pause(TIMEOUT * 1_000, all=False)
    client.send([("RENAME", old, new)])
    wait_until("the first dump", lambda: calls("n1", "dump"))
    source.client_pause(TIMEOUT * 1_000, all=False)
    target.client_unpause()
    try:
        wait_until("the trial", lambda: calls("n2", "restore"))
        yield
    finally:
        source.client_unpause()


class RenameTest(GatewayCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        nodes = fleet.add(REDIS, 3) + fleet.add(REDIS_8, 1) + fleet.add(VALKEY, 1)
        fleet.bootstrap(nodes, {})

    def setUp(self) -> None:
        self.proxy = self.gateway(
            f"{SPLIT} --strict-multi=false --max-message 2MiB --request-timeout 1m"
        )
        self.client = self.connect(self.proxy)
        self.old, self.new = self.key_on("n1"), self.key_on("n2")
        self.client.call("MSET", self.old, "old", self.new, "new")

    def values(self) -> object:
        return self.client.call("MGET", self.old, self.new)

    def assert_refused(self, old: str, new: str, error: str) -> None:
        self.assert_error(self.client.call("RENAME", old, new), error)
        self.assertEqual(self.client.call("EXISTS", old), 1)
        self.assertEqual(self.proxy.metric("dropped_keys_total"), 0)

    def test_spring_session_changes_its_id_at_login(self) -> None:
        old, new = self.key_on("n1", "session"), self.key_on("n2", "session")
        context = "\xac\xed\x00\x05\r\n"
        steps: list[tuple[Command, object]] = [
            (("HMSET", old, "creationTime", 1), "OK"),
            (("PEXPIREAT", old, DEADLINE), 1),
            (("HGETALL", old), ["creationTime", "1"]),
            (("EXISTS", old), 1),
            (("RENAME", old, new), "OK"),
            (("HMSET", new, "sessionAttr:user", context.encode("latin-1")), "OK"),
            (("PEXPIREAT", new, DEADLINE + 1), 1),
            (("HGETALL", new), ["creationTime", "1", "sessionAttr:user", context]),
            (("HGETALL", old), []),
            # A second request with the former ID.
            (("RENAME", old, new), Error("ERR no such key")),
            (("DEL", new), 1),
        ]
        commands, replies = zip(*steps, strict=True)
        self.assertEqual(tuple(self.client.call(*one) for one in commands), replies)
        self.assertEqual(tuple(self.client.pipeline(commands)), replies)

    def test_every_type_keeps_its_value_and_replaces_the_deadline(self) -> None:
        call = self.client.call
        call("HELLO", 3)
        for node, deadline in (("n2", DEADLINE), ("n4", -1), ("n5", (1 << 62) + 1)):
            new = self.key_on(node)
            for write, read in TYPES.items():
                call("DEL", self.old)
                call("SET", new, "replaced", "EX", 900)
                call(*write.format(self.old).split())
                if deadline > 0:
                    call("PEXPIREAT", self.old, deadline)
                value = call(*read.format(self.old).split())
                self.assertEqual(call("RENAME", self.old, new), "OK")
                self.assertEqual(call(*read.format(new).split()), value)
                self.assertEqual(call("PEXPIRETIME", new), deadline)
                self.assertEqual(call("EXISTS", self.old), 0)
            self.assertEqual(self.fleet.servers[node].exists("annulus:rename"), 0)

    def test_forms_that_must_be_atomic_or_are_invalid_change_nothing(self) -> None:
        rename, call = ("RENAME", self.old, self.new), self.client.call
        self.assertEqual(call("RENAME", self.old, self.old), "OK")
        self.assert_error(call(*rename, "x"), "ERR wrong number of arguments")
        self.assert_error(call("RENAME", "annulus:fence", self.new), "ERR .* reserved")
        self.assert_refused(self.old, "annulus:copy", "ERR .* reserved")
        self.assert_error(call("RENAMENX", self.old, self.new), "CROSSSLOT")
        _, queued, result = self.client.pipeline([["MULTI"], rename, ["EXEC"]])
        self.assert_error(queued, "CROSSSLOT")
        self.assert_error(result, "EXECABORT")
        strict = self.connect(self.gateway("--strict-multi=false"))
        self.assert_error(strict.call(*rename), f"CROSSSLOT .*{SPLIT}")
        self.assertEqual(self.values(), ["old", "new"])

    def test_near_cache_forgets_both_names(self) -> None:
        gateway = self.gateway(f"{SPLIT} --near-cache 10s")
        client, reads = self.connect(gateway), [("GET", self.old), ("GET", self.new)]
        hits = "near_cache_hits_total"
        wait_until("hits", lambda: client.pipeline(reads * 20) and gateway.metric(hits))
        replies = client.pipeline([*reads, ("RENAME", self.old, self.new), *reads])
        self.assertEqual(replies, ["old", "new", "OK", None, "old"])

    def test_key_above_the_message_limit_stays(self) -> None:
        for size in (2_200_000, 9_000_000):
            self.fleet.servers["n1"].set(self.old, random.randbytes(size))
            self.assert_refused(self.old, self.new, "ERR the key is too large")
        # The first members make the server overrate this list.
        uneven = self.key_on("n1", "list")
        self.client.call("RPUSH", uneven, *["x" * 100_000] * 5)
        self.client.call("RPUSH", uneven, *["x" * 5_000] * 100)
        self.assertEqual(self.client.call("RENAME", uneven, self.new), "OK")
        self.assertEqual(self.client.call("LLEN", self.new), 105)

    def test_key_stays_if_the_destination_is_full_or_dead(self) -> None:
        for node in ("n2", "n4", "n5"):
            self.addCleanup(self.fleet.servers[node].config_set, "maxmemory", 0)
            self.fleet.servers[node].config_set("maxmemory", 1)
            self.assert_refused(self.old, self.key_on(node), "OOM")
        unreachable = self.key_on("n3")
        self.fleet.redis_process("n3").kill()
        self.fleet.redis_process("n3").wait()
        self.assert_refused(self.old, unreachable, "UNAVAILABLE .* n3")
        reply = self.client.call("RENAME", unreachable, self.old)
        self.assert_error(reply, "UNAVAILABLE .* n3")
        self.assertEqual(self.values(), ["old", "new"])

    def test_key_stays_if_the_destination_cannot_read_its_format(self) -> None:
        for node in ("n4", "n5"):
            key = self.key_on(node)
            self.client.call("SADD", key, "member")
            self.assert_refused(key, self.new, "ERR .* cannot restore the key")
            self.client.call("SET", key, node)
            self.assertEqual(self.client.call("RENAME", key, self.new), "OK")
            self.assertEqual(self.client.call("GET", self.new), node)

    def test_acl_needs_rename_and_no_other_new_command(self) -> None:
        def allow(commands: list[str]) -> None:
            for node in ("n1", "n2"):
                self.fleet.servers[node].acl_setuser(
                    "app", True, passwords="+secret", commands=commands, keys=["*"]
                )

        allow(ACL.split())
        login = "--server-url redis://app:secret@{service}"
        client = self.connect(self.gateway(f"{SPLIT} {login}"))
        self.client.call("PEXPIREAT", self.old, DEADLINE)
        self.assert_error(client.call("RENAME", self.old, self.new), "NOPERM")
        allow(["+rename"])
        self.assertEqual(client.call("RENAME", self.old, self.new), "OK")
        self.assertIn(self.client.call("TTL", self.new), range(1, 9_001))

    def test_failed_restore_is_unknown_and_counts_as_a_drop(self) -> None:
        self.addCleanup(self.fleet.servers["n2"].config_set, "maxmemory", 0)
        with held_before_deletion(self.fleet, self.client, self.old, self.new):
            self.fleet.servers["n2"].config_set("maxmemory", 1)
        self.assert_error(self.client.read(), "UNKNOWN .* neither name: OOM")
        self.assertEqual(self.values(), [None, "new"])
        self.assertEqual(self.proxy.metric("dropped_keys_total"), 1)
        self.assertEqual(self.fleet.servers["n1"].hlen(RECORDS), 1)

    def test_rename_outlasts_its_client_and_delays_a_stop(self) -> None:
        gateway = self.gateway(f"{SPLIT} --request-timeout 1m")
        client = self.connect(gateway)
        with held_before_deletion(self.fleet, client, self.old, self.new):
            client.close()
            gateway.process.terminate()
            wait_until("the stop", lambda: gateway.get("/readyz")[0] == 503)
        self.assertEqual(gateway.process.wait(TIMEOUT), 0)
        self.assertEqual(self.values(), [None, "old"])


class KilledGatewayTest(GatewayCase):
    def test_check_reports_the_lost_key_for_an_hour(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})
        source, target = fleet.servers["n1"], fleet.servers["n2"]
        gateway = self.gateway(f"{SPLIT} --request-timeout 1m")
        client, old, new = self.connect(gateway), self.key_on("n1"), self.key_on("n2")
        client.call("SET", new, "value")
        self.assertEqual(client.call("RENAME", new, old), "OK")
        self.assertEqual(target.exists(RECORDS), 0)
        with held_before_deletion(fleet, client, old, new):
            target.client_pause(TIMEOUT * 1_000, all=False)
        wait_until("the deletion", lambda: not source.exists(old))
        gateway.process.kill()
        gateway.process.wait()
        target.client_kill_filter(_type="normal", skipme=True)
        target.client_unpause()
        self.assertEqual(target.exists(new), 0)
        warning = "RENAME may have lost 1 key"
        wait_until("the warning", lambda: warning in str(findings(fleet)))
        source.hincrby(RECORDS, source.hkeys(RECORDS)[0], -3_600)
        wait_until("its end", lambda: "RENAME" not in str(findings(fleet)))
        self.assertEqual(source.exists(RECORDS), 0)


class MovingRenameTest(GatewayCase):
    def test_renames_survive_a_switch_and_a_rollback(self) -> None:
        bootstrap(self.start_fleet(), servers=1)
        client, indexes = self.connect(self.gateway(SPLIT)), range(60)
        client.pipeline([("SET", f"a:{i}", i, "PXAT", DEADLINE) for i in indexes])

        def rename(old: str, new: str) -> None:
            pairs = [(f"{old}:{index}", f"{new}:{index}") for index in indexes]
            moves = {tuple(shared_step(self.fleet, key) for key in p) for p in pairs}
            self.assertEqual(len(moves), 4, "either name, both or none must move")
            replies = client.pipeline([("RENAME", *pair) for pair in pairs])
            self.assertEqual(set(replies), {"OK"})

        def assert_only(name: str) -> None:
            keys = [f"{name}:{index}" for index in indexes]
            self.assertCountEqual(client.call("KEYS", "?:*"), keys)
            self.assertEqual(client.call("MGET", *keys), list(map(str, indexes)))
            deadlines = client.pipeline([("PEXPIRETIME", key) for key in keys])
            self.assertEqual(set(deadlines), {DEADLINE})

        move = Move(self.fleet, "join")
        move.pause_after_first_keys()
        rename("a", "b")
        move.resume()
        move.wait_for_soak()
        assert_only("b")
        rename("b", "c")
        move.abort()
        assert_only("c")
