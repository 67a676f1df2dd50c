"""Real Redis servers for the cache's tests, which write the fences in place of agents."""

import contextlib
import importlib.util
import shutil
import socket
import subprocess
import tempfile
import threading
import unittest

from .common import opened
from .rings import Lagging, ring
from .test_live import free_ports, until

if not (shutil.which("redis-server") and importlib.util.find_spec("redis")):
    raise unittest.SkipTest("needs redis-server and redis-py")

import redis
from annulus.redis import RedisCache

SNAPSHOT = opened(ring(1, [0])).snapshot


def listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Proxy:
    """Forwards to a server, but gives requests with the argument `word` to `hold`."""

    def __init__(self, test, server, hold, word=b"held"):
        self.marker = b"\n%s\r" % word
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
                if self.marker in data:
                    self.held += 1
                    self.hold(source)
                else:
                    sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)


def start_server(add_cleanup):
    """Returns a new server's address and a client of it."""
    (address,) = free_ports(1)
    host, port = address.split(":")
    folder = tempfile.TemporaryDirectory()
    add_cleanup(folder.cleanup)
    words = ["redis-server", "--bind", host, "--port", port, "--save", ""]
    words += ["--repl-diskless-sync-delay", "0"]
    process = subprocess.Popen(words, cwd=folder.name, stdout=subprocess.DEVNULL)
    add_cleanup(process.wait)
    add_cleanup(process.kill)
    until(lambda: listening(int(port)))
    server = redis.Redis(host, int(port))
    add_cleanup(server.close)
    return address, server


def calls(server, *commands):
    """How often the server has run these commands."""
    stats = server.info("commandstats")
    return sum(stats.get(f"cmdstat_{name}", {"calls": 0})["calls"] for name in commands)


class RedisCase(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.shared = [start_server(cls.addClassCleanup) for _ in range(3)]

    def setUp(self):
        self.addresses, self.servers = map(list, zip(*self.shared))
        for at, server in enumerate(self.servers):
            server.flushall()
            server.script_flush()
            server.config_resetstat()
            self.fence(at, 10)

    def own_server(self, at):
        """Gives a node a server that this test may reconfigure."""
        self.addresses[at], self.servers[at] = start_server(self.addCleanup)
        self.fence(at, 10)
        return self.servers[at]

    def refusing_address(self):
        bound = socket.socket()
        self.addCleanup(bound.close)
        bound.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{bound.getsockname()[1]}"

    def fence(self, at, epoch, slots=None, **changes):
        """Writes an agent's fence. `slots` defaults to both, shared since `epoch`."""
        server = self.servers[at]
        info = server.info()
        fields = {
            "run": info["run_id"],
            "replid": info["master_replid"],
            "holder": f"{SNAPSHOT.ring}/n{at}",
            "lineage": f"{SNAPSHOT.cluster_id} 0",
            "generation": 1,
            "epoch": epoch,
            "down": 0,
            "converting": 0,
            **changes,
        }
        fields["head"] = " ".join(map(str, fields.values()))
        fields["lineage"] += " xxh3 0"
        fields.update(dict.fromkeys((0, 1), f"{epoch} 1") if slots is None else slots)
        server.hdel("annulus:fence", 0, 1)
        server.hset("annulus:fence", mapping=fields)

    def ring(self, *args, **options):
        return ring(*args, services=self.addresses, **options)

    def cache(self, *snapshots, **options):
        cache = RedisCache(Lagging(*snapshots), **{"socket_timeout": 30, **options})
        self.addCleanup(cache.close)
        return cache

    def copies(self):
        return [server.get("a") for server in self.servers]
