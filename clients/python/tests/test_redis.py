"""The cache against real Redis servers. The test writes the fences in place of agents."""

import contextlib
import importlib.util
import shutil
import socket
import subprocess
import tempfile
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from .common import NOBODY, opened
from .rings import Lagging, ring
from .test_live import free_ports, until

if not (shutil.which("redis-server") and importlib.util.find_spec("redis")):
    raise unittest.SkipTest("needs redis-server and redis-py")

import redis
from annulus.redis import RedisCache


def listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Proxy:
    """Forwards to a server, but gives requests with the value `held` to `hold`."""

    def __init__(self, test, server, hold):
        self.server, self.hold, self.held = server.split(":"), hold, 0
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self.listener.getsockname()[1]}"
        test.addCleanup(self.listener.close)
        test.addCleanup(self.listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with contextlib.suppress(OSError):
            while True:
                ends = self.listener.accept()[0], socket.create_connection(self.server)
                for pair in (ends, ends[::-1]):
                    threading.Thread(target=self.pump, args=pair, daemon=True).start()

    def pump(self, source, sink):
        with source, contextlib.suppress(OSError):
            while data := source.recv(1 << 16):
                if b"EVAL" in data and b"\nheld\r" in data:
                    self.held += 1
                    self.hold(source)
                else:
                    sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


class Cache(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.addresses, cls.servers = free_ports(3), []
        folder = tempfile.TemporaryDirectory()
        cls.addClassCleanup(folder.cleanup)
        for address in cls.addresses:
            host, port = address.split(":")
            words = ["redis-server", "--bind", host, "--port", port, "--save", ""]
            process = subprocess.Popen(
                words, cwd=folder.name, stdout=subprocess.DEVNULL
            )
            cls.addClassCleanup(process.wait)
            cls.addClassCleanup(process.kill)
            until(lambda port=port: listening(int(port)))
            cls.servers.append(redis.Redis(host, int(port)))

    def setUp(self):
        for at, server in enumerate(self.servers):
            server.flushall()
            server.script_flush()
            self.fence(at, 10)

    def fence(self, at, epoch):
        fields = {
            "run": self.servers[at].info()["run_id"],
            "generation": 1,
            "epoch": epoch,
        }
        fields.update({"down": 0, "converting": 0, 0: f"{epoch} 1", 1: f"{epoch} 1"})
        self.servers[at].hset("annulus:fence", mapping=fields)

    def ring(self, *args, **options):
        return ring(*args, services=self.addresses, **options)

    def cache(self, *snapshots, **options):
        cache = RedisCache(Lagging(*snapshots), **{"socket_timeout": 30, **options})
        self.addCleanup(cache.close)
        return cache

    def copies(self):
        return [server.get("a") for server in self.servers]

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
        name = opened(snapshot).snapshot.ring
        cache = self.cache(snapshot, client_name="cache")

        def connected():
            return any(one["name"] == "cache" for one in server.client_list())

        server.hset("annulus:fence", "holder", f"{name}/n0")
        cache.set("a", "1")
        self.assertTrue(connected())
        server.hset("annulus:fence", "holder", f"{name}/n1")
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
        self.servers[0].lpush("list", 1)
        self.assertRaises(redis.ResponseError, cache.get, "list")
        denied = self.cache(snapshot, username="nobody", password="wrong")
        self.assertRaises(redis.AuthenticationError, denied.delete, "a")
        with self.assertRaisesRegex(redis.ConnectionError, "n0 has no service address"):
            self.cache(ring(10, [0])).get("a")
