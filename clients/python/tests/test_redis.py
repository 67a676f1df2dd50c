"""Reads, writes and their failures, against real Redis servers."""

import socket
import ssl
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

from .common import NOBODY, opened
from .redis_case import Proxy, RedisCase, redis
from .rings import ring
from .test_live import until


class Cache(RedisCase):
    def test_get_many_keeps_order_across_batches(self):
        cache = self.cache(self.ring(10, [0]))
        cache.set("é", b"\xff", ttl=600)
        cache.set(b"\0", "")
        found = cache.get_many(["é", *map(str, range(1200)), b"\0", "é".encode()])
        self.assertEqual(found, [b"\xff", *[None] * 1200, b"", b"\xff"])
        self.assertIn(self.servers[0].ttl("é"), range(300, 601))
        self.assertEqual(cache.get_many([]), [])

    def test_ttl_can_be_a_timedelta(self):
        cache = self.cache(self.ring(10, [0]))
        cache.set("a", "1", ttl=timedelta(days=1))
        self.assertIn(self.servers[0].ttl("a"), range(86_000, 86_401))
        self.assertRaises(ValueError, cache.set, "a", "1", ttl=timedelta(0))

    def test_a_lagging_writer_reaches_both_sides_of_a_move(self):
        self.fence(0, 20)
        cache = self.cache(self.ring(10, [0]), self.ring(20, [0], [1]))
        cache.set("a", "1")
        self.assertEqual(self.copies(), [b"1", b"1", None])
        cache.delete("a")
        self.assertEqual(self.copies(), [None] * 3)

    def test_a_lagging_reader_never_sees_the_old_owners_value(self):
        self.servers[0].set("a", "old")
        self.servers[1].set("a", "new")
        self.fence(0, 20)
        before, after = self.ring(10, [0]), self.ring(20, [1])
        self.assertEqual(self.cache(before, after).get("a"), b"new")
        self.assertRaises(redis.TimeoutError, self.cache(before, timeout=0.1).get, "a")

    def test_an_unfenced_server_misses_and_fails_writes(self):
        self.servers[1].set("a", "old")
        self.servers[1].delete("annulus:fence")
        self.assertIsNone(self.cache(self.ring(10, [1])).get("a"))
        moving = self.cache(self.ring(10, [0], [1]), timeout=0.1)
        self.assertRaisesRegex(redis.TimeoutError, "n1", moving.delete, "a")

    def test_another_nodes_server_is_not_used_and_its_connection_is_dropped(self):
        snapshot, server = self.ring(10, [0]), self.servers[0]
        cache = self.cache(snapshot, client_name="cache")

        def connected():
            return any(one["name"] == "cache" for one in server.client_list())

        cache.set("a", "1")
        self.assertTrue(connected())
        self.fence(0, 10, holder=f"{opened(snapshot).snapshot.ring}/n1")
        self.assertIsNone(cache.get("a"))
        until(lambda: not connected())

    def test_reads_fail_over_only_to_replicas_that_are_up(self):
        snapshot = self.ring(10, [0, 1, 2], down=[1])
        self.cache(snapshot).set("a", "1")
        self.assertEqual(self.copies(), [b"1", None, b"1"])
        self.assertEqual(
            self.cache(snapshot, addresses={"n0": NOBODY[0]}).get("a"), b"1"
        )
        cut_off = self.cache(snapshot, addresses={"n0": NOBODY[0], "n2": NOBODY[0]})
        self.assertRaises(redis.ConnectionError, cut_off.get, "a")

    def test_a_dead_owners_keys_miss_once_it_is_marked_down_or_with_the_option(self):
        dead = {"addresses": {"n0": NOBODY[0]}}
        up, down = self.ring(10, [0]), self.ring(10, [0], down=[0])
        self.assertRaises(redis.ConnectionError, self.cache(up, **dead).get, "a")
        self.assertIsNone(self.cache(up, miss_on_failure=True, **dead).get("a"))
        self.assertIsNone(self.cache(down, **dead).get("a"))
        with self.assertRaisesRegex(redis.ConnectionError, "refused"):
            self.cache(down, timeout=3_600, **dead).set("a", "1")

    def test_a_write_waits_for_the_failover_of_a_dead_owner(self):
        snapshot = self.ring(10, [0, 1], down=[0])
        cache = self.cache(snapshot, timeout=0.2, addresses={"n0": NOBODY[0]})
        self.assertRaisesRegex(redis.TimeoutError, "gave up", cache.set, "a", "1")

    def test_a_failed_owner_that_is_down_gets_one_probe_per_interval(self):
        proxy = Proxy(self, self.addresses[0], lambda client: client.close())
        cache = self.cache(
            self.ring(10, [0], down=[0]), addresses={"n0": proxy.address}
        )
        self.fence(0, 10, {0: "10 0", 1: "10 0"})
        cache.set("a", "1")
        with mock.patch("annulus.redis_outage.time") as clock:
            clock.monotonic.return_value = 0.0
            self.assertEqual([cache.get("held"), cache.get("a")], [None, None])
            self.assertRaises(redis.ConnectionError, cache.delete, "a")
            clock.monotonic.return_value = 1.0
            self.assertEqual([cache.get("a"), cache.get("a")], [b"1", b"1"])

    def test_hits_probe_the_incoming_server(self):
        snapshot = self.ring(10, [0], [1])
        self.servers[0].set("a", "1")
        self.servers[1].hset("annulus:copy", opened(snapshot).route("a").slot, 1)
        self.cache(snapshot).get_many(["a", "absent"])
        self.assertEqual(self.servers[1].hget("annulus:copy", "misses"), b"1")

    def test_a_write_without_a_reply_fails_and_is_not_sent_again(self):
        for node in (0, 1):
            for hold in (lambda _: None, lambda end: end.shutdown(socket.SHUT_RDWR)):
                proxy = Proxy(self, self.addresses[node], hold)
                cache = self.cache(
                    self.ring(10, [0, 1]),
                    addresses={f"n{node}": proxy.address},
                    timeout=1,
                    socket_timeout=0.4,
                )
                with self.assertRaisesRegex(redis.TimeoutError, "may still be applied"):
                    cache.set("a", "held")
                self.assertEqual(proxy.held, 1)

    def test_a_write_waits_for_a_slow_reply_and_survives_a_closed_connection(self):
        cache = self.cache(self.ring(10, [0]), timeout=30, socket_timeout=0.2)
        cache.set("a", "1")
        self.servers[0].config_resetstat()
        self.servers[0].client_pause(600)
        cache.set("a", "2")
        self.assertEqual(self.servers[0].info("stats")["total_connections_received"], 0)
        self.servers[0].client_kill_filter(_type="normal")
        cache.set("a", "3")
        self.assertEqual(self.copies(), [b"3", None, None])

    def test_callers_wait_for_a_connection_of_a_full_pool(self):
        cache = self.cache(self.ring(10, [0]), timeout=30, max_connections=2)
        cache.set("a", "1")
        self.servers[0].client_pause(1500)
        with ThreadPoolExecutor(20) as threads:
            writes = threads.map(cache.set, "bcdefghijk", range(10))
            self.assertEqual(list(threads.map(cache.get, "a" * 10)), [b"1"] * 10)
            self.assertEqual(len(list(writes)), 10)
        self.assertEqual(cache.get("k"), b"9")

    def test_bad_input_is_not_retried(self):
        snapshot = self.ring(10, [0])
        cache = self.cache(snapshot)
        self.assertRaises(ValueError, cache.delete, "annulus:fence")
        self.assertRaises(ValueError, cache.set, "a", "1", ttl=0)
        self.assertRaises(TypeError, cache.get_many, "abc")
        self.assertRaises(ValueError, self.cache, snapshot, retry_on_timeout=True)
        denied = self.cache(snapshot, username="nobody", password="wrong")
        self.assertRaises(redis.AuthenticationError, denied.delete, "a")
        with self.assertRaisesRegex(redis.ConnectionError, "n0 has no service address"):
            self.cache(ring(10, [0])).get("a")


class Intermediates(RedisCase):
    def test_a_partial_chain_is_trusted_unless_overridden(self):
        name = "ssl_include_verify_flags"
        flag = ssl.VERIFY_X509_PARTIAL_CHAIN
        for given, expected in [({}, [flag]), ({name: []}, [])]:
            cache = self.cache(self.ring(10, [0]), ssl=True, **given)
            self.assertEqual(cache._ring._options.get(name), expected)
