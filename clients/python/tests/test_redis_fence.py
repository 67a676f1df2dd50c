"""Server identity, and reads with and without the script."""

import itertools
import os
import socket
from unittest import mock

from .common import opened
from .redis_case import SNAPSHOT, Proxy, RedisCase, calls, redis
from .test_live import until

RELEASED_ACL = (
    "+eval +evalsha +script|load +info +exists +unlink +hget +hmget +hset +hdel +hexists "
    "+get +set +time +hincrby"
)


def recheck_after(seconds):
    return mock.patch("annulus.redis_link._RECHECK_SECONDS", seconds)


class Identity(RedisCase):
    def follow(self, replica, primary):
        self.servers[replica].replicaof(*self.addresses[primary].split(":"))
        until(lambda: self.servers[replica].info()["master_link_status"] == "up")

    def test_a_demoted_server_serves_nothing_even_when_promoted_again(self):
        server, standby = self.own_server(0), self.own_server(1)
        snapshot = self.ring(10, [0])
        reader, writer, idle, idle_writer = caches = [
            self.cache(snapshot, timeout=0.2) for _ in range(4)
        ]
        self.follow(1, 0)
        self.fence(0, 10)
        for cache in caches:
            cache.set("a", "old")
        until(lambda: standby.get("a") == b"old")
        standby.replicaof("NO", "ONE")
        writer.set("a", "new")
        self.follow(0, 1)
        self.assertEqual(server.get("a"), b"old")
        with recheck_after(3600):
            self.assertIsNone(reader.get("a"))
            self.assertRaisesRegex(redis.TimeoutError, "role", writer.add, "a", "1")
        self.assertIsNone(self.cache(snapshot).get("a"))

        server.replicaof("NO", "ONE")
        with recheck_after(0):
            self.assertEqual([idle.get("a"), idle.get("a")], [None, None])
            self.assertRaises(redis.TimeoutError, idle_writer.touch, "a")
        self.assertIsNone(self.cache(snapshot).get("a"))
        self.fence(0, 10)
        idle_writer.set("a", "fenced again")
        self.assertEqual(idle.get("a"), b"fenced again")

    def test_a_silent_reconnection_identifies_the_new_server(self):
        proxy = Proxy(self, self.addresses[0], None)
        cache = self.cache(self.ring(10, [0]), addresses={"n0": proxy.address})
        cache.set("a", "1")
        copy = self.servers[0].hgetall("annulus:fence")
        self.servers[1].hset("annulus:fence", mapping=copy)
        self.servers[1].set("a", "old")
        proxy.server = self.addresses[1].split(":")
        self.servers[0].client_kill_filter(_type="normal")

        def reaches_the_new_server():
            try:
                self.assertIsNone(cache.get("a"))
            except redis.ConnectionError:
                return False
            return True

        with recheck_after(3600):
            until(reaches_the_new_server)

    def test_a_lost_identification_is_not_an_unanswered_write(self):
        def drop_once(end):
            proxy.marker = b"never sent"
            end.shutdown(socket.SHUT_RDWR)

        proxy = Proxy(self, self.addresses[0], drop_once, b"INFO")
        self.cache(self.ring(10, [0]), addresses={"n0": proxy.address}).set("a", "1")
        self.assertEqual((proxy.held, self.servers[0].get("a")), (1, b"1"))

    def test_another_clusters_server_is_neither_read_nor_written(self):
        self.servers[0].set("a", "theirs")
        self.fence(0, 10, lineage=f"{'f' * 32} 0")
        cache = self.cache(self.ring(10, [0]), timeout=0.1)
        self.assertIsNone(cache.get("a"))
        with self.assertRaisesRegex(
            redis.TimeoutError, "agent.*address.*database.*role"
        ):
            cache.delete("a")
        self.assertEqual(self.servers[0].get("a"), b"theirs")

    def test_reads_of_the_wrong_database_warn_once(self):
        cache = self.cache(self.ring(10, [0]), db=3)
        with self.assertLogs("annulus") as logs:
            cache.get("a")
            cache.get("a")
            self.assertEqual(logs.output, [])
            with mock.patch("annulus.redis_server._UNFENCED_WARNING_SECONDS", 0):
                cache.get("a")
                cache.get("a")
        (line,) = logs.output
        self.assertRegex(line, f"n0 .{self.addresses[0]}.* database 3")


class Reads(RedisCase):
    def test_plain_reads_run_no_script_and_ask_for_the_role_only_after_a_pause(self):
        server = self.servers[0]
        server.set("a", "1")
        for protocol in (2, 3):
            cache = self.cache(self.ring(10, [0]), protocol=protocol)
            cache.get("a")
            for seconds, infos in ((3600, 0), (0, 1)):
                server.config_resetstat()
                with recheck_after(seconds):
                    self.assertEqual(cache.get_many(["a", "b"]), [b"1", None])
                self.assertEqual(calls(server, "info"), infos)
                self.assertEqual(calls(server, "eval", "evalsha"), 0)

    def test_a_key_of_another_type_is_absent(self):
        cache, server = self.cache(self.ring(10, [0])), self.servers[0]
        server.lpush("a", 1)
        self.assertIsNone(cache.get("a"))
        server.hdel("annulus:fence", "head")
        self.assertIsNone(cache.get("a"))
        self.assertFalse(cache.touch("a", 60))
        self.assertTrue(cache.add("a", "1"))

    def assert_falls_back(self, **options):
        """Also checks that the connection stays in step, and that MULTI is tried once."""
        server = self.servers[0]
        cache = self.cache(self.ring(10, [0]), **options)
        server.config_resetstat()
        with recheck_after(0):
            self.assertEqual([cache.get(key) for key in "abc"], [b"1", b"2", None])
        self.assertEqual(calls(server, "get"), 3)
        self.assertLessEqual(calls(server, "multi"), 1)
        self.assertEqual(server.info("stats")["total_connections_received"], 1)
        return cache

    def test_reads_use_the_script_if_an_acl_refuses_any_part_of_the_transaction(self):
        server = self.own_server(0)
        server.mset({"a": 1, "b": 2})
        for extra in ("", "+exec +mget", "+multi +mget", "+multi +exec"):
            with self.subTest(extra):
                rules = f"reset on >secret ~* {RELEASED_ACL} {extra}"
                server.execute_command("ACL", "SETUSER", "app", *rules.split())
                cache = self.assert_falls_back(username="app", password="secret")
                self.assertTrue(cache.touch("a", 60))

    def test_reads_use_the_script_until_an_older_agent_is_upgraded(self):
        server = self.servers[0]
        server.mset({"a": 1, "b": 2})
        server.hdel("annulus:fence", "head", "replid")
        cache = self.assert_falls_back()
        self.fence(0, 10)
        with mock.patch("annulus.redis_server._FALLBACK_SECONDS", 0):
            self.assertEqual(cache.get("a"), b"1")
        self.assertEqual(calls(server, "get"), 3)

    def test_a_full_server_serves_reads_and_deletes(self):
        server = self.own_server(0)
        server.mset({"a": 1, "b": 2})
        server.config_set("maxmemory", 1)
        cache = self.cache(self.ring(10, [0]))
        self.assertEqual(cache.get_many(["a", "b"]), [b"1", b"2"])
        self.assertRaises(redis.ResponseError, cache.set, "c", "3")
        cache.delete("a")
        self.assertEqual(cache.get_many(["a", "b"]), [None, b"2"])

    def test_a_server_that_refuses_writes_serves_only_unshared_slots(self):
        server = self.own_server(0)
        server.mset({"a": 1, "b": 2})
        os.mkdir(os.path.join(server.config_get("dir")["dir"], "dump.rdb"))
        server.config_set("save", "3600 1")
        server.bgsave()
        until(lambda: server.info()["rdb_last_bgsave_status"] == "err")
        self.assertIsNone(self.cache(self.ring(10, [0])).get("a"))
        server.config_set("stop-writes-on-bgsave-error", "no")
        self.fence(0, 10, {0: "10 0", 1: "10 0"})
        server.config_set("stop-writes-on-bgsave-error", "yes")
        self.assert_falls_back()

    def test_the_transaction_and_the_script_agree_on_every_rule(self):
        from annulus import redis_fence as fence

        server, table = self.own_server(0), opened(self.ring(10, [0]))
        by_slot = {table.route(key).slot: key.encode() for key in "abcdefgh"}
        entries = [fence.Entry(by_slot[n], table.route(by_slot[n])) for n in (0, 1)]
        server.set(by_slot[0], "1")
        server.script_load(fence.SCRIPT)
        run, ring, cluster = server.info()["run_id"], SNAPSHOT.ring, SNAPSHOT.cluster_id
        heads = [
            {},
            {"run": "a" * 40},
            {"replid": "b" * 40},
            {"holder": f"{ring}/n1"},
            {"holder": "other/n0"},
            {"lineage": f"{'f' * 32} 0"},
            {"lineage": f"{cluster} 1"},
            {"generation": 0},
            {"generation": 2},
            {"converting": 1},
            {"down": 1},
        ]
        states = [None, "9 0", "10 1", "11 0"]
        seen = set()
        for head, epoch, pair in itertools.product(
            heads, (9, 10, 11), itertools.product(states, states[:3])
        ):
            slots = {slot: state for slot, state in enumerate(pair) if state}
            self.fence(0, epoch, slots, **head)
            steps = server.pipeline()
            for command in fence.transaction(entries)[1:-1]:
                steps.execute_command(*command)
            executed = steps.execute()
            own = server.info()["master_replid"].encode()
            for replid, down in ((own, 0), (own, 1), (b"b" * 40, 0)):
                identity = fence.Identity(run.encode(), replid)
                target = fence.Target("n0", "", f"{ring}/n0 {cluster} 0".encode(), down)
                request = fence.Request(b"get", entries, [down])
                call = fence.script_call(identity, target, request)
                found = fence.check_read(identity, target, entries[0].route, executed)
                case = head, epoch, slots, replid, down
                self.assertEqual(list(found), server.execute_command(*call), case)
                seen.add((found[0], found[1] > 0))
        self.assertEqual(seen, {(0, True), (1, True), (2, True), (2, False)})
