"""`annulus redis import`, from a real twemproxy."""

import random
import subprocess
import unittest
from contextlib import closing

import import_scale
import pytest
from annulus.redis import RedisCache
from flaky_relay import dropping_first
from harness.fleet import REDIS_8, RING, running_fleet
from harness.gateway_case import REDIS, frozen
from harness.gateway_wire import Connection
from harness.processes import HOST, TIMEOUT, free_port, wait_until
from importer import Importer, addresses
from test_gateway_access import LISTEN_TLS, TlsCase
from twemproxy import start_twemproxy

FAILED, USAGE, REFUSED, UNAVAILABLE = 1, 2, 3, 4
KEYS = [f"{index}:key" for index in range(100)]
# For an import that cannot finish.
SHORT_TIMEOUT = "--timeout 3s"


class WholeImportTest(unittest.TestCase):
    def test_pool_with_outdated_copies_ends_equal_despite_kills(self) -> None:
        import_scale.run("twemproxy", 3_000)

    @pytest.mark.long
    def test_ring_with_another_hash_ends_equal_despite_kills(self) -> None:
        import_scale.run("ring", 3_000)

    def test_bootstrap_and_convert_name_the_import(self) -> None:
        with running_fleet(slot_bits=6) as fleet:
            fleet.add(REDIS, 2)
            fleet.servers["n1"].set("key", "value")
            wait_until(
                "the key to be reported",
                lambda: "'keys': '1'" in str(fleet.run(f"ring show {RING}")),
            )
            with self.assertRaisesRegex(RuntimeError, "1 on n1.*annulus redis import"):
                fleet.run(f"ring bootstrap {RING} n1 n2")
            notes = fleet.run(f"ring bootstrap {RING} n1 n2 --accept")["notes"]
            self.assertRegex(str(notes), "outdated.*annulus redis import")
            fleet.wait_for_adoption()
            for flags in ("--seed 7", "--hash siphash-2-4"):
                line = f"ring convert {RING} {flags} --endpoints {fleet.endpoint}"
                command = [fleet.binary, *line.split()]
                result = subprocess.run(
                    command, capture_output=True, check=False, timeout=TIMEOUT
                )
                self.assertIn(b"annulus redis import", result.stderr)
                self.assertEqual(result.returncode, 3)


class ImportTest(TlsCase):
    @classmethod
    def setUpClass(cls) -> None:
        fleet = cls.start_fleet()
        fleet.bootstrap(fleet.add(REDIS, 2), {})

    def setUp(self) -> None:
        self.to = self.gateway("--max-message 2MiB")
        self.new = self.connect(self.to)
        self.assertEqual(self.new.call("FLUSHDB"), "OK")
        self.start_pool(REDIS)

    def dial(self, port: int) -> Connection:
        return self.enterContext(closing(Connection(port)))

    def start_pool(self, program: str, *settings: str) -> None:
        self.ports = [self.processes.start_redis(program) for _ in range(2)]
        self.servers = [self.dial(port) for port in self.ports]
        self.via, self.proxy = start_twemproxy(self.processes, self.ports, *settings)
        self.old = self.dial(self.via)
        self.write("first")

    def write(self, value: str | bytes) -> None:
        replies = self.old.pipeline([("SET", key, value) for key in KEYS])
        self.assertEqual(set(replies), {"OK"})

    def on_servers(self, line: str) -> None:
        for server in self.servers:
            self.assertEqual(server.call(*line.split()), "OK")

    def start(self, flags: str = "") -> Importer:
        flags += f" {addresses(self.via, self.ports, self.to.port)}"
        importer = Importer(self.processes, flags)
        self.addCleanup(importer.process.kill)
        return importer

    def follow(self, flags: str = "") -> Importer:
        importer = self.start(flags)
        importer.wait_for("following")
        wait_until("the first copy", self.is_equal)
        return importer

    def is_equal(self) -> bool:
        return bool(self.new.call("MGET", *KEYS) == self.old.call("MGET", *KEYS))

    def complete(self, importer: Importer) -> None:
        self.assertTrue(importer.finish()["complete"])
        self.assertTrue(self.is_equal())

    def limit_target(self, policy: str) -> None:
        server = self.fleet.servers["n1"]
        self.addCleanup(server.config_set, "maxmemory", 0)
        server.config_set("maxmemory-policy", policy)
        server.config_set("maxmemory", server.info()["used_memory"] + 2_000_000)

    def test_outdated_copies_that_keep_expiring_do_not_delay_the_end(self) -> None:
        names = [f"{index}:leftover" for index in range(6_000)]
        self.servers[0].pipeline(
            [("SET", name, "old", "PX", 1 + 5 * at) for at, name in enumerate(names)]
        )
        self.old.pipeline([("SET", name, "current") for name in names])
        importer = self.follow(SHORT_TIMEOUT)
        self.complete(importer)
        self.assertEqual(set(self.new.call("MGET", *names)), {"current"})

    def test_wrong_addresses_are_refused_before_any_copy(self) -> None:
        via, ports, to = self.via, self.ports, self.to.port
        for flags, code, text in (
            (addresses(via, ports[:1], to), REFUSED, f"with port {ports[1]}"),
            (addresses(self.gateway().port, ports, to), REFUSED, "share a Redis"),
            (addresses(via, ports, ports[0]), REFUSED, "not an Annulus gateway"),
            (addresses(to, ports, via), REFUSED, "not an Annulus gateway"),
            (addresses(ports[0], ports, to), REFUSED, "a single Redis server"),
            (addresses(via, [to], to), UNAVAILABLE, "not a proxy"),
            (addresses(free_port(), ports, to), UNAVAILABLE, "old proxy"),
            (addresses(via, ports, to) + "x", USAGE, "target"),
            (addresses(via, ports, to) + " --to-ca ca.crt", USAGE, "rediss://"),
        ):
            importer = Importer(self.processes, flags)
            importer.result(code)
            self.assertIn(text, importer.log())
        self.assertEqual(self.new.scan(), [])

    def test_one_lost_script_does_not_hide_an_unlisted_server(self) -> None:
        via = self.enterContext(dropping_first(b"\r\nEVAL\r\n", self.via))
        flags = addresses(via, self.ports[:1], self.to.port)
        importer = Importer(self.processes, flags)
        self.addCleanup(importer.process.kill)
        importer.result(REFUSED)
        self.assertIn(f"with port {self.ports[1]}", importer.log())

    def test_keys_of_the_target_are_replaced_only_with_overwrite(self) -> None:
        self.new.call("MSET", "extra", "new", KEYS[0], "new")
        self.start().result(REFUSED)
        self.assertEqual(self.new.call("MGET", "extra", KEYS[0]), ["new", "new"])
        self.complete(self.follow("--overwrite"))
        self.assertCountEqual(self.new.scan(), KEYS)

    def test_importer_left_running_after_the_switch_replaces_nothing(self) -> None:
        importer = self.follow()
        self.connect(self.gateway()).call("SET", KEYS[0], "new")
        self.assert_stops(importer, KEYS[0], "new")

    def assert_stops(self, importer: Importer, key: str, kept: str | None) -> None:
        self.old.call("SET", key, "old")
        importer.result(REFUSED)
        self.assertIn("another client has written", importer.log())
        self.assertEqual(self.new.call("GET", key), kept)

    def test_importer_does_not_undo_a_helpers_deletion(self) -> None:
        importer = self.follow()
        with closing(RedisCache(self.fleet.client, timeout=TIMEOUT)) as cache:
            cache.delete(KEYS[0])
        self.assert_stops(importer, KEYS[0], None)

    @pytest.mark.long
    def test_importer_does_not_replace_a_write_to_a_full_server(self) -> None:
        importer = self.follow()
        key = next(key for key in KEYS if self.owner(key) == "n1")
        self.limit_target("noeviction")
        self.fleet.servers["n1"].config_set("maxmemory", 1)
        self.assertEqual(self.new.call("DEL", key), 1)
        self.fleet.servers["n1"].config_set("maxmemory", 0)
        self.assert_stops(importer, key, None)

    def test_signal_during_the_scan_copies_the_rest_of_the_pools_database(self) -> None:
        self.start_pool(REDIS, "redis_db: 2")
        self.on_servers("SET other-database 1")
        odd = ["", "\0\r\n "]
        self.old.pipeline([("SET", key, 1) for key in (*odd, "annulus:fence")])
        importer = self.start("--scan-rate 1")
        importer.wait_for("scanning the old servers")
        self.complete(importer)
        self.assertCountEqual(self.new.scan(), KEYS + odd)

    @pytest.mark.long
    def test_only_strings_move_from_a_newer_dump_format(self) -> None:
        self.start_pool(REDIS_8)
        importer = self.follow()
        self.old.call("HSET", "hash", "field", 1)
        importer.result(REFUSED)
        self.assertIn("dump format", importer.log())
        self.new.call("SET", "extra", 1)
        self.assertIsNone(self.start("--overwrite").result(REFUSED))
        self.assertCountEqual(self.new.scan(), [*KEYS, "extra"])

    def test_passwords_and_tls_work_with_users_that_cannot_write(self) -> None:
        self.issue_certificates()
        (self.processes.directory / "password").write_text("secret")
        to = self.gateway(
            f"{LISTEN_TLS} --listen-ca ours/ca.crt --password-file password"
        )
        self.on_servers(
            "CONFIG SET tls-cert-file ours/server.crt tls-key-file ours/server.key"
            " tls-ca-cert-file ours/ca.crt"
        )
        ports = [free_port() for _ in self.servers]
        for server, port in zip(self.servers, ports, strict=True):
            server.call("CONFIG", "SET", "tls-port", port)
        self.on_servers(
            "ACL SETUSER names on >secret ~* +info +scan +select +client|tracking"
        )
        self.on_servers("ACL SETUSER default >secret -@all +dump +pttl +mget")
        via, _ = start_twemproxy(self.processes, self.ports, "redis_auth: secret")
        files = "--X-ca ours/ca.crt --X-cert ours/client.crt --X-key ours/client.key "
        flags = files.replace("X", "server") + files.replace("X", "to")
        env = {
            "ANNULUS_IMPORT_VIA": f"redis://:secret@{HOST}:{via}",
            "ANNULUS_IMPORT_SERVERS": ",".join(
                f"rediss://names:secret@{HOST}:{port}" for port in ports
            ),
            "ANNULUS_IMPORT_TO": f"rediss://:secret@{HOST}:{to.port}",
        }
        # These users may run no scripts.
        importer = Importer(self.processes, flags, env)
        importer.result(REFUSED)
        self.assertIn("--accept", importer.log())
        flags += "--accept"
        for name, url in env.items():
            wrong = {**env, name: url.replace("secret", "mistaken")}
            importer = Importer(self.processes, flags, wrong)
            importer.result(UNAVAILABLE)
            self.assertIn("AUTH failed", importer.log())
            self.assertNotRegex(importer.log(), "secret|mistaken")
        importer = Importer(self.processes, flags, env)
        importer.wait_for("cannot check that every old server is listed.*following")
        self.complete(importer)

    def test_read_error_deletes_nothing_and_is_retried(self) -> None:
        importer = self.follow()
        self.on_servers("ACL SETUSER default -dump")
        self.write("second")
        importer.wait_for("NOPERM")
        self.assertEqual(set(self.new.call("MGET", *KEYS)), {"first"})
        self.on_servers("ACL SETUSER default +dump")
        self.complete(importer)

    def test_flush_swap_and_eviction_reach_the_target(self) -> None:
        importer = self.follow()
        evict = "CONFIG SET maxmemory-policy allkeys-lru maxmemory 1"
        for line in ("FLUSHALL", "SWAPDB 0 1", evict):
            self.write(line)
            wait_until("the copy", self.is_equal)
            self.assertEqual(self.servers[0].call(*line.split()), "OK")
            wait_until("a miss", lambda: None in self.new.call("MGET", *KEYS))
            wait_until("the deletions", self.is_equal)
        self.complete(importer)

    @pytest.mark.long
    def test_overflowing_backlog_loses_no_change(self) -> None:
        importer = self.follow("--max-backlog 1MiB")
        with frozen(self.to.process):
            self.old.pipeline([("SET", f"{n:<200}", n) for n in range(4_000)])
            importer.wait_for("overflowed")
            self.old.call("DEL", KEYS[0])
        self.complete(importer)
        self.assertEqual(len(set(self.new.scan("COUNT", 1_000))), 4_000 + len(KEYS) - 1)

    @pytest.mark.long
    def test_restarts_of_both_proxies_lose_no_change(self) -> None:
        importer = self.follow()
        self.to.process.kill()
        self.write("second")
        self.proxy.kill()
        importer.wait_for("cannot connect")
        self.proxy.wait()
        self.to.process.wait()
        start_twemproxy(self.processes, self.ports, port=self.via)
        self.fleet.start_gateway(port=self.to.port)
        self.old, self.new = self.dial(self.via), self.connect(self.to)
        self.complete(importer)

    def test_proxy_of_another_pool_is_reported(self) -> None:
        self.via, _ = start_twemproxy(self.processes, self.ports[:1])
        importer = self.start()
        importer.wait_for(f"{self.ports[1]}: the old proxy does not seem to use it")
        self.assertEqual(
            int(importer.finish()["absent"]), self.servers[1].call("DBSIZE")
        )

    @pytest.mark.long
    def test_changed_pool_is_scanned_again(self) -> None:
        importer = self.follow()
        self.proxy.kill()
        self.proxy.wait()
        start_twemproxy(self.processes, self.ports[:1], port=self.via)
        self.old = self.dial(self.via)
        self.assertIn(None, self.old.call("MGET", *KEYS))
        self.complete(importer)

    @pytest.mark.long
    def test_restarted_server_of_the_target_needs_a_new_import(self) -> None:
        importer = self.follow()
        self.fleet.restart_redis("n2")
        importer.finish(REFUSED)
        self.complete(self.follow("--overwrite"))

    def test_flush_stops_the_importer_even_on_servers_without_keys(self) -> None:
        importer = self.follow()
        self.old.pipeline([("DEL", key) for key in KEYS])
        wait_until("the deletions", self.is_equal)
        self.assertEqual(self.new.call("FLUSHDB"), "OK")
        self.assert_stops(importer, KEYS[0], None)

    def test_slow_copy_does_not_extend_a_deadline(self) -> None:
        self.via, self.ports, self.old = self.ports[0], self.ports[:1], self.servers[0]
        importer = self.follow()
        self.fleet.servers[self.owner("key")].client_pause(600)
        self.old.call("SET", "key", 1, "EX", 1_000)
        self.complete(importer)
        old, new = (side.call("PEXPIRETIME", "key") for side in (self.old, self.new))
        self.assertAlmostEqual(old, new, delta=import_scale.MAX_DEADLINE_ERROR_MS)

    def test_consumer_group_is_copied_although_redis_does_not_track_it(self) -> None:
        self.via, self.ports, self.old = self.ports[0], self.ports[:1], self.servers[0]
        self.old.call("XADD", "stream", 1, "field", 1)
        importer = self.follow()
        wait_until("the stream", lambda: self.new.call("EXISTS", "stream"))
        self.old.call("XGROUP", "CREATE", "stream", "group", 0)
        self.complete(importer)
        self.assertEqual(len(self.new.call("XINFO", "GROUPS", "stream")), 1)

    @pytest.mark.long
    def test_full_target_holds_up_the_import_until_it_has_room(self) -> None:
        importer = self.follow()
        self.limit_target("noeviction")
        self.write(value := random.randbytes(100_000))
        importer.wait_for("OOM")
        self.fleet.servers["n1"].config_set("maxmemory", 0)
        importer.finish()
        self.assertTrue(all(self.new.call("STRLEN", key) == len(value) for key in KEYS))

    def test_evictions_on_the_target_fail_the_import(self) -> None:
        importer = self.follow()
        self.limit_target("volatile-lru")
        value = random.randbytes(10_000)
        self.old.pipeline([("SETEX", index, 1_000, value) for index in range(1_000)])
        self.assertGreater(int(importer.finish(FAILED)["evicted"]), 0)

    @pytest.mark.long
    def test_keys_that_cannot_be_copied_are_named_and_hold_up_no_others(self) -> None:
        self.old.call("SET", "large", random.randbytes(3 << 20))
        # twemproxy closes the connection at a name of this length.
        self.servers[0].call("SET", "x" * 20_000, 1)
        importer = self.follow(SHORT_TIMEOUT)
        importer.wait_for('cannot copy "large"')
        failures = importer.finish(FAILED)["failures"]
        self.assertEqual([one["key"][:5] for one in failures], ["large", "xxxxx"])

    @pytest.mark.long
    def test_dead_old_server_fails_the_import(self) -> None:
        importer = self.follow(SHORT_TIMEOUT)
        self.processes.redis[self.ports[0]].kill()
        self.assertFalse(importer.finish(FAILED)["complete"])
        self.assertCountEqual(self.new.scan(), KEYS)

    @pytest.mark.long
    def test_writers_that_keep_running_fail_the_import(self) -> None:
        importer = self.follow(SHORT_TIMEOUT)
        for port in self.ports:
            # The server paces these writes, so a pause of this process cannot stop them.
            self.dial(port).send([("BLPOP", "none", "0.02"), ("INCR", "n")] * 5_000)
        importer.finish(FAILED)
        self.assertIn("still being written", importer.log())

    @pytest.mark.long
    def test_second_signal_abandons_the_import(self) -> None:
        importer = self.follow()
        with frozen(self.proxy):
            importer.process.terminate()
            importer.wait_for("a second signal")
            importer.finish(FAILED)
        self.assertIn("was abandoned", importer.log())
