"""What the operator sees when a server is at its memory limit during a move."""

import itertools
import json
import os

from harness.fleet import REDIS, RING
from harness.gateway_case import GatewayCase
from harness.gateway_move import BALLAST, Move, bootstrap, shared_step
from harness.processes import wait_until


class FullServerTest(GatewayCase):
    def test_a_target_that_fills_up_during_the_copy_aborts_the_change(self) -> None:
        fleet = self.start_fleet()
        bootstrap(fleet, servers=1)
        move = Move(fleet, "join")
        target = fleet.servers[move.node]
        target.config_set("maxmemory", target.info()["used_memory"] + 100_000)
        with self.assertRaisesRegex(RuntimeError, "aborted: .* n2 lacks the memory"):
            fleet.run(f"change wait {RING} {move.id}")
        self.assertEqual(fleet.servers["n1"].exists(*BALLAST), len(BALLAST))

    def test_dropped_keys_are_counted_and_stop_a_rollback(self) -> None:
        fleet = self.start_fleet()
        bootstrap(fleet, servers=1)
        client = self.connect(self.gateway())
        move = Move(fleet, "join", flags="--accept")
        source, target = fleet.servers["n1"], fleet.servers[move.node]
        names = (f"new:{index}" for index in itertools.count())
        moving = (key for key in names if shared_step(fleet, key))

        def wait_for_warning(text: str) -> None:
            wait_until(text, lambda: text in json.dumps(fleet.run("status")))

        move.pause()
        target.config_set("maxmemory", 1)
        early = list(itertools.islice(moving, 3))
        self.assertEqual(client.pipeline([("INCR", key) for key in early]), [1, 1, 1])
        target.config_set("maxmemory", 0)
        wait_for_warning("a move dropped 3 written keys")
        move.resume()
        move.wait_for_soak()
        keys = [os.fsdecode(key) for key in source.keys("ballast:*")] + early
        misses = client.call("MGET", *keys).count(None)

        kept, dropped = itertools.islice(moving, 2)
        source.config_set("maxmemory", 1)
        self.assertEqual(client.call("INCR", kept), 1)
        source.config_set("maxmemory", 0)
        source.setrange("annulus:ballast", 17 << 20, "x")
        source.config_set("maxmemory", 1)
        self.assertEqual(client.call("INCR", dropped), 1)
        self.assertEqual(source.mget(kept, dropped), [b"1", None])
        wait_for_warning("a rollback would lose 1 written key")
        with self.assertRaisesRegex(RuntimeError, "n1 .* has dropped keys"):
            move.abort()
        move.finish()
        self.assertEqual(client.call("MGET", kept, dropped), ["1", "1"])
        result = json.dumps(fleet.run(f"change wait {RING} {move.id}"))
        self.assertRegex(result, rf"entries skipped: {misses}\b")

    def test_image_whose_request_fills_the_source_is_stored(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 1), {})
        client = self.connect(self.gateway())
        move = Move(fleet, "join")
        move.wait_for_soak()
        key, source = self.key_on(move.node), fleet.servers["n1"]
        for room in range(200_000, 3_000_000, 200_000):
            source.config_set("maxmemory", source.info()["used_memory"] + room)
            value = os.urandom(800_000)
            self.assertEqual(client.call("SET", key, value), "OK")
            self.assertTrue(source.get(key) == value)

    def test_a_copy_that_evicts_needs_consent_and_counts_every_lost_key(self) -> None:
        fleet = self.start_fleet()
        fleet.run(f"ring set {RING} --soak 0s")
        fleet.bootstrap(fleet.add(REDIS, 1), {})
        fleet.add(REDIS, 1)
        source, target = fleet.servers.values()
        keys = [f"key:{index}" for index in range(400)]
        for index, key in enumerate(keys):
            source.set(key, os.urandom(20_000), ex=3_600 if index % 4 else None)
        plan = fleet.run(f"plan make {RING} join n2 drain n1")["plan"]
        show, warning = f"plan show {RING} {plan}", "of memory left for incoming keys"
        self.assertNotIn(warning, json.dumps(fleet.run(show)))
        target.config_set("maxmemory-policy", "volatile-lru")
        target.config_set("maxmemory", "4mb")
        wait_until("the warning", lambda: warning in json.dumps(fleet.run(show)))

        for line in f"plan commit {RING} {plan}", f"node replace {RING} n1 n2":
            with self.assertRaisesRegex(RuntimeError, f"{warning}(?s:.*)--accept"):
                fleet.run(line)
        accepted = fleet.run(f"node replace {RING} n1 n2 --detach --accept")
        self.assertIn(warning, json.dumps(accepted["notes"]))
        change = f"{RING} {accepted['change_id']}"
        fleet.run(f"change wait {change}")
        target.config_set("maxmemory", 0)
        dropped = fleet.run(f"change show {change}")["dropped"]
        self.assertEqual(set(dropped), {"evicted", "full"})
        # Evictions after the switch are not the copy's.
        later = target.info()["evicted_keys"] - int(dropped["evicted"])
        self.assertIn(later, range(int(dropped["evicted"]) // 4))
        lost = len(keys) - target.exists(*keys)
        self.assertEqual(sum(map(int, dropped.values())) + later, lost)
        self.assertIn("evicted to make room", json.dumps(fleet.run("check")))

    def test_a_full_server_runs_deletions_of_any_length(self) -> None:
        fleet = self.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 1), {})
        client, server = self.connect(self.gateway()), fleet.servers["n1"]
        for count in (7_898, 7_899, 16_000):
            ids = [f"1-{index}" for index in range(count)]
            pairs = [word for one in ids for word in ("0", one)]
            keys = [f"{{tag}}{one}" for one in ids]
            server.config_set("maxmemory", 0)
            server.mset(dict.fromkeys(keys, "v"))
            server.sadd("set", *ids)
            client.call("ZADD", "ranks", *pairs)
            server.delete("log")
            server.xadd("log", {"field": "v"}, ids[0])
            server.config_set("maxmemory", 1)
            self.assert_error(client.call("RPUSH", "list", *ids), "OOM ")
            self.assert_error(client.call("XDEL", "log", *ids, "bad"), "OOM ")
            self.assertEqual(client.call("XDEL", "log", *ids), 1)
            self.assertEqual(client.call("srem", "set", *ids), count)
            self.assert_error(client.call("HDEL", "ranks", *ids), "WRONGTYPE ")
            self.assertEqual(client.call("ZREM", "ranks", *ids), count)
            self.assertEqual(client.call("DEL", *keys), count)
