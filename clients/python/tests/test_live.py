"""Three servers, four data nodes and a join; then no server at all. Needs ANNULUS_BIN."""

import json
import os
import random
import socket
import subprocess
import tempfile
import time
import unittest

from annulus import Client, messages

BINARY = os.environ.get("ANNULUS_BIN")
DICE = random.Random(7)
# Any bytes, and those that text or a C string would spoil.
KEYS = [DICE.randbytes(DICE.randrange(1, 40)) for _ in range(10_000)]
KEYS += [b"", b"\0", b"a\n", b"\r\n", "größe".encode(), b"\xff\xfe"]


def free_ports(count):
    held = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [one.getsockname()[1] for one in held]
    for one in held:
        one.close()
    return ["127.0.0.1:%d" % port for port in ports]


def holders(found):
    return {node.node_id for node in found.nodes}


def until(holds, seconds=60):
    """Waits for a condition, with a deadline."""
    deadline = time.monotonic() + seconds
    while True:
        found = holds()
        if found:
            return found
        if time.monotonic() > deadline:
            raise AssertionError("waited %d s in vain" % seconds)
        time.sleep(0.1)


@unittest.skipUnless(BINARY, "ANNULUS_BIN names no binary")
class Live(unittest.TestCase):
    def start(self, *words):
        log = open(os.path.join(self.folder, "log"), "ab")
        self.addCleanup(log.close)
        process = subprocess.Popen([BINARY, *words], stdout=log, stderr=log)
        self.addCleanup(self.end, process)
        return process

    def end(self, process):
        process.kill()
        process.wait()

    def run_command(self, *words, **options):
        words = [BINARY, *words, "--endpoints", ",".join(self.servers)]
        return subprocess.run(words, capture_output=True, text=True, timeout=60, **options)

    def must(self, *words):
        until(lambda: self.run_command(*words).returncode == 0)

    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = folder.name
        self.servers = free_ports(3)

    def test_it_follows_a_join_and_outlives_the_control_plane(self):
        place = lambda name: os.path.join(self.folder, name)  # noqa: E731
        servers = []
        for at, endpoint in enumerate(self.servers, 1):
            words = ["--listen", endpoint, "--data-dir", place("s%d" % at)]
            servers.append(self.start("serve", "--id", str(at), *words))
        pairs = ["%d=%s" % pair for pair in enumerate(self.servers, 1)]
        self.must("cluster", "init", *pairs)
        self.must("ring", "create", "users", "--slot-bits", "6", "--soak", "1s", "--grace", "2s")
        for at, endpoint in enumerate(free_ports(4), 1):
            words = ["--node", "n%d" % at, "--zone", "z%d" % ((at - 1) % 3 + 1)]
            words += ["--listen", endpoint, "--data-dir", place("n%d" % at)]
            self.start("kv", "serve", "--ring", "users", *words, "--endpoints", ",".join(self.servers))
        self.must("ring", "bootstrap", "users", "n1", "n2", "n3")

        cache = place("cache")
        with Client(self.servers, "users", cache) as client:
            changes = client.changes()
            until(lambda: client.status().place and len(client.table().snapshot.members) == 3)
            self.must("node", "join", "users", "n4")
            joined = next(change for change in changes if "n4" in change.joined)
            self.assertLess(joined.before or (0, 0), joined.after)
            until(lambda: client.table().snapshot.transition is None and len(client.table().snapshot.members) == 4)
            before = self.agree(client, KEYS)
            self.assertEqual(client.status().refused, {})
            self.assertTrue(any("n4" in holders(one) for one in before))

            for server in servers:
                self.end(server)
            until(lambda: client.status().endpoint is None)
            # Ownership may still have been handed on within a list; copies stay where they are.
            alone = [client.lookup(key) for key in KEYS]
            self.assertTrue(all(holders(one) == holders(old) for one, old in zip(alone, before)))
        with Client(self.servers, "users", cache) as client:
            self.assertEqual(client.status().source, "disk")
            self.assertTrue(all(client.lookup(key) == one for key, one in zip(KEYS, alone)))

    def test_c40_no_ping_of_another_grpc_ends_a_stream(self):
        """By what grpc does of itself, and with pings far beyond the two that its own servers suffer."""
        import grpc

        words = ["--listen", self.servers[0], "--data-dir", os.path.join(self.folder, "s1")]
        self.start("serve", "--id", "1", *words)
        self.must("cluster", "init", "1=" + self.servers[0])
        self.must("ring", "create", "users")
        often = {
            "grpc.keepalive_time_ms": 50,
            "grpc.keepalive_timeout_ms": 5_000,
            "grpc.keepalive_permit_without_calls": 1,
            "grpc.http2.max_pings_without_data": 0,
            "grpc.http2.min_time_between_pings_ms": 50,
        }
        streams = []
        for options in [{}, often]:
            options = {"grpc.use_local_subchannel_pool": 1, "grpc.enable_http_proxy": 0, **options}
            channel = grpc.insecure_channel(self.servers[0], list(options.items()))
            self.addCleanup(channel.close)
            watch = channel.unary_stream("/annulus.v1.Watch/Watch")
            request = {"ring": "users", "watcher": "idle %d" % len(streams)}
            streams.append(watch(messages.WATCH_REQUEST.encode(request)))
        # An idle stream has a sign of life every five seconds; one that is ended raises.
        for _ in range(6):
            for stream in streams:
                event = messages.WATCH_EVENT.decode(next(stream))
                self.assertIsNone(event["bye"])

    def agree(self, client, keys):
        """The same answers as the command line's, by the same epoch."""
        lines = "\n".join(key.hex() for key in keys) + "\n"

        def same_epoch():
            ours = [client.lookup(key) for key in keys]
            ran = self.run_command("lookup", "users", "--stdin", "--lines", "--hex", "-o", "json", input=lines)
            theirs = json.loads(ran.stdout) if ran.returncode == 0 else []
            epochs = {one.epoch for one in ours} | {int(one["epoch"]) for one in theirs}
            return theirs and len(epochs) == 1 and (ours, theirs)

        ours, theirs = until(same_epoch)
        self.assertEqual(len(theirs), len(keys))
        for key, our, their in zip(keys, ours, theirs):
            self.assertEqual(key.hex(), their["key_hex"])
            self.assertEqual("%016x" % our.hash, their["hash"])
            self.assertEqual(["%016x" % end for end in our.range], list(their["range"].values()))
            self.assertEqual([n.node_id for n in our.nodes], [n["node"] for n in their["replicas"]])
        return ours
